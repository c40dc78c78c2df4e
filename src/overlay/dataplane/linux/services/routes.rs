//! Routes and routing rules of services in the network's namespace.

use std::{collections::BTreeSet, io, net::IpAddr};

use ipnet::IpNet;
use rtnetlink::{
    RouteMessageBuilder,
    packet_route::{
        AddressFamily, RouteNetlinkMessage,
        neighbour::{NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage},
        route::{RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType},
        rule::{RuleAction, RuleAttribute, RuleMessage},
    },
};

use super::port_rules::{PROCESS_MARK, PUBLISHED_MARK};
use crate::{
    core::model::Prefix,
    linux::{
        host::host_routes,
        kernel::{
            neighbour,
            netlink::{
                Netlink, NetlinkChange,
                libc_errno::{EEXIST, ENOENT, ESRCH},
            },
        },
    },
};

pub(super) const LOOPBACK_INDEX: u32 = 1;
const LOCAL_TABLE: u32 = 255;
/// The routing table for replies of published ports. In a sandbox, the index of the interface is added.
pub(super) const REPLY_TABLE: u32 = u32::from_be_bytes(*b"w\0\0\0");
/// The routing table that delivers every packet to the sockets of the namespace.
const PROCESS_TABLE: u32 = REPLY_TABLE + 1;
/// The priorities of rules before and after that of the table `main`.
const BEFORE_MAIN: u32 = 30_000;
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
            && route
                .attributes
                .contains(&RouteAttribute::Table(LOCAL_TABLE))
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

/// Returns the IPv6 addresses with a proxy entry. The kernel deletes these when the bridge loses its carrier.
pub(super) async fn list_proxies(netlink: &Netlink) -> io::Result<BTreeSet<IpAddr>> {
    let mut found = BTreeSet::new();
    let mut asked = NeighbourMessage::default();
    asked.header.family = AddressFamily::Inet6;
    asked.header.flags = NeighbourFlags::Proxy;
    let asked = RouteNetlinkMessage::GetNeighbour(asked);
    let listed = netlink.list("list proxy entries", asked, |part| {
        if let RouteNetlinkMessage::NewNeighbour(entry) = part {
            for attribute in entry.attributes {
                if let NeighbourAttribute::Destination(NeighbourAddress::Inet6(address)) = attribute
                {
                    found.insert(address.into());
                }
            }
        }
    });
    listed.await.map_err(io::Error::other)?;
    Ok(found)
}

/// Returns the number of objects of [`reply_routes`] that the namespace lacks.
pub(super) async fn count_missing_reply_routes(
    netlink: &Netlink,
    gateway: IpAddr,
    bridge: u32,
) -> io::Result<usize> {
    let rules = list_rules(netlink, gateway).await?;
    let mut count = 0;
    for (table, mark, desired) in [
        (REPLY_TABLE, PUBLISHED_MARK, reply_route(gateway, bridge)),
        (PROCESS_TABLE, PROCESS_MARK, process_route(gateway)),
    ] {
        let actual = list_table(netlink, gateway, table).await?;
        let has_route = desired.is_none_or(|desired| contains_route(&actual, &desired));
        let conditions = [RuleAttribute::FwMark(mark), RuleAttribute::Table(table)];
        let has_rule = rules.iter().any(|rule| {
            conditions
                .iter()
                .all(|condition| rule.attributes.contains(condition))
        });
        count += usize::from(!has_route) + usize::from(!has_rule);
    }
    Ok(count)
}

/// Returns the routes of a table, in the family of an address.
pub(super) async fn list_table(
    netlink: &Netlink,
    family: IpAddr,
    table: u32,
) -> io::Result<Vec<RouteMessage>> {
    let mut asked = RouteMessage::default();
    asked.header.address_family = family_of(family);
    let mut routes = Vec::new();
    let listed = netlink.list(
        "list routes",
        RouteNetlinkMessage::GetRoute(asked),
        |part| {
            if let RouteNetlinkMessage::NewRoute(route) = part
                && route.attributes.contains(&RouteAttribute::Table(table))
            {
                routes.push(route);
            }
        },
    );
    listed.await.map_err(io::Error::other)?;
    Ok(routes)
}

