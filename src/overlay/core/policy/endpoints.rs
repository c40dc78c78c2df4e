//! The endpoints of one network, as clients and as servers.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::{
    ALLOW, AllowError, AllowList, NetworkPolicy, PolicySource,
    clients::{ClientNames, KnownClients},
    label::LENGTH_MAX,
};
use crate::{
    keys,
    model::{
        ComposeService, ContainerLabels, DnsName, EndpointId, EndpointRecord, Key, NodeId,
        PolicyRecord, TableName, Value,
    },
    services::{labels, names::EndpointNameIndex},
    tables::{COMPOSE_SERVICES, POLICY, TableKey},
};

/// The only label of a container until its runtime reports the real ones.
pub const PENDING_LABEL: &str = keys::PENDING;

/// The entries of the endpoints. Its size is proportional to their number.
#[derive(Debug, Default)]
pub struct PolicyEndpoints {
    pub(super) index: EndpointNameIndex,
    records: BTreeMap<EndpointId, PolicyRecord>,
    services: BTreeMap<EndpointId, ComposeService>,
    /// The nodes that do not apply policies, so that their containers can use any address.
    outdated_nodes: BTreeSet<NodeId>,
}

/// One container or host.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PolicyEndpoint {
    /// Its record.
    pub record: EndpointRecord,
    /// Its node.
    pub node: NodeId,
    /// Whether it is a host, which has its own list of ports.
    pub is_host: bool,
    /// The sources that include it, except for `any`.
    pub sources: BTreeSet<PolicySource>,
    /// Its label.
    pub allow: Result<AllowList, AllowError>,
    /// Whether its names and its label are not known yet.
    pub is_pending: bool,
    pub(super) service: Option<ComposeService>,
}

/// Returns the entry of a container with these labels; `None` if it needs none.
pub fn record_of_labels(policy: &NetworkPolicy, all: &ContainerLabels) -> Option<PolicyRecord> {
    let values = all
        .iter()
        .filter(|(key, _)| key.eq_ignore_ascii_case(ALLOW));
    let values: Vec<&str> = values.map(|(_, value)| value.trim()).collect();
    // Compose omits the alias for `run`, and when it replaces the network.
    let alias = all
        .get(labels::COMPOSE_SERVICE)
        .and_then(|name| DnsName::new(name).ok());
    let mut record = PolicyRecord::default();
    // A label that is too long must stay too long.
    record.allow = values.join(",").chars().take(LENGTH_MAX + 1).collect();
    record.alias = alias.filter(|_| policy.is_active());
    record.is_pending = all.contains_key(PENDING_LABEL) && policy.is_active();
    (record != PolicyRecord::default()).then_some(record)
}

impl PolicyEndpoints {
    /// Handles an entry of any table of the network; `value` is `None` after its removal. Returns the addresses that it may affect.
    pub fn handle_entry(
        &mut self,
        owner: NodeId,
        table: &TableName,
        key: &Key,
        value: Option<&Value>,
    ) -> Vec<IpAddr> {
        let id = EndpointId::from_bytes(key.as_bytes());
        if let Some(id) = id.filter(|_| COMPOSE_SERVICES.is(table)) {
            match value.and_then(|value| COMPOSE_SERVICES.read_record(value).ok()) {
                Some(service) => self.services.insert(id, service),
                None => self.services.remove(&id),
            };
            return self.addresses(id);
        }
        let Some(id) = id.filter(|_| POLICY.is(table) || EndpointNameIndex::reads(table)) else {
            return Vec::new();
        };
        let before = self.addresses(id);
        if !POLICY.is(table) {
            self.index.handle_entry(owner, table, id, value);
        } else if let Some(record) = value.and_then(|value| POLICY.read_record(value).ok()) {
            self.records.insert(id, record);
        } else {
            self.records.remove(&id);
        }
        [before, self.addresses(id)].concat()
    }

    /// Removes all entries, before they are listed again.
    pub(super) fn clear(&mut self) {
        self.index = EndpointNameIndex::default();
        self.records.clear();
        self.services.clear();
    }

    /// Sets whether a node lacks the capability. Returns whether that is a change.
    pub fn set_outdated(&mut self, node: NodeId, is_outdated: bool) -> bool {
        if is_outdated {
            self.outdated_nodes.insert(node)
        } else {
            self.outdated_nodes.remove(&node)
        }
    }

    /// Returns an endpoint; `None` until its record has arrived.
    pub fn get(&self, id: EndpointId) -> Option<PolicyEndpoint> {
        let indexed = self.index.get(id)?;
        let node = indexed.node?;
        let record = self.records.get(&id).cloned().unwrap_or_default();
        let alias = record.alias.map(|name| name.as_str().to_ascii_lowercase());
        let names = self.index.names(id).into_iter().chain(alias);
        let sources = if self.outdated_nodes.contains(&node) {
            BTreeSet::new()
        } else if indexed.is_host() {
            [PolicySource::Host].into()
        } else {
            // A container that is named like a keyword is no host.
            let is_name = |source: &PolicySource| matches!(source, PolicySource::Name(_));
            let sources = names.filter_map(|name| name.parse().ok());
            sources.filter(is_name).collect()
        };
        Some(PolicyEndpoint {
            record: indexed.record.clone(),
            node,
            is_host: indexed.is_host(),
            sources,
            allow: record.allow.parse(),
            is_pending: record.is_pending,
            service: self.services.get(&id).cloned(),
        })
    }

    /// Returns all endpoints.
    pub fn all(&self) -> impl Iterator<Item = PolicyEndpoint> {
        self.index.ids().into_iter().filter_map(|id| self.get(id))
    }

    pub(super) fn clients(&self) -> KnownClients {
        let mut clients = KnownClients::default();
        for endpoint in self.all().filter(|endpoint| !endpoint.is_pending) {
            clients.insert(endpoint.names());
        }
        clients
    }

    /// Returns the endpoint with an address. Of several, only that of `own` counts.
    pub(super) fn at(&self, address: IpAddr, own: NodeId) -> Option<PolicyEndpoint> {
        let mut found = self.index.with_address(address);
        if found.len() > 1 {
            found.retain(|endpoint| endpoint.node == Some(own));
        }
        self.get(found.first()?.record.id)
    }

    pub(super) fn addresses(&self, id: EndpointId) -> Vec<IpAddr> {
        let endpoint = self.index.get(id);
        endpoint
            .iter()
            .flat_map(|found| found.addresses())
            .collect()
    }
}

impl PolicyEndpoint {
    pub(super) fn names(&self) -> ClientNames<'_> {
        ClientNames {
            name: &self.record.name,
            sources: &self.sources,
            service: self.service.as_ref(),
        }
    }
}
