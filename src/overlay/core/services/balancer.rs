//! Computes the entries of the kernel's maps for the services of one network. A change costs work only for the services that it affects.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::{
    SlotRange,
    choice::{BackendChoice, BackendDistance, NodeLocality},
    claims::ServiceClaim,
    hosts::{is_host, ports_name},
    names::{ALL_NETWORKS, EndpointNameIndex, IndexedEndpoint},
    slots,
};
use crate::{
    model::{
        EndpointId, EndpointRecord, Family, Key, Mac, Name, NodeId, PortMapping, PortProtocol,
        ReadinessRecord, ServiceRecord, ServiceSpec, TableName, Value,
    },
    tables::{ENDPOINTS, TableKey},
};

/// An entry of a set or map in the kernel.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum BalancerEntry {
    /// The address of a service, or of this host while it only publishes ports. A connection that no other entry translates is refused.
    Service(IpAddr),
    /// This service accepts all ports.
    AllPorts(IpAddr),
    /// A port of this service.
    Port(IpAddr, PortMapping),
    /// A port of all nodes that leads to this service.
    Published(IpAddr, PortMapping),
    /// A slot of a service.
    Slot {
        /// The address of the service.
        service: IpAddr,
        /// The number of the slot, in a [`SlotRange`].
        number: u32,
        /// The address of its backend.
        backend: IpAddr,
    },
    /// A backend, ready or not. Its packets pass the connection tracking, which translates the replies.
    Backend(IpAddr),
    /// The endpoint of a host, through which clients of published ports arrive, and get their replies.
    Host(IpAddr, Mac),
}

/// The difference between two sets of entries.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct BalancerChange {
    /// The entries to remove first.
    pub removed: BTreeSet<BalancerEntry>,
    /// The entries to add.
    pub added: BTreeSet<BalancerEntry>,
    /// UDP flows to these addresses must be balanced again: former backends, services that had none, and both after a change of UDP ports.
    pub outdated: BTreeSet<IpAddr>,
}

/// An endpoint with the name of a service.
#[derive(Clone, Copy, Debug)]
pub struct Backend<'a> {
    /// Its node.
    pub node: NodeId,
    /// The endpoint.
    pub record: &'a EndpointRecord,
    /// Whether it gets new connections.
    pub readiness: ReadinessRecord,
}

/// The services and endpoints of one network. Its size is proportional to their number.
#[derive(Debug, Default)]
pub struct Balancer {
    services: BTreeMap<Name, ServiceRecord>,
    /// The services with published ports.
    published: BTreeSet<Name>,
    endpoints: EndpointNameIndex,
    hosts: BTreeMap<NodeId, EndpointRecord>,
    locality: NodeLocality,
    /// The services that may differ from `applied`.
    changed: BTreeSet<Name>,
    have_hosts_changed: bool,
    /// The state after the last [`Self::take_change`].
    applied: BTreeMap<Name, AppliedService>,
    applied_hosts: BTreeSet<BalancerEntry>,
    /// The number of services of each backend.
    applied_backends: BTreeMap<IpAddr, usize>,
}

#[derive(Debug)]
struct AppliedService {
    record: ServiceRecord,
    backends: BTreeSet<IpAddr>,
    /// One for each address of the record.
    slots: Vec<AppliedSlots>,
}

#[derive(Debug)]
struct AppliedSlots {
    service: IpAddr,
    first: u32,
    ready: BTreeSet<IpAddr>,
    backends: Vec<IpAddr>,
}

impl Balancer {
    /// Handles the record of a service; `None` after its removal.
    pub fn handle_service(&mut self, name: Name, record: Option<ServiceRecord>) {
        let had_published = self.has_published_ports();
        match record
            .as_ref()
            .is_some_and(|it| !it.spec.publish.is_empty())
        {
            true => self.published.insert(name.clone()),
            false => self.published.remove(&name),
        };
        self.have_hosts_changed |= had_published != self.has_published_ports();
        match record {
            Some(record) => self.services.insert(name.clone(), record),
            None => self.services.remove(&name),
        };
        match self.services.contains_key(&name) || self.applied.contains_key(&name) {
            true => self.changed.insert(name),
            false => self.changed.remove(&name),
        };
    }

