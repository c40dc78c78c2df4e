//! Completes the way from a Docker container to other networks. On a bridge, `eth0` has the default route of both families. In a Weft
//! network, a second interface has it, and only for IPv4.

use std::{
    io,
    net::{IpAddr, Ipv6Addr, UdpSocket},
    os::fd::AsRawFd,
};

use rtnetlink::{
    LinkMessageBuilder, LinkUnspec,
    packet_route::{
        RouteNetlinkMessage,
        link::{InfoData, InfoKind, InfoVeth},
        route::RouteAttribute,
    },
};

use super::placement;
use crate::{
    core::model::{Mac, Prefix},
    linux::{
        OpenSandbox,
        kernel::{
            address,
            link::{self, KernelLink},
            namespace,
            netlink::{Netlink, NetlinkChange, libc_errno::EEXIST},
        },
        nft::{Chain, Hook, InterfaceName, Rule, Table, TableFamily, operand},
        services::routes::default_of,
    },
};

/// The interface of an [`Ipv6Uplink`] in its sandbox.
pub(super) const INTERFACE: &str = "uplink6";
/// The metric of its default route. Routes of the engine and of the container have precedence.
const METRIC: u32 = 2_048;
/// The beginning of the names that the engine gives to interfaces.
const ENGINE_PREFIX: &[u8; 3] = b"eth";
/// After the container's own NAT rules.
const POSTROUTING: Chain = Chain::nat("postrouting", Hook::Postrouting, 110);

/// A veth pair from a sandbox to a bridge of the host that routes IPv6. It is deleted with the sandbox.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Ipv6Uplink {
    /// The interface of the bridge.
    pub bridge: String,
    /// The end of the pair in the host's namespace.
    pub port: String,
    /// The address of the sandbox.
    pub address: Prefix,
    /// The address of the bridge.
    pub gateway: Ipv6Addr,
}

impl Ipv6Uplink {
    /// Returns whether the host has a default route for IPv6.
    pub fn is_useful() -> bool {
        // An address for documentation. Connecting a UDP socket only selects a route.
        let outside = (Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1), 9);
        UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))
            .is_ok_and(|probe| probe.connect(outside).is_ok())
    }

    /// Adds the parts that are missing. Sandboxes do not reach each other over the bridge.
    pub async fn attach(&self, sandbox: &OpenSandbox) -> io::Result<()> {
        let host = Netlink::open()?;
        let inside = namespace::inside(sandbox.file.try_clone()?, Netlink::open).await?;
        let bridge = existing(&host, &self.bridge).await?;
        if find(&host, &self.port).await?.is_none() {
            let peer = LinkUnspec::new_with_name(INTERFACE)
                .mtu(bridge.mtu)
                .setns_by_fd(sandbox.file.as_raw_fd());
            let pair = LinkMessageBuilder::<LinkUnspec>::new_with_info_kind(InfoKind::Veth)
                .name(&self.port)
                .mtu(bridge.mtu)
                .set_info_data(InfoData::Veth(InfoVeth::Peer(peer.build())));
            link::add(&host, pair.build()).await?;
        }
        let port = existing(&host, &self.port).await?;
        let change = || LinkUnspec::new_with_index(port.index);
        let index = existing(&inside, INTERFACE).await?.index;
        if port.bridge != bridge.index || !port.is_isolated {
            // Removes the MAC address of the former bridge from the neighbour table. A brief loss of the carrier may not.
            link::set(&inside, LinkUnspec::new_with_index(index).down().build()).await?;
            link::set(&host, change().down().controller(bridge.index).build()).await?;
            link::isolate(&host, port.index).await?;
        }
        link::set(&host, change().up().build()).await?;
        let enabled = placement::enable_ipv6(sandbox.file.try_clone()?, INTERFACE.to_owned());
        enabled.await.map_err(io::Error::other)?;
        link::set(&inside, LinkUnspec::new_with_index(index).up().build()).await?;
        address::add(&inside, index, self.address).await?;
        let gateway = IpAddr::from(self.gateway);
        let mut route = placement::route(index, default_of(gateway), Some(gateway))
            .ok_or(io::ErrorKind::InvalidInput)?;
        route.attributes.push(RouteAttribute::Priority(METRIC));
        let added = NetlinkChange::create(RouteNetlinkMessage::NewRoute(route));
        inside.execute(added.accept(EEXIST)).await
    }

    /// Returns the names of the ports of a bridge.
    pub async fn ports(bridge: &str) -> io::Result<Vec<String>> {
        let host = Netlink::open()?;
        let bridge = existing(&host, bridge).await?.index;
        let links = link::list(&host).await.map_err(io::Error::other)?;
        Ok(links
            .into_iter()
            .filter(|link| link.bridge == bridge)
            .map(|link| link.name)
            .collect())
    }

    /// Deletes the pair with this port, if it exists.
    pub async fn detach(port: &str) -> io::Result<()> {
        let host = Netlink::open()?;
        match find(&host, port).await? {
            Some(found) => link::remove(&host, found.index).await,
            None => Ok(()),
        }
    }
}

/// Masquerades the packets that a sandbox forwards from a tunnel of its own to the engine's gateway bridge or to its IPv6 uplink. VPN
/// servers expect that of their rule for `eth0`. Returns the interface in that bridge; `None` if there is none.
///
/// `networks` has the MAC addresses of all its other interfaces from the engine. Their packets are not masqueraded, so the sandbox does
/// not become a router for its neighbours.
pub async fn masquerade_tunnels(
    sandbox: OpenSandbox,
    networks: &[Mac],
) -> io::Result<Option<String>> {
    let inside = namespace::inside(sandbox.file.try_clone()?, Netlink::open).await?;
    let links = link::list(&inside).await.map_err(io::Error::other)?;
    let (of_networks, others): (Vec<_>, Vec<_>) = links
        .iter()
        .partition(|link| link.mac.is_some_and(|mac| networks.contains(&mac)));
    let gateway = others
        .iter()
        .find(|link| link.name.as_bytes().starts_with(ENGINE_PREFIX));
    let forwarded = Rule::new()
        .if_not_equal(operand::input_interface_index(), 0)
        .if_not_equal(operand::input_interface_prefix(), *ENGINE_PREFIX);
    let from_tunnel = of_networks.iter().fold(forwarded, |rule, link| {
        rule.if_not_equal(operand::input_interface_index(), link.index)
    });
    let gateway = gateway.map(|link| link.name.clone());
    let table = Table::in_namespace(sandbox.file, TableFamily::Inet, "weft-uplink");
    let mut transaction = table.transaction();
    transaction.reset_table().add_chain(&POSTROUTING);
    for uplink in gateway.as_deref().into_iter().chain([INTERFACE]) {
        let rule = from_tunnel
            .clone()
            .if_equal(operand::output_interface(), InterfaceName::new(uplink));
        transaction.add_rule(&POSTROUTING, rule.masquerade());
    }
    let committed = transaction.commit().await;
    namespace::close_in_background(table);
    committed.map(|()| gateway)
}

async fn find(netlink: &Netlink, name: &str) -> io::Result<Option<KernelLink>> {
    link::find(netlink, name).await.map_err(io::Error::other)
}

async fn existing(netlink: &Netlink, name: &str) -> io::Result<KernelLink> {
    let missing = || io::Error::new(io::ErrorKind::NotFound, format!("there is no link {name}"));
    find(netlink, name).await?.ok_or_else(missing)
}
