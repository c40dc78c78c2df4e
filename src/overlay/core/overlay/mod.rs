//! The desired data plane state of one network on this node, computed from its own endpoints and the peer records of all nodes.
//!
//! Level-triggered, without IO: events only update the known endpoints and peers. [`OverlayState::desired`] computes the complete
//! state from them, and the data plane applies the difference. So the order and the number of events do not matter. After that,
//! [`OverlayState::take_change`] returns the items that later events have changed, as long as no two endpoints have a conflict.
//!
//! **Invariant:** the desired state is empty while this node has no joined endpoint. The first join adds everything, including
//! peers that were known before; the last leave removes everything. The only exception is state from an earlier run of the
//! program ([`OverlayState::adopt`]): it stays and forwards packets until the initial synchronisation is complete.

mod changes;
mod compare;
mod dataplane_state;
mod kernel_version;
mod probe_message;
mod tunnel_measurement;
mod tunnel_probes;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

pub use self::kernel_version::kernel_version;
pub use changes::StateChange;
pub use compare::compare;
pub use dataplane_state::{DataplaneState, Link, LinkId, VtepAllowlist};
pub use probe_message::{ProbeKind, ProbeMessage};
pub use tunnel_measurement::TunnelMeasurement;
pub use tunnel_probes::{Probe, TunnelProbes};
pub use weft_state::overlay::*;

use self::changes::{ChangedEndpoints, Usage, destinations};
use super::model::{EndpointId, Mac, PeerRecord, Prefix, Subnet, Vni, Vtep};

/// Maximum number of ports of a Linux bridge (`BR_MAX_PORTS`, of which port 0 is not used). Tunnels use one for each subnet.
const BRIDGE_PORTS_MAX: usize = 1_023;

/// An endpoint of this node that has joined.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LocalEndpoint {
    /// Its addresses, of either family, each with its subnet's prefix length.
    pub addresses: Vec<Prefix>,
    /// Its MAC address.
    pub mac: Mac,
}

/// Reason for ignoring a peer record. Other records are not affected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PeerError {
    /// The VTEP is not a unicast address.
    #[error("{0} is not a valid tunnel endpoint")]
    Vtep(IpAddr),
    /// The MAC address is zero or multicast.
    #[error("{0} is not a unicast MAC address")]
    Mac(Mac),
    /// The address is unspecified or multicast.
    #[error("{0} is not a unicast address")]
    Address(IpAddr),
}

/// Checks that all addresses in a record are unicast addresses.
pub fn check_peer(peer: &PeerRecord) -> Result<(), PeerError> {
    let one = |ip: IpAddr| !ip.is_unspecified() && !ip.is_multicast();
    let [first, ..] = peer.mac.0;
    if !one(peer.vtep.0) {
        return Err(PeerError::Vtep(peer.vtep.0));
    }
    if peer.mac.0 == [0; 6] || first & 1 == 1 {
        return Err(PeerError::Mac(peer.mac));
    }
    match peer.addresses().find(|ip| !one(*ip)) {
        Some(ip) => Err(PeerError::Address(ip)),
        None => Ok(()),
    }
}

/// Addresses that are already assigned to an endpoint; other peers cannot use them.
struct AssignedAddresses {
    addresses: BTreeSet<IpAddr>,
    macs: BTreeSet<Mac>,
}

/// The state of one network on this node.
#[derive(Clone, Debug)]
pub struct OverlayState {
    vtep: Vtep,
    settings: TunnelSettings,
    /// The smallest MTU that the underlays of other nodes permit.
    mtu_limit: u32,
    subnets: Vec<Subnet>,
    peers: BTreeMap<EndpointId, PeerRecord>,
    locals: BTreeMap<EndpointId, LocalEndpoint>,
    /// State from an earlier run, without items that newer events have replaced.
    adopted: DataplaneState,
    usage: Usage,
    /// Changes since the data plane had the complete desired state. `None` if everything may have changed.
    changed: Option<ChangedEndpoints>,
}

impl OverlayState {
    /// Creates a network without peers and endpoints. `vtep` is the tunnel endpoint of this node.
    pub fn new(vtep: Vtep, settings: TunnelSettings, subnets: Vec<Subnet>) -> Self {
        Self {
            vtep,
            settings,
            mtu_limit: u32::MAX,
            subnets,
            peers: BTreeMap::new(),
            locals: BTreeMap::new(),
            adopted: DataplaneState::default(),
            usage: Usage::default(),
            changed: None,
        }
    }

