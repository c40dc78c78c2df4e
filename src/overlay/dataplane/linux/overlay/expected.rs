//! The kernel objects of a network as this program has configured them. They show which notifications report changes by other
//! programs, so that own changes cause no comparison of the complete network.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::PoisonError,
};

use rtnetlink::packet_route::{
    AddressFamily, RouteNetlinkMessage,
    neighbour::{NeighbourFlags, NeighbourMessage},
};
use tracing_mutex::stdsync::{Mutex, MutexGuard};

use crate::{
    core::model::{Mac, Vni},
    linux::kernel::{fdb, link, neighbour},
};

/// An object, identified by the index of its link.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Object {
    /// The link itself.
    Link(u32),
    /// The addresses of the link.
    Addresses(u32),
    /// A forwarding entry of a VXLAN interface.
    Fdb(u32, Mac),
    /// A neighbour entry of a VXLAN interface.
    Neighbour(u32, IpAddr),
}

/// The properties of a link that other programs may change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LinkState {
    pub(crate) mtu: u32,
    /// The index of its bridge, or 0.
    pub(crate) bridge: u32,
}

/// The objects of one network.
#[derive(Default)]
pub(crate) struct ExpectedObjects(Mutex<Objects>);

#[derive(Default)]
struct Objects {
    links: BTreeMap<u32, LinkState>,
    tunnels: BTreeMap<Vni, u32>,
    entries: BTreeSet<Object>,
    /// Entries that this program has deleted, until the notification arrives. They may exist again by then.
    deleted: BTreeSet<Object>,
    /// Objects whose last notification differs from the expected state.
    differing: BTreeSet<Object>,
    /// Whether a list has replaced differing objects, and no steps have followed. A list for a report does not repair them.
    has_listed_difference: bool,
}

impl ExpectedObjects {
    /// Called before the objects are listed. The list will show the differences up to now.
    pub(crate) fn begin_list(&self) {
        let mut objects = self.lock();
        objects.has_listed_difference |= !std::mem::take(&mut objects.differing).is_empty();
    }

    /// Replaces all objects by those that were listed. Differences since [`Self::begin_list`] stay, because the list may lack them.
    pub(crate) fn replace(
        &self,
        links: BTreeMap<u32, LinkState>,
        tunnels: BTreeMap<Vni, u32>,
        entries: BTreeSet<Object>,
    ) {
        let mut objects = self.lock();
        let differs = !objects.entries.is_subset(&entries);
        *objects = Objects {
            has_listed_difference: objects.has_listed_difference || differs,
            links,
            tunnels,
            entries,
            differing: std::mem::take(&mut objects.differing),
            deleted: BTreeSet::new(),
        };
    }

    /// Adds a link with its configured state.
    pub(crate) fn add_link(&self, index: u32, state: LinkState, tunnel: Option<Vni>) {
        let mut objects = self.lock();
        objects.links.insert(index, state);
        objects
            .tunnels
            .extend(tunnel.into_iter().map(|vni| (vni, index)));
    }

    /// Ignores notifications about a link while it is configured. Its entries stay.
    pub(crate) fn begin_change(&self, index: u32) {
        let mut objects = self.lock();
        objects.links.remove(&index);
        objects.differing.remove(&Object::Link(index));
    }

    /// Removes a link and its entries before it is deleted.
    pub(crate) fn remove_link(&self, index: u32) {
        let mut objects = self.lock();
        objects.links.remove(&index);
        let tunnels = objects.tunnels.len();
        objects.tunnels.retain(|_, tunnel| *tunnel != index);
        if objects.tunnels.len() < tunnels {
            objects.entries.retain(|entry| entry.link() != index);
        }
        objects.differing.retain(|object| object.link() != index);
    }

    /// Adds a forwarding or neighbour entry before its creation, so that no deletion is missed.
    pub(crate) fn add(&self, entry: Object) {
        self.lock().entries.insert(entry);
    }

    /// Removes a forwarding or neighbour entry before it is deleted.
    pub(crate) fn remove(&self, entry: &Object) {
        let mut objects = self.lock();
        if objects.entries.remove(entry) {
            objects.deleted.insert(*entry);
        }
    }

    /// Returns the index of a VXLAN interface.
    pub(crate) fn tunnel(&self, vni: Vni) -> Option<u32> {
        self.lock().tunnels.get(&vni).copied()
    }

    /// Returns the index of the bridge.
    pub(crate) fn bridge(&self) -> Option<u32> {
        let objects = self.lock();
        let mut ports = objects.tunnels.values();
        let tunnel = objects.links.get(ports.next()?)?;
        Some(tunnel.bridge).filter(|bridge| objects.links.contains_key(bridge))
    }

    /// Returns whether this program has configured the link.
    pub(crate) fn has_link(&self, index: u32) -> bool {
        self.lock().links.contains_key(&index)
    }

    pub(crate) fn has_links(&self) -> bool {
        !self.lock().links.is_empty()
    }

    /// Returns whether another program has probably changed an object.
    pub(crate) fn differs(&self) -> bool {
        let objects = self.lock();
        objects.has_listed_difference || !objects.differing.is_empty()
    }

    /// Called when the differences of the last list are repaired, or reported for that.
    pub(crate) fn forget_listed_difference(&self) {
        self.lock().has_listed_difference = false;
    }

    /// Handles a notification. Returns whether it differs from the expected state: it may also report an intermediate state of an own
    /// change, which a later notification corrects.
    pub(crate) fn handle(&self, message: &RouteNetlinkMessage) -> bool {
        let mut objects = self.lock();
        let Some((object, differs)) = objects.compare(message) else {
            return false;
        };
        match differs {
            true => objects.differing.insert(object),
            false => objects.differing.remove(&object),
        };
        differs
    }

