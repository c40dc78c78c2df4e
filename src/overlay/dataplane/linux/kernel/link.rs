//! Links: one bridge for each network, one VXLAN interface for each subnet, and one veth pair for each endpoint.
//!
//! Each link is created with one request, directly in its final namespace. So a process that is killed leaves no
//! partial link in the host's namespace, and one in the network's namespace is recognised by its name. VXLAN interfaces
//! are created from the host's namespace: their UDP sockets stay there, on the underlay, while the interfaces are in
//! the isolated namespace of the network.

use std::{collections::BTreeSet, fs::File, io, ops::Range, os::fd::AsRawFd};

use rtnetlink::{
    LinkBridge, LinkMessageBuilder, LinkUnspec, LinkVxlan,
    packet_route::{
        RouteNetlinkMessage,
        link::{
            InfoBridgePort, InfoData, InfoKind, InfoPortData, InfoPortKind, InfoVeth, InfoVxlan,
            LinkAttribute, LinkExtentMask, LinkFlags, LinkInfo, LinkMessage,
        },
    },
};
use weft_core::overlay::{Link, LinkId};

use super::{
    address, fdb,
    netlink::{
        Netlink, NetlinkChange, errno,
        libc_errno::{EADDRINUSE, EEXIST, ENODEV},
        refused, refused_in,
    },
};
use crate::{
    DataplaneError,
    core::model::{Mac, NetworkId, Prefix, Vni},
    linux::overlay::{
        expected::{ExpectedObjects, LinkState},
        name::{self, LinkNames, alias},
        unmanaged,
    },
};

/// The UDP source ports of VXLAN packets. The kernel selects one by the hash of the inner flow, which spreads the flows over paths
/// and receive queues. Each port in use is a conntrack entry on both hosts, so this range limits the entries per peer. With `notrack`
/// instead, the packets would skip the host's NAT rules, and would not match firewall rules for `ct state new`.
const SOURCE_PORTS: Range<u16> = 49_152..49_216;

/// A link as reported by the kernel.
#[derive(Debug, Clone)]
pub(crate) struct KernelLink {
    pub(crate) index: u32,
    pub(crate) name: String,
    pub(crate) alias: Option<String>,
    pub(crate) mac: Option<Mac>,
    pub(crate) mtu: u32,
    pub(crate) is_up: bool,
    pub(crate) has_carrier: bool,
    pub(crate) uses_arp: bool,
    pub(crate) is_loopback: bool,
    /// The index of its bridge, or 0.
    pub(crate) bridge: u32,
    /// The index of the other end of a veth pair, in any namespace.
    pub(crate) pair: Option<u32>,
    /// The id that the namespace of this link has for that of the other end.
    pub(crate) pair_namespace: Option<i32>,
    /// The VNI and port of a VXLAN interface.
    pub(crate) tunnel: Option<(u32, u16)>,
    /// Whether the bridge forwards no packets from this port to other isolated ports.
    pub(crate) is_isolated: bool,
    /// Whether the bridge forwards packets back to the port on which they have arrived.
    pub(crate) has_hairpin_mode: bool,
    /// `None` for a physical interface and for the loopback interface.
    pub(crate) kind: Option<InfoKind>,
}

/// The host's namespace and the network's namespace, for creating links.
pub(crate) struct LinkFactory<'a> {
    pub(crate) network: NetworkId,
    pub(crate) host: &'a Netlink,
    pub(crate) inner: &'a Netlink,
    pub(crate) namespace: &'a File,
    pub(crate) names: &'a LinkNames,
    pub(crate) expected: &'a ExpectedObjects,
    /// Whether the kernel can isolate bridge ports.
    pub(crate) isolates: bool,
}

/// Lists all links of a namespace.
pub(crate) async fn list(netlink: &Netlink) -> Result<Vec<KernelLink>, DataplaneError> {
    let mut asked = LinkMessage::default();
    asked.attributes.push(without_statistics());
    let asked = RouteNetlinkMessage::GetLink(asked);
    let mut found = Vec::new();
    let listed = netlink.list("list links", asked, |part| {
        if let RouteNetlinkMessage::NewLink(link) = part {
            found.push(read(link));
        }
    });
    listed.await?;
    Ok(found)
}

/// Finds the bridge in the namespace of a network, and returns it with its MAC address.
pub(crate) async fn find_bridge(netlink: &Netlink) -> io::Result<Option<(Mac, KernelLink)>> {
    let mut links = list(netlink).await.map_err(io::Error::other)?;
    links.retain(|link| matches!(name::id_of(&link.name), Some(LinkId::Bridge(_))));
    Ok(links.pop().and_then(|link| Some((link.mac?, link))))
}

