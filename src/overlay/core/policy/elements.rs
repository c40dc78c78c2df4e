//! Computes the elements of the kernel's sets for one network.
//!
//! Containers with equal labels form a class, and permissions lead from an address to a class. So a new container costs one element
//! for each permission that names it, and those of its label only if it is the first with that label.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    net::IpAddr,
};

use super::{AllowList, PolicyEndpoint, PolicyEndpoints, PolicySource};
use crate::model::{EndpointId, Key, Mac, NodeId, Port, TableName, Value};

/// Maximum number of elements. Further permissions have no effect, and the status shows that.
pub const ELEMENTS_MAX: usize = 500_000;

/// The number of a class on this node. Zero is none.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PolicyClass(pub u32);

impl PolicyClass {
    /// All endpoints also belong to this class, which has the permissions in the option of the network.
    pub const NETWORK: Self = Self(1);
    /// The hosts. They accept all connections here, and filter them in their own namespace.
    const HOSTS: Self = Self(2);
}

/// An element of a set or map in the kernel.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum PolicyElement {
    /// The MAC address with which a local endpoint may send.
    Mac(EndpointId, Mac),
    /// An address with which it may send.
    Address(EndpointId, IpAddr),
    /// The class of an endpoint that is not pending. Connections are refused only between such endpoints, and otherwise dropped.
    Class(IpAddr, PolicyClass),
    /// The host of another node. Its packets have this MAC address if they come through a published port.
    RemoteHost(IpAddr, Mac),
    /// A permission.
    Grant {
        /// `None` for all clients.
        client: Option<IpAddr>,
        /// The servers.
        class: PolicyClass,
        /// `None` for all ports and protocols.
        port: Option<Port>,
    },
}

/// The difference between two sets of elements.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct PolicyChange {
    /// The elements to remove first.
    pub removed: BTreeSet<PolicyElement>,
    /// The elements to add.
    pub added: BTreeSet<PolicyElement>,
}

/// The endpoints of one network, and the elements that follow from them.
#[derive(Debug)]
pub struct PolicyElements {
    node: NodeId,
    endpoints: PolicyEndpoints,
    of_network: AllowList,
    /// The addresses whose endpoint may differ from `applied`.
    changed: BTreeSet<IpAddr>,
    /// The state after the last [`Self::take_change`].
    applied: BTreeMap<IpAddr, PolicyEndpoint>,
    classes: BTreeMap<AllowList, ClassMembers>,
    last_class: PolicyClass,
    /// The addresses that each source includes, and what it may reach.
    clients: BTreeMap<PolicySource, BTreeSet<IpAddr>>,
    targets: BTreeMap<PolicySource, BTreeSet<(PolicyClass, Option<Port>)>>,
    elements: CountedElements,
}

#[derive(Debug)]
struct ClassMembers {
    class: PolicyClass,
    count: usize,
}

/// The elements, each with the number of its reasons: two names of a client can have the same permission.
#[derive(Debug, Default)]
struct CountedElements {
    counts: BTreeMap<PolicyElement, usize>,
    change: PolicyChange,
    has_overflowed: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Edit {
    Add,
    Remove,
}

impl PolicyElements {
    /// Creates the state of a node for a network with these permissions.
    pub fn new(node: NodeId, of_network: AllowList) -> Self {
        let mut elements = Self {
            node,
            endpoints: PolicyEndpoints::default(),
            of_network: of_network.clone(),
            changed: BTreeSet::new(),
            applied: BTreeMap::new(),
            classes: BTreeMap::new(),
            last_class: PolicyClass::HOSTS,
            clients: BTreeMap::new(),
            targets: BTreeMap::new(),
            elements: CountedElements::default(),
        };
        elements.edit_grants(Edit::Add, &of_network, PolicyClass::NETWORK);
        elements
            .elements
            .edit(Edit::Add, grant(None, (PolicyClass::HOSTS, None)));
        elements
    }