    /// Handles an entry of any table of the network; `value` is `None` after its removal. An invalid entry counts as removed.
    pub fn handle_entry(
        &mut self,
        owner: NodeId,
        table: &TableName,
        key: &Key,
        value: Option<&Value>,
    ) {
        let Some(id) = EndpointId::from_bytes(key.as_bytes()) else {
            return;
        };
        if !EndpointNameIndex::reads(table) {
            return;
        }
        self.update(id, |index| index.handle_entry(owner, table, id, value));
        if ENDPOINTS.is(table) && is_host(owner, id) {
            match self.endpoints.get(id) {
                Some(host) => self.hosts.insert(owner, host.record.clone()),
                None => self.hosts.remove(&owner),
            };
            self.have_hosts_changed = true;
        }
    }

    /// Sets the place of the node whose entries are computed.
    #[doc(hidden)]
    pub fn set_locality(&mut self, locality: &NodeLocality) {
        if self.locality != *locality {
            self.locality = locality.clone();
            self.have_hosts_changed = true;
            self.changed.extend(self.services.keys().cloned());
        }
    }

    /// Removes all endpoints, before their entries are listed again.
    pub fn clear_endpoints(&mut self) {
        self.endpoints = EndpointNameIndex::default();
        self.hosts.clear();
        self.have_hosts_changed = true;
        self.changed.extend(self.services.keys().cloned());
    }

    /// Returns the services by name.
    pub fn services(&self) -> &BTreeMap<Name, ServiceRecord> {
        &self.services
    }

    /// Returns the services with published ports.
    pub fn published(&self) -> impl Iterator<Item = &ServiceRecord> {
        self.published.iter().filter_map(|it| self.services.get(it))
    }

    /// Returns whether a service has a published port.
    pub fn has_published_ports(&self) -> bool {
        !self.published.is_empty()
    }

    /// Returns the endpoint of a node's host.
    pub fn host(&self, node: NodeId) -> Option<&EndpointRecord> {
        self.hosts.get(&node)
    }

