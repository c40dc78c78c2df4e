//! Routes and routing rules of services: in the network's namespace, and in the sandboxes of backends.

use std::{collections::BTreeSet, io, net::IpAddr};

use ipnet::IpNet;
use rtnetlink::{
    RouteMessageBuilder,
    packet_route::{
        AddressFamily, IpProtocol, RouteNetlinkMessage,
        neighbour::{NeighbourFlags, NeighbourMessage},
        route::{RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType},
        rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange},
    },
};

use super::rules::PUBLISHED_MARK;
use crate::{
    OpenSandbox,
    core::model::{Prefix, Subnet},
    linux::{
        address, host_routes, namespace, neighbour,
        netlink::{
            Netlink, NetlinkChange,
            libc_errno::{EEXIST, ENOENT, ESRCH},
        },
    },
};

pub(super) const LOOPBACK_INDEX: u32 = 1;
const LOCAL_TABLE: u32 = 255;
/// The routing table for replies of published ports. In a sandbox, the index of the interface is added.
const REPLY_TABLE: u32 = u32::from_be_bytes(*b"w\0\0\0");
/// Priorities of rules: before the table `main`, and after it.
const BEFORE_MAIN: u32 = 32_700;
const AFTER_MAIN: u32 = 40_000;

/// Makes the address of a service local, so that the namespace answers ARP requests and neighbour solicitations for it.
pub(super) fn add_service(address: IpAddr, bridge: u32) -> impl Iterator<Item = NetlinkChange> {
    let route = local_route(address).map(RouteNetlinkMessage::NewRoute);
    let proxy = proxy_entry(address, bridge).map(RouteNetlinkMessage::NewNeighbour);
    route.into_iter().chain(proxy).map(NetlinkChange::replace)
}

pub(super) fn remove_service(address: IpAddr, bridge: u32) -> impl Iterator<Item = NetlinkChange> {
    let route = local_route(address).map(RouteNetlinkMessage::DelRoute);
    let proxy = proxy_entry(address, bridge).map(RouteNetlinkMessage::DelNeighbour);
    let route = route.map(|route| NetlinkChange::existing(route).accept(ESRCH));
    let proxy = proxy.map(|proxy| NetlinkChange::existing(proxy).accept(ENOENT));
    route.into_iter().chain(proxy)
}

/// Returns the addresses that [`add_service`] has added.
pub(super) async fn list_services(netlink: &Netlink) -> io::Result<BTreeSet<IpAddr>> {
    let mut found = BTreeSet::new();
    let asked = RouteNetlinkMessage::GetRoute(RouteMessage::default());
    let listed = netlink.list("list routes", asked, |part| {
        if let RouteNetlinkMessage::NewRoute(route) = part
            && (route.header.kind, route.header.protocol)
                == (RouteType::Local, RouteProtocol::Static)
        {
            for attribute in &route.attributes {
                if let RouteAttribute::Destination(address) = attribute {
                    found.extend(host_routes::ip(address));
                }
            }
        }
    });
    listed.await.map_err(io::Error::other)?;
    Ok(found)
}

/// Gives the replies of published ports a route. A rule of nftables then chooses their next hop.
pub(super) fn reply_route(gateway: IpAddr, bridge: u32) -> impl Iterator<Item = NetlinkChange> {
    let route = route(default_of(gateway), bridge, REPLY_TABLE).map(RouteMessageBuilder::build);
    let marked = [RuleAttribute::FwMark(PUBLISHED_MARK)];
    let rule = add_rule(rule(gateway, AFTER_MAIN, REPLY_TABLE, &marked));
    route.map(replace).into_iter().chain([rule])
}