/// Finds a link by name.
pub(crate) async fn find(
    netlink: &Netlink,
    name: &str,
) -> Result<Option<KernelLink>, DataplaneError> {
    let mut asked = LinkMessage::default();
    let name_is = LinkAttribute::IfName(name.to_owned());
    asked.attributes.push(name_is);
    let found = get(netlink, asked).await;
    found.map_err(refused(format!("look up link {name}")))
}

/// Finds a link by index.
pub(crate) async fn find_index(
    netlink: &Netlink,
    index: u32,
) -> Result<Option<KernelLink>, DataplaneError> {
    let mut asked = LinkMessage::default();
    asked.header.index = index;
    let found = get(netlink, asked).await;
    found.map_err(refused(format!("look up link {index}")))
}

async fn get(netlink: &Netlink, mut asked: LinkMessage) -> io::Result<Option<KernelLink>> {
    asked.attributes.push(without_statistics());
    match netlink.get(RouteNetlinkMessage::GetLink(asked)).await {
        Ok(RouteNetlinkMessage::NewLink(found)) => Ok(Some(read(found))),
        Ok(_) => Ok(None),
        Err(error) if errno(&error) == ENODEV => Ok(None),
        Err(error) => Err(error),
    }
}

/// Creates a link.
pub(crate) async fn add(netlink: &Netlink, link: LinkMessage) -> io::Result<()> {
    let link = RouteNetlinkMessage::NewLink(link);
    netlink.execute(NetlinkChange::create(link)).await
}

/// Changes properties of a link.
pub(crate) async fn set(netlink: &Netlink, link: LinkMessage) -> io::Result<()> {
    let link = RouteNetlinkMessage::SetLink(link);
    netlink.execute(NetlinkChange::existing(link)).await
}

/// Most of the description of a link are statistics, which this program does not use.
fn without_statistics() -> LinkAttribute {
    LinkAttribute::ExtMask(vec![LinkExtentMask::SkipStats])
}

/// Deletes a link. Succeeds if it does not exist.
pub(crate) async fn remove(netlink: &Netlink, index: u32) -> io::Result<()> {
    let mut link = LinkMessage::default();
    link.header.index = index;
    let removed = NetlinkChange::existing(RouteNetlinkMessage::DelLink(link));
    netlink.execute(removed.accept(ENODEV)).await
}

/// Decodes a link.
pub(crate) fn read(message: LinkMessage) -> KernelLink {
    let mut found = KernelLink {
        index: message.header.index,
        name: String::new(),
        alias: None,
        mac: None,
        mtu: 0,
        is_up: message.header.flags.contains(LinkFlags::Up),
        has_carrier: message.header.flags.contains(LinkFlags::LowerUp),
        uses_arp: !message.header.flags.contains(LinkFlags::Noarp),
        is_loopback: message.header.flags.contains(LinkFlags::Loopback),
        bridge: 0,
        is_isolated: false,
        has_hairpin_mode: false,
        kind: None,
        pair: None,
        pair_namespace: None,
        tunnel: None,
    };
    for attribute in message.attributes {
        if let LinkAttribute::IfName(name) = attribute {
            found.name = name;
        } else if let LinkAttribute::IfAlias(alias) = attribute {
            found.alias = Some(alias);
        } else if let LinkAttribute::Address(mac) = attribute {
            found.mac = mac.try_into().ok().map(Mac);
        } else if let LinkAttribute::Mtu(mtu) = attribute {
            found.mtu = mtu;
        } else if let LinkAttribute::Controller(index) = attribute {
            found.bridge = index;
        } else if let LinkAttribute::LinkInfo(parts) = attribute {
            found.is_isolated = has_port_setting(&parts, &InfoBridgePort::Isolated(true));
            found.has_hairpin_mode = has_port_setting(&parts, &InfoBridgePort::HairpinMode(true));
            found.kind = parts.iter().find_map(kind);
            found.tunnel = parts.iter().find_map(tunnel);
        } else if let LinkAttribute::Link(index) = attribute {
            found.pair = Some(index);
        } else if let LinkAttribute::LinkNetNsId(id) = attribute {
            found.pair_namespace = Some(id);
        }
    }
    found
}

fn has_port_setting(parts: &[LinkInfo], setting: &InfoBridgePort) -> bool {
    parts.iter().any(|part| matches!(part, LinkInfo::PortData(InfoPortData::BridgePort(all)) if all.contains(setting)))
}

