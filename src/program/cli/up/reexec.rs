//! Replaces the process of the daemon by a new one: to restart it, and to give it one heap.
//!
//! glibc gives threads their own heaps (arenas), up to eight for each core. Blocking operations move between threads, so each heap
//! grows to its own peak, and the memory of a busy daemon keeps rising. Without `unsafe`, only a variable can limit their number.

use std::{env, fs, io, os::unix::process::CommandExt, process::Command};

const ARENAS: &str = "MALLOC_ARENA_MAX";
/// The variable with the name of the replaced process. The kernel names the new one `exe`.
const NAME: &str = "WEFT_REPLACED_PROCESS";
const NAME_FILE: &str = "/proc/self/comm";

/// Limits the daemon to one heap, unless the user has set a limit. Call it before any input is read: a pipe can be read only once.
pub(crate) fn use_one_heap() {
    // The daemon also works if these steps fail.
    if let Some(name) = env::var_os(NAME) {
        let _ = fs::write(NAME_FILE, name.as_encoded_bytes());
    } else if env::var_os(ARENAS).is_none() && is_started_directly() {
        let _ = reexec();
    }
}

/// Returns `false` after `ld.so weft up`. The loader removes its own arguments, and `/proc/self/exe` is the loader.
fn is_started_directly() -> bool {
    let count = |line: Vec<u8>| line.iter().filter(|byte| **byte == 0).count();
    fs::read("/proc/self/cmdline").is_ok_and(|line| count(line) == env::args_os().len())
}

/// Replaces this process by a new one with the same arguments, name and process id. Returns only if that fails.
pub(super) fn reexec() -> io::Error {
    let mut arguments = env::args_os();
    let mut program = Command::new("/proc/self/exe");
    if let Some(name) = arguments.next() {
        program.arg0(name);
    }
    let name = fs::read_to_string(NAME_FILE);
    program.env(NAME, name.as_deref().map_or("weft", str::trim_end));
    program.env(ARENAS, env::var_os(ARENAS).unwrap_or_else(|| "1".into()));
    program.args(arguments).exec()
}
