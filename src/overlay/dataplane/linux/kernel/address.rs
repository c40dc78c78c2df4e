//! IP addresses of links.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv6Addr},
};

use ipnet::{IpNet, Ipv6Net};
use rtnetlink::packet_route::{
    AddressFamily, RouteNetlinkMessage,
    address::{AddressAttribute, AddressFlags, AddressMessage},
};

use super::netlink::{
    Netlink, NetlinkChange,
    libc_errno::{EADDRNOTAVAIL, EEXIST},
};
use crate::{DataplaneError, core::model::Prefix};

/// The link-local address of each bridge with an IPv6 gateway. The kernel needs one to look up neighbours when it routes between the
/// subnets of a network. The bridges of different nodes are not connected, so all can have the same.
pub(crate) const LINK_LOCAL: Prefix = Prefix(IpNet::V6(Ipv6Net::new_assert(
    Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1),
    64,
)));

/// Assigns an address to a link. Duplicate address detection is disabled, because the allocator assigns each address
/// only once.
pub(crate) async fn add(netlink: &Netlink, link: u32, address: Prefix) -> io::Result<()> {
    let mut message = message(link, address);
    match address.0 {
        IpNet::V4(net) => {
            let broadcast = AddressAttribute::Broadcast(net.broadcast());
            message.attributes.push(broadcast);
        }
        IpNet::V6(_) => {
            let no_dad = AddressAttribute::Flags(AddressFlags::Nodad);
            message.attributes.push(no_dad);
        }
    }
    let added = NetlinkChange::create(RouteNetlinkMessage::NewAddress(message));
    netlink.execute(added.accept(EEXIST)).await
}

/// Removes an address from a link. Succeeds if the link does not have it.
pub(crate) async fn remove(netlink: &Netlink, link: u32, address: Prefix) -> io::Result<()> {
    let removed = RouteNetlinkMessage::DelAddress(message(link, address));
    let removed = NetlinkChange::existing(removed).accept(EADDRNOTAVAIL);
    netlink.execute(removed).await
}

fn message(link: u32, address: Prefix) -> AddressMessage {
    let ip = address.0.addr();
    let mut message = AddressMessage::default();
    message.header.family = match ip {
        IpAddr::V4(_) => AddressFamily::Inet,
        IpAddr::V6(_) => AddressFamily::Inet6,
    };
    message.header.index = link;
    message.header.prefix_len = address.0.prefix_len();
    message.attributes.push(AddressAttribute::Local(ip));
    message.attributes.push(AddressAttribute::Address(ip));
    message
}

/// Returns the listed addresses of a link, without link-local ones.
pub(crate) fn of(link: u32, listed: &BTreeSet<(u32, Prefix)>) -> impl Iterator<Item = Prefix> {
    let is_given = |prefix: &Prefix| match prefix.0.addr() {
        IpAddr::V4(_) => true,
        IpAddr::V6(ip) => !ip.is_unicast_link_local(),
    };
    let its = listed.iter().filter(move |(of, _)| *of == link);
    its.map(|(_, prefix)| *prefix).filter(is_given)
}

/// Returns the address of the link itself. On a point-to-point link, `IFA_ADDRESS` is the address of the other end.
pub(crate) fn own(message: &AddressMessage) -> Option<IpAddr> {
    let mut peer = None;
    for attribute in &message.attributes {
        if let AddressAttribute::Local(ip) = attribute {
            return Some(*ip);
        } else if let AddressAttribute::Address(ip) = attribute {
            peer = Some(*ip);
        }
    }
    peer
}

/// Lists the addresses of all links in a namespace, each with the index of its link.
pub(crate) async fn list(netlink: &Netlink) -> Result<BTreeSet<(u32, Prefix)>, DataplaneError> {
    let asked = RouteNetlinkMessage::GetAddress(AddressMessage::default());
    let mut addresses = BTreeSet::new();
    let listed = netlink.list("list addresses", asked, |part| {
        let RouteNetlinkMessage::NewAddress(message) = part else {
            return;
        };
        let (link, length) = (message.header.index, message.header.prefix_len);
        if let Some(net) = own(&message).and_then(|ip| IpNet::new(ip, length).ok()) {
            addresses.insert((link, Prefix(net)));
        }
    });
    listed.await?;
    Ok(addresses)
}
