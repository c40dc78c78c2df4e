//! The DNS process: the servers in the sandboxes of one node. It outlives the daemon, and then answers from its last names.
//!
//! Each daemon starts its own process, and sends it requests (`protocol`) on its standard input. That process takes over (`handover`) the
//! sockets of the previous one. Without a daemon, it ends
//!
//! - after the time for which stale names are kept,
//! - when it has no sandbox, or its socket was removed,
//! - when a daemon runs that has not replaced it, such as one of an earlier release.
//!
//! Its rules end with it, so the queries of containers then reach their own servers.

mod absence;
mod admission;
mod endpoints;
mod handover;
pub(super) mod protocol;
mod sandbox_names;
mod server;

use std::{
    fs, io,
    os::{fd::AsFd, unix::fs::MetadataExt},
    time::Duration,
};

use futures_util::StreamExt;
use tokio::{net::UnixStream, sync::mpsc, task::JoinSet, time::sleep};
use weft_privileges::CapabilitySet;

pub use self::handover::stop;
use self::{
    absence::DaemonAbsence,
    endpoints::ServedEndpoints,
    handover::HandoverSocket,
    protocol::{PING_INTERVAL, ProcessReport, ProcessRequest},
};
use super::limits;

/// The argument with which the program calls [`run`].
pub const ARGUMENT: &str = "dns-process";

/// Time without a ping after which the daemon counts as away.
const SILENCE: Duration = PING_INTERVAL.saturating_mul(2);
/// Maximum number of reports that wait for the daemon. Further ones are dropped, and its status then lacks them.
const REPORTS_MAX: usize = 65_536;

/// The capabilities that the process keeps, to
///
/// - enter the network namespaces of sandboxes (`SYS_ADMIN`),
/// - add rules and routes there, and mark its packets (`NET_ADMIN`),
/// - answer with the address of another server (`NET_RAW`),
/// - open these namespaces in directories of root (`DAC_READ_SEARCH`) and in `/proc` (`SYS_PTRACE`).
const CAPABILITIES: CapabilitySet = CapabilitySet::SYS_ADMIN
    .union(CapabilitySet::NET_ADMIN)
    .union(CapabilitySet::NET_RAW)
    .union(CapabilitySet::DAC_READ_SEARCH)
    .union(CapabilitySet::SYS_PTRACE);

/// Runs the process. Its standard input is a socket to the daemon.
pub fn run() -> io::Result<()> {
    // Signals of the daemon's terminal must not end this process.
    nix::unistd::setsid()?;
    nix::sys::prctl::set_name(c"weft-dns")?;
    let daemon = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    daemon.set_nonblocking(true)?;
    let panics = daemon.try_clone()?;
    // Without one of its tasks, queries would wait forever. If the process ends, the daemon starts another one.
    std::panic::set_hook(Box::new(move |panic| {
        // This process has no log of its own, so without a daemon the message has no reader.
        let _ = protocol::send_panic(&panics, panic.to_string());
        std::process::abort();
    }));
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
    let inherited = handover::take_over(&config.control_socket).await;
    let socket = HandoverSocket::bind(&config.control_socket)?;
    // With this group it can check whether another daemon answers. Up to here, it has one thread and has read no query.
    let group = fs::metadata(&config.control_socket).map(|socket| socket.gid());
    weft_privileges::restrict(CAPABILITIES, group.ok())?;
    endpoints.start(inherited);
    let mut absence = DaemonAbsence::new(config);
    let mut is_connected = true;
    loop {
        tokio::select! {
            request = requests.next(), if is_connected => match request {
                Some(request) => {
                    absence.reset();
                    handle_request(&mut endpoints, &reports, request);
                }
                None => {
                    is_connected = false;
                    absence.find_ended_containers(&endpoints).await;
                }
            },
            Ok(successor) = socket.accept() => {
                if successor.hand_over(endpoints.proxies()).await.is_ok() {
                    endpoints.finish().await;
                    return Ok(());
                }
            }
            () = sleep(if is_connected { SILENCE } else { PING_INTERVAL }) => {
                let is_unused = !is_connected && endpoints.is_empty();
                if is_unused || !socket.exists() || absence.is_too_long(is_connected).await {
                    return Ok(());
                }
                absence.find_ended_containers(&endpoints).await;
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
        ProcessRequest::Describe(endpoint, description) => {
            endpoints.describe(endpoint, description);
        }
        ProcessRequest::Leave(endpoint) => endpoints.leave(endpoint),
        ProcessRequest::Ping => {
            if let Ok(report) = reports.try_reserve() {
                report.send(ProcessReport::Pong(limits::take_counts()));
            }
        }
    }
}
