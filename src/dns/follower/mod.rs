//! Updates the names from the network database: the cluster's table `networks`, and the tables `endpoints`, `names` and
//! `weft.dns-names` of each network that this node is attached to.
//!
//! **Invariant:** the names depend on the visible entries only, not on the sequence of changes. The first event is a snapshot, and after
//! lost changes there is another one. Only new endpoints without a route are queued.

mod pending;

use std::{sync::Arc, time::Duration};

use ipnet::IpNet;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::pending::PendingEndpoints;
use super::{
    DnsClients, DnsService, InstalledRoutes, NameTable, SandboxDns, Upstream,
    access::Access,
    server::{Senders, serve_senders},
    table::{AliasKind, Aliases},
};
use crate::{
    core::{
        model::{
            DnsNamesRecord, EndpointId, EndpointRecord, NamesRecord, NetworkId, NetworkRecord,
        },
        tables::{DNS_NAMES, ENDPOINTS, NAMES, NETWORKS, Row},
    },
    runtime::{Handle, RowEvent, Sockets, Stopped},
};

/// The server on an address of the host.
pub(crate) struct HostServer {
    pub(crate) sockets: Sockets,
    pub(crate) clients: DnsClients,
    pub(crate) upstream: Upstream,
    pub(crate) ttl: Duration,
    /// Senders with public addresses that get answers.
    pub(crate) allowed: Vec<IpNet>,
    /// Whether this node follows a Docker engine, which writes `clients`.
    pub(crate) has_engine: bool,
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
pub(crate) async fn run_all(
    handle: Handle,
    server: Option<HostServer>,
    sandboxes: SandboxDns,
    routes: watch::Receiver<InstalledRoutes>,
    stop: CancellationToken,
) {
    let has_server = server.is_some();
    let followed = async {
        if !has_server {
            sandboxes.until_needed().await;
        }
        let (names, is_loaded) = sandboxes.names();
        follow(&handle, names, is_loaded, routes).await
    };
    let served = async {
        match server {
            Some(server) => serve_host(server, &handle, &sandboxes).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        () = stop.cancelled() => {}
        () = served => {}
        () = sandboxes.follow_mounts() => {}
        Err(Stopped) = followed => {}
    }
    sandboxes.clear();
}

async fn serve_host(server: HostServer, handle: &Handle, sandboxes: &SandboxDns) {
    let access = Arc::new(Access::new(server.allowed));
    let service = DnsService {
        names: sandboxes.names().0.subscribe(),
        clients: server.clients,
        upstream: server.upstream,
        ttl: server.ttl,
    };
    let senders = Senders {
        access: access.clone(),
        sandboxes: sandboxes.clone(),
        has_engine: server.has_engine,
    };
    let Sockets { udp, tcp, .. } = server.sockets;
    tokio::select! {
        () = serve_senders(udp, tcp, service, senders) => {}
        Err(Stopped) = access.follow_members(handle) => {}
    }
}

/// Follows the tables until the node stops. Sets `is_loaded` after their snapshots.
async fn follow(
    handle: &Handle,
    names: &watch::Sender<NameTable>,
    is_loaded: &watch::Sender<bool>,
    routes: watch::Receiver<InstalledRoutes>,
) -> Result<(), Stopped> {
    let mut networks = handle.watch_table(NETWORKS);
    let mut short = handle.watch_table(NAMES);
    let mut long = handle.watch_table(DNS_NAMES);
    let mut endpoints = handle.watch_table(ENDPOINTS);
    let mut pending = PendingEndpoints::new(routes);
    let mut table = NameTable::default();
    handle_networks(&mut table, networks.next().await?);
    handle_short_names(&mut table, short.next().await?);
    handle_long_names(&mut table, long.next().await?);
    handle_endpoints(&mut table, &mut pending, endpoints.next().await?);
    names.send_replace(table);
    is_loaded.send_replace(true);
    loop {
        tokio::select! {
            event = networks.next() => {
                let event = event?;
                names.send_modify(|names| handle_networks(names, event));
            }
            event = endpoints.next() => {
                let event = event?;
                names.send_if_modified(|names| handle_endpoints(names, &mut pending, event));
            }
            ready = pending.next() => {
                names.send_modify(|names| ready.into_iter().for_each(|record| names.put_endpoint(record)));
            }
            event = short.next() => {
                let event = event?;
                names.send_modify(|names| handle_short_names(names, event));
            }
            event = long.next() => {
                let event = event?;
                names.send_modify(|names| handle_long_names(names, event));
            }
        }
    }
}

fn handle_networks(names: &mut NameTable, event: RowEvent<NetworkId, NetworkRecord>) {
    match event {
        RowEvent::Snapshot(rows) => {
            names.set_networks(rows.into_iter().map(|row| row.record).collect());
        }
        RowEvent::Put { row, .. } => names.put_network(row.record),
        RowEvent::Removed { key, .. } => names.remove_network(key),
        RowEvent::Synced => {}
    }
}

/// Returns whether the names have changed.
fn handle_endpoints(
    names: &mut NameTable,
    pending: &mut PendingEndpoints,
    event: RowEvent<EndpointId, EndpointRecord>,
) -> bool {
    match event {
        RowEvent::Snapshot(rows) => {
            let valid = rows.into_iter().filter(matches_key);
            names.set_endpoints(valid.map(|row| row.record).collect());
            pending.clear();
            true
        }
        RowEvent::Put { row, revision } if matches_key(&row) => {
            pending.add(row.record, revision);
            false
        }
        RowEvent::Put {
            row: Row { key, .. },
            ..
        }
        | RowEvent::Removed { key, .. } => {
            pending.remove(key);
            names.remove_endpoint(key);
            true
        }
        RowEvent::Synced => false,
    }
}

fn handle_short_names(names: &mut NameTable, event: RowEvent<EndpointId, NamesRecord>) {
    handle_aliases(names, AliasKind::Short, event, |record| {
        texts(&record.names)
    });
}

fn handle_long_names(names: &mut NameTable, event: RowEvent<EndpointId, DnsNamesRecord>) {
    handle_aliases(names, AliasKind::Long, event, |record| texts(&record.names));
}

fn handle_aliases<V>(
    names: &mut NameTable,
    kind: AliasKind,
    event: RowEvent<EndpointId, V>,
    read: impl Fn(&V) -> Vec<String>,
) {
    let aliases = |row: Row<EndpointId, V>| Aliases {
        network: row.network,
        endpoint: row.key,
        names: read(&row.record),
    };
    match event {
        RowEvent::Snapshot(rows) => {
            names.set_aliases(kind, rows.into_iter().map(aliases).collect());
        }
        RowEvent::Put { row, .. } => names.put_aliases(kind, aliases(row)),
        RowEvent::Removed { key, .. } => names.remove_aliases(kind, key),
        RowEvent::Synced => {}
    }
}

fn texts(names: &[impl ToString]) -> Vec<String> {
    names.iter().map(ToString::to_string).collect()
}

/// Returns whether a record describes the endpoint and the network of its entry.
fn matches_key(row: &Row<EndpointId, EndpointRecord>) -> bool {
    row.record.id == row.key && row.record.network == row.network
}

#[cfg(test)]
mod tests;
