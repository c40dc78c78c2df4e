//! Priorities for the journal of systemd, which reads them from a prefix of each line (sd-daemon(3)).

use std::{fs, os::unix::fs::MetadataExt};

use tracing::Level;

/// Returns whether standard error leads to the journal. A child process inherits the variable, even with another standard error.
pub(crate) fn is_standard_error() -> bool {
    let Some(stream) = std::env::var_os("JOURNAL_STREAM") else {
        return false;
    };
    let own = fs::metadata("/proc/self/fd/2");
    own.is_ok_and(|own| stream == format!("{}:{}", own.dev(), own.ino()).as_str())
}

/// Returns the prefix of the lines of a level.
pub(crate) fn prefix(level: Level) -> &'static str {
    match level {
        Level::ERROR => "<3>",
        Level::WARN => "<4>",
        Level::INFO => "<6>",
        _ => "<7>",
    }
}
