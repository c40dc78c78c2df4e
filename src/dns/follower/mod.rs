//! Updates the names from the network database: the cluster's table `networks`, and the tables `endpoints`, `names` and
//! `weft.dns-names` of each network that this node is attached to.
//!
//! **Invariant:** the names depend on the visible entries only, not on the sequence of changes. The first event is a snapshot, and after
//! lost changes there is another one. Only new endpoints without a route are queued.

mod pending;

use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::pending::PendingEndpoints;
use super::{
    DnsClients, DnsService, InstalledRoutes, NameTable, Upstream, serve,
    table::{AliasKind, Aliases},
};
use crate::{
    core::{
        model::{EndpointId, EndpointRecord, NetworkId, NetworkRecord},
        tables::{DNS_NAMES, ENDPOINTS, NAMES, NETWORKS, Row},
    },
    runtime::{Handle, RowEvent, Sockets, Stopped},
};

/// Runs the DNS server of a node until `stop`, or until the node stops.
pub async fn run(
    handle: Handle,
    sockets: Sockets,
    (clients, upstream, ttl): (DnsClients, Upstream, Duration),
    routes: watch::Receiver<InstalledRoutes>,
    stop: CancellationToken,
) {
    let (names, known) = watch::channel(NameTable::default());
    let service = DnsService {
        names: known,
        clients,
        upstream,
        ttl,
    };
    tokio::select! {
        () = serve(sockets.udp, sockets.tcp, service, stop) => {}
        Err(Stopped) = follow(&handle, &names, routes) => {}
    }
}

/// Follows the tables until the node stops.
async fn follow(
    handle: &Handle,
    names: &watch::Sender<NameTable>,
    routes: watch::Receiver<InstalledRoutes>,
) -> Result<(), Stopped> {
    let mut networks = handle.watch_table(NETWORKS);
    let mut short = handle.watch_table(NAMES);
    let mut long = handle.watch_table(DNS_NAMES);
    let mut endpoints = handle.watch_table(ENDPOINTS);
    let mut pending = PendingEndpoints::new(routes);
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
                names.send_modify(|names| handle_aliases(names, AliasKind::Short, event, |record| texts(&record.names)));
            }
            event = long.next() => {
                let event = event?;
                names.send_modify(|names| handle_aliases(names, AliasKind::Long, event, |record| texts(&record.names)));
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