/// Lets a backend answer clients outside of the network through its gateway, although its default route leads elsewhere.
///
/// The source address selects that route. A UDP server without a bound address has none yet, so `udp_ports` select it, too. Fails with
/// `NotFound` until the sandbox has the address. The rules stay for as long as the sandbox exists.
pub async fn route_replies(
    sandbox: OpenSandbox,
    address: IpAddr,
    subnet: &Subnet,
    udp_ports: &BTreeSet<u16>,
) -> io::Result<()> {
    let inside = namespace::inside(sandbox.file, Netlink::open).await?;
    let listed = address::list(&inside).await.map_err(io::Error::other)?;
    let found = listed.iter().find(|(_, it)| it.0.addr() == address);
    let (link, _) = *found.ok_or(io::ErrorKind::NotFound)?;
    let table = REPLY_TABLE.wrapping_add(link);
    let default = route(default_of(address), link, table);
    let default = default.and_then(|route| route.gateway(subnet.gateway).ok());
    let routes = [route(subnet.prefix, link, table), default].into_iter();
    let routes = routes.flatten().map(|route| replace(route.build()));
    let mut changes: Vec<_> = routes.collect();
    let mut from_address = rule(
        address,
        BEFORE_MAIN,
        table,
        &[RuleAttribute::Source(address)],
    );
    from_address.header.src_len = IpNet::from(address).prefix_len();
    changes.push(add_rule(from_address));
    for port in udp_ports {
        let (start, end) = (*port, *port);
        let from_port = [
            RuleAttribute::IpProtocol(IpProtocol::Udp),
            RuleAttribute::SourcePortRange(RulePortRange { start, end }),
        ];
        let main = RouteHeader::RT_TABLE_MAIN.into();
        let mut except_default = rule(address, BEFORE_MAIN + 1, main, &from_port);
        (except_default.attributes).push(RuleAttribute::SuppressPrefixLen(0));
        changes.push(add_rule(except_default));
        changes.push(add_rule(rule(address, BEFORE_MAIN + 2, table, &from_port)));
    }
    let executed = inside.execute_all(changes).await;
    executed.map_err(|(_number, error)| error)
}

fn local_route(address: IpAddr) -> Option<RouteMessage> {
    let route = route(Prefix(address.into()), LOOPBACK_INDEX, LOCAL_TABLE)?;
    let route = route.kind(RouteType::Local).scope(RouteScope::Host);
    Some(route.protocol(RouteProtocol::Static).build())
}

/// A local route is not enough for IPv6.
fn proxy_entry(address: IpAddr, bridge: u32) -> Option<NeighbourMessage> {
    let mut message = neighbour::message(bridge, address);
    message.header.flags = NeighbourFlags::Proxy;
    address.is_ipv6().then_some(message)
}

fn route(destination: Prefix, link: u32, table: u32) -> Option<RouteMessageBuilder<IpAddr>> {
    let route = RouteMessageBuilder::<IpAddr>::new().output_interface(link);
    let (address, length) = (destination.0.network(), destination.0.prefix_len());
    route
        .table_id(table)
        .destination_prefix(address, length)
        .ok()
}

fn replace(route: RouteMessage) -> NetlinkChange {
    NetlinkChange::replace(RouteNetlinkMessage::NewRoute(route))
}

fn default_of(family: IpAddr) -> Prefix {
    Prefix(match family {
        IpAddr::V4(_) => IpNet::V4(Default::default()),
        IpAddr::V6(_) => IpNet::V6(Default::default()),
    })
}

fn rule(family: IpAddr, priority: u32, table: u32, conditions: &[RuleAttribute]) -> RuleMessage {
    let mut rule = RuleMessage::default();
    rule.header.family = match family {
        IpAddr::V4(_) => AddressFamily::Inet,
        IpAddr::V6(_) => AddressFamily::Inet6,
    };
    rule.header.action = RuleAction::ToTable;
    rule.attributes = vec![
        RuleAttribute::Priority(priority),
        RuleAttribute::Table(table),
    ];
    rule.attributes.extend_from_slice(conditions);
    rule
}

fn add_rule(rule: RuleMessage) -> NetlinkChange {
    NetlinkChange::create(RouteNetlinkMessage::NewRule(rule)).accept(EEXIST)
}