    fn lock(&self) -> MutexGuard<'_, Objects> {
        // After a panic, at most one object is missing: a change of it is found by the next periodic comparison.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Objects {
    /// Returns the object that a notification is about, and whether it differs from the expected state.
    fn compare(&mut self, message: &RouteNetlinkMessage) -> Option<(Object, bool)> {
        if let RouteNetlinkMessage::NewLink(message) = message {
            let found = link::read(message.clone());
            let expected = self.links.get(&found.index)?;
            let (mtu, bridge) = (found.mtu, found.bridge);
            let is_same = found.is_up && *expected == LinkState { mtu, bridge };
            return Some((Object::Link(found.index), !is_same));
        }
        if let RouteNetlinkMessage::DelLink(message) = message {
            let index = message.header.index;
            return Some((Object::Link(index), self.links.contains_key(&index)));
        }
        if let RouteNetlinkMessage::DelAddress(message) = message {
            let index = message.header.index;
            return Some((Object::Addresses(index), self.links.contains_key(&index)));
        }
        if let RouteNetlinkMessage::DelNeighbour(message) = message {
            let entry = entry(message)?;
            let is_own = self.deleted.remove(&entry);
            return Some((entry, !is_own && self.entries.contains(&entry)));
        }
        None
    }
}

impl Object {
    fn link(&self) -> u32 {
        match *self {
            Self::Link(index)
            | Self::Addresses(index)
            | Self::Fdb(index, _)
            | Self::Neighbour(index, _) => index,
        }
    }
}

/// Returns the entry of a VXLAN interface that a notification is about.
fn entry(message: &NeighbourMessage) -> Option<Object> {
    let index = message.header.ifindex;
    if message.header.family == AddressFamily::Bridge {
        // The other entries are those of the bridge, which learns addresses.
        let is_own = message.header.flags.contains(NeighbourFlags::Own);
        return is_own.then(|| Some(Object::Fdb(index, fdb::mac(message)?)))?;
    }
    Some(Object::Neighbour(index, neighbour::destination(message)?))
}

#[cfg(test)]
mod tests {
    use rtnetlink::packet_route::link::{LinkAttribute, LinkFlags, LinkMessage};

    use super::*;

    const STATE: LinkState = LinkState {
        mtu: 1450,
        bridge: 1,
    };

    #[test]
    fn own_changes_differ_at_most_until_their_last_notification() {
        let expected = ExpectedObjects::default();
        assert!(!expected.handle(&link(2, LinkFlags::empty())));
        expected.add_link(2, STATE, None);

        assert!(expected.handle(&link(2, LinkFlags::empty())));
        assert!(!expected.handle(&link(2, LinkFlags::Up)));

        assert!(!expected.differs());
        expected.remove_link(2);
        assert!(!expected.handle(&RouteNetlinkMessage::DelLink(LinkMessage::default())));
    }

    #[test]
    fn entries_are_still_expected_after_their_tunnel_was_corrected() {
        let expected = ExpectedObjects::default();
        expected.add_link(2, STATE, Vni::new(4096));
        expected.add(Object::Neighbour(2, IpAddr::from([10, 0, 0, 2])));

        expected.begin_change(2);
        expected.add_link(2, STATE, Vni::new(4096));

        let gone = neighbour::message(2, [10, 0, 0, 2].into());
        assert!(expected.handle(&RouteNetlinkMessage::DelNeighbour(gone)));
    }

    #[test]
    fn changes_by_other_programs_differ_until_they_are_listed_and_repaired() {
        let expected = ExpectedObjects::default();
        expected.add_link(2, STATE, Vni::new(4096));
        let entry = Object::Neighbour(2, IpAddr::from([10, 0, 0, 2]));
        expected.add(entry);
        let gone = RouteNetlinkMessage::DelNeighbour(neighbour::message(2, [10, 0, 0, 2].into()));

        assert!(expected.handle(&gone));

        assert!(expected.differs());
        expected.begin_list();
        expected.replace(BTreeMap::new(), BTreeMap::new(), BTreeSet::new());
        assert!(expected.differs());
        expected.forget_listed_difference();
        assert!(!expected.differs());
        assert!(!expected.handle(&gone));
    }

    #[test]
    fn change_during_a_list_still_differs_after_the_repair() {
        let expected = ExpectedObjects::default();
        expected.add_link(2, STATE, None);

        expected.begin_list();
        expected.handle(&link(2, LinkFlags::empty()));
        expected.replace([(2, STATE)].into(), BTreeMap::new(), BTreeSet::new());
        expected.forget_listed_difference();

        assert!(expected.differs());
    }

    #[test]
    fn late_notification_of_an_own_deletion_is_ignored_once() {
        let expected = ExpectedObjects::default();
        let entry = Object::Neighbour(2, IpAddr::from([10, 0, 0, 2]));
        let gone = RouteNetlinkMessage::DelNeighbour(neighbour::message(2, [10, 0, 0, 2].into()));
        expected.add(entry);

        expected.remove(&entry);
        expected.add(entry);

        assert!(!expected.handle(&gone));
        assert!(expected.handle(&gone));
    }

    fn link(index: u32, flags: LinkFlags) -> RouteNetlinkMessage {
        let mut message = LinkMessage::default();
        message.header.index = index;
        message.header.flags = flags;
        message.attributes = vec![LinkAttribute::Mtu(1450), LinkAttribute::Controller(1)];
        RouteNetlinkMessage::NewLink(message)
    }
}
