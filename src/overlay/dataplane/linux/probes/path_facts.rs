//! Reads what decides the way of a packet in a namespace: its interface, its route, the next hop and some settings.

use std::{fs, io, net::IpAddr};

use ipnet::IpNet;
use nix::errno::Errno;
use rtnetlink::packet_route::{
    AddressFamily, RouteNetlinkMessage,
    neighbour::NeighbourState,
    route::{RouteAttribute, RouteHeader, RouteMessage, RouteMetric},
};
use weft_core::diagnosis::{
    evidence::{ContainerInterface, NextHop, RouteFacts, SETTINGS},
    packets::PacketFilter,
};

use super::inspect::{filtered_packets, route_request, tcp_counter};
use crate::{
    core::model::{Family, Mac},
    linux::{
        Inspector, PacketTrace,
        host::host_routes,
        kernel::{
            address, fdb,
            link::{self, KernelLink},
            neighbour,
            netlink::{Netlink, errno},
        },
    },
};

impl Inspector {
    /// Starts to trace packets, also before the hooks of IP on these interfaces, and on a bridge with its tunnels.
    #[doc(hidden)]
    pub async fn trace(
        &self,
        filter: &PacketFilter,
        interfaces: &[String],
        has_bridge: bool,
    ) -> io::Result<PacketTrace> {
        let mut interfaces = interfaces.to_vec();
        if has_bridge {
            let links = link::list(&self.netlink).await.map_err(io::Error::other)?;
            interfaces.extend(
                links
                    .into_iter()
                    .filter(|link| link.tunnel.is_some())
                    .map(|link| link.name),
            );
        }
        PacketTrace::start(&self.namespace, filter, &interfaces, has_bridge).await
    }

    /// Returns the interface with one of these addresses, or else the one with the MAC address.
    #[doc(hidden)]
    pub async fn find_interface(
        &self,
        addresses: &[IpAddr],
        mac: Option<Mac>,
    ) -> io::Result<Option<ContainerInterface>> {
        let listed = address::list(&self.netlink)
            .await
            .map_err(io::Error::other)?;
        let mut own = listed
            .iter()
            .filter(|(_, prefix)| addresses.contains(&prefix.0.addr()));
        let found = match own.next() {
            Some((index, _)) => link::find_index(&self.netlink, *index).await,
            None => link::list(&self.netlink).await.map(|links| {
                links
                    .into_iter()
                    .find(|link| mac.is_some() && link.mac == mac)
            }),
        };
        Ok(found.map_err(io::Error::other)?.map(|link| {
            let of_link = listed.iter().filter(|(index, _)| *index == link.index);
            let addresses = of_link.map(|(_, prefix)| prefix.0.addr()).collect();
            describe(link, addresses)
        }))
    }

    /// Returns the route of a packet, and the state of its next hop.
    #[doc(hidden)]
    pub async fn route_facts(&self, to: IpAddr, from: Option<IpAddr>) -> RouteFacts {
        let mut facts = RouteFacts {
            destination: to,
            interface: None,
            is_rejected: false,
            next_hop: to,
            neighbour: NextHop::Usual,
        };
        let route = match find_route(&self.netlink, to, from).await {
            Ok(route) => route,
            Err(error) => {
                facts.is_rejected =
                    errno(&error) != Errno::ENETUNREACH as i32 || self.has_route_to(to).await;
                return facts;
            }
        };
        let mut attributes = route.attributes.iter();
        let router = attributes.find_map(|attribute| {
            let RouteAttribute::Gateway(router) = attribute else {
                return None;
            };
            host_routes::ip(router)
        });
        facts.next_hop = router.unwrap_or(to);
        if let Some(link) = route_link(&self.netlink, &route).await {
            facts.neighbour = self.next_hop(link.index, facts.next_hop).await;
            facts.interface = Some(describe(link, Vec::new()));
        }
        facts
    }

    /// Returns those of [`SETTINGS`] for a family that stop traffic, each with its value and its default.
    #[doc(hidden)]
    pub fn harmful_settings(
        &self,
        family: Family,
        interface: &str,
    ) -> io::Result<Vec<(String, &'static str, &'static str)>> {
        self.visit(|| {
            let of_family = SETTINGS.into_iter().filter(|(_, own, ..)| *own == family);
            let named = of_family
                .map(|(name, _, value, default)| (name.replace("IF", interface), value, default));
            let harmful = named.filter(|(name, harmful, _)| {
                let value = fs::read_to_string(format!("/proc/sys/net/{name}"));
                value.is_ok_and(|value| value.trim() == *harmful)
            });
            Ok(harmful.collect())
        })
    }