    /// Computes all elements again, with these permissions of the network. The kernel then needs [`Self::elements`].
    pub fn rebuild(&mut self, of_network: AllowList) {
        let endpoints = std::mem::take(&mut self.endpoints);
        *self = Self::new(self.node, of_network);
        self.endpoints = endpoints;
        self.mark_all_changed();
        self.take_change();
    }

    /// Handles an entry of any table of the network; `value` is `None` after its removal.
    pub fn handle_entry(
        &mut self,
        owner: NodeId,
        table: &TableName,
        key: &Key,
        value: Option<&Value>,
    ) {
        let addresses = self.endpoints.handle_entry(owner, table, key, value);
        self.changed.extend(addresses);
    }

    /// Removes all endpoints, before their entries are listed again.
    pub fn clear_endpoints(&mut self) {
        self.endpoints.clear();
        self.mark_all_changed();
    }

    /// Sets whether a node lacks the capability.
    pub fn set_outdated(&mut self, node: NodeId, is_outdated: bool) {
        if self.endpoints.set_outdated(node, is_outdated) {
            self.mark_all_changed();
        }
    }

    /// Returns the addresses that lose their endpoint with the next change.
    pub fn departures(&self) -> BTreeSet<IpAddr> {
        let is_leaving = |address: &IpAddr| {
            let endpoint = self.applied.get(address);
            endpoint.is_some_and(|old| !self.endpoints.addresses(old.record.id).contains(address))
        };
        self.changed.iter().copied().filter(is_leaving).collect()
    }

    /// Returns the change of the elements since the last call.
    pub fn take_change(&mut self) -> PolicyChange {
        for address in std::mem::take(&mut self.changed) {
            let new = self.endpoints.at(address, self.node);
            if new.as_ref() == self.applied.get(&address) {
                continue;
            }
            let old = self.applied.remove(&address);
            // The new state comes first, so that a class keeps its number.
            for (edit, endpoint) in [(Edit::Add, &new), (Edit::Remove, &old)] {
                if let Some(endpoint) = endpoint {
                    self.edit_server(edit, address, endpoint);
                }
            }
            for (edit, endpoint) in [(Edit::Remove, &old), (Edit::Add, &new)] {
                for source in endpoint.iter().flat_map(|endpoint| &endpoint.sources) {
                    self.edit_client(edit, address, source);
                }
            }
            self.applied.extend(new.map(|endpoint| (address, endpoint)));
        }
        std::mem::take(&mut self.elements.change)
    }

    /// Returns all elements, as of the last change.
    pub fn elements(&self) -> BTreeSet<PolicyElement> {
        self.elements.counts.keys().copied().collect()
    }

    /// Returns whether permissions were left out since the last [`Self::rebuild`].
    pub fn has_overflowed(&self) -> bool {
        self.elements.has_overflowed
    }

    /// Returns the endpoint with an address, as of the last change.
    pub fn at(&self, address: IpAddr) -> Option<&PolicyEndpoint> {
        self.applied.get(&address)
    }

    /// Returns a local endpoint, as of the last change.
    pub fn local(&self, id: EndpointId) -> Option<&PolicyEndpoint> {
        let first = PolicyElement::Address(id, [0; 4].into());
        let last = PolicyElement::Address(id, [u8::MAX; 16].into());
        let (element, _) = self.elements.counts.range(first..=last).next()?;
        let PolicyElement::Address(_, address) = element else {
            return None;
        };
        self.at(*address)
    }

    pub(super) fn node(&self) -> NodeId {
        self.node
    }

    pub(super) fn of_network(&self) -> &AllowList {
        &self.of_network
    }

    fn mark_all_changed(&mut self) {
        self.changed.extend(self.applied.keys());
        for id in self.endpoints.index.ids() {
            self.changed.extend(self.endpoints.addresses(id));
        }
    }

