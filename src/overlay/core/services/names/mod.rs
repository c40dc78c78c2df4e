//! The index of endpoints by name, alias and address, with their readiness. DNS, services, policies and `weft trace` select endpoints with it.
//!
//! Names compare without regard to ASCII case (RFC 4343). The entries of an endpoint may arrive in any order; it is found while its
//! record exists. A change costs work only for the names and addresses of its endpoint.
//!
//! **Invariant:** a host never takes connections from containers. It is no backend of a service, and it has the name of its node only
//! where no container and no service has that name: see [`remove_hidden_hosts`].

#[cfg(test)]
pub(crate) mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    ops::RangeInclusive,
};

use serde::{Deserialize, Serialize};

use crate::{
    model::{
        EndpointId, EndpointRecord, NetworkId, NodeId, ReadinessRecord, ServiceRecord, TableName,
        Value,
    },
    services::{
        claims::{self, ServiceClaim},
        hosts::is_host,
    },
    tables::{CONTAINER_LABELS, DNS_NAMES, ENDPOINTS, NAMES, READINESS},
};

/// The ids of all networks.
pub const ALL_NETWORKS: RangeInclusive<NetworkId> = NetworkId(0)..=NetworkId(u32::MAX);

/// The domain of all networks. Hosts need it, because the name of a network may be a public top-level domain.
pub const DOMAIN: &str = ".weft.internal";
/// The prefix that selects all endpoints with a name, as in Docker Swarm.
const ALL_PREFIX: &str = "tasks.";

/// One meaning of a requested name.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct NameReading<'a> {
    /// `NAME` or `NAME.NETWORK`.
    pub name: &'a str,
    /// Whether it means all endpoints with that name, or all backends of that service, ready or not.
    pub wants_all: bool,
}

/// A name in lower case and its network.
type NameKey = (String, NetworkId);

/// Endpoints by name and by address. Its size is proportional to the number of their entries in the network database.
#[derive(Clone, Default, Debug)]
pub struct EndpointNameIndex {
    endpoints: BTreeMap<EndpointId, EndpointEntries>,
    by_name: BTreeMap<NameKey, BTreeSet<EndpointId>>,
    by_address: BTreeSet<(IpAddr, EndpointId)>,
}

/// The table of the network database that an alias is from.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AliasKind {
    /// `names`, which all versions read.
    Short,
    /// `weft.dns-names`: names that do not fit the first.
    Long,
}

/// An endpoint with a known record.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct IndexedEndpoint<'a> {
    /// The endpoint.
    pub record: &'a EndpointRecord,
    /// Its node; `None` if it was added without one. It then counts as a container.
    pub node: Option<NodeId>,
    /// Whether it gets new connections.
    pub readiness: ReadinessRecord,
    /// The service in its labels.
    pub claim: Option<&'a ServiceClaim>,
}

/// What the tables of the network database contain for one endpoint.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
struct EndpointEntries {
    record: Option<EndpointRecord>,
    node: Option<NodeId>,
    /// In lower case.
    short_aliases: Vec<String>,
    long_aliases: Vec<String>,
    readiness: ReadinessRecord,
    claim: Option<Box<ServiceClaim>>,
}

impl EndpointNameIndex {
    /// Returns whether the index has the entries of a table.
    pub(crate) fn reads(table: &TableName) -> bool {
        ENDPOINTS.is(table)
            || NAMES.is(table)
            || DNS_NAMES.is(table)
            || READINESS.is(table)
            || CONTAINER_LABELS.is(table)
    }

    /// Handles the entry of an endpoint in a table; `value` is `None` after its removal. An invalid entry counts as removed.
    pub(crate) fn handle_entry(
        &mut self,
        owner: NodeId,
        table: &TableName,
        id: EndpointId,
        value: Option<&Value>,
    ) {
        if ENDPOINTS.is(table) {
            let record = value.and_then(|value| ENDPOINTS.read_record(value).ok());
            match record.filter(|record| record.id == id) {
                Some(record) => self.put_record(Some(owner), record),
                None => self.remove_record(id),
            }
        } else if NAMES.is(table) {
            let record = value.and_then(|value| NAMES.read_record(value).ok());
            let names = record.map(|record| record.names).unwrap_or_default();
            self.set_aliases(id, AliasKind::Short, &names);
        } else if DNS_NAMES.is(table) {
            let record = value.and_then(|value| DNS_NAMES.read_record(value).ok());
            let names = record.map(|record| record.names).unwrap_or_default();
            self.set_aliases(id, AliasKind::Long, &names);
        } else if READINESS.is(table) {
            let record = value.and_then(|value| READINESS.read_record(value).ok());
            self.set_readiness(id, record.unwrap_or_default());
        } else if CONTAINER_LABELS.is(table) {
            let labels = value.and_then(|value| CONTAINER_LABELS.read_record(value).ok());
            self.set_claim(id, labels.as_ref().and_then(ServiceClaim::read));
        }
    }