    /// Returns the endpoints with the name of a service. For a service from labels, only those with its [claim](super::claims).
    pub fn backends(&self, service: &Name) -> impl Iterator<Item = Backend<'_>> {
        let chosen = match self.services.get(service) {
            Some(record) => self.endpoints.backends(record),
            None => self.named(service),
        };
        chosen.into_iter().filter_map(Backend::of)
    }

    /// Returns the ready backends of a service in the order in which this node uses them.
    #[doc(hidden)]
    pub fn choice(&self, record: &ServiceRecord) -> BackendChoice {
        let backends = self.endpoints.backends(record);
        let claims = backends.iter().filter_map(|backend| backend.claim);
        let claims = claims.filter(|claim| *claim.service() == record.name);
        let preference = claims.map(ServiceClaim::preference).min();
        let mut groups: BTreeMap<BackendDistance, Vec<Vec<IpAddr>>> = BTreeMap::new();
        let mut own_targets = Vec::new();
        for backend in backends.iter().filter(|backend| backend.is_ready()) {
            // During an update that changes a target, the service has the former one until its last container has ended.
            let claim = backend
                .claim
                .filter(|claim| record.spec.from_labels && *claim.service() == record.name);
            let own = claim
                .into_iter()
                .flat_map(|claim| claim.spec().publish.difference(&record.spec.publish));
            let own = own.filter(|mapping| mapping.port.protocol == PortProtocol::Tcp);
            own_targets
                .extend(own.filter_map(|mapping| Some((backend.addresses().next()?, *mapping))));
            let distance = backend.node.map(|node| self.locality.distance(node));
            let distance = distance.unwrap_or_default();
            let group = groups.entry(distance.max(preference.unwrap_or_default()));
            group.or_default().push(backend.addresses().collect());
        }
        BackendChoice {
            groups: groups.into_values().collect(),
            is_sticky: record.spec.sticky,
            own_targets,
        }
    }

    /// Returns all endpoints with the name of a service. Their replies are routed, because a node of release 0.3.0 selects any of them.
    pub fn routed(&self, service: &Name) -> impl Iterator<Item = Backend<'_>> {
        self.named(service).into_iter().filter_map(Backend::of)
    }

    /// Returns the endpoints that have lost a name to a service from labels, because they have no labels for it.
    pub fn hidden(&self, service: &Name) -> impl Iterator<Item = Backend<'_>> {
        let record = self.services.get(service);
        let is_from_labels = record.is_some_and(|record| record.spec.from_labels);
        let hidden = self.named(service).into_iter().filter(move |endpoint| {
            let claim = endpoint.claim;
            is_from_labels && claim.is_none_or(|claim| claim.service() != service)
        });
        hidden.filter_map(Backend::of)
    }

    /// Returns the services that may have changed since the last [`Self::take_change`].
    pub fn changed(&self) -> &BTreeSet<Name> {
        &self.changed
    }

    /// Returns the changes of the entries since the last call.
    pub fn take_change(&mut self) -> BalancerChange {
        let mut change = BalancerChange::default();
        for name in std::mem::take(&mut self.changed) {
            let before = self.applied.remove(&name);
            let record = self.services.get(&name);
            let after = record.map(|record| self.compute(record, before.as_ref()));
            self.count_backends(before.as_ref(), after.as_ref(), &mut change);
            change.add_outdated(before.as_ref(), after.as_ref());
            let [old, new] = [&before, &after].map(|it| it.iter().flat_map(|it| it.entries()));
            change.add_difference(&old.collect(), &new.collect());
            self.applied.extend(after.map(|after| (name, after)));
        }
        if std::mem::take(&mut self.have_hosts_changed) {
            let hosts = self.host_entries();
            change.add_difference(&self.applied_hosts, &hosts);
            self.applied_hosts = hosts;
        }
        change
    }

    /// Returns all entries after the last [`Self::take_change`].
    pub fn entries(&self) -> BTreeSet<BalancerEntry> {
        let of_services = self.applied.values().flat_map(AppliedService::entries);
        let backends = self.applied_backends.keys().copied();
        of_services
            .chain(backends.map(BalancerEntry::Backend))
            .chain(self.applied_hosts.iter().copied())
            .collect()
    }

    fn host_entries(&self) -> BTreeSet<BalancerEntry> {
        let mut entries = BTreeSet::new();
        for (node, host) in self.hosts.iter().filter(|_| self.has_published_ports()) {
            let lacks_interface =
                self.locality.node == Some(*node) && host.name == ports_name(*node);
            for address in host.addresses().map(|prefix| prefix.0.addr()) {
                entries.insert(BalancerEntry::Host(address, host.mac));
                entries.extend(lacks_interface.then_some(BalancerEntry::Service(address)));
            }
        }
        entries
    }

    fn named(&self, name: &Name) -> Vec<IndexedEndpoint<'_>> {
        self.endpoints.containers(name.as_str(), ALL_NETWORKS)
    }

    /// Changes an endpoint, and marks the services with its former and its new names as changed.
    fn update(&mut self, id: EndpointId, change: impl FnOnce(&mut EndpointNameIndex)) {
        let before = self.endpoints.names(id);
        change(&mut self.endpoints);
        for name in before.union(&self.endpoints.names(id)) {
            if let Some((service, _)) = self.services.get_key_value(name.as_str()) {
                self.changed.insert(service.clone());
            }
        }
    }

    fn compute(&self, record: &ServiceRecord, before: Option<&AppliedService>) -> AppliedService {
        let routed: Vec<Backend<'_>> = self.routed(&record.name).collect();
        let range = SlotRange::of(self.backends(&record.name).count(), record.spec.sticky);
        let addresses = |backend: &Backend<'_>| backend.record.addresses().map(|it| it.0.addr());
        let choice = self.choice(record);
        let slots = record.addresses.iter().map(|service| {
            let has_family = |address: &IpAddr| Family::of(*address) == Family::of(*service);
            let mut groups = choice.groups.iter().map(|group| {
                let addresses = group.iter().flatten().copied();
                addresses.filter(has_family).collect::<BTreeSet<IpAddr>>()
            });
            let ready = groups.find(|group| !group.is_empty()).unwrap_or_default();
            let former = before.and_then(|before| before.slots_of(*service));
            let former = former.filter(|former| former.first == range.first);
            let former_backends = former.map_or(&[][..], |former| &former.backends);
            let backends = if range.is_sticky {
                let former_ready = former.map_or(&ready, |former| &former.ready);
                slots::assign(range.count, &ready, (former_backends, former_ready))
            } else {
                slots::divide(range.count, &ready, former_backends)
            };
            AppliedSlots {
                service: *service,
                first: range.first,
                backends,
                ready,
            }
        });
        AppliedService {
            record: record.clone(),
            backends: routed.iter().flat_map(addresses).collect(),
            slots: slots.collect(),
        }
    }

    fn count_backends(
        &mut self,
        before: Option<&AppliedService>,
        after: Option<&AppliedService>,
        change: &mut BalancerChange,
    ) {
        let none = BTreeSet::new();
        let [before, after] = [before, after].map(|it| it.map_or(&none, |it| &it.backends));
        for backend in before.symmetric_difference(after) {
            let count = self.applied_backends.entry(*backend).or_default();
            if after.contains(backend) {
                *count += 1;
                if *count == 1 {
                    change.add(BalancerEntry::Backend(*backend));
                }
            } else {
                *count -= 1;
                if *count == 0 {
                    self.applied_backends.remove(backend);
                    change.remove(BalancerEntry::Backend(*backend));
                }
            }
        }
    }
}