fn kind(part: &LinkInfo) -> Option<InfoKind> {
    let LinkInfo::Kind(kind) = part else {
        return None;
    };
    Some(kind.clone())
}

fn tunnel(part: &LinkInfo) -> Option<(u32, u16)> {
    let LinkInfo::Data(InfoData::Vxlan(settings)) = part else {
        return None;
    };
    let (mut vni, mut port) = (None, None);
    for setting in settings {
        if let InfoVxlan::Id(is) = setting {
            vni = Some(*is);
        } else if let InfoVxlan::Port(is) = setting {
            port = Some(*is);
        }
    }
    vni.zip(port)
}

/// Isolates a port: a bridge forwards no packets between its isolated ports.
pub(crate) async fn isolate(netlink: &Netlink, port: u32) -> io::Result<()> {
    let settings = vec![InfoBridgePort::Isolated(true)];
    let message = LinkUnspec::new_with_index(port)
        .set_port_kind(InfoPortKind::Bridge)
        .set_port_data(InfoPortData::BridgePort(settings))
        .build();
    // The kernel accepts settings of a port only in this type of message.
    let port = RouteNetlinkMessage::NewLink(message);
    netlink.execute(NetlinkChange::existing(port)).await
}

/// Isolates an interface of the host from the other isolated ports of its bridge, if it has a bridge.
pub async fn isolate_if_bridged(name: &str) -> io::Result<()> {
    let host = Netlink::open()?;
    let found = find(&host, name).await.map_err(io::Error::other)?;
    match found.filter(|link| link.bridge != 0) {
        Some(port) => isolate(&host, port.index).await,
        None => Ok(()),
    }
}