    /// Adopts the state that an earlier run of this node left in the kernel. It belongs to the desired state until
    /// [`Self::drop_adopted`], or until an event replaces it: a restarted node must not disconnect peers that it has not received
    /// yet.
    pub fn adopt(&mut self, left: DataplaneState) {
        self.require_full_comparison();
        self.adopted = left;
        self.adopted.degraded.clear();
        self.drop_unreachable_adopted();
        for endpoint in self.locals.keys() {
            self.adopted.links.remove(&LinkId::Endpoint(*endpoint));
        }
        for peer in self.peers.values().cloned().collect::<Vec<_>>() {
            self.drop_adopted_peer(&peer);
        }
    }

    /// Removes adopted forwarding entries from before the encryption of the network: they lead past WireGuard.
    fn drop_unreachable_adopted(&mut self) {
        let own = self.vtep;
        self.adopted.fdb.retain(|_, vtep| can_tunnel(own, *vtep));
    }

    /// Called when the initial synchronisation is complete: adopted state without a matching event is stale and is removed.
    pub fn drop_adopted(&mut self) {
        if self.adopted != DataplaneState::default() {
            self.adopted = DataplaneState::default();
            self.require_full_comparison();
        }
    }

    /// Handles the peer record of another node's endpoint; `None` when it is removed.
    pub fn handle_peer(&mut self, endpoint: EndpointId, peer: Option<PeerRecord>) {
        let before = self.replace_peer(endpoint, peer.clone());
        for version in before.iter().chain(&peer) {
            self.drop_adopted_peer(version);
        }
    }

    /// Handles the join of an endpoint of this node.
    pub fn handle_join(&mut self, endpoint: EndpointId, local: LocalEndpoint) {
        self.replace_local(endpoint, Some(local));
        self.adopted.links.remove(&LinkId::Endpoint(endpoint));
    }

    /// Handles the leave of an endpoint of this node.
    pub fn handle_leave(&mut self, endpoint: EndpointId) {
        self.replace_local(endpoint, None);
        self.adopted.links.remove(&LinkId::Endpoint(endpoint));
    }

    /// Removes the adopted entries of a peer: its record replaces them.
    fn drop_adopted_peer(&mut self, peer: &PeerRecord) {
        for vni in self.subnets.iter().filter_map(|subnet| subnet.vni) {
            self.adopted.fdb.remove(&(vni, peer.mac));
            for address in peer.addresses() {
                self.adopted.neighbours.remove(&(vni, address));
            }
        }
    }

    /// Replaces the tunnel settings after a change of the underlay.
    pub fn set_settings(&mut self, settings: TunnelSettings) {
        self.settings = settings;
        self.require_full_comparison();
    }

    /// Replaces the tunnel endpoint of this node, when the network becomes encrypted.
    pub fn set_vtep(&mut self, vtep: Vtep) {
        self.require_full_comparison();
        let peers = self.peers.clone();
        for endpoint in peers.keys() {
            self.replace_peer(*endpoint, None);
        }
        self.vtep = vtep;
        for (endpoint, peer) in peers {
            self.replace_peer(endpoint, Some(peer));
        }
        self.drop_unreachable_adopted();
    }

    /// Returns whether the tunnels lead through WireGuard.
    pub fn is_encrypted(&self) -> bool {
        wireguard_node(self.vtep).is_some()
    }

    /// Sets the smallest MTU that the underlays of other nodes permit: all links of a network have the same MTU, because no router
    /// between them could fragment packets.
    pub fn set_mtu_limit(&mut self, limit: u32) {
        if self.mtu_limit != limit {
            self.mtu_limit = limit;
            self.require_full_comparison();
        }
    }

    /// Another node never lowers the MTU so far that this one loses IPv6. TCP still reaches that node, because both ends announce
    /// their segment size.
    fn mtu(&self) -> u32 {
        let least = if self.has_ipv6() {
            TunnelSettings::MTU_MIN
        } else {
            0
        };
        self.settings.mtu.min(self.mtu_limit.max(least))
    }

    fn has_ipv6(&self) -> bool {
        self.subnets.iter().any(|subnet| subnet.gateway.is_ipv6())
    }

