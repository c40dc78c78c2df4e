//! Settings under `/proc/sys/net`, in the namespace of the calling thread.

use std::{fs, io};

/// Returns whether a setting has another value. A setting of a module that is not loaded has none.
pub(crate) fn differs(name: &str, value: &str) -> io::Result<bool> {
    match fs::read_to_string(path(name)) {
        Ok(actual) => Ok(actual.trim() != value),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(with_path(name, &error)),
    }
}

/// Writes a setting only if it differs, because `/proc/sys` may be read-only.
pub(crate) fn set(name: &str, value: &str) -> io::Result<()> {
    if differs(name, value)? {
        fs::write(path(name), value).map_err(|error| with_path(name, &error))?;
    }
    Ok(())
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
