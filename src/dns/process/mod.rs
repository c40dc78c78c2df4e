//! The DNS process: the servers in the sandboxes of one node. It outlives the daemon, and then answers from its last names.
//!
//! Each daemon starts its own process, and sends it [requests](protocol) on its standard input. That process [takes over](handover) the
//! sockets of the previous one. Without a daemon, it ends
//!
//! - after the time for which stale names are kept,
//! - when it has no sandbox, or its socket was removed,
//! - when a daemon runs that has not replaced it, such as one of an earlier release.
//!
//! Its rules end with it, so the queries of containers then reach their own servers.

mod endpoints;
mod handover;
pub(super) mod protocol;
mod server;

use std::{io, os::fd::AsFd, path::Path, time::Duration};

use futures_util::StreamExt;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

pub(crate) use self::handover::stop;
use self::{
    endpoints::ServedEndpoints,
    handover::HandoverSocket,
    protocol::{PING_INTERVAL, ProcessConfig, ProcessReport, ProcessRequest},
};

/// The argument with which the program calls [`run`].
pub(crate) const ARGUMENT: &str = "dns-process";

/// Time without a ping after which the daemon counts as away.
const SILENCE: Duration = PING_INTERVAL.saturating_mul(2);
/// Number of checks in which another daemon has answered, after which it will not replace this process.
const OTHER_DAEMON_CHECKS: u32 = 5;

/// Maximum number of reports that wait for the daemon. Further ones are dropped, and its status then lacks them.
const REPORTS_MAX: usize = 65_536;

/// Runs the process. Its standard input is a socket to the daemon.
pub(crate) fn run() -> io::Result<()> {
    // Signals of the daemon's terminal must not end this process.
    nix::unistd::setsid()?;
    nix::sys::prctl::set_name(c"weft-dns")?;
    // Without one of its tasks, queries would wait forever. If the process ends, the daemon starts another one.
    std::panic::set_hook(Box::new(|_| std::process::abort()));
    let daemon = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    daemon.set_nonblocking(true)?;
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build()?;
    let served = runtime.block_on(async { serve(UnixStream::from_std(daemon)?).await });
    runtime.shutdown_background();
    served
}

async fn serve(daemon: UnixStream) -> io::Result<()> {
    let (mut requests, mut daemon) = protocol::split(daemon);
    let (reports, mut pending) = mpsc::channel(REPORTS_MAX);
    // A daemon that hangs must not block the servers.
    let mut writer = JoinSet::new();
    writer.spawn(async move {
        while let Some(report) = pending.recv().await
            && daemon.send::<ProcessReport>([report]).await.is_ok()
        {}
    });
    let Some(ProcessRequest::Configure(config)) = requests.next().await else {
        return Err(io::ErrorKind::InvalidData.into());
    };
    let mut endpoints = ServedEndpoints::new(config.ttl, reports.clone());
    loop {
        let request = requests.next().await.ok_or(io::ErrorKind::UnexpectedEof)?;
        if matches!(request, ProcessRequest::Start) {
            break;
        }
        handle_request(&mut endpoints, &reports, request);
    }
    endpoints.start(handover::take_over(&config.control_socket).await);
    let socket = HandoverSocket::bind(&config.control_socket)?;
    let mut absence = DaemonAbsence::new(config);
    let mut is_connected = true;
    loop {
        tokio::select! {
            request = requests.next(), if is_connected => match request {
                Some(request) => {
                    absence.since = Instant::now();
                    handle_request(&mut endpoints, &reports, request);
                }
                None => is_connected = false,
            },
            Ok(successor) = socket.accept() => {
                if successor.hand_over(endpoints.redirects()).await.is_ok() {
                    endpoints.finish().await;
                    return Ok(());
                }
            }
            () = sleep(if is_connected { SILENCE } else { PING_INTERVAL }) => {
                let is_unused = !is_connected && endpoints.is_empty();
                if is_unused || !socket.exists() || absence.is_too_long(is_connected).await {
                    return Ok(());
                }
            }
        }
    }
}

fn handle_request(
    endpoints: &mut ServedEndpoints,
    reports: &mpsc::Sender<ProcessReport>,
    request: ProcessRequest,
) {
    match request {
        ProcessRequest::Configure(_) | ProcessRequest::Start => {}
        ProcessRequest::Names(change) => endpoints.change_names(change),
        ProcessRequest::Enter(place) => endpoints.enter(place),
        ProcessRequest::Leave(endpoint) => endpoints.leave(endpoint),
        ProcessRequest::Ping => drop(reports.try_send(ProcessReport::Pong)),
    }
}

/// The time without a daemon.
struct DaemonAbsence {
    config: ProcessConfig,
    since: Instant,
    /// Number of consecutive checks in which another daemon has answered.
    answers: u32,
}

impl DaemonAbsence {
    fn new(config: ProcessConfig) -> Self {
        let (since, answers) = (Instant::now(), 0);
        Self {
            config,
            since,
            answers,
        }
    }

    /// Returns whether the names are no longer valid.
    async fn is_too_long(&mut self, is_connected: bool) -> bool {
        let has_other = !is_connected && answers(&self.config.control_socket).await;
        self.answers = if has_other { self.answers + 1 } else { 0 };
        self.answers >= OTHER_DAEMON_CHECKS || self.since.elapsed() > self.config.keep_stale_for
    }
}

/// Returns whether a daemon answers. It binds its socket long before it is ready.
async fn answers(control_socket: &Path) -> bool {
    let request = async {
        let mut stream = UnixStream::connect(control_socket).await?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
        stream.read_u8().await
    };
    matches!(timeout(PING_INTERVAL / 2, request).await, Ok(Ok(_)))
}
