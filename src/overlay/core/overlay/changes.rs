//! The part of the desired state that events have changed. With it, the work for an event does not grow with the network.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::{DataplaneState, LocalEndpoint, OverlayState};
use crate::model::{EndpointId, Mac, PeerRecord, Vni, Vtep};

/// The items that events have changed, before and after them. Both states also contain the bridge and the tunnels.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StateChange {
    /// The former items.
    pub before: DataplaneState,
    /// The current items. Allowed sources are only included if they have changed.
    pub after: DataplaneState,
}

/// Endpoints that have changed since the data plane was up to date, with their former state.
#[derive(Clone, Debug, Default)]
pub(super) struct ChangedEndpoints {
    peers: BTreeMap<EndpointId, Option<PeerRecord>>,
    locals: BTreeMap<EndpointId, Option<LocalEndpoint>>,
    has_other_vteps: bool,
}

/// Number of endpoints that use each address, MAC address and VTEP.
///
/// **Invariant:** without conflicts, each endpoint has exactly the entries that follow from its own record. Then a changed record
/// affects no entry of another endpoint.
#[derive(Clone, Debug, Default)]
pub(super) struct Usage {
    addresses: BTreeMap<IpAddr, u32>,
    macs: BTreeMap<Mac, u32>,
    vteps: BTreeMap<Vtep, u32>,
    /// Number of additional uses of an address or MAC address, and of endpoints that two nodes claim.
    conflicts: usize,
}

impl Usage {
    fn add(&mut self, addresses: impl Iterator<Item = IpAddr>, mac: Mac) {
        for address in addresses {
            self.conflicts += usize::from(add(&mut self.addresses, address));
        }
        self.conflicts += usize::from(add(&mut self.macs, mac));
    }

    fn remove(&mut self, addresses: impl Iterator<Item = IpAddr>, mac: Mac) {
        for address in addresses {
            self.conflicts -= usize::from(remove(&mut self.addresses, &address));
        }
        self.conflicts -= usize::from(remove(&mut self.macs, &mac));
    }
}

/// Adds a use; returns whether there was one before.
fn add<K: Ord>(uses: &mut BTreeMap<K, u32>, key: K) -> bool {
    let count = uses.entry(key).or_default();
    *count += 1;
    *count > 1
}

/// Removes a use; returns whether there is another one.
fn remove<K: Ord>(uses: &mut BTreeMap<K, u32>, key: &K) -> bool {
    let Some(count) = uses.get_mut(key) else {
        return false;
    };
    *count -= 1;
    if *count == 0 {
        uses.remove(key);
        return false;
    }
    true
}

impl OverlayState {
    /// Returns the tunnel endpoints of the nodes with endpoints in this network.
    pub fn vteps(&self) -> impl Iterator<Item = Vtep> {
        self.usage.vteps.keys().copied()
    }

    /// Called when the data plane has the complete desired state. From now on, changes are recorded for [`Self::take_change`].
    pub fn handle_applied(&mut self) {
        let is_regular = self.usage.conflicts == 0 && self.adopted == DataplaneState::default();
        self.changed = is_regular.then(ChangedEndpoints::default);
    }

    /// Returns what has changed since [`Self::handle_applied`]. `None` if the complete state must be compared, because the change may
    /// affect items of other endpoints.
    pub fn take_change(&mut self) -> Option<StateChange> {
        let changed = self.changed.take()?;
        if self.usage.conflicts > 0 || self.lacks_ipv6() {
            return None;
        }
        if self.locals.is_empty() && changed.locals.is_empty() {
            return Some(StateChange::default());
        }
        let is_new = |id: &EndpointId| matches!(changed.locals.get(id), Some(None));
        if self.locals.keys().all(is_new) {
            return None;
        }
        let mut before = DataplaneState::default();
        let bridge = self.add_tunnels(&mut before)?;
        let mut after = before.clone();
        for (id, former) in &changed.peers {
            self.add_peer(former.as_ref(), &mut before);
            self.add_peer(self.peers.get(id), &mut after);
        }
        for (id, former) in &changed.locals {
            self.add_local(bridge, *id, former.as_ref(), &mut before);
            self.add_local(bridge, *id, self.locals.get(id), &mut after);
        }
        if changed.has_other_vteps {
            after.allowlists = self.allowlists(&after, &self.vteps().collect());
        }
        Some(StateChange { before, after })
    }

