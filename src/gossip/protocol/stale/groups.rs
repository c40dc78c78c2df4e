//! Stores the stale entries, grouped by key, and reports their changes.

use std::{
    collections::{BTreeMap, VecDeque},
    net::IpAddr,
};

use crate::{
    model::{Hlc, Key, Mac, NetworkId, NodeId, PeerRecord, TableEntry, TableName, Value},
    netdb::{EntryChange, EntryChangeKind, EntryView, RemovalReason},
    tables::{ENDPOINTS, OVERLAY_PEERS, READINESS},
    watch::WatchFilter,
};

/// A network and a key. The entries of an endpoint have the same key in all tables, and so have those of a node.
pub(super) type GroupKey = (NetworkId, Key);

#[derive(Debug)]
pub(super) struct EntryGroups {
    own: NodeId,
    groups: BTreeMap<GroupKey, EntryGroup>,
    /// Index of `groups` by the addresses of their endpoints.
    addresses: BTreeMap<(NetworkId, EndpointAddress), Key>,
    changes: VecDeque<EntryChange>,
    removed: Vec<(NodeId, GroupKey)>,
}

/// The stale entries with one key.
#[derive(Debug)]
struct EntryGroup {
    owner: NodeId,
    values: Vec<(TableName, Value)>,
    /// The decoded entry of [`OVERLAY_PEERS`].
    peer: Option<PeerRecord>,
    /// Whether its entry in [`ENDPOINTS`] is hidden, which all of its names depend on.
    is_silent: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum EndpointAddress {
    Mac(Mac),
    Ip(IpAddr),
}

impl EntryGroups {
    pub(super) fn new(own: NodeId) -> Self {
        Self {
            own,
            groups: BTreeMap::new(),
            addresses: BTreeMap::new(),
            changes: VecDeque::new(),
            removed: Vec::new(),
        }
    }

    pub(super) fn poll_change(&mut self) -> Option<EntryChange> {
        self.changes.pop_front()
    }

    /// Returns the next group that no longer has entries, with its owner.
    pub(super) fn poll_removed(&mut self) -> Option<(NodeId, GroupKey)> {
        self.removed.pop()
    }

    /// Returns the endpoint with a MAC address, and its owner.
    pub(super) fn find(&self, network: NetworkId, mac: Mac) -> Option<(NodeId, GroupKey)> {
        let key = self.addresses.get(&(network, EndpointAddress::Mac(mac)))?;
        let key = (network, key.clone());
        Some((self.groups.get(&key)?.owner, key))
    }

    /// Returns the record of an endpoint in an overlay network.
    pub(super) fn peer(&self, key: &GroupKey) -> Option<&PeerRecord> {
        self.groups.get(key)?.peer.as_ref()
    }

