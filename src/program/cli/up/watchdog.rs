//! Feeds the watchdog of systemd (`WatchdogSec`) while the daemon makes progress, so that one that hangs is restarted.
//!
//! The check is a status request on the control socket, which passes the control API, the event loop and the drivers. It runs in a
//! thread of its own, which continues while the runtime is blocked.

use std::{
    fs,
    io::{self, Read, Write},
    num::NonZeroU64,
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    thread,
    time::Duration,
};

use super::notify::SystemdNotifier;

/// The pause between two checks and the time limit of each, as parts of `WatchdogSec`. Together they stay well below it.
const PAUSE_DIVISOR: u32 = 6;
const ANSWER_DIVISOR: u32 = 2;

const REQUEST: &[u8] = b"GET /v1/status HTTP/1.1\r\nHost: weft\r\nConnection: close\r\n\r\n";

/// The watchdog of this process. Without `WatchdogSec`, it has no effect.
pub(super) struct Watchdog {
    /// The control socket, once the daemon is up.
    socket: Arc<OnceLock<PathBuf>>,
}

impl Watchdog {
    /// Starts to feed without checks. A start may wait for a seed or for disk space without a limit, and systemd already watches a daemon
    /// that restarts itself with a new address.
    pub(super) fn start() -> io::Result<Self> {
        let socket = Arc::<OnceLock<PathBuf>>::default();
        if let Some(limit) = limit() {
            let socket = socket.clone();
            let thread = thread::Builder::new().name("weft-watchdog".to_owned());
            thread.spawn(move || feed(&socket, limit))?;
        }
        Ok(Self { socket })
    }

    /// From now on, feeds only while the daemon answers on this socket.
    pub(super) fn check(&self, socket: PathBuf) {
        self.socket.get_or_init(|| socket);
    }
}

/// Returns `WatchdogSec`, if it applies to this process (sd_watchdog_enabled(3)).
fn limit() -> Option<Duration> {
    let watched = std::env::var("WATCHDOG_PID");
    if watched.is_ok_and(|pid| pid != std::process::id().to_string()) {
        return None;
    }
    let micros: NonZeroU64 = std::env::var("WATCHDOG_USEC").ok()?.parse().ok()?;
    Some(Duration::from_micros(micros.get()))
}

fn feed(socket: &OnceLock<PathBuf>, limit: Duration) {
    let systemd = SystemdNotifier::from_environment();
    let mut reported = "this node is up";
    loop {
        let answered = socket.get().map_or(Ok(()), |socket| {
            request_status(socket, limit / ANSWER_DIVISOR)
        });
        // The log may be on the frozen disk, so the state is shown by `systemctl status`.
        let (is_fed, status) = match answered {
            Ok(()) => (true, "this node is up"),
            // A new daemon would wait too, and this one still takes part in gossip.
            Err(_) if waits_in_kernel() => (
                true,
                "the daemon waits for the disk or for a lock of the kernel",
            ),
            Err(_) => (false, "the daemon does not answer on its control socket"),
        };
        if is_fed {
            systemd.feed_watchdog();
        }
        if std::mem::replace(&mut reported, status) != status {
            systemd.status(status);
        }
        thread::sleep(limit / PAUSE_DIVISOR);
    }
}

/// Waits for the first byte of a response. An error status is progress too.
fn request_status(socket: &Path, within: Duration) -> io::Result<()> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(within))?;
    stream.write_all(REQUEST)?;
    stream.read_exact(&mut [0])
}

/// Returns whether a thread of this process is in uninterruptible sleep (proc_pid_stat(5)).
fn waits_in_kernel() -> bool {
    let threads = fs::read_dir("/proc/self/task")
        .into_iter()
        .flatten()
        .flatten();
    let mut stats =
        threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
    stats.any(|stat| {
        stat.rsplit_once(") ")
            .is_some_and(|(_, rest)| rest.starts_with('D'))
    })
}