    fn edit_server(&mut self, edit: Edit, address: IpAddr, endpoint: &PolicyEndpoint) {
        let (id, mac) = (endpoint.record.id, endpoint.record.mac);
        if endpoint.node == self.node {
            self.elements.edit(edit, PolicyElement::Mac(id, mac));
            self.elements
                .edit(edit, PolicyElement::Address(id, address));
        } else if endpoint.sources.contains(&PolicySource::Host) {
            self.elements
                .edit(edit, PolicyElement::RemoteHost(address, mac));
        }
        if endpoint.is_pending {
            return;
        }
        let class = if endpoint.is_host {
            PolicyClass::HOSTS
        } else {
            self.edit_class(edit, endpoint.allow.clone().unwrap_or_default())
        };
        self.elements
            .edit(edit, PolicyElement::Class(address, class));
    }

    /// Counts a member of the class with this label, and returns that class.
    fn edit_class(&mut self, edit: Edit, allow: AllowList) -> PolicyClass {
        let members = self.classes.entry(allow.clone()).or_insert_with(|| {
            self.last_class.0 += 1;
            let class = self.last_class;
            ClassMembers { class, count: 0 }
        });
        let class = members.class;
        let before = members.count;
        members.count = match edit {
            Edit::Add => before + 1,
            Edit::Remove => before - 1,
        };
        let is_empty = members.count == 0;
        if before == 0 || is_empty {
            self.edit_grants(edit, &allow, class);
        }
        if is_empty {
            self.classes.remove(&allow);
        }
        class
    }

    fn edit_grants(&mut self, edit: Edit, allow: &AllowList, class: PolicyClass) {
        let mut items = BTreeSet::new();
        for permission in allow.iter() {
            let source = &permission.source;
            match permission.ports {
                Some(range) => items.extend(range.ports().map(|port| (source, Some(port)))),
                None => items.extend([(source, None)]),
            }
        }
        for (source, port) in items {
            if *source == PolicySource::Any {
                self.elements.edit(edit, grant(None, (class, port)));
                continue;
            }
            edit.apply(&mut self.targets, source, (class, port));
            for client in self.clients.get(source).into_iter().flatten() {
                self.elements
                    .edit(edit, grant(Some(*client), (class, port)));
            }
        }
    }

    fn edit_client(&mut self, edit: Edit, address: IpAddr, source: &PolicySource) {
        edit.apply(&mut self.clients, source, address);
        for target in self.targets.get(source).into_iter().flatten() {
            self.elements.edit(edit, grant(Some(address), *target));
        }
    }
}

impl Edit {
    fn apply<T: Ord>(
        self,
        sets: &mut BTreeMap<PolicySource, BTreeSet<T>>,
        source: &PolicySource,
        value: T,
    ) {
        let set = sets.entry(source.clone()).or_default();
        match self {
            Self::Add => set.insert(value),
            Self::Remove => set.remove(&value),
        };
        if set.is_empty() {
            sets.remove(source);
        }
    }
}

impl CountedElements {
    /// A count is never too high after an overflow, so no permission outlives its reasons.
    fn edit(&mut self, edit: Edit, element: PolicyElement) {
        let is_full = self.counts.len() >= ELEMENTS_MAX;
        let PolicyChange { removed, added } = &mut self.change;
        match (edit, self.counts.entry(element)) {
            (Edit::Add, Entry::Occupied(mut count)) => *count.get_mut() += 1,
            (Edit::Add, Entry::Vacant(_))
                if is_full && matches!(element, PolicyElement::Grant { .. }) =>
            {
                self.has_overflowed = true;
            }
            (Edit::Add, Entry::Vacant(count)) => {
                count.insert(1);
                if !removed.remove(&element) {
                    added.insert(element);
                }
            }
            (Edit::Remove, Entry::Occupied(mut count)) if *count.get() > 1 => *count.get_mut() -= 1,
            (Edit::Remove, Entry::Occupied(count)) => {
                count.remove();
                if !added.remove(&element) {
                    removed.insert(element);
                }
            }
            (Edit::Remove, Entry::Vacant(_)) => {}
        }
    }
}

fn grant(client: Option<IpAddr>, (class, port): (PolicyClass, Option<Port>)) -> PolicyElement {
    PolicyElement::Grant {
        client,
        class,
        port,
    }
}
