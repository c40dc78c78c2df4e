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
        allocator::NETWORKS_TABLE,
        model::{
            DNS_NAMES_TABLE, DnsNamesRecord, EndpointId, EndpointRecord, Key, NAMES_TABLE,
            NamesRecord, NetworkId, NetworkRecord, TableName, Value,
        },
        watch::WatchFilter,
        wire::codec,
    },
    runtime::{Handle, Sockets, Stopped, WatcherEvent},
};

/// The table of the endpoints that have joined a network.
const ENDPOINTS_TABLE: &str = "endpoints";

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
    let of_networks = WatchFilter {
        network: Some(NetworkId::CLUSTER),
        table: Some(table(NETWORKS_TABLE)),
        ..WatchFilter::default()
    };
    let of_endpoints = WatchFilter {
        table: Some(table(ENDPOINTS_TABLE)),
        ..WatchFilter::default()
    };
    let of_aliases = |name| WatchFilter {
        table: Some(table(name)),
        ..WatchFilter::default()
    };
    let mut networks = handle.watch(of_networks, None);
    let mut short = handle.watch(of_aliases(NAMES_TABLE), None);
    let mut long = handle.watch(of_aliases(DNS_NAMES_TABLE), None);
    let mut endpoints = handle.watch(of_endpoints, None);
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
                names.send_modify(|names| handle_aliases(names, AliasKind::Short, event));
            }
            event = long.next() => {
                let event = event?;
                names.send_modify(|names| handle_aliases(names, AliasKind::Long, event));
            }
        }
    }
}

fn handle_networks(names: &mut NameTable, event: WatcherEvent) {
    match event {
        WatcherEvent::Snapshot { entries, .. } => {
            let records = entries.iter();
            let records = records.filter_map(|entry| network(&entry.key, &entry.value));
            names.set_networks(records.collect());
        }
        WatcherEvent::Change(revised) => {
            let change = revised.change;
            match change.value.and_then(|value| network(&change.key, &value)) {
                Some(record) => names.put_network(record),
                None => {
                    if let Ok(id) = change.key.as_bytes().try_into() {
                        names.remove_network(NetworkId(u32::from_be_bytes(id)));
                    }
                }
            }
        }
        // Entries that are still missing arrive as changes; a snapshot follows after lost changes.
        WatcherEvent::State { .. } | WatcherEvent::Lagged => {}
    }
}

/// Returns whether the names have changed.
fn handle_endpoints(
    names: &mut NameTable,
    pending: &mut PendingEndpoints,
    event: WatcherEvent,
) -> bool {
    match event {
        WatcherEvent::Snapshot { entries, .. } => {
            let records = entries.iter();
            let records =
                records.filter_map(|entry| endpoint(entry.network, &entry.key, &entry.value));
            names.set_endpoints(records.collect());
            pending.clear();
            true
        }
        WatcherEvent::Change(revised) => {
            let change = revised.change;
            let value = change.value;
            match value.and_then(|value| endpoint(change.network, &change.key, &value)) {
                Some(record) => {
                    pending.add(record, revised.revision);
                    false
                }
                None => {
                    if let Some(id) = endpoint_of(&change.key) {
                        pending.remove(id);
                        names.remove_endpoint(id);
                    }
                    true
                }
            }
        }
        // Entries that are still missing arrive as changes; a snapshot follows after lost changes.
        WatcherEvent::State { .. } | WatcherEvent::Lagged => false,
    }
}

fn handle_aliases(names: &mut NameTable, kind: AliasKind, event: WatcherEvent) {
    match event {
        WatcherEvent::Snapshot { entries, .. } => {
            let all = entries.iter().filter_map(|entry| {
                Some(Aliases {
                    network: entry.network,
                    endpoint: endpoint_of(&entry.key)?,
                    names: aliases(kind, &entry.value)?,
                })
            });
            names.set_aliases(kind, all.collect());
        }
        WatcherEvent::Change(revised) => {
            let change = revised.change;
            let Some(endpoint) = endpoint_of(&change.key) else {
                return;
            };
            match change.value.and_then(|value| aliases(kind, &value)) {
                Some(aliases) => names.put_aliases(
                    kind,
                    Aliases {
                        network: change.network,
                        endpoint,
                        names: aliases,
                    },
                ),
                None => names.remove_aliases(kind, endpoint),
            }
        }
        // Entries that are still missing arrive as changes; a snapshot follows after lost changes.
        WatcherEvent::State { .. } | WatcherEvent::Lagged => {}
    }
}

/// Returns the aliases in a record; `None` if it cannot be read.
fn aliases(kind: AliasKind, value: &Value) -> Option<Vec<String>> {
    match kind {
        AliasKind::Short => {
            let record: NamesRecord = readable(codec::decode(value.as_bytes()))?;
            Some(record.names.iter().map(ToString::to_string).collect())
        }
        AliasKind::Long => {
            let record: DnsNamesRecord = readable(codec::decode(value.as_bytes()))?;
            Some(record.names.iter().map(ToString::to_string).collect())
        }
    }
}

fn endpoint_of(key: &Key) -> Option<EndpointId> {
    let bytes = key.as_bytes().try_into().ok()?;
    Some(EndpointId(u128::from_be_bytes(bytes)))
}

/// Returns the network in an entry; `None` if the record is invalid or does not match its key.
fn network(key: &Key, value: &Value) -> Option<NetworkRecord> {
    let record: NetworkRecord = readable(codec::decode(value.as_bytes()))?;
    (key.as_bytes() == record.id.0.to_be_bytes()).then_some(record)
}

/// Returns the endpoint in an entry; `None` if the record is invalid or does not match its key and network.
fn endpoint(network: NetworkId, key: &Key, value: &Value) -> Option<EndpointRecord> {
    let record: EndpointRecord = readable(codec::decode(value.as_bytes()))?;
    let is_itself = key.as_bytes() == record.id.0.to_be_bytes() && record.network == network;
    is_itself.then_some(record)
}

fn readable<T>(decoded: Result<T, codec::CodecError>) -> Option<T> {
    decoded
        .inspect_err(
            |error| tracing::warn!(%error, "invalid record in the network database, its names are ignored"),
        )
        .ok()
}

fn table(text: &str) -> TableName {
    TableName::new(text).expect("the constant is a table name")
}

#[cfg(test)]
mod tests;
