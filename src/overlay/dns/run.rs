//! Runs the DNS servers of a node: the one on an address of the host, and those in its sandboxes.

use std::{convert::Infallible, sync::Arc, time::Duration};

use ipnet::IpNet;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use weft_transport::{Handle, Sockets, Stopped};

use super::{
    DnsClients, DnsService, InstalledRoutes, NameTable, SandboxDns, Upstream,
    access::Access,
    follower::NameFollower,
    server::{Senders, serve_senders},
};

/// The server on an address of the host.
#[doc(hidden)]
pub struct HostServer {
    pub sockets: Sockets,
    pub clients: DnsClients,
    pub upstream: Upstream,
    pub ttl: Duration,
    /// Senders with public addresses that get answers.
    pub allowed: Vec<IpNet>,
    /// Whether this node follows a Docker engine, which writes `clients`.
    pub has_engine: bool,
}

/// Runs the DNS server on an address of the host until `stop`, or until the node stops.
pub async fn run(
    handle: Handle,
    sockets: Sockets,
    (clients, upstream, ttl): (DnsClients, Upstream, Duration),
    routes: watch::Receiver<InstalledRoutes>,
    stop: CancellationToken,
) {
    let server = HostServer {
        sockets,
        clients,
        upstream,
        ttl,
        allowed: Vec::new(),
        has_engine: false,
    };
    run_all(handle, Some(server), SandboxDns::default(), routes, stop).await;
}

/// Runs the DNS servers of a node until `stop`, or until the node stops.
pub async fn run_all(
    handle: Handle,
    server: Option<HostServer>,
    sandboxes: SandboxDns,
    routes: watch::Receiver<InstalledRoutes>,
    stop: CancellationToken,
) {
    let served = async {
        match server {
            Some(server) => serve_host(server, &handle, &sandboxes, routes.clone()).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        () = stop.cancelled() => {}
        () = served => {}
        Err(Stopped) = sandboxes.supervise(&handle, routes.clone()) => {}
    }
}

async fn serve_host(
    server: HostServer,
    handle: &Handle,
    sandboxes: &SandboxDns,
    routes: watch::Receiver<InstalledRoutes>,
) {
    let mut follower = NameFollower::new(handle, routes);
    let Ok(snapshot) = follower.snapshot().await else {
        return;
    };
    let mut table = NameTable::default();
    snapshot
        .into_iter()
        .for_each(|change| change.apply(&mut table));
    let names = watch::Sender::new(table);
    let access = Arc::new(Access::new(server.allowed));
    let service = DnsService {
        names: names.subscribe(),
        clients: server.clients,
        upstream: server.upstream,
        ttl: server.ttl,
    };
    let senders = Senders {
        access: access.clone(),
        sandboxes: sandboxes.clone(),
        has_engine: server.has_engine,
        network: None,
    };
    let Sockets { udp, tcp, .. } = server.sockets;
    tokio::select! {
        () = serve_senders(udp, tcp, service, senders) => {}
        Err(Stopped) = follow(follower, &names) => {}
        Err(Stopped) = access.follow_members(handle) => {}
    }
}

pub(super) async fn follow(
    mut follower: NameFollower,
    names: &watch::Sender<NameTable>,
) -> Result<Infallible, Stopped> {
    loop {
        let change = follower.next().await?;
        names.send_modify(|names| change.apply(names));
    }
}