impl<'a> Backend<'a> {
    fn of(endpoint: IndexedEndpoint<'a>) -> Option<Self> {
        Some(Self {
            node: endpoint.node?,
            record: endpoint.record,
            readiness: endpoint.readiness,
        })
    }
}

impl AppliedService {
    fn slots_of(&self, service: IpAddr) -> Option<&AppliedSlots> {
        self.slots.iter().find(|it| it.service == service)
    }

    fn entries(&self) -> impl Iterator<Item = BalancerEntry> {
        let spec = &self.record.spec;
        self.slots.iter().flat_map(move |slots| {
            let service = slots.service;
            let all_ports = spec.ports.is_empty();
            let ports = spec.ports.iter();
            let published = spec.publish.iter();
            let numbered = (slots.first..).zip(&slots.backends);
            [BalancerEntry::Service(service)]
                .into_iter()
                .chain(all_ports.then_some(BalancerEntry::AllPorts(service)))
                .chain(ports.map(move |it| BalancerEntry::Port(service, *it)))
                .chain(published.map(move |it| BalancerEntry::Published(service, *it)))
                .chain(numbered.map(move |(number, backend)| BalancerEntry::Slot {
                    service,
                    number,
                    backend: *backend,
                }))
        })
    }
}

impl BalancerChange {
    /// Returns the addresses that are no longer a backend of any service.
    pub fn removed_backends(&self) -> BTreeSet<IpAddr> {
        let address = |entry: &BalancerEntry| {
            if let BalancerEntry::Backend(address) = entry {
                return Some(*address);
            }
            None
        };
        self.removed.iter().filter_map(address).collect()
    }

    fn add(&mut self, entry: BalancerEntry) {
        if !self.removed.remove(&entry) {
            self.added.insert(entry);
        }
    }

    fn remove(&mut self, entry: BalancerEntry) {
        if !self.added.remove(&entry) {
            self.removed.insert(entry);
        }
    }

    fn add_difference(&mut self, old: &BTreeSet<BalancerEntry>, new: &BTreeSet<BalancerEntry>) {
        old.difference(new).for_each(|entry| self.remove(*entry));
        new.difference(old).for_each(|entry| self.add(*entry));
    }

    fn add_outdated(&mut self, before: Option<&AppliedService>, after: Option<&AppliedService>) {
        let none = BTreeSet::new();
        let has_other_ports = before.zip(after).is_some_and(|(before, after)| {
            differ_in_udp_ports(&before.record.spec, &after.record.spec)
        });
        for old in before.iter().flat_map(|it| &it.slots) {
            if has_other_ports {
                self.outdated.extend(old.ready.iter().chain([&old.service]));
            }
            let new = after.and_then(|after| after.slots_of(old.service));
            let ready = new.map_or(&none, |new| &new.ready);
            self.outdated.extend(old.ready.difference(ready));
            if old.ready.is_empty() && !ready.is_empty() {
                self.outdated.insert(old.service);
            }
        }
    }
}

fn differ_in_udp_ports(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let ports = old.ports.symmetric_difference(&new.ports);
    let mut changed = ports.chain(old.publish.symmetric_difference(&new.publish));
    // Without a list, a service has all ports.
    old.ports.is_empty() != new.ports.is_empty()
        || changed.any(|mapping| mapping.port.protocol == PortProtocol::Udp)
}

/// Returns a name as services have it; `None` if no service can have it.
pub fn lower_case(name: &str) -> Option<Name> {
    Name::new(&name.to_ascii_lowercase()).ok()
}