    /// Returns the stale entries that match a filter.
    pub(super) fn list<'a>(
        &'a self,
        filter: &'a WatchFilter,
    ) -> impl Iterator<Item = EntryView> + 'a {
        let entries = self.groups.iter().flat_map(|((network, key), group)| {
            let shown = group
                .shown()
                .filter(|(table, _)| filter.matches(*network, table, key));
            shown.map(move |entry| (network, key, group.owner, entry))
        });
        entries.map(|(network, key, owner, (table, value))| EntryView {
            network: *network,
            table: table.clone(),
            key: key.clone(),
            value: value.clone(),
            owner,
            written: Hlc::default(),
            ours: owner == self.own,
        })
    }

    /// Adds an entry that readers already know, or will list.
    pub(super) fn insert(&mut self, network: NetworkId, owner: NodeId, entry: TableEntry) {
        let key = (network, entry.key);
        self.release_other_owner(&key, owner);
        let group = self.groups.entry(key.clone()).or_insert(EntryGroup {
            owner,
            values: Vec::new(),
            peer: None,
            is_silent: false,
        });
        if OVERLAY_PEERS.is(&entry.table) {
            group.peer = read_peer(&entry.value);
            let addresses = group.peer.iter().flat_map(addresses_of);
            (self.addresses).extend(addresses.map(|address| ((network, address), key.1.clone())));
        }
        group.is_silent &= !ENDPOINTS.is(&entry.table);
        group.values.push((entry.table, entry.value));
    }

    /// Removes the stale entries that a visible change replaces.
    pub(super) fn replace(&mut self, change: &EntryChange) {
        if self.groups.is_empty() {
            return;
        }
        let key = (change.network, change.key.clone());
        self.release_other_owner(&key, change.owner);
        self.remove_entry(&key, &change.table);
        if ENDPOINTS.is(&change.table) {
            // The owner publishes the record last. So an endpoint has become ready if this entry is still stale.
            self.release_entry(&key, &READINESS.name());
        }
        let peer = change
            .value
            .as_ref()
            .filter(|_| OVERLAY_PEERS.is(&change.table));
        for address in peer.and_then(read_peer).iter().flat_map(addresses_of) {
            if let Some(holder) = self.addresses.get(&(change.network, address)) {
                self.release_group(&(change.network, holder.clone()));
            }
        }
    }

    fn release_other_owner(&mut self, key: &GroupKey, owner: NodeId) {
        if self.groups.get(key).is_some_and(|it| it.owner != owner) {
            self.release_group(key);
        }
    }

    pub(super) fn release_group(&mut self, key: &GroupKey) {
        let Some(group) = self.groups.get(key) else {
            return;
        };
        for (table, _) in group.values.clone() {
            self.release_entry(key, &table);
        }
    }

    fn release_entry(&mut self, key: &GroupKey, table: &TableName) {
        if let Some(group) = self.groups.get(key) {
            let shown = group.shown().filter(|(of, _)| of == table);
            let removals = shown.map(|entry| change_of(key, group.owner, self.own, entry, false));
            self.changes.extend(removals);
            self.remove_entry(key, table);
        }
    }

    /// Removes an entry without a change for readers.
    fn remove_entry(&mut self, key: &GroupKey, table: &TableName) {
        let Some(group) = self.groups.get_mut(key) else {
            return;
        };
        group.values.retain(|(of, _)| of != table);
        let peer = group.peer.take_if(|_| OVERLAY_PEERS.is(table));
        for address in peer.iter().flat_map(addresses_of) {
            self.addresses.remove(&(key.0, address));
        }
        if group.values.is_empty() {
            self.removed.push((group.owner, key.clone()));
            self.groups.remove(key);
        }
    }

    pub(super) fn set_silent(&mut self, key: &GroupKey, is_silent: bool) {
        let Some(group) = self
            .groups
            .get_mut(key)
            .filter(|it| it.is_silent != is_silent)
        else {
            return;
        };
        group.is_silent = is_silent;
        let entry = group.values.iter().find(|(table, _)| ENDPOINTS.is(table));
        let change = entry.map(|entry| change_of(key, group.owner, self.own, entry, !is_silent));
        self.changes.extend(change);
    }
}

impl EntryGroup {
    fn shown(&self) -> impl Iterator<Item = &(TableName, Value)> {
        (self.values.iter()).filter(|(table, _)| !(self.is_silent && ENDPOINTS.is(table)))
    }
}

pub(super) fn change_of(
    (network, key): &GroupKey,
    owner: NodeId,
    own: NodeId,
    (table, value): &(TableName, Value),
    is_shown: bool,
) -> EntryChange {
    EntryChange {
        kind: match is_shown {
            true => EntryChangeKind::Created,
            false => EntryChangeKind::Deleted(RemovalReason::OwnerDown),
        },
        network: *network,
        table: table.clone(),
        key: key.clone(),
        value: is_shown.then(|| value.clone()),
        previous: (!is_shown).then(|| value.clone()),
        owner,
        written: Hlc::default(),
        ours: owner == own,
    }
}

pub(super) fn read_peer(value: &Value) -> Option<PeerRecord> {
    OVERLAY_PEERS.read_record(value).ok()
}

fn addresses_of(peer: &PeerRecord) -> impl Iterator<Item = EndpointAddress> {
    let ips = peer.addresses().map(EndpointAddress::Ip);
    ips.chain([EndpointAddress::Mac(peer.mac)])
}
