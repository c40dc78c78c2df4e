//! Settings under `/proc/sys/net`, in the namespace of the calling thread.

use std::{
    fs::{self, File},
    io::{self, Write},
};

use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};

/// Returns whether a setting has another value. A setting of a module that is not loaded has none.
pub(crate) fn differs(name: &str, value: &str) -> io::Result<bool> {
    match fs::read_to_string(path(name)) {
        Ok(actual) => Ok(actual.trim() != value),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(with_path(name, &error)),
    }
}

/// Writes a setting only if it differs, because `/proc/sys` may be read-only. See [`open_to_write`] for the calling thread.
pub(crate) fn set(name: &str, value: &str) -> io::Result<()> {
    if differs(name, value)? {
        let written = open_to_write(name).and_then(|mut file| file.write_all(value.as_bytes()));
        written.map_err(|error| with_path(name, &error))?;
    }
    Ok(())
}

/// Opens a setting. The calling thread must be in a network namespace that Weft has created, and must end after its work.
///
/// A container engine mounts `/proc/sys` read-only to protect the host. The settings of such a namespace do not affect the host, so
/// the thread gets its own, writable copy of that mount.
pub(crate) fn open_to_write(name: &str) -> io::Result<File> {
    let open = || File::options().write(true).open(path(name));
    match open() {
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
            remount_for_thread().or(Err(error))?;
            open()
        }
        opened => opened,
    }
}

/// Other mount namespaces keep their flags, even if they share mounts with this one.
fn remount_for_thread() -> nix::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS)?;
    let kept = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    let flags = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | kept;
    mount(None::<&str>, "/proc/sys", None::<&str>, flags, None::<&str>)
}

fn path(name: &str) -> String {
    format!("/proc/sys/net/{name}")
}

fn with_path(name: &str, error: &io::Error) -> io::Error {
    let text = format!("{}: {error}", path(name));
    if error.kind() == io::ErrorKind::ReadOnlyFilesystem {
        return io::Error::new(error.kind(), text);
    }
    io::Error::other(text)
}
