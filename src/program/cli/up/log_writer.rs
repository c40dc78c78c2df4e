//! Writes log lines to standard error. That blocks while it is a file on a frozen disk or a full pipe, so one thread writes all lines.
//! The threads of gossip and Raft never wait for it. The others do, unless it is stuck.

use std::{
    io::{self, Write},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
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
/// Time limit for the waiting lines.
const FLUSH_WITHIN: Duration = Duration::from_secs(1);
const THREAD_NAME: &str = "weft-log";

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
    /// Whether a line is overdue.
    is_stuck: Arc<AtomicBool>,
    /// The priority for the journal; `None` if standard error is something else.
    prefix: Option<&'static str>,
}

impl LogWriter {
    pub(super) fn start(is_journal: bool) -> io::Result<Self> {
        let (queue, requests) = sync_channel(LINES_MAX);
        let dropped = Arc::<AtomicU64>::default();
        let is_stuck = Arc::<AtomicBool>::default();
        let counted = dropped.clone();
        let stuck = is_stuck.clone();
        let thread = std::thread::Builder::new().name(THREAD_NAME.to_owned());
        thread.spawn(move || write_lines(requests, &counted, &stuck))?;
        let prefix = is_journal.then_some("");
        Ok(Self {
            queue,
            dropped,
            is_stuck,
            prefix,
        })
    }

    /// Waits until the queued lines are written. Returns `false` if that takes too long.
    fn wait(&self) -> bool {
        let (confirm, confirmed) = sync_channel(1);
        self.queue.try_send(LogRequest::Flush(confirm)).is_ok()
            && confirmed.recv_timeout(FLUSH_WITHIN).is_ok()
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
        if self.queue.try_send(LogRequest::Line(whole)).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        } else if may_block()
            && !self.is_stuck.load(Ordering::Relaxed)
            && std::thread::current().name() != Some(THREAD_NAME)
            && !self.wait()
        {
            self.is_stuck.store(true, Ordering::Relaxed);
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
        self.0.wait();
    }
}

fn write_lines(requests: Receiver<LogRequest>, dropped: &AtomicU64, is_stuck: &AtomicBool) {
    for request in requests {
        // Errors cannot be reported anywhere.
        match request {
            LogRequest::Line(line) => drop(io::stderr().write_all(&line)),
            LogRequest::Flush(confirm) => drop(confirm.send(())),
        }
        is_stuck.store(false, Ordering::Relaxed);
        let lines = dropped.swap(0, Ordering::Relaxed);
        if lines > 0 {
            tracing::warn!(lines, "standard error is too slow, log lines dropped");
        }
    }
}