    /// Adds or updates the record of an endpoint.
    pub fn put_record(&mut self, node: Option<NodeId>, record: EndpointRecord) {
        self.update(record.id, |entries| {
            entries.record = Some(record);
            entries.node = node;
        });
    }

    /// Removes the record of an endpoint. Its other entries remain until each is removed, but it is not found.
    pub fn remove_record(&mut self, id: EndpointId) {
        self.update(id, |entries| {
            entries.record = None;
            entries.node = None;
        });
    }

    /// Replaces the aliases of an endpoint that are of this kind.
    pub fn set_aliases(&mut self, id: EndpointId, kind: AliasKind, aliases: &[impl ToString]) {
        let aliases = aliases.iter();
        let aliases = aliases.map(|alias| alias.to_string().to_ascii_lowercase());
        self.replace_aliases(id, kind, aliases.collect());
    }

    /// Removes the aliases of an endpoint that are of this kind.
    pub fn remove_aliases(&mut self, id: EndpointId, kind: AliasKind) {
        self.replace_aliases(id, kind, Vec::new());
    }

    /// Replaces the readiness of an endpoint. The default is ready.
    pub fn set_readiness(&mut self, id: EndpointId, readiness: ReadinessRecord) {
        self.update(id, |entries| entries.readiness = readiness);
    }

    /// Replaces or removes the claim of an endpoint.
    pub fn set_claim(&mut self, id: EndpointId, claim: Option<ServiceClaim>) {
        self.update(id, |entries| entries.claim = claim.map(Box::new));
    }

    /// Returns the endpoints with any entry, so that the snapshot of a table can replace its entries.
    pub fn ids(&self) -> Vec<EndpointId> {
        self.endpoints.keys().copied().collect()
    }

    /// Returns an endpoint; `None` until its record has arrived.
    pub fn get(&self, id: EndpointId) -> Option<IndexedEndpoint<'_>> {
        let entries = self.endpoints.get(&id)?;
        Some(IndexedEndpoint {
            record: entries.record.as_ref()?,
            node: entries.node,
            readiness: entries.readiness,
            claim: entries.claim.as_deref(),
        })
    }

    /// Returns the name and the aliases of an endpoint in lower case; empty until its record has arrived.
    pub fn names(&self, id: EndpointId) -> BTreeSet<String> {
        let keys = self.endpoints.get(&id).map(EndpointEntries::name_keys);
        keys.into_iter().flatten().map(|(name, _)| name).collect()
    }

    /// Returns the endpoints with an address.
    pub fn with_address(&self, address: IpAddr) -> Vec<IndexedEndpoint<'_>> {
        let all = (address, EndpointId(0))..=(address, EndpointId(u128::MAX));
        let found = self.by_address.range(all);
        found.filter_map(|(_, id)| self.get(*id)).collect()
    }

    /// Returns the containers and hosts with a name or an alias, in those of the networks that `is_selected` accepts.
    pub fn with_name(
        &self,
        name: &str,
        networks: RangeInclusive<NetworkId>,
        is_selected: impl Fn(NetworkId) -> bool,
    ) -> Vec<IndexedEndpoint<'_>> {
        let name = name.to_ascii_lowercase();
        let keys = (name.clone(), *networks.start())..=(name, *networks.end());
        let named = self.by_name.range(keys);
        let selected = named.filter(|((_, network), _)| is_selected(*network));
        let ids = selected.flat_map(|(_, ids)| ids);
        ids.filter_map(|id| self.get(*id)).collect()
    }

    /// Returns the endpoints with a name or an alias, without hosts.
    pub fn containers(
        &self,
        name: &str,
        networks: RangeInclusive<NetworkId>,
    ) -> Vec<IndexedEndpoint<'_>> {
        let mut named = self.with_name(name, networks, |_| true);
        named.retain(|endpoint| !endpoint.is_host());
        named
    }

    /// Returns the containers with the name of a service, ready or not. For a service from labels, only those with its
    /// [claim](claims).
    pub fn backends(&self, service: &ServiceRecord) -> Vec<IndexedEndpoint<'_>> {
        let name = service.name.as_str();
        let named = self.containers(name, service.network..=service.network);
        if !service.spec.from_labels {
            return named;
        }
        let named = named.into_iter();
        let labelled = named.filter_map(|endpoint| Some((endpoint, endpoint.claim?)));
        claims::backends(name, &service.spec, labelled)
    }

    fn replace_aliases(&mut self, id: EndpointId, kind: AliasKind, aliases: Vec<String>) {
        self.update(id, |entries| match kind {
            AliasKind::Short => entries.short_aliases = aliases,
            AliasKind::Long => entries.long_aliases = aliases,
        });
    }

    fn update(&mut self, id: EndpointId, change: impl FnOnce(&mut EndpointEntries)) {
        let mut entries = self.endpoints.remove(&id).unwrap_or_default();
        for key in entries.name_keys() {
            if let Some(named) = self.by_name.get_mut(&key) {
                named.remove(&id);
                if named.is_empty() {
                    self.by_name.remove(&key);
                }
            }
        }
        for address in entries.addresses() {
            self.by_address.remove(&(address, id));
        }
        change(&mut entries);
        for key in entries.name_keys() {
            self.by_name.entry(key).or_default().insert(id);
        }
        for address in entries.addresses() {
            self.by_address.insert((address, id));
        }
        if entries != EndpointEntries::default() {
            self.endpoints.insert(id, entries);
        }
    }
}

