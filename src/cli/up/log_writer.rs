//! Writes log lines to standard error. That blocks while it is a file on a frozen disk or a full pipe, so the threads of gossip and Raft
//! pass their lines to another thread.

use std::{
    io::{self, Write},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    time::Duration,
};

use weft_daemon::may_block;

/// Limit of waiting lines. Further ones are dropped, and their number is logged.
const LINES_MAX: usize = 1_024;
/// Time limit for the waiting lines at the end of the program.
const FLUSH_WITHIN: Duration = Duration::from_secs(1);

enum LogRequest {
    Line(Vec<u8>),
    /// Confirm that all earlier lines are written.
    Flush(SyncSender<()>),
}

/// Standard error. Each write is one line.
#[derive(Clone)]
pub(super) struct LogWriter {
    queue: SyncSender<LogRequest>,
    dropped: Arc<AtomicU64>,
}

impl LogWriter {
    pub(super) fn start() -> io::Result<Self> {
        let (queue, requests) = sync_channel(LINES_MAX);
        let dropped = Arc::<AtomicU64>::default();
        let counted = dropped.clone();
        let thread = std::thread::Builder::new().name("weft-log".to_owned());
        thread.spawn(move || write_lines(requests, &counted))?;
        Ok(Self { queue, dropped })
    }
}

impl Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if may_block() {
            io::stderr().write_all(line)?;
        } else if self
            .queue
            .try_send(LogRequest::Line(line.to_vec()))
            .is_err()
        {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Waits for the queued lines when it is dropped.
pub(super) struct LogFlush(pub(super) LogWriter);

impl Drop for LogFlush {
    fn drop(&mut self) {
        let (confirm, confirmed) = sync_channel(1);
        if self.0.queue.try_send(LogRequest::Flush(confirm)).is_ok() {
            let _late = confirmed.recv_timeout(FLUSH_WITHIN);
        }
    }
}

fn write_lines(requests: Receiver<LogRequest>, dropped: &AtomicU64) {
    for request in requests {
        // Errors cannot be reported anywhere.
        match request {
            LogRequest::Line(line) => drop(io::stderr().write_all(&line)),
            LogRequest::Flush(confirm) => drop(confirm.send(())),
        }
        let lines = dropped.swap(0, Ordering::Relaxed);
        if lines > 0 {
            tracing::warn!(lines, "standard error is too slow, log lines dropped");
        }
    }
}