/// Returns the routing rules of the family of an address.
pub(in crate::linux) async fn list_rules(
    netlink: &Netlink,
    family: IpAddr,
) -> io::Result<Vec<RuleMessage>> {
    let mut asked = RuleMessage::default();
    asked.header.family = family_of(family);
    let mut rules = Vec::new();
    let listed = netlink.list("list rules", RouteNetlinkMessage::GetRule(asked), |part| {
        if let RouteNetlinkMessage::NewRule(rule) = part {
            rules.push(rule);
        }
    });
    listed.await.map_err(io::Error::other)?;
    Ok(rules)
}

/// Returns whether a listed route has the destination and the next hop of this one.
pub(super) fn contains_route(listed: &[RouteMessage], desired: &RouteMessage) -> bool {
    let length = desired.header.destination_prefix_length;
    // The kernel lists a default route without a destination.
    let is_listed = |attribute: &&RouteAttribute| {
        length > 0 || !matches!(attribute, RouteAttribute::Destination(_))
    };
    listed.iter().any(|actual| {
        let mut attributes = desired.attributes.iter().filter(is_listed);
        actual.header.destination_prefix_length == length
            && attributes.all(|attribute| actual.attributes.contains(attribute))
    })
}

/// Gives the replies of published ports their routes: to another host, which a rule of nftables then chooses, or to the process.
pub(super) fn reply_routes(
    gateway: IpAddr,
    bridge: u32,
    bridge_name: &str,
) -> impl Iterator<Item = NetlinkChange> + use<> {
    let for_process = [
        RuleAttribute::FwMark(PROCESS_MARK),
        RuleAttribute::Iifname(bridge_name.to_owned()),
    ];
    let rules = [
        rule(
            gateway,
            AFTER_MAIN,
            REPLY_TABLE,
            &[RuleAttribute::FwMark(PUBLISHED_MARK)],
        ),
        rule(gateway, BEFORE_MAIN, PROCESS_TABLE, &for_process),
    ];
    let routes = [reply_route(gateway, bridge), process_route(gateway)];
    routes
        .into_iter()
        .flatten()
        .map(replace)
        .chain(rules.map(add_rule))
}

fn reply_route(family: IpAddr, bridge: u32) -> Option<RouteMessage> {
    route(default_of(family), bridge, REPLY_TABLE).map(RouteMessageBuilder::build)
}

fn process_route(family: IpAddr) -> Option<RouteMessage> {
    let route = route(default_of(family), LOOPBACK_INDEX, PROCESS_TABLE)?;
    Some(route.kind(RouteType::Local).scope(RouteScope::Host).build())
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

pub(in crate::linux) fn route(
    destination: Prefix,
    link: u32,
    table: u32,
) -> Option<RouteMessageBuilder<IpAddr>> {
    let route = RouteMessageBuilder::<IpAddr>::new().output_interface(link);
    let (address, length) = (destination.0.network(), destination.0.prefix_len());
    route
        .table_id(table)
        .destination_prefix(address, length)
        .ok()
}

pub(in crate::linux) fn replace(route: RouteMessage) -> NetlinkChange {
    NetlinkChange::replace(RouteNetlinkMessage::NewRoute(route))
}

pub(in crate::linux) fn default_of(family: IpAddr) -> Prefix {
    Prefix(match family {
        IpAddr::V4(_) => IpNet::V4(Default::default()),
        IpAddr::V6(_) => IpNet::V6(Default::default()),
    })
}

pub(in crate::linux) fn rule(
    family: IpAddr,
    priority: u32,
    table: u32,
    conditions: &[RuleAttribute],
) -> RuleMessage {
    let mut rule = RuleMessage::default();
    rule.header.family = family_of(family);
    rule.header.action = RuleAction::ToTable;
    rule.attributes = vec![
        RuleAttribute::Priority(priority),
        RuleAttribute::Table(table),
    ];
    rule.attributes.extend_from_slice(conditions);
    rule
}

pub(in crate::linux) fn add_rule(rule: RuleMessage) -> NetlinkChange {
    NetlinkChange::create(RouteNetlinkMessage::NewRule(rule)).accept(EEXIST)
}

fn family_of(address: IpAddr) -> AddressFamily {
    match address {
        IpAddr::V4(_) => AddressFamily::Inet,
        IpAddr::V6(_) => AddressFamily::Inet6,
    }
}
