//! Routes of the host, in all of its routing tables.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
};

use ipnet::IpNet;
use nix::net::if_::if_indextoname;
use rtnetlink::{
    MulticastGroup,
    packet_route::{
        AddressFamily, RouteNetlinkMessage,
        address::AddressScope,
        route::{RouteAddress, RouteAttribute, RouteMessage, RouteProtocol, RouteType},
    },
};
use tokio::{sync::Notify, task::JoinSet};

use crate::{
    DataplaneError,
    core::model::Prefix,
    linux::kernel::{
        netlink::{Netlink, refused},
        notifications,
    },
};

/// A route of the host.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HostRoute {
    /// The destination.
    pub destination: Prefix,
    /// The interface, if the route has exactly one.
    pub interface: Option<String>,
    /// Whether the destination is the subnet of an interface. Other routes come from an operator, a VPN or a routing protocol.
    pub is_connected: bool,
}

/// Lists the unicast routes of the host in all routing tables, without default routes. Needs no privileges.
///
/// VPNs and containers use tables other than `main`, which `/proc/net/route` does not show.
pub async fn host_routes() -> Result<Vec<HostRoute>, DataplaneError> {
    let netlink = Netlink::open().map_err(refused("open a netlink socket"))?;
    let mut interfaces = BTreeMap::new();
    let mut routes = Vec::new();
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let mut asked = RouteMessage::default();
        asked.header.address_family = family;
        let asked = RouteNetlinkMessage::GetRoute(asked);
        let listed = netlink.list("list routes", asked, |part| {
            if let RouteNetlinkMessage::NewRoute(route) = part {
                routes.extend(read(&route, &mut interfaces));
            }
        });
        listed.await?;
    }
    Ok(routes)
}

/// Notifies `changed` after the host has got an address that other machines can reach, until the returned set is dropped.
pub fn listen_for_addresses(changed: Arc<Notify>) -> io::Result<JoinSet<()>> {
    let groups = [MulticastGroup::Ipv4Ifaddr, MulticastGroup::Ipv6Ifaddr];
    let is_global = |message: &RouteNetlinkMessage| matches!(message, RouteNetlinkMessage::NewAddress(new) if new.header.scope == AddressScope::Universe);
    let handle = move |message: Option<&_>| {
        if message.is_none_or(is_global) {
            changed.notify_one();
        }
    };
    notifications::listen_to(&groups, |_| false, handle)
}

/// Decodes a route. `interfaces` caches names by index: a list of all links is expensive on a host with many containers.
fn read(route: &RouteMessage, interfaces: &mut BTreeMap<u32, Option<String>>) -> Option<HostRoute> {
    let is_unicast = matches!(
        route.header.kind,
        RouteType::Unicast
            | RouteType::Local
            | RouteType::BlackHole
            | RouteType::Unreachable
            | RouteType::Prohibit
    );
    let length = route.header.destination_prefix_length;
    if !is_unicast || length == 0 {
        return None;
    }
    let (mut destination, mut interface, mut has_gateway) = (None, None, false);
    for attribute in &route.attributes {
        if let RouteAttribute::Destination(address) = attribute {
            destination = ip(address);
        } else if let RouteAttribute::Oif(index) = attribute {
            let name = || {
                if_indextoname(*index)
                    .ok()?
                    .into_string()
                    .ok()
                    .filter(|name| !name.is_empty())
            };
            interface.clone_from(interfaces.entry(*index).or_insert_with(name));
        } else if let RouteAttribute::Gateway(_) | RouteAttribute::Via(_) = attribute {
            has_gateway = true;
        }
    }
    // The kernel omits the destination 0.0.0.0 or ::, also if the prefix is not a default route.
    let is_v6 = route.header.address_family == AddressFamily::Inet6;
    let destination = destination.unwrap_or(match is_v6 {
        true => Ipv6Addr::UNSPECIFIED.into(),
        false => Ipv4Addr::UNSPECIFIED.into(),
    });
    Some(HostRoute {
        destination: Prefix(IpNet::new(destination, length).ok()?),
        interface,
        is_connected: route.header.protocol == RouteProtocol::Kernel && !has_gateway,
    })
}

pub(crate) fn ip(address: &RouteAddress) -> Option<IpAddr> {
    if let RouteAddress::Inet(ip) = address {
        return Some((*ip).into());
    }
    if let RouteAddress::Inet6(ip) = address {
        return Some((*ip).into());
    }
    None
}
