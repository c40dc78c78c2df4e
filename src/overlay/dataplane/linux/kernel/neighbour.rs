//! Neighbour entries. On VXLAN interfaces they are permanent, and the kernel answers ARP and neighbour discovery from
//! them. On the underlay, unresolved entries can be deleted.
//!
//! The kernel limits `gc_thresh1` to `gc_thresh3` need no change: since Linux 5.0 they do not count permanent entries.

use std::{collections::BTreeMap, net::IpAddr};

use rtnetlink::packet_route::{
    AddressFamily, RouteNetlinkMessage,
    neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState},
};

use super::{
    fdb,
    netlink::{Netlink, NetlinkChange, libc_errno::ENOENT, refused},
};
use crate::{
    DataplaneError,
    core::model::{Mac, Vni},
};

/// Lists the neighbour entries of VXLAN interfaces. `tunnels` maps their indexes to VNIs.
pub(crate) async fn list(
    netlink: &Netlink,
    tunnels: &BTreeMap<u32, Vni>,
) -> Result<BTreeMap<(Vni, IpAddr), Mac>, DataplaneError> {
    let asked = RouteNetlinkMessage::GetNeighbour(NeighbourMessage::default());
    let mut neighbours = BTreeMap::new();
    let listed = netlink.list("list neighbours", asked, |part| {
        let RouteNetlinkMessage::NewNeighbour(message) = part else {
            return;
        };
        let stays = message.header.state == NeighbourState::Permanent;
        if let (true, Some(vni)) = (stays, tunnels.get(&message.header.ifindex)) {
            neighbours.extend(read(&message).map(|(address, mac)| ((*vni, address), mac)));
        }
    });
    listed.await?;
    Ok(neighbours)
}

/// Deletes the unresolved neighbour entries of an interface. The kernel then sends the next ARP request with the next
/// packet, instead of one second after the last request.
pub(crate) async fn forget_unresolved(
    netlink: &Netlink,
    interface: u32,
) -> Result<(), DataplaneError> {
    let what = "list neighbours of the underlay";
    let asked = RouteNetlinkMessage::GetNeighbour(NeighbourMessage::default());
    let mut unresolved = Vec::new();
    let listed = netlink.list(what, asked, |part| {
        if let RouteNetlinkMessage::NewNeighbour(message) = part
            && message.header.ifindex == interface
            && is_unresolved(message.header.state)
        {
            unresolved.extend(destination(&message));
        }
    });
    listed.await?;
    let removed = unresolved.into_iter();
    let removed = removed.map(|address| remove(interface, address)).collect();
    let removed = netlink.execute_all(removed).await;
    removed.map_err(|(_, error)| refused("delete a neighbour entry of the underlay")(error))
}

pub(crate) fn is_unresolved(state: NeighbourState) -> bool {
    matches!(state, NeighbourState::Incomplete | NeighbourState::Failed)
}

fn read(message: &NeighbourMessage) -> Option<(IpAddr, Mac)> {
    destination(message).zip(fdb::mac(message))
}

/// Returns the IP address of an entry.
pub(crate) fn destination(message: &NeighbourMessage) -> Option<IpAddr> {
    let mut attributes = message.attributes.iter();
    attributes.find_map(|attribute| {
        if let NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) = attribute {
            return Some(IpAddr::from(*ip));
        }
        if let NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) = attribute {
            return Some(IpAddr::from(*ip));
        }
        None
    })
}

/// Creates or replaces a neighbour entry.
pub(crate) fn set(tunnel: u32, address: IpAddr, mac: Mac) -> NetlinkChange {
    let mut message = message(tunnel, address);
    message.header.state = NeighbourState::Permanent;
    let mac = NeighbourAttribute::LinkLayerAddress(mac.0.to_vec());
    message.attributes.push(mac);
    NetlinkChange::replace(RouteNetlinkMessage::NewNeighbour(message))
}

/// Deletes a neighbour entry. Succeeds if it does not exist.
pub(crate) fn remove(link: u32, address: IpAddr) -> NetlinkChange {
    let removed = RouteNetlinkMessage::DelNeighbour(message(link, address));
    NetlinkChange::existing(removed).accept(ENOENT)
}

/// Returns the message that identifies an entry.
pub(crate) fn message(link: u32, address: IpAddr) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    let (family, destination) = match address {
        IpAddr::V4(ip) => (AddressFamily::Inet, NeighbourAddress::Inet(ip)),
        IpAddr::V6(ip) => (AddressFamily::Inet6, NeighbourAddress::Inet6(ip)),
    };
    message.header.family = family;
    message.header.ifindex = link;
    let destination = NeighbourAttribute::Destination(destination);
    message.attributes.push(destination);
    message
}
