//! Why a daemon must not simply be started again. `weft doctor` reads it while no daemon runs, and cannot open the data file then: a
//! daemon may be starting.

use std::{fs, path::Path};

use weft_cluster::Code;

use super::DaemonError;

const FILE: &str = "last-error";

/// Returns the reason that the last daemon with this data directory has left.
pub fn read(data: &Path) -> Option<String> {
    fs::read_to_string(data.join(FILE)).ok()
}

/// Stores an error if the next start would have it too.
pub fn record(data: Option<&Path>, error: &DaemonError) {
    let lasting = [
        Code::Removed,
        Code::NameTaken,
        Code::CertificateExpired,
        Code::Founded,
    ];
    if matches!(error, DaemonError::Refused(failure) if lasting.contains(&failure.code)) {
        write(data, &error.to_string());
    }
}

pub fn write(data: Option<&Path>, reason: &str) {
    if let Some(data) = data
        && let Err(error) = fs::write(data.join(FILE), reason)
    {
        tracing::debug!(%error, "cannot store why the daemon has ended");
    }
}

pub fn clear(data: &Path) {
    // It is usually missing.
    let _ = fs::remove_file(data.join(FILE));
}