    /// Returns the number of packets that the reverse path filter has dropped.
    #[doc(hidden)]
    pub fn filtered_packets(&self) -> Option<u64> {
        self.visit(|| Ok(filtered_packets())).ok()?
    }

    /// Returns the number of connections that a full accept queue has dropped.
    #[doc(hidden)]
    pub fn accept_overflows(&self) -> Option<u64> {
        self.visit(|| Ok(tcp_counter("ListenOverflows"))).ok()?
    }

    /// Returns the MTU of an interface; `None` if it does not exist.
    #[doc(hidden)]
    pub async fn mtu(&self, interface: &str) -> Option<u32> {
        Some(link::find(&self.netlink, interface).await.ok()??.mtu)
    }

    /// Returns whether the table `main` has a route for an address.
    async fn has_route_to(&self, to: IpAddr) -> bool {
        let mut asked = RouteMessage::default();
        asked.header.address_family = if to.is_ipv4() {
            AddressFamily::Inet
        } else {
            AddressFamily::Inet6
        };
        let mut has_route = false;
        let listed = self.netlink.list(
            "list routes",
            RouteNetlinkMessage::GetRoute(asked),
            |part| {
                if let RouteNetlinkMessage::NewRoute(route) = part
                    && route.header.table == RouteHeader::RT_TABLE_MAIN
                {
                    let mut attributes = route.attributes.iter();
                    let start = attributes.find_map(|attribute| {
                        let RouteAttribute::Destination(start) = attribute else {
                            return None;
                        };
                        host_routes::ip(start)
                    });
                    let prefix =
                        IpNet::new(start.unwrap_or(to), route.header.destination_prefix_length);
                    has_route |= prefix.is_ok_and(|prefix| prefix.contains(&to));
                }
            },
        );
        listed.await.is_ok() && has_route
    }

    async fn next_hop(&self, link: u32, address: IpAddr) -> NextHop {
        let asked = RouteNetlinkMessage::GetNeighbour(neighbour::message(link, address));
        let Ok(RouteNetlinkMessage::NewNeighbour(entry)) = self.netlink.get(asked).await else {
            return NextHop::Usual;
        };
        match fdb::mac(&entry).filter(|_| entry.header.state == NeighbourState::Permanent) {
            Some(mac) => NextHop::Permanent(mac),
            None if neighbour::is_unresolved(entry.header.state) => NextHop::Unresolved,
            None => NextHop::Usual,
        }
    }
}

/// Returns the MTU of the route to another host; `None` without one. An MTU that the kernel has learned does not count, because it expires.
pub(crate) async fn route_mtu(host: &Netlink, to: IpAddr, from: IpAddr) -> Option<u32> {
    let route = find_route(host, to, Some(from)).await.ok()?;
    let link = route_link(host, &route)
        .await
        .filter(|link| !link.is_loopback)?;
    let mut configured = None;
    for attribute in &route.attributes {
        if let RouteAttribute::CacheInfo(cached) = attribute
            && cached.expires != 0
        {
            return Some(link.mtu);
        }
        if let RouteAttribute::Metrics(metrics) = attribute {
            configured = metrics.iter().find_map(|metric| {
                let RouteMetric::Mtu(mtu) = metric else {
                    return None;
                };
                Some(*mtu)
            });
        }
    }
    Some(configured.map_or(link.mtu, |mtu| mtu.min(link.mtu)))
}

async fn find_route(
    netlink: &Netlink,
    to: IpAddr,
    from: Option<IpAddr>,
) -> io::Result<RouteMessage> {
    let asked = route_request(to, from).ok_or(io::ErrorKind::InvalidInput)?;
    let RouteNetlinkMessage::NewRoute(route) =
        netlink.get(RouteNetlinkMessage::GetRoute(asked)).await?
    else {
        return Err(io::ErrorKind::InvalidData.into());
    };
    Ok(route)
}

async fn route_link(netlink: &Netlink, route: &RouteMessage) -> Option<KernelLink> {
    let index = route.attributes.iter().find_map(|attribute| {
        let RouteAttribute::Oif(index) = attribute else {
            return None;
        };
        Some(*index)
    });
    link::find_index(netlink, index?).await.ok()?
}

fn describe(link: KernelLink, addresses: Vec<IpAddr>) -> ContainerInterface {
    ContainerInterface {
        name: link.name,
        is_up: link.is_up,
        has_carrier: link.has_carrier,
        uses_arp: link.uses_arp,
        mac: link.mac,
        addresses,
    }
}