impl LinkFactory<'_> {
    /// Creates a link.
    pub(crate) async fn add(&self, id: LinkId, link: &Link) -> Result<(), DataplaneError> {
        let text = self.assign_name(id).await?;
        let made = match (id, link) {
            (_, Link::Bridge { mtu, .. }) => self.add_bridge(&text, *mtu).await,
            (LinkId::Vxlan(vni), Link::Vxlan { .. }) => self.add_vxlan(vni, link).await,
            (_, Link::Endpoint { mac, mtu, .. }) => self.add_pair(&text, *mac, *mtu).await,
            (LinkId::Bridge(_) | LinkId::Endpoint(_), Link::Vxlan { .. }) => Ok(()),
        };
        if let Err(error) = made {
            return Err(match (errno(&error), id, link) {
                (EEXIST, LinkId::Vxlan(vni), &Link::Vxlan { port, .. }) => {
                    let by = unmanaged::user_of_vni(self.host, vni, port).await;
                    DataplaneError::Taken { vni, port, by }
                }
                _ => refused(format!("create link {text}"))(error),
            });
        }
        self.finish(id, link).await
    }

    /// Configures an existing link: MTU, alias, bridge, state and addresses.
    pub(crate) async fn finish(&self, id: LinkId, link: &Link) -> Result<(), DataplaneError> {
        let text = self.name(id);
        let gone = || DataplaneError::LinkGone(self.network);
        let found = find(self.inner, &text).await?.ok_or_else(gone)?;
        self.expected.begin_change(found.index);
        let mut state = LinkState {
            mtu: link.mtu(),
            bridge: 0,
        };
        let mut message = LinkUnspec::new_with_index(found.index)
            .mtu(link.mtu())
            .alias(alias(id, link))
            .up();
        match link.port_of() {
            Some(vni) => {
                state.bridge = match self.expected.bridge() {
                    Some(index) => index,
                    None => {
                        let bridge = find(self.inner, &name::bridge(vni)).await?;
                        bridge.ok_or_else(gone)?.index
                    }
                };
                message = message.controller(state.bridge);
            }
            // Set the bridge's MAC address explicitly. Otherwise it changes with the bridge's ports.
            None => message = message.address(found.mac.map_or_else(Vec::new, |mac| mac.0.into())),
        }
        let set_up = set(self.inner, message.build()).await;
        set_up.map_err(|error| match (errno(&error), id, link) {
            (EADDRINUSE, LinkId::Vxlan(vni), &Link::Vxlan { port, .. }) => {
                let by = unmanaged::user_of_port(port);
                DataplaneError::Taken { vni, port, by }
            }
            _ => refused_in(self.network, format!("set up link {text}"))(error),
        })?;
        // Before the further requests, during which another program may change the link.
        let tunnel = match id {
            LinkId::Vxlan(vni) => Some(vni),
            LinkId::Bridge(_) | LinkId::Endpoint(_) => None,
        };
        self.expected.add_link(found.index, state, tunnel);
        match link {
            Link::Bridge { gateways, .. } => {
                self.set_gateway_addresses(found.index, gateways).await?;
            }
            Link::Vxlan { .. } if self.isolates => {
                let isolated = isolate(self.inner, found.index).await;
                isolated.map_err(refused_in(self.network, format!("isolate port {text}")))?;
            }
            Link::Vxlan { .. } => {}
            Link::Endpoint { mac, .. } => {
                let pinned = self.inner.execute(fdb::pin(found.index, *mac)).await;
                pinned.map_err(refused_in(
                    self.network,
                    format!("add {mac} to the bridge's forwarding table"),
                ))?;
            }
        }
        Ok(())
    }

    /// Assigns the addresses of the gateways to a bridge, and removes all others.
    async fn set_gateway_addresses(
        &self,
        bridge: u32,
        gateways: &BTreeSet<Prefix>,
    ) -> Result<(), DataplaneError> {
        let refused = |address: &Prefix| {
            let what = format!("add or remove address {address} on a bridge");
            refused_in(self.network, what)
        };
        let needs_link_local = gateways.iter().any(|gateway| gateway.0.addr().is_ipv6());
        let link_local = needs_link_local.then_some(&address::LINK_LOCAL);
        for gateway in gateways.iter().chain(link_local) {
            let added = address::add(self.inner, bridge, *gateway).await;
            added.map_err(refused(gateway))?;
        }
        let listed = address::list(self.inner).await?;
        for stale in address::of(bridge, &listed).filter(|found| !gateways.contains(found)) {
            let removed = address::remove(self.inner, bridge, stale).await;
            removed.map_err(refused(&stale))?;
        }
        Ok(())
    }

    /// Deletes a link. Succeeds if it does not exist.
    pub(crate) async fn remove(&self, id: LinkId) -> Result<(), DataplaneError> {
        let text = self.name(id);
        if let Some(found) = find(self.inner, &text).await? {
            self.expected.remove_link(found.index);
            let removed = remove(self.inner, found.index).await;
            removed.map_err(refused(format!("remove link {text}")))?;
        }
        self.names.release(self.network, id);
        Ok(())
    }

    fn name(&self, id: LinkId) -> String {
        self.names.of(self.network, id)
    }

    /// Returns the name for a new link. The name of an endpoint's link is also unique in the host's namespace.
    async fn assign_name(&self, id: LinkId) -> Result<String, DataplaneError> {
        let LinkId::Endpoint(endpoint) = id else {
            return Ok(self.name(id));
        };
        let mut foreign_names = BTreeSet::new();
        loop {
            let name = self.names.assign((self.network, endpoint), &foreign_names);
            if find(self.host, &name).await?.is_none() {
                return Ok(name);
            }
            self.names.release(self.network, id);
            foreign_names.insert(name);
        }
    }

    async fn add_bridge(&self, name: &str, mtu: u32) -> io::Result<()> {
        let message = LinkBridge::new(name).mtu(mtu).build();
        add(self.inner, message).await
    }

    async fn add_vxlan(&self, vni: Vni, link: &Link) -> io::Result<()> {
        let &Link::Vxlan {
            port, source, mtu, ..
        } = link
        else {
            return Ok(());
        };
        let source = match source {
            std::net::IpAddr::V4(source) => InfoVxlan::Local(source),
            std::net::IpAddr::V6(source) => InfoVxlan::Local6(source),
        };
        let message = LinkVxlan::new(&name::tunnel(vni), vni.get())
            .append_info_data(source)
            .port(port)
            .port_range(SOURCE_PORTS.start, SOURCE_PORTS.end)
            .learning(false)
            .proxy(true)
            .mtu(mtu)
            .setns_by_fd(self.namespace.as_raw_fd())
            .build();
        add(self.host, message).await
    }

    async fn add_pair(&self, name: &str, mac: Mac, mtu: u32) -> io::Result<()> {
        let inner = LinkUnspec::new_with_name(name)
            .mtu(mtu)
            .setns_by_fd(self.namespace.as_raw_fd())
            .build();
        let message = LinkMessageBuilder::<LinkUnspec>::new_with_info_kind(InfoKind::Veth)
            .name(name)
            .address(mac.0.to_vec())
            .mtu(mtu)
            .set_info_data(InfoData::Veth(InfoVeth::Peer(inner)))
            .build();
        add(self.host, message).await
    }
}
