//! Lets a command undo its faults and write its results after a signal.

use std::io;

use tokio::{
    signal::unix::{SignalKind, signal},
    task::JoinSet,
};
use tokio_util::sync::CancellationToken;

/// Cancels `stop` and prints a notice on SIGINT, SIGTERM and SIGHUP, until the result is dropped.
pub(crate) fn cancel_on_signals(
    stop: &CancellationToken,
    notice: &'static str,
) -> io::Result<JoinSet<()>> {
    let mut tasks = JoinSet::new();
    for kind in [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
    ] {
        let mut signal = signal(kind)?;
        let stop = stop.clone();
        tasks.spawn(async move {
            signal.recv().await;
            stop.cancel();
            weft_output::print_error(notice);
        });
    }
    Ok(tasks)
}
