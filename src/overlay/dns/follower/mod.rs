//! Updates the names from the network database: the networks and services of the cluster, and the endpoints of each network that this
//! node is attached to, with their names, labels and readiness.
//!
//! **Invariant:** the names depend on the visible and the stale entries only, not on the sequence of changes. The first event is a snapshot, and after
//! lost changes there is another one. Only new endpoints without a route are queued.

mod pending;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use weft_core::{
    model::{
        ContainerLabels, DnsNamesRecord, EndpointId, EndpointRecord, Name, NamesRecord, NetworkId,
        NetworkRecord, NodeId, ReadinessRecord, ServiceRecord,
    },
    services::{claims::ServiceClaim, names::AliasKind, reservations::is_reservation},
    tables::{CONTAINER_LABELS, DNS_NAMES, ENDPOINTS, NAMES, NETWORKS, READINESS, Row, SERVICES},
    watch::EntryScope,
};
use weft_transport::{Handle, RowEvent, Stopped, TableWatcher};

use self::pending::PendingEndpoints;
use super::{InstalledRoutes, NameTable, table::Aliases};

/// A change of a [`NameTable`].
#[derive(Debug, Serialize, Deserialize)]
#[doc(hidden)]
pub enum NameChange {
    SetNetworks(Vec<NetworkRecord>),
    PutNetwork(NetworkRecord),
    RemoveNetwork(NetworkId),
    SetEndpoints(Vec<(NodeId, EndpointRecord)>),
    PutEndpoints(Vec<(NodeId, EndpointRecord)>),
    RemoveEndpoint(EndpointId),
    SetAliases(AliasKind, Vec<Aliases>),
    PutAliases(AliasKind, Aliases),
    RemoveAliases(AliasKind, EndpointId),
    SetServices(Vec<ServiceRecord>),
    PutService(ServiceRecord),
    RemoveService(NetworkId, Name),
    SetClaims(Vec<(EndpointId, ServiceClaim)>),
    PutClaim(EndpointId, Option<ServiceClaim>),
    SetReadiness(Vec<(EndpointId, ReadinessRecord)>),
    PutReadiness(EndpointId, ReadinessRecord),
}

impl NameChange {
    pub(super) fn apply(self, names: &mut NameTable) {
        match self {
            Self::SetNetworks(all) => names.set_networks(all),
            Self::PutNetwork(record) => names.put_network(record),
            Self::RemoveNetwork(id) => names.remove_network(id),
            Self::SetEndpoints(all) => names.put_endpoints(all, true),
            Self::PutEndpoints(records) => names.put_endpoints(records, false),
            Self::RemoveEndpoint(id) => names.remove_endpoint(id),
            Self::SetAliases(kind, all) => names.set_aliases(kind, all),
            Self::PutAliases(kind, aliases) => names.put_aliases(kind, aliases),
            Self::RemoveAliases(kind, id) => names.remove_aliases(kind, id),
            Self::SetServices(all) => names.put_services(all, true),
            Self::PutService(record) => names.put_services(vec![record], false),
            Self::RemoveService(network, name) => names.remove_service(network, name.as_str()),
            Self::SetClaims(all) => names.set_claims(all),
            Self::PutClaim(id, claim) => names.put_claim(id, claim),
            Self::SetReadiness(all) => names.set_readiness(all),
            Self::PutReadiness(id, readiness) => names.put_readiness(id, readiness),
        }
    }
}

/// The changes of the names.
pub struct NameFollower {
    networks: TableWatcher<NetworkId, NetworkRecord>,
    short: TableWatcher<EndpointId, NamesRecord>,
    long: TableWatcher<EndpointId, DnsNamesRecord>,
    endpoints: TableWatcher<EndpointId, EndpointRecord>,
    services: TableWatcher<(NetworkId, Name), ServiceRecord>,
    labels: TableWatcher<EndpointId, ContainerLabels>,
    readiness: TableWatcher<EndpointId, ReadinessRecord>,
    pending: PendingEndpoints,
}

impl NameFollower {
    #[doc(hidden)]
    pub fn new(handle: &Handle, routes: watch::Receiver<InstalledRoutes>) -> Self {
        let handle = handle.in_scope(EntryScope::WithStale);
        Self {
            networks: handle.watch_table(NETWORKS),
            short: handle.watch_table(NAMES),
            long: handle.watch_table(DNS_NAMES),
            endpoints: handle.watch_table(ENDPOINTS),
            services: handle.watch_table(SERVICES),
            labels: handle.watch_table(CONTAINER_LABELS),
            readiness: handle.watch_table(READINESS),
            pending: PendingEndpoints::new(routes),
        }
    }

    /// Returns the changes that fill an empty table. Must be the first call.
    pub async fn snapshot(&mut self) -> Result<impl Iterator<Item = NameChange> + use<>, Stopped> {
        let changes = [
            of_networks(self.networks.next().await?),
            of_short_names(self.short.next().await?),
            of_long_names(self.long.next().await?),
            of_services(self.services.next().await?),
            of_labels(self.labels.next().await?),
            of_readiness(self.readiness.next().await?),
            of_endpoints(&mut self.pending, self.endpoints.next().await?),
        ];
        Ok(changes.into_iter().flatten())
    }

    /// Waits for the next change. Cancel-safe.
    pub async fn next(&mut self) -> Result<NameChange, Stopped> {
        loop {
            let change = tokio::select! {
                event = self.networks.next() => of_networks(event?),
                event = self.short.next() => of_short_names(event?),
                event = self.long.next() => of_long_names(event?),
                event = self.endpoints.next() => of_endpoints(&mut self.pending, event?),
                event = self.services.next() => of_services(event?),
                event = self.labels.next() => of_labels(event?),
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
            let records = rows.into_iter().map(|row| row.record);
            NameChange::SetServices(
                records
                    .filter(|record| !is_reservation(&record.spec))
                    .collect(),
            )
        }
        RowEvent::Put { row, .. } if is_reservation(&row.record.spec) => {
            NameChange::RemoveService(row.key.0, row.key.1)
        }
        RowEvent::Put { row, .. } => NameChange::PutService(row.record),
        RowEvent::Removed { key, .. } => NameChange::RemoveService(key.0, key.1),
        RowEvent::Synced => return None,
    })
}

fn of_labels(event: RowEvent<EndpointId, ContainerLabels>) -> Option<NameChange> {
    Some(match event {
        RowEvent::Snapshot(rows) => {
            let claim = |row: &Row<_, _>| Some((row.key, ServiceClaim::read(&row.record)?));
            NameChange::SetClaims(rows.iter().filter_map(claim).collect())
        }
        RowEvent::Put { row, .. } => NameChange::PutClaim(row.key, ServiceClaim::read(&row.record)),
        RowEvent::Removed { key, .. } => NameChange::PutClaim(key, None),
        RowEvent::Synced => return None,
    })
}

fn of_readiness(event: RowEvent<EndpointId, ReadinessRecord>) -> Option<NameChange> {
    Some(match event {
        RowEvent::Snapshot(rows) => {
            NameChange::SetReadiness(rows.iter().map(|row| (row.key, row.record)).collect())
        }
        RowEvent::Put { row, .. } => NameChange::PutReadiness(row.key, row.record),
        RowEvent::Removed { key, .. } => NameChange::PutReadiness(key, ReadinessRecord::default()),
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
                valid.map(|row| (row.owner, row.record)).collect(),
            ))
        }
        RowEvent::Put { row, revision } if matches_key(&row) => {
            pending.add(row.owner, row.record, revision);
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
