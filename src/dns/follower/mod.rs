//! Updates the names from the network database: the networks and services of the cluster, and the endpoints of each network that this
//! node is attached to, with their names and readiness.
//!
//! **Invariant:** the names depend on the visible and the stale entries only, not on the sequence of changes. The first event is a snapshot, and after
//! lost changes there is another one. Only new endpoints without a route are queued.

mod pending;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use self::pending::PendingEndpoints;
use super::{
    InstalledRoutes, NameTable,
    table::{AliasKind, Aliases},
};
use crate::{
    core::{
        model::{
            DnsNamesRecord, EndpointId, EndpointRecord, Name, NamesRecord, NetworkId,
            NetworkRecord, ReadinessRecord, ServiceRecord,
        },
        tables::{DNS_NAMES, ENDPOINTS, NAMES, NETWORKS, READINESS, Row, SERVICES},
        watch::EntryScope,
    },
    runtime::{Handle, RowEvent, Stopped, TableWatcher},
};

/// A change of a [`NameTable`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum NameChange {
    SetNetworks(Vec<NetworkRecord>),
    PutNetwork(NetworkRecord),
    RemoveNetwork(NetworkId),
    SetEndpoints(Vec<EndpointRecord>),
    PutEndpoints(Vec<EndpointRecord>),
    RemoveEndpoint(EndpointId),
    SetAliases(AliasKind, Vec<Aliases>),
    PutAliases(AliasKind, Aliases),
    RemoveAliases(AliasKind, EndpointId),
    SetServices(Vec<ServiceRecord>),
    PutService(ServiceRecord),
    RemoveService(NetworkId, Name),
    SetUnready(Vec<EndpointId>),
    PutUnready(EndpointId),
    RemoveUnready(EndpointId),
}

impl NameChange {
    pub(super) fn apply(self, names: &mut NameTable) {
        match self {
            Self::SetNetworks(all) => names.set_networks(all),
            Self::PutNetwork(record) => names.put_network(record),
            Self::RemoveNetwork(id) => names.remove_network(id),
            Self::SetEndpoints(all) => names.set_endpoints(all),
            Self::PutEndpoints(records) => {
                records.into_iter().for_each(|it| names.put_endpoint(it));
            }
            Self::RemoveEndpoint(id) => names.remove_endpoint(id),
            Self::SetAliases(kind, all) => names.set_aliases(kind, all),
            Self::PutAliases(kind, aliases) => names.put_aliases(kind, aliases),
            Self::RemoveAliases(kind, id) => names.remove_aliases(kind, id),
            Self::SetServices(all) => names.put_services(all, true),
            Self::PutService(record) => names.put_services(vec![record], false),
            Self::RemoveService(network, name) => names.remove_service(network, name.as_str()),
            Self::SetUnready(all) => names.put_unready(all, true),
            Self::PutUnready(id) => names.put_unready(vec![id], false),
            Self::RemoveUnready(id) => names.remove_unready(id),
        }
    }
}

/// The changes of the names.
pub(crate) struct NameFollower {
    networks: TableWatcher<NetworkId, NetworkRecord>,
    short: TableWatcher<EndpointId, NamesRecord>,
    long: TableWatcher<EndpointId, DnsNamesRecord>,
    endpoints: TableWatcher<EndpointId, EndpointRecord>,
    services: TableWatcher<(NetworkId, Name), ServiceRecord>,
    readiness: TableWatcher<EndpointId, ReadinessRecord>,
    pending: PendingEndpoints,
}

impl NameFollower {
    pub(crate) fn new(handle: &Handle, routes: watch::Receiver<InstalledRoutes>) -> Self {
        let handle = handle.in_scope(EntryScope::WithStale);
        Self {
            networks: handle.watch_table(NETWORKS),
            short: handle.watch_table(NAMES),
            long: handle.watch_table(DNS_NAMES),
            endpoints: handle.watch_table(ENDPOINTS),
            services: handle.watch_table(SERVICES),
            readiness: handle.watch_table(READINESS),
            pending: PendingEndpoints::new(routes),
        }
    }

