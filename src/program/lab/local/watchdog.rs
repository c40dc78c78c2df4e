//! The watchdog: a process that removes a local cluster if the command that owns it is killed.
//!
//! The command writes the directory of the cluster to the watchdog's standard input, and keeps that pipe open. When the command ends
//! in an orderly way, it kills the watchdog. So the end of the input means that the command could not remove its cluster.

use std::{
    collections::BTreeSet,
    ffi::OsString,
    fs,
    io::{self, Write},
    os::unix::{
        ffi::{OsStrExt, OsStringExt},
        fs::MetadataExt,
        process::CommandExt,
    },
    path::{Path, PathBuf},
    process::{ChildStdin, Command, Stdio},
    thread,
    time::Duration,
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::{DIRECTORY_PREFIX, NAMESPACES, isolation, launcher::NodeProcess};

/// The argument with which the program calls [`run`].
pub const ARGUMENT: &str = "lab-watchdog";

/// Maximum number of searches for processes, which may start others or be slow to end. At the limit, the files are removed anyway.
const SEARCHES_MAX: usize = 100;
const SEARCH_INTERVAL: Duration = Duration::from_millis(50);

/// The running watchdog of a cluster. Dropping it leaves the cluster unchanged.
pub(super) struct Watchdog {
    // The process must end before its input does, so it is dropped first.
    _process: NodeProcess,
    _input: ChildStdin,
}

impl Watchdog {
    /// Starts the watchdog. `this` is the program of this process.
    pub(super) fn start(this: &Path, directory: &Path) -> io::Result<Self> {
        let mut command = Command::new(this);
        // `timeout` and CI runners kill a whole process group, and wait until its output is closed.
        command.arg(ARGUMENT).process_group(0);
        command.stdout(Stdio::null()).stderr(Stdio::null());
        let mut process = NodeProcess::spawn(command.stdin(Stdio::piped()))?;
        let mut input = process.take_stdin().ok_or(io::ErrorKind::BrokenPipe)?;
        input.write_all(directory.as_os_str().as_bytes())?;
        Ok(Self {
            _process: process,
            _input: input,
        })
    }
}

/// Runs the process: waits for the end of its input, then kills all processes in the namespaces of the nodes and removes their files.
pub fn run() -> io::Result<()> {
    nix::sys::prctl::set_name(c"weft-watchdog")?;
    let mut input = Vec::new();
    io::copy(&mut io::stdin(), &mut input)?;
    let directory = PathBuf::from(OsString::from_vec(input));
    let name = directory.file_name().unwrap_or_default();
    if !name.as_bytes().starts_with(DIRECTORY_PREFIX.as_bytes()) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let namespaces: BTreeSet<FileId> = fs::read_dir(directory.join(NAMESPACES))?
        .filter_map(|entry| FileId::of(&entry.ok()?.path()))
        .collect();
    for _ in 0..SEARCHES_MAX {
        let processes = processes_in(&namespaces)?;
        if processes.is_empty() {
            break;
        }
        for process in processes {
            // Fails if it has ended meanwhile.
            let _ = kill(process, Signal::SIGKILL);
        }
        thread::sleep(SEARCH_INTERVAL);
    }
    // The helper processes in other namespaces end when their sockets are removed.
    isolation::unmount(&directory)?;
    fs::remove_dir_all(&directory)
}

/// Identifies a file, here that of a namespace.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct FileId {
    device: u64,
    inode: u64,
}

impl FileId {
    fn of(path: &Path) -> Option<Self> {
        let metadata = fs::metadata(path).ok()?;
        Some(Self {
            device: metadata.dev(),
            inode: metadata.ino(),
        })
    }
}

fn processes_in(namespaces: &BTreeSet<FileId>) -> io::Result<Vec<Pid>> {
    let matching = fs::read_dir("/proc")?.flatten().filter_map(|entry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?);
        let namespace = FileId::of(&entry.path().join("ns/net"))?;
        namespaces.contains(&namespace).then_some(pid)
    });
    Ok(matching.collect())
}
