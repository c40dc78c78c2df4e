//! The routes to the WireGuard addresses of other nodes: one through the interface, and an `unreachable` one with lower priority.
//! Without the second, VXLAN packets would follow the default route in plain text whenever the first is missing.

use std::{io, net::Ipv6Addr};

use nix::errno::Errno;
use rtnetlink::{
    RouteMessageBuilder,
    packet_route::{
        RouteNetlinkMessage,
        route::{RouteAddress, RouteAttribute, RouteMessage, RouteType},
    },
};
use weft_core::overlay::WIREGUARD_PREFIX;

use crate::linux::kernel::netlink::{Netlink, NetlinkChange};

/// The metrics of the two routes.
const THROUGH_INTERFACE: u32 = 256;
const UNREACHABLE: u32 = 4_096;

pub(super) async fn add(host: &Netlink, interface: u32) -> io::Result<()> {
    let route = route(THROUGH_INTERFACE).output_interface(interface).build();
    host.execute(NetlinkChange::replace(RouteNetlinkMessage::NewRoute(route)))
        .await
}

pub(super) async fn add_unreachable(host: &Netlink) -> io::Result<()> {
    host.execute(NetlinkChange::replace(RouteNetlinkMessage::NewRoute(
        unreachable(),
    )))
    .await
}

pub(super) async fn remove_unreachable(host: &Netlink) -> io::Result<()> {
    let removal = NetlinkChange::existing(RouteNetlinkMessage::DelRoute(unreachable()));
    host.execute(removal.accept(Errno::ESRCH as i32)).await
}

/// Returns whether a notification reports the loss of a route. The kernel also removes a route when the interface is removed, goes
/// down or loses its address.
pub(super) fn is_removal(message: &RouteNetlinkMessage) -> bool {
    let is_ours = |attribute: &RouteAttribute| matches!(attribute, RouteAttribute::Destination(RouteAddress::Inet6(ip)) if WIREGUARD_PREFIX.contains(ip));
    matches!(message, RouteNetlinkMessage::DelRoute(route) if route.attributes.iter().any(is_ours))
}

fn unreachable() -> RouteMessage {
    route(UNREACHABLE).kind(RouteType::Unreachable).build()
}

fn route(metric: u32) -> RouteMessageBuilder<Ipv6Addr> {
    RouteMessageBuilder::<Ipv6Addr>::new()
        .destination_prefix(WIREGUARD_PREFIX.network(), WIREGUARD_PREFIX.prefix_len())
        .priority(metric)
}