    /// Returns the changes that fill an empty table. Must be the first call.
    pub(crate) async fn snapshot(
        &mut self,
    ) -> Result<impl Iterator<Item = NameChange> + use<>, Stopped> {
        let changes = [
            of_networks(self.networks.next().await?),
            of_short_names(self.short.next().await?),
            of_long_names(self.long.next().await?),
            of_services(self.services.next().await?),
            of_readiness(self.readiness.next().await?),
            of_endpoints(&mut self.pending, self.endpoints.next().await?),
        ];
        Ok(changes.into_iter().flatten())
    }

    /// Waits for the next change. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<NameChange, Stopped> {
        loop {
            let change = tokio::select! {
                event = self.networks.next() => of_networks(event?),
                event = self.short.next() => of_short_names(event?),
                event = self.long.next() => of_long_names(event?),
                event = self.endpoints.next() => of_endpoints(&mut self.pending, event?),
                event = self.services.next() => of_services(event?),
                event = self.readiness.next() => of_readiness(event?),
                ready = self.pending.next() => Some(NameChange::PutEndpoints(ready)),
            };
            if let Some(change) = change {
                return Ok(change);
            }
        }
    }
}

fn of_networks(event: RowEvent<NetworkId, NetworkRecord>) -> Option<NameChange> {
    Some(match event {
        RowEvent::Snapshot(rows) => {
            NameChange::SetNetworks(rows.into_iter().map(|row| row.record).collect())
        }
        RowEvent::Put { row, .. } => NameChange::PutNetwork(row.record),
        RowEvent::Removed { key, .. } => NameChange::RemoveNetwork(key),
        RowEvent::Synced => return None,
    })
}

fn of_services(event: RowEvent<(NetworkId, Name), ServiceRecord>) -> Option<NameChange> {
    Some(match event {
        RowEvent::Snapshot(rows) => {
            NameChange::SetServices(rows.into_iter().map(|row| row.record).collect())
        }
        RowEvent::Put { row, .. } => NameChange::PutService(row.record),
        RowEvent::Removed { key, .. } => NameChange::RemoveService(key.0, key.1),
        RowEvent::Synced => return None,
    })
}

fn of_readiness(event: RowEvent<EndpointId, ReadinessRecord>) -> Option<NameChange> {
    Some(match event {
        RowEvent::Snapshot(rows) => {
            NameChange::SetUnready(rows.iter().map(|row| row.key).collect())
        }
        RowEvent::Put { row, .. } => NameChange::PutUnready(row.key),
        RowEvent::Removed { key, .. } => NameChange::RemoveUnready(key),
        RowEvent::Synced => return None,
    })
}

fn of_endpoints(
    pending: &mut PendingEndpoints,
    event: RowEvent<EndpointId, EndpointRecord>,
) -> Option<NameChange> {
    match event {
        RowEvent::Snapshot(rows) => {
            pending.clear();
            let valid = rows.into_iter().filter(matches_key);
            Some(NameChange::SetEndpoints(
                valid.map(|row| row.record).collect(),
            ))
        }
        RowEvent::Put { row, revision } if matches_key(&row) => {
            pending.add(row.record, revision);
            None
        }
        RowEvent::Put {
            row: Row { key, .. },
            ..
        }
        | RowEvent::Removed { key, .. } => {
            pending.remove(key);
            Some(NameChange::RemoveEndpoint(key))
        }
        RowEvent::Synced => None,
    }
}

fn of_short_names(event: RowEvent<EndpointId, NamesRecord>) -> Option<NameChange> {
    of_aliases(AliasKind::Short, event, |record| texts(&record.names))
}

fn of_long_names(event: RowEvent<EndpointId, DnsNamesRecord>) -> Option<NameChange> {
    of_aliases(AliasKind::Long, event, |record| texts(&record.names))
}

fn of_aliases<V>(
    kind: AliasKind,
    event: RowEvent<EndpointId, V>,
    read: impl Fn(&V) -> Vec<String>,
) -> Option<NameChange> {
    let aliases = |row: Row<EndpointId, V>| Aliases {
        network: row.network,
        endpoint: row.key,
        names: read(&row.record),
    };
    Some(match event {
        RowEvent::Snapshot(rows) => {
            NameChange::SetAliases(kind, rows.into_iter().map(aliases).collect())
        }
        RowEvent::Put { row, .. } => NameChange::PutAliases(kind, aliases(row)),
        RowEvent::Removed { key, .. } => NameChange::RemoveAliases(kind, key),
        RowEvent::Synced => return None,
    })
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
