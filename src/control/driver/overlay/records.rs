//! Peer records in the table `overlay_peers`: encoding of local ones, validation of remote ones.

use std::net::IpAddr;

use super::network::OverlayNetworkState;
use crate::{
    DriverError, InterfaceName, Joined, ObjectType, Route, TableEvent, TableInterest,
    contract::check_subnet,
    core::{
        model::{EndpointRecord, NetworkRecord, NodeId, PeerRecord, Prefix, Subnet, Value, Vtep},
        overlay::{self, check_peer, wireguard_node},
        tables::OVERLAY_PEERS,
    },
    dataplane::Dataplane,
};

pub(super) fn interest() -> TableInterest {
    TableInterest {
        table: OVERLAY_PEERS.name(),
        object: ObjectType::Endpoint,
    }
}

pub(super) fn check_subnets(record: &NetworkRecord) -> Result<(), DriverError> {
    for subnet in &record.subnets {
        check_subnet(subnet)?;
        if subnet.vni.is_none() {
            return Err(DriverError::Subnet {
                prefix: subnet.prefix,
                expected: "a subnet of an overlay network needs a VXLAN id from the leader",
            });
        }
    }
    Ok(())
}

/// Returns the addresses of an endpoint: at least one, each in a subnet of the network.
pub(super) fn addresses_of(
    overlay: &overlay::OverlayState,
    endpoint: &EndpointRecord,
) -> Result<Vec<Prefix>, DriverError> {
    let addresses: Vec<Prefix> = endpoint.addresses().collect();
    let in_subnet = |prefix: &Prefix| overlay.subnet_of(prefix.0.addr()).is_some();
    match !addresses.is_empty() && addresses.iter().all(in_subnet) {
        true => Ok(addresses),
        false => Err(DriverError::Address {
            endpoint: endpoint.id,
            network: endpoint.network,
        }),
    }
}

/// Returns the result of a join: interface, routes and the peer record.
pub(super) fn joined(
    dataplane: &dyn Dataplane,
    vtep: Vtep,
    network: &NetworkRecord,
    endpoint: &EndpointRecord,
    addresses: &[Prefix],
) -> Joined {
    let is_in = |ip: &IpAddr, subnet: &Subnet| subnet.prefix.0.contains(ip);
    let subnet_of = |ip: IpAddr| network.subnets.iter().find(|subnet| is_in(&ip, subnet));
    let ips = addresses.iter().map(|prefix| prefix.0.addr());
    let own: Vec<&Subnet> = ips.filter_map(subnet_of).collect();
    let gateways: Vec<IpAddr> = own.iter().map(|subnet| subnet.gateway).collect();
    let via = |subnet: &Subnet| {
        let same_family = |ip: &&IpAddr| ip.is_ipv4() == subnet.gateway.is_ipv4();
        gateways.iter().find(same_family).copied()
    };
    let others = network
        .subnets
        .iter()
        .filter(|subnet| !own.contains(subnet));
    let routes = others.filter_map(|subnet| {
        Some(Route {
            destination: subnet.prefix,
            via: Some(via(subnet)?),
        })
    });
    let entries = addresses.split_first().map(|(first, others)| PeerRecord {
        address: *first,
        mac: endpoint.mac,
        vtep,
        others: others.to_vec(),
    });
    let entries = entries
        .iter()
        .map(|peer| OVERLAY_PEERS.entry(&endpoint.id, peer));
    let interface = InterfaceName {
        source: dataplane.link_name(endpoint.network, endpoint.id),
        prefix: "eth".to_owned(),
    };
    Joined {
        interface: dataplane.has_links().then_some(interface),
        routes: routes.collect(),
        entries: entries.collect(),
        gateways,
    }
}

/// Applies a peer record. An invalid record removes the peer and does not affect other records.
pub(super) fn handle_event(state: &mut OverlayNetworkState, event: &TableEvent) {
    let Ok(endpoint) = OVERLAY_PEERS.read_key(event.owner, &event.key) else {
        state.refused += 1;
        tracing::warn!(network = %state.name, owner = %event.owner, "peer record without a valid endpoint id, ignored");
        return;
    };
    let peer = event.value.as_ref().and_then(|value| {
        let peer = read_peer(event.owner, value);
        if let Err(reason) = &peer {
            state.refused += 1;
            tracing::warn!(network = %state.name, owner = %event.owner, %endpoint, %reason, "invalid peer record, ignored");
        }
        peer.ok()
    });
    state.overlay.handle_peer(endpoint, peer);
}

fn read_peer(owner: NodeId, value: &Value) -> Result<PeerRecord, String> {
    let peer = OVERLAY_PEERS
        .read_record(value)
        .map_err(|malformed| malformed.to_string())?;
    check_peer(&peer).map_err(|unusable| unusable.to_string())?;
    if wireguard_node(peer.vtep).is_some_and(|node| node != owner) {
        return Err(format!("{} is the address of another node", peer.vtep.0));
    }
    Ok(peer)
}
