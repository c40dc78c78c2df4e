//! Describes requests that the allocator has rejected, with the names of networks and nodes instead of their ids.

use std::{collections::BTreeMap, net::IpAddr};

use weft_state::{
    allocator::AllocatorError,
    ipam::COOL_DOWN,
    model::{Name, NetworkId, NetworkRecord, NodeId, Subnet},
};

/// Returns `None` if the error contains no id, or if its name is unknown.
pub(crate) fn describe(
    refused: &AllocatorError,
    networks: &[NetworkRecord],
    nodes: &BTreeMap<NodeId, Name>,
) -> Option<String> {
    let network = |id: &NetworkId| networks.iter().find(|network| network.id == *id);
    if let AllocatorError::Overlap {
        requested,
        existing,
    } = refused
    {
        let has = |subnet: &Subnet| subnet.prefix == *existing;
        let mut networks = networks.iter();
        let other = &networks
            .find(|network| network.subnets.iter().any(has))?
            .name;
        return Some(format!(
            "subnet {requested} overlaps network {other} ({existing}); choose another subnet"
        ));
    }
    if let AllocatorError::BadAddress {
        address,
        network: id,
    } = refused
    {
        return Some(unusable(*address, network(id)?));
    }
    if let AllocatorError::NoSubnet(id) = refused {
        return Some(format!("network {} has no subnet", network(id)?.name));
    }
    if let AllocatorError::NoFreeAddress(id) = refused {
        return Some(format!(
            "network {} has no free address; `weft ipam status` shows which nodes have them",
            network(id)?.name
        ));
    }
    if let AllocatorError::NetworkChanged(id) = refused {
        return Some(format!(
            "another request changed the options of network {} at the same time: try again",
            network(id)?.name
        ));
    }
    if let AllocatorError::AddressLeased { address, holder } = refused {
        return Some(format!(
            "address {address} is leased to node {}; choose another address",
            nodes.get(holder)?
        ));
    }
    if let AllocatorError::LeasesNotReported(node) = refused {
        let node = nodes.get(node)?;
        return Some(format!(
            "the cluster was recovered, and node {node} has not reported its addresses yet: start it, or remove it with `weft node rm {node}` and wait {} s",
            COOL_DOWN.as_secs()
        ));
    }
    if let AllocatorError::NotItsKey(node) = refused {
        let node = nodes.get(node)?;
        return Some(format!("node {node} is already a member with another key"));
    }
    None
}

/// Describes why an endpoint of a network cannot have an address.
fn unusable(address: IpAddr, network: &NetworkRecord) -> String {
    let name = &network.name;
    let mut subnets = network.subnets.iter();
    match subnets.find(|subnet| subnet.prefix.0.contains(&address)) {
        Some(subnet) if subnet.gateway == address => {
            format!("{address} is the gateway of network {name}; choose another address")
        }
        Some(Subnet { prefix, .. }) => format!(
            "{address} is the network or broadcast address of subnet {prefix}; choose another address"
        ),
        None => {
            let subnets = network.subnets.iter();
            let subnets: Vec<String> = subnets.map(|subnet| subnet.prefix.to_string()).collect();
            let subnets = subnets.join(", ");
            format!("{address} is not in a subnet of network {name} ({subnets})")
        }
    }
}

#[cfg(test)]
mod tests {
    use weft_state::model::Prefix;

    use super::*;

    #[test]
    fn rejected_requests_are_described_with_names() {
        let name = |text: &str| Name::new(text).unwrap();
        let prefix = |text: &str| Prefix(text.parse().unwrap());
        let (id, node) = (NetworkId(7), NodeId(9));
        let network = NetworkRecord {
            id,
            name: name("app"),
            driver: name("overlay"),
            options: BTreeMap::new(),
            subnets: vec![Subnet {
                prefix: prefix("10.0.0.0/24"),
                gateway: "10.0.0.1".parse().unwrap(),
                vni: None,
            }],
        };
        let bad = |address: &str| AllocatorError::BadAddress {
            address: address.parse().unwrap(),
            network: id,
        };
        let overlap = AllocatorError::Overlap {
            requested: prefix("10.0.0.0/16"),
            existing: prefix("10.0.0.0/24"),
        };
        let leased = AllocatorError::AddressLeased {
            address: "10.0.0.5".parse().unwrap(),
            holder: node,
        };

        for (error, expected) in [
            (
                overlap,
                "subnet 10.0.0.0/16 overlaps network app (10.0.0.0/24)",
            ),
            (
                bad("10.1.0.2"),
                "10.1.0.2 is not in a subnet of network app (10.0.0.0/24)",
            ),
            (bad("10.0.0.1"), "10.0.0.1 is the gateway of network app"),
            (bad("10.0.0.255"), "broadcast address of subnet 10.0.0.0/24"),
            (
                AllocatorError::NoFreeAddress(id),
                "network app has no free address",
            ),
            (AllocatorError::NoSubnet(id), "network app has no subnet"),
            (AllocatorError::NetworkChanged(id), "options of network app"),
            (leased, "leased to node n2"),
            (AllocatorError::LeasesNotReported(node), "`weft node rm n2`"),
        ] {
            let nodes = [(node, name("n2"))].into();

            let text = describe(&error, std::slice::from_ref(&network), &nodes).unwrap();

            assert!(text.contains(expected), "{text}");
        }
    }
}
