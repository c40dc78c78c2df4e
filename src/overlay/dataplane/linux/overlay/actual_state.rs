//! Converts the links of a namespace to the actual state of its network.

use std::collections::BTreeMap;

use weft_core::overlay::{DataplaneState, Link, LinkId};

use super::{
    expected::{ExpectedObjects, LinkState, Object},
    name,
};
use crate::{
    DataplaneError,
    core::model::Vni,
    linux::kernel::{address, link, netlink::Netlink},
};

/// A link that equals no desired one, because its VXLAN port is 0.
const UNFINISHED: Link = Link::Vxlan {
    bridge: Vni::MAX,
    port: 0,
    source: std::net::IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED),
    mtu: 0,
};

/// Adds the links of a namespace to `plane`, and returns its VXLAN interfaces: the VNI by index.
pub(crate) async fn read_links(
    netlink: &Netlink,
    found: &[link::KernelLink],
    isolates: bool,
    plane: &mut DataplaneState,
) -> Result<BTreeMap<u32, Vni>, DataplaneError> {
    let addresses = address::list(netlink).await?;
    let bridges: BTreeMap<&str, u32> = found
        .iter()
        .map(|link| (link.name.as_str(), link.index))
        .collect();
    let mut tunnels = BTreeMap::new();
    for link in found {
        let alias = link.alias.as_deref();
        let Some((id, read)) = name::read(&link.name, alias, link.mtu) else {
            continue;
        };
        // A link without complete alias was not finished. It equals no desired link, so it is created again.
        let mut made = read.unwrap_or(UNFINISHED);
        let bridge = made.port_of().map(name::bridge);
        let is_port = bridge.is_none_or(|bridge| bridges.get(&*bridge) == Some(&link.bridge));
        let is_complete = match &mut made {
            Link::Bridge { gateways, .. } => {
                *gateways = address::of(link.index, &addresses).collect();
                let has_ipv6 = gateways.iter().any(|gateway| gateway.0.addr().is_ipv6());
                !has_ipv6 || addresses.contains(&(link.index, address::LINK_LOCAL))
            }
            Link::Vxlan { .. } => link.is_isolated || !isolates,
            Link::Endpoint { .. } => true,
        };
        if !(link.is_up && is_port && is_complete) {
            plane.degraded.insert(id);
        }
        if let LinkId::Vxlan(vni) = id {
            tunnels.insert(link.index, vni);
        }
        plane.links.insert(id, made);
    }
    Ok(tunnels)
}

/// Stores the listed objects, to recognise changes by other programs.
pub(crate) fn expect(
    expected: &ExpectedObjects,
    found: &[link::KernelLink],
    tunnels: &BTreeMap<u32, Vni>,
    plane: &DataplaneState,
) {
    let ours = found
        .iter()
        .filter(|link| name::id_of(&link.name).is_some());
    let links = ours.map(|link| {
        let (mtu, bridge) = (link.mtu, link.bridge);
        (link.index, LinkState { mtu, bridge })
    });
    let tunnels: BTreeMap<Vni, u32> = tunnels.iter().map(|(index, vni)| (*vni, *index)).collect();
    let fdb = plane.fdb.keys();
    let fdb = fdb.filter_map(|(vni, mac)| Some(Object::Fdb(*tunnels.get(vni)?, *mac)));
    let neighbours = plane.neighbours.keys();
    let neighbours =
        neighbours.filter_map(|(vni, ip)| Some(Object::Neighbour(*tunnels.get(vni)?, *ip)));
    let entries = fdb.chain(neighbours).collect();
    expected.replace(links.collect(), tunnels, entries);
}

pub(crate) async fn has_no_link(netlink: &Netlink) -> Result<bool, DataplaneError> {
    let left = link::list(netlink).await?;
    Ok(!left.iter().any(|link| name::id_of(&link.name).is_some()))
}
