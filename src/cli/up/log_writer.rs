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

use tracing::Metadata;
use tracing_subscriber::fmt::MakeWriter;
use weft_daemon::may_block;

use super::journal;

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
    /// The priority for the journal; `None` if standard error is something else.
    prefix: Option<&'static str>,
}

impl LogWriter {
    pub(super) fn start(is_journal: bool) -> io::Result<Self> {
        let (queue, requests) = sync_channel(LINES_MAX);
        let dropped = Arc::<AtomicU64>::default();
        let counted = dropped.clone();
        let thread = std::thread::Builder::new().name("weft-log".to_owned());
        thread.spawn(move || write_lines(requests, &counted))?;
        let prefix = is_journal.then_some("");
        Ok(Self {
            queue,
            dropped,
            prefix,
        })
    }
}

impl MakeWriter<'_> for LogWriter {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        self.clone()
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Self {
        Self {
            prefix: self.prefix.map(|_| journal::prefix(*event.level())),
            ..self.clone()
        }
    }
}

impl Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let whole = [self.prefix.unwrap_or_default().as_bytes(), line].concat();
        if may_block() {
            io::stderr().write_all(&whole)?;
        } else if self.queue.try_send(LogRequest::Line(whole)).is_err() {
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
