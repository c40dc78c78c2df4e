//! The fault `clock` of chaos tests: after SIGUSR1, the daemon reads a step of its wall clock from a file beside its control socket.
//!
//! The file contains a number of milliseconds. The daemon removes it when the step is in effect.

use std::{
    io,
    path::{Path, PathBuf},
};

use tokio::{
    fs,
    io::AsyncReadExt,
    signal::unix::{SignalKind, signal},
};
use weft_transport::clock;

/// Number of bytes that are read.
const FILE_MAX: u64 = 32;

/// Returns the file of the daemon with this control socket.
pub fn file(socket: &Path) -> PathBuf {
    socket.with_file_name("clock-step")
}

/// Applies the file after each signal. It ends only if the signal cannot be handled.
#[doc(hidden)]
pub async fn follow(file: PathBuf) {
    let Ok(mut signals) = signal(SignalKind::user_defined1()) else {
        return;
    };
    while signals.recv().await.is_some() {
        match apply(&file).await {
            Ok(step_ms) => tracing::warn!(
                step_ms,
                "a chaos test has set the wall clock of this daemon"
            ),
            Err(error) => {
                tracing::info!(file = %file.display(), %error, "SIGUSR1 without a step of the clock, ignored");
            }
        }
    }
}

async fn apply(file: &Path) -> io::Result<i64> {
    let mut text = String::new();
    let opened = fs::File::open(file).await?;
    opened.take(FILE_MAX).read_to_string(&mut text).await?;
    let step: i32 = text.trim().parse().map_err(io::Error::other)?;
    clock::set_step(step.into());
    fs::remove_file(file).await?;
    Ok(step.into())
}