    /// Returns whether the underlay of this node is too small for the network's IPv6. The kernel then rejects IPv6 addresses and
    /// neighbours on its links, so the desired state has none.
    pub fn lacks_ipv6(&self) -> bool {
        self.has_ipv6() && self.mtu() < TunnelSettings::MTU_MIN
    }

    /// Returns whether the endpoint belongs to this node and has joined.
    pub fn has_joined(&self, endpoint: EndpointId) -> bool {
        self.locals.contains_key(&endpoint)
    }

    /// Returns whether the bridge has a port for this endpoint. If not, returns the number of the others as an error.
    pub fn check_port(&self, endpoint: EndpointId) -> Result<(), usize> {
        let own = LinkId::Endpoint(endpoint);
        let is_other = |id: &&LinkId| matches!(id, LinkId::Endpoint(_)) && **id != own;
        let adopted = self.adopted.links.keys().filter(is_other).count();
        let others = self.locals.len() - usize::from(self.has_joined(endpoint)) + adopted;
        let tunnels = self.subnets.iter().filter(|subnet| subnet.vni.is_some());
        match others + tunnels.count() < BRIDGE_PORTS_MAX {
            true => Ok(()),
            false => Err(others),
        }
    }

    /// Returns the tunnel endpoint of this node.
    pub fn vtep(&self) -> Vtep {
        self.vtep
    }

    /// Returns the other nodes' endpoints.
    pub fn peers(&self) -> impl Iterator<Item = (EndpointId, &PeerRecord)> {
        self.peers.iter().map(|(id, peer)| (*id, peer))
    }

    /// Returns the subnet an address belongs to.
    pub fn subnet_of(&self, address: IpAddr) -> Option<&Subnet> {
        self.subnets
            .iter()
            .find(|subnet| subnet.prefix.0.contains(&address))
    }

    /// Returns the desired state.
    ///
    /// If two endpoints claim the same address or MAC address, the lower endpoint id wins on every node, until that endpoint is
    /// removed. Endpoints of this node have priority over peers. All entries of a peer use one tunnel, that of its first
    /// address, because the bridge has one forwarding entry per MAC address.
    pub fn desired(&self) -> DataplaneState {
        let mut plane = self.adopted_state();
        if self.locals.is_empty() && plane.links.is_empty() {
            return plane;
        }
        let Some(bridge) = self.add_tunnels(&mut plane) else {
            return plane;
        };
        for (endpoint, local) in &self.locals {
            self.add_local(bridge, *endpoint, Some(local), &mut plane);
        }
        let mut taken = self.taken(&plane);
        for (vni, peer) in self.reachable() {
            if taken.macs.contains(&peer.mac) {
                continue;
            }
            let in_network = peer.addresses().filter(|ip| self.vni_of(*ip).is_some());
            for address in in_network {
                if taken.addresses.insert(address) {
                    plane.neighbours.insert((vni, address), peer.mac);
                    plane.fdb.insert((vni, peer.mac), peer.vtep);
                    taken.macs.insert(peer.mac);
                }
            }
        }
        if self.lacks_ipv6() {
            plane.neighbours.retain(|(_, address), _| address.is_ipv4());
        }
        plane.allowlists = self.allowlists(&plane, &destinations(&plane));
        plane
    }

    /// Returns the addresses that peers cannot use: those of local endpoints, and those adopted from an earlier run.
    fn taken(&self, plane: &DataplaneState) -> AssignedAddresses {
        let own = self.locals.values().flat_map(|local| &local.addresses);
        let own = own.map(|prefix| prefix.0.addr());
        let left = plane.neighbours.keys().map(|(_, address)| *address);
        let macs = self.locals.values().map(|local| local.mac);
        AssignedAddresses {
            addresses: own.chain(left).collect(),
            macs: macs.chain(plane.fdb.keys().map(|(_, mac)| *mac)).collect(),
        }
    }

    /// Returns the adopted state that is still needed; empty when there are no endpoints.
    fn adopted_state(&self) -> DataplaneState {
        let is_endpoint = |id: &LinkId| matches!(id, LinkId::Endpoint(_));
        let has_endpoint = self.adopted.links.keys().any(is_endpoint);
        if !has_endpoint && self.locals.is_empty() {
            return DataplaneState::default();
        }
        let mut plane = self.adopted.clone();
        plane.allowlists.clear();
        let own = self.locals.values().flat_map(|local| &local.addresses);
        let own: BTreeSet<IpAddr> = own.map(|prefix| prefix.0.addr()).collect();
        plane.neighbours.retain(|(_, of), _| !own.contains(of));
        // An address that moved to this node has the same MAC address as before.
        let macs: BTreeSet<Mac> = self.locals.values().map(|local| local.mac).collect();
        plane.fdb.retain(|(_, of), _| !macs.contains(of));
        plane
    }

