//! What the join of an endpoint returns: its routes, and its peer record for the table `overlay_peers`.

use std::net::IpAddr;

use crate::{
    DriverError, InterfaceName, Joined, ObjectType, Route, TableInterest,
    contract::check_subnet,
    core::{
        model::{EndpointRecord, NetworkRecord, PeerRecord, Prefix, Subnet, Vtep},
        tables::OVERLAY_PEERS,
    },
};

/// Returns the table of the peer records.
pub fn interest() -> TableInterest {
    TableInterest {
        table: OVERLAY_PEERS.name(),
        object: ObjectType::Endpoint,
    }
}

/// Rejects a network whose subnets cannot have a tunnel.
pub fn check_subnets(record: &NetworkRecord) -> Result<(), DriverError> {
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
pub fn addresses_of(
    network: &NetworkRecord,
    endpoint: &EndpointRecord,
) -> Result<Vec<Prefix>, DriverError> {
    let addresses: Vec<Prefix> = endpoint.addresses().collect();
    let in_subnet = |prefix: &Prefix| {
        network
            .subnets
            .iter()
            .any(|subnet| subnet.prefix.0.contains(&prefix.0.addr()))
    };
    match !addresses.is_empty() && addresses.iter().all(in_subnet) {
        true => Ok(addresses),
        false => Err(DriverError::Address {
            endpoint: endpoint.id,
            network: endpoint.network,
        }),
    }
}

/// Returns the result of a join: interface, routes and the peer record.
pub fn joined(
    link: Option<String>,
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
    let interface = link.map(|source| InterfaceName {
        source,
        prefix: "eth".to_owned(),
    });
    Joined {
        interface,
        routes: routes.collect(),
        entries: entries.collect(),
        gateways,
    }
}

/// Returns the error of a join in an encrypted network.
pub fn cannot_encrypt(network: &NetworkRecord, reason: &str) -> DriverError {
    DriverError::Refused {
        driver: network.driver.to_string(),
        reason: format!(
            "network {} is encrypted, and this node cannot encrypt: {reason}",
            network.name
        ),
    }
}