    /// Requires a comparison of the complete state, because all items may have changed.
    pub(super) fn require_full_comparison(&mut self) {
        self.changed = None;
    }

    pub(super) fn replace_peer(
        &mut self,
        endpoint: EndpointId,
        peer: Option<PeerRecord>,
    ) -> Option<PeerRecord> {
        let was_claimed = self.is_claimed_twice(endpoint);
        if let Some(peer) = &peer
            && let Some((_, addresses)) = self.entries_of(peer)
        {
            self.usage.add(addresses.into_iter(), peer.mac);
            let is_known = add(&mut self.usage.vteps, peer.vtep);
            self.note_vteps(!is_known);
        }
        let before = match peer {
            Some(peer) => self.peers.insert(endpoint, peer),
            None => self.peers.remove(&endpoint),
        };
        if let Some(before) = &before
            && let Some((_, addresses)) = self.entries_of(before)
        {
            self.usage.remove(addresses.into_iter(), before.mac);
            let is_used = remove(&mut self.usage.vteps, &before.vtep);
            self.note_vteps(!is_used);
        }
        self.note_claim(endpoint, was_claimed);
        if let Some(changed) = &mut self.changed {
            let former = changed.peers.entry(endpoint);
            former.or_insert_with(|| before.clone());
        }
        before
    }

    pub(super) fn replace_local(&mut self, endpoint: EndpointId, local: Option<LocalEndpoint>) {
        let was_claimed = self.is_claimed_twice(endpoint);
        if let Some(local) = &local {
            self.usage.add(ips(local), local.mac);
        }
        let before = match local {
            Some(local) => self.locals.insert(endpoint, local),
            None => self.locals.remove(&endpoint),
        };
        if let Some(before) = &before {
            self.usage.remove(ips(before), before.mac);
        }
        self.note_claim(endpoint, was_claimed);
        if let Some(changed) = &mut self.changed {
            changed.locals.entry(endpoint).or_insert(before);
        }
    }

    fn note_vteps(&mut self, has_changed: bool) {
        if let Some(changed) = &mut self.changed {
            changed.has_other_vteps |= has_changed;
        }
    }

    /// Returns whether this node and another one have the same endpoint.
    fn is_claimed_twice(&self, endpoint: EndpointId) -> bool {
        let peer = self.peers.get(&endpoint);
        self.locals.contains_key(&endpoint) && peer.is_some_and(|peer| self.is_reachable(peer))
    }

    fn note_claim(&mut self, endpoint: EndpointId, was_claimed: bool) {
        self.usage.conflicts += usize::from(self.is_claimed_twice(endpoint));
        self.usage.conflicts -= usize::from(was_claimed);
    }

    /// Returns the tunnel of a peer, and its addresses in this network. `None` if this node has no entries for it.
    fn entries_of(&self, peer: &PeerRecord) -> Option<(Vni, Vec<IpAddr>)> {
        let vni = self.vni_of(peer.address.0.addr())?;
        let in_network = peer.addresses().filter(|ip| self.vni_of(*ip).is_some());
        self.is_reachable(peer).then(|| (vni, in_network.collect()))
    }

    fn add_peer(&self, peer: Option<&PeerRecord>, plane: &mut DataplaneState) {
        let Some(peer) = peer else { return };
        if let Some((vni, addresses)) = self.entries_of(peer) {
            plane.fdb.insert((vni, peer.mac), peer.vtep);
            let neighbours = addresses.into_iter();
            let neighbours = neighbours.map(|address| ((vni, address), peer.mac));
            plane.neighbours.extend(neighbours);
        }
    }
}

fn ips(local: &LocalEndpoint) -> impl Iterator<Item = IpAddr> {
    local.addresses.iter().map(|address| address.0.addr())
}

/// The nodes in a set of forwarding entries.
pub(super) fn destinations(plane: &DataplaneState) -> BTreeSet<Vtep> {
    plane.fdb.values().copied().collect()
}