    /// Returns the allowed sources: every node that this node sends packets to, in all tunnels of the network, because the sender's
    /// node routes between its subnets. Without known peers, no packets are allowed.
    fn allowlists(
        &self,
        plane: &DataplaneState,
        members: &BTreeSet<Vtep>,
    ) -> BTreeMap<Vni, VtepAllowlist> {
        let tunnels = plane
            .links
            .iter()
            .filter_map(|(id, link)| match (id, link) {
                (LinkId::Vxlan(vni), Link::Vxlan { port, .. }) => Some((*vni, *port)),
                (LinkId::Bridge(_) | LinkId::Vxlan(_) | LinkId::Endpoint(_), _) => None,
            });
        let allowlists = tunnels.map(|(vni, port)| {
            let members = members.clone();
            (
                vni,
                VtepAllowlist {
                    port,
                    members,
                    is_encrypted: self.is_encrypted(),
                },
            )
        });
        allowlists.collect()
    }

    /// Adds the bridge and the tunnels, and returns the bridge's VNI.
    fn add_tunnels(&self, plane: &mut DataplaneState) -> Option<Vni> {
        let TunnelSettings { port, source, .. } = self.settings;
        let mtu = self.mtu();
        let with_tunnel = self.subnets.iter().filter(|subnet| subnet.vni.is_some());
        let usable = with_tunnel.filter(|subnet| subnet.gateway.is_ipv4() || !self.lacks_ipv6());
        let gateways = usable.map(gateway_of).collect();
        let bridge = self.subnets.iter().find_map(|subnet| subnet.vni)?;
        let whole = Link::Bridge { gateways, mtu };
        plane.links.insert(LinkId::Bridge(bridge), whole);
        let tunnel = Link::Vxlan {
            bridge,
            port,
            source,
            mtu,
        };
        for vni in self.subnets.iter().filter_map(|subnet| subnet.vni) {
            plane.links.insert(LinkId::Vxlan(vni), tunnel.clone());
        }
        Some(bridge)
    }

    fn add_local(
        &self,
        bridge: Vni,
        endpoint: EndpointId,
        local: Option<&LocalEndpoint>,
        plane: &mut DataplaneState,
    ) {
        let Some(local) = local else { return };
        let link = Link::Endpoint {
            bridge,
            mac: local.mac,
            addresses: local.addresses.clone(),
            mtu: self.mtu(),
        };
        plane.links.insert(LinkId::Endpoint(endpoint), link);
    }

    /// Returns the peers on other nodes whose subnet has a tunnel, by endpoint id.
    fn reachable(&self) -> impl Iterator<Item = (Vni, &PeerRecord)> {
        self.peers
            .iter()
            .filter(|(id, peer)| self.is_reachable(peer) && !self.locals.contains_key(id))
            .filter_map(|(_, peer)| Some((self.vni_of(peer.address.0.addr())?, peer)))
    }

    /// Returns whether a peer is on another node to which a tunnel is possible.
    fn is_reachable(&self, peer: &PeerRecord) -> bool {
        peer.vtep != self.vtep && can_tunnel(self.vtep, peer.vtep)
    }

    fn vni_of(&self, address: IpAddr) -> Option<Vni> {
        self.subnet_of(address)?.vni
    }
}

/// Returns whether two VTEPs have the same address family, and either both or none are WireGuard addresses.
fn can_tunnel(one: Vtep, other: Vtep) -> bool {
    let kind = |vtep: Vtep| (vtep.0.is_ipv4(), wireguard_node(vtep).is_some());
    kind(one) == kind(other)
}

fn gateway_of(subnet: &Subnet) -> Prefix {
    let length = subnet.prefix.0.prefix_len();
    let gateway = ipnet::IpNet::new(subnet.gateway, length).unwrap_or(subnet.prefix.0);
    Prefix(gateway)
}

#[cfg(test)]
mod tests;
