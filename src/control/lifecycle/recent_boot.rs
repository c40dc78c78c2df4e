//! The file with the number of the last start, next to the control socket, or to the data file of an embedded node.
//!
//! The clock counts seconds. So a data file that is replaced by an older copy in the second of a start would repeat that start's number.
//! This file need not outlast a reboot, which takes longer.

use std::path::{Path, PathBuf};

use weft_state::model::Boot;

use crate::{boot_check::AHEAD_MAX, read_text, write_secret};

/// Returns `None` if the number is unknown, or from a clock that was ahead. It may belong to another node.
pub(super) fn read(socket: &Path, unix_seconds: u64) -> Option<Boot> {
    let number: u32 = read_text(&file(socket)).ok()?.trim().parse().ok()?;
    (u64::from(number) <= unix_seconds + AHEAD_MAX).then_some(Boot(number))
}

pub(super) fn write(socket: &Path, boot: Boot) {
    if let Err(error) = write_secret(&file(socket), boot.0.to_string().as_bytes()) {
        tracing::debug!(%error, "cannot store the boot number next to the socket");
    }
}

fn file(socket: &Path) -> PathBuf {
    socket.with_added_extension("boot")
}