impl IndexedEndpoint<'_> {
    /// Returns whether it is the endpoint of a host.
    pub fn is_host(&self) -> bool {
        self.node.is_some_and(|node| is_host(node, self.record.id))
    }

    /// Returns whether it is neither unhealthy nor drained.
    pub fn is_ready(&self) -> bool {
        self.readiness == ReadinessRecord::default()
    }

    /// Returns its addresses.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        self.record.addresses().map(|prefix| prefix.0.addr())
    }
}

impl EndpointEntries {
    /// Empty until the record has arrived.
    fn name_keys(&self) -> Vec<NameKey> {
        let Some(record) = &self.record else {
            return Vec::new();
        };
        let aliases = self.short_aliases.iter().chain(&self.long_aliases).cloned();
        let names = aliases.chain([record.name.as_str().to_ascii_lowercase()]);
        names.map(|name| (name, record.network)).collect()
    }

    fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let prefixes = self.record.iter().flat_map(EndpointRecord::addresses);
        prefixes.map(|prefix| prefix.0.addr())
    }
}

/// Returns the meanings of a name, in the order of their precedence. An alias may itself have the prefix `tasks.` or the [`DOMAIN`].
pub fn readings(name: &str) -> impl Iterator<Item = NameReading<'_>> {
    let split = name.split_at_checked(name.len().saturating_sub(DOMAIN.len()));
    let split = split.filter(|(_, suffix)| suffix.eq_ignore_ascii_case(DOMAIN));
    let names = [name].into_iter().chain(split.map(|(short, _)| short));
    names.flat_map(|name| {
        let split = name.split_at_checked(ALL_PREFIX.len());
        let split = split.filter(|(prefix, _)| prefix.eq_ignore_ascii_case(ALL_PREFIX));
        let all = split.map(|(_, name)| NameReading {
            name,
            wants_all: true,
        });
        let exact = NameReading {
            name,
            wants_all: false,
        };
        [exact].into_iter().chain(all)
    })
}

/// Removes the hosts from the endpoints that a client finds under one name, if a container or a service has that name too. A host
/// drops the connections of containers, and one of release 0.3.0 joins a network unasked when a port is published.
pub fn remove_hidden_hosts(named: &mut Vec<IndexedEndpoint<'_>>, has_service: bool) {
    if has_service || named.iter().any(|endpoint| !endpoint.is_host()) {
        named.retain(|endpoint| !endpoint.is_host());
    }
}
