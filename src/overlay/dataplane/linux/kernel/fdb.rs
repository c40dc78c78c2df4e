//! Forwarding entries of a VXLAN interface: static entries of the interface itself (`NTF_SELF`).

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use rtnetlink::packet_route::{
    AddressFamily, RouteNetlinkMessage,
    neighbour::{
        NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
    },
};

use super::netlink::{Netlink, NetlinkChange, libc_errno::ENOENT};
use crate::{
    DataplaneError,
    core::model::{Mac, Vni, Vtep},
};

/// Lists the entries of VXLAN interfaces. `tunnels` maps their indexes to VNIs.
pub(crate) async fn list(
    netlink: &Netlink,
    tunnels: &BTreeMap<u32, Vni>,
) -> Result<BTreeMap<(Vni, Mac), Vtep>, DataplaneError> {
    let mut asked = NeighbourMessage::default();
    asked.header.family = AddressFamily::Bridge;
    let asked = RouteNetlinkMessage::GetNeighbour(asked);
    let mut entries = BTreeMap::new();
    let listed = netlink.list("list forwarding entries", asked, |part| {
        let RouteNetlinkMessage::NewNeighbour(message) = part else {
            return;
        };
        let own = message.header.flags.contains(NeighbourFlags::Own);
        if let (true, Some(vni)) = (own, tunnels.get(&message.header.ifindex)) {
            entries.extend(read(&message).map(|(mac, vtep)| ((*vni, mac), vtep)));
        }
    });
    listed.await?;
    Ok(entries)
}

fn read(message: &NeighbourMessage) -> Option<(Mac, Vtep)> {
    let mut attributes = message.attributes.iter();
    let vtep = attributes.find_map(|attribute| {
        if let NeighbourAttribute::Destination(address) = attribute {
            return ip(address).map(Vtep);
        }
        None
    });
    mac(message).zip(vtep)
}

/// Returns the MAC address of an entry.
pub(crate) fn mac(message: &NeighbourMessage) -> Option<Mac> {
    let mut attributes = message.attributes.iter();
    attributes.find_map(|attribute| {
        if let NeighbourAttribute::LinkLayerAddress(bytes) = attribute {
            return bytes.as_slice().try_into().ok().map(Mac);
        }
        None
    })
}

/// Decodes the destination. Entries of the bridge address family do not contain the family of the destination, so its
/// length decides.
fn ip(address: &NeighbourAddress) -> Option<IpAddr> {
    match address {
        NeighbourAddress::Inet(ip) => Some((*ip).into()),
        NeighbourAddress::Inet6(ip) => Some((*ip).into()),
        NeighbourAddress::Other(bytes) => match bytes.len() {
            4 => <[u8; 4]>::try_from(bytes.as_slice())
                .ok()
                .map(|bytes| Ipv4Addr::from(bytes).into()),
            _ => <[u8; 16]>::try_from(bytes.as_slice())
                .ok()
                .map(|bytes| Ipv6Addr::from(bytes).into()),
        },
        _ => None,
    }
}

/// Creates or replaces an entry.
pub(crate) fn set(tunnel: u32, mac: Mac, vtep: Vtep) -> NetlinkChange {
    let mut message = message(tunnel, mac);
    message.header.flags = NeighbourFlags::Own;
    let destination = NeighbourAttribute::Destination(vtep.0.into());
    message.attributes.push(destination);
    NetlinkChange::replace(RouteNetlinkMessage::NewNeighbour(message))
}

/// Adds the MAC address of an endpoint to the forwarding table of its bridge; the entry is removed with the bridge port.
///
/// An endpoint that moved here has the MAC address that it had on another node. The bridge may have learned that the address is
/// behind a tunnel, and an endpoint that only answers never sends the packet that would correct it.
pub(crate) fn pin(port: u32, mac: Mac) -> NetlinkChange {
    let mut message = message(port, mac);
    message.header.flags = NeighbourFlags::Controller;
    message.header.state = NeighbourState::Noarp;
    NetlinkChange::replace(RouteNetlinkMessage::NewNeighbour(message))
}

/// Deletes an entry. Succeeds if it does not exist.
pub(crate) fn remove(tunnel: u32, mac: Mac) -> NetlinkChange {
    let mut message = message(tunnel, mac);
    message.header.flags = NeighbourFlags::Own;
    NetlinkChange::existing(RouteNetlinkMessage::DelNeighbour(message)).accept(ENOENT)
}

fn message(link: u32, mac: Mac) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Bridge;
    message.header.ifindex = link;
    message.header.state = NeighbourState::Permanent;
    let address = NeighbourAttribute::LinkLayerAddress(mac.0.to_vec());
    message.attributes.push(address);
    message
}
