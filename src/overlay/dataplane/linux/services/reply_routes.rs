//! Routes and routing rules in the sandbox of a backend. With them it answers the clients of published ports through the gateway of
//! the network, although its default route leads elsewhere.
//!
//! Each interface has a routing table of its own, which the source address selects. A UDP server without a bound address has none yet,
//! so its port selects the table, too.

use std::{
    collections::BTreeSet,
    fs::File,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use ipnet::IpNet;
use rtnetlink::packet_route::{
    IpProtocol, RouteNetlinkMessage,
    route::{RouteAttribute, RouteHeader},
    rule::{RuleAttribute, RuleMessage, RulePortRange},
};

use super::{
    routes::{
        REPLY_TABLE, add_rule, contains_route, default_of, list_rules, list_table, replace, route,
        rule,
    },
    udp_calls::{CALL_MARK, UdpCallRules},
};
use crate::{
    OpenSandbox,
    core::model::{PortProtocol, Prefix, Subnet},
    linux::{
        kernel::{
            address,
            netlink::{
                Netlink, NetlinkChange,
                libc_errno::{ENOENT, ESRCH},
            },
        },
        probes::inspect::Inspector,
    },
};

/// The priorities of the rules, before that of the table `main`.
const UDP_CALLS: u32 = 32_699;
const FROM_ADDRESS: u32 = 32_700;
const EXCEPT_DEFAULT: u32 = 32_701;
const FROM_PORT: u32 = 32_702;
/// Tables up to this far from [`REPLY_TABLE`] belong to an interface.
const LINKS_MAX: u32 = 1 << 24;
/// Stand for a client in route lookups, which send no packet. They are public, because some hosts block the reserved ranges.
const CLIENT_V4: Ipv4Addr = Ipv4Addr::new(11, 0, 0, 1);
const CLIENT_V6: Ipv6Addr = Ipv6Addr::new(0x2600, 0, 0, 0, 0, 0, 0, 1);

/// The addresses of a sandbox, each with the index of its interface.
type LinkAddresses = BTreeSet<(u32, Prefix)>;

/// The desired routes for one address of a sandbox.
#[derive(Clone, Copy)]
pub struct ReplyRoutes<'a> {
    /// The address.
    pub address: IpAddr,
    /// Its subnet.
    pub subnet: &'a Subnet,
    /// The UDP ports of its published services. `None` if it is no backend of any.
    pub udp_ports: Option<&'a BTreeSet<u16>>,
}

/// What a sandbox lacks, and what it should not have.
struct SandboxChanges {
    routing: Vec<NetlinkChange>,
    /// `None` if the sandbox has no UDP ports, and had none.
    calls: Option<UdpCallRules>,
}

/// Replies that do not reach the gateway although a sandbox has its routes, because another rule comes first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct DivertedReplies {
    /// Only those of a UDP server without a bound address, from this port. `None`: all.
    pub udp_port: Option<u16>,
}

/// A rule of Weft in a sandbox, for one address family.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ReplyRule {
    /// Keeps the table `main` for [datagrams to new peers](super::udp_calls).
    UdpCalls,
    FromAddress {
        address: IpAddr,
        link: u32,
    },
    /// Keeps the other routes of the table `main` for a port. The interfaces of all networks share it.
    ExceptDefault {
        port: u16,
    },
    FromPort {
        port: u16,
        link: u32,
    },
}

/// Lets a backend answer clients outside of the network through its gateway, although its default route leads elsewhere.
///
/// The source address selects that route. A UDP server without a bound address has none yet, so `udp_ports` select it, too. Fails with
/// `NotFound` until the sandbox has the address.
pub async fn route_replies(
    sandbox: OpenSandbox,
    address: IpAddr,
    subnet: &Subnet,
    udp_ports: &BTreeSet<u16>,
) -> io::Result<()> {
    let routes = ReplyRoutes {
        address,
        subnet,
        udp_ports: Some(udp_ports),
    };
    routes.reconcile(sandbox).await.map(drop)
}

impl ReplyRoutes<'_> {
    /// Adds what the sandbox lacks, removes what it should not have, and checks the effect. For a backend, fails with `NotFound` until it
    /// has the address.
    pub async fn reconcile(self, sandbox: OpenSandbox) -> io::Result<Option<DivertedReplies>> {
        let namespace = sandbox.file.try_clone()?;
        let inspector = Inspector::open(Some(sandbox)).await?;
        let inside = &inspector.netlink;
        let addresses = address::list(inside).await.map_err(io::Error::other)?;
        let changes = self.changes(inside, namespace, &addresses).await?;
        // First, because the routing rules show that work is left.
        if let Some(calls) = &changes.calls {
            calls.compare(true).await?;
        }
        let executed = inside.execute_all(changes.routing).await;
        executed.map_err(|(_number, error)| error)?;
        self.find_diverted(&inspector, &addresses).await
    }

    /// Returns the number of routes and rules that differ, and whether others divert the replies.
    pub async fn compare(self, sandbox: OpenSandbox) -> io::Result<(usize, bool)> {
        let namespace = sandbox.file.try_clone()?;
        let inspector = Inspector::open(Some(sandbox)).await?;
        let inside = &inspector.netlink;
        let addresses = address::list(inside).await.map_err(io::Error::other)?;
        let changes = self.changes(inside, namespace, &addresses).await?;
        let mut count = changes.routing.len();
        if let Some(calls) = &changes.calls {
            count += usize::from(calls.compare(false).await?);
        }
        let diverted = self.find_diverted(&inspector, &addresses).await?;
        Ok((count, diverted.is_some()))
    }

    async fn find_diverted(
        self,
        inside: &Inspector,
        addresses: &LinkAddresses,
    ) -> io::Result<Option<DivertedReplies>> {
        let Some((ports, link)) = self.udp_ports.zip(link_with(self.address, addresses)) else {
            return Ok(None);
        };
        let client = match self.address {
            IpAddr::V4(_) => CLIENT_V4.into(),
            IpAddr::V6(_) => CLIENT_V6.into(),
        };
        if inside.route_index(client, Some(self.address), &[]).await != Some(link) {
            return Ok(Some(DivertedReplies { udp_port: None }));
        }
        for &port in ports {
            let udp = RouteAttribute::IpProto(IpProtocol::Udp.into());
            let conditions = [udp, RouteAttribute::Sport(port)];
            if inside.route_index(client, None, &conditions).await != Some(link)
                && self.has_unbound_server(inside, port).await?
            {
                let udp_port = Some(port);
                return Ok(Some(DivertedReplies { udp_port }));
            }
        }
        Ok(None)
    }

    async fn has_unbound_server(self, inside: &Inspector, port: u16) -> io::Result<bool> {
        let mut servers = inside.listening(PortProtocol::Udp).await?.into_iter();
        Ok(servers.any(|server| {
            let has_family = server.is_ipv6() || self.address.is_ipv4();
            server.port() == port && server.ip().is_unspecified() && has_family
        }))
    }

    async fn changes(
        self,
        inside: &Netlink,
        namespace: File,
        addresses: &LinkAddresses,
    ) -> io::Result<SandboxChanges> {
        let link = link_with(self.address, addresses);
        let mut changes = match link {
            Some(link) => self.route_changes(inside, link).await?,
            None if self.udp_ports.is_some() => return Err(io::ErrorKind::NotFound.into()),
            // The kernel has removed the routes with the interface.
            None => Vec::new(),
        };
        let listed = list_rules(inside, self.address).await?;
        let read = |message| ReplyRule::read(message, self.address);
        let actual = listed.iter().filter_map(read).collect();
        let desired = self.desired_rules(link, &actual, addresses);
        for missing in desired.difference(&actual) {
            changes.push(add_rule(missing.message(self.address)));
        }
        for stale in actual.difference(&desired) {
            let removal = RouteNetlinkMessage::DelRule(stale.message(self.address));
            changes.push(NetlinkChange::existing(removal).accept(ENOENT));
        }
        let has_calls = [&desired, &actual]
            .iter()
            .any(|rules| rules.contains(&ReplyRule::UdpCalls));
        Ok(SandboxChanges {
            routing: changes,
            calls: has_calls
                .then(|| UdpCallRules::new(namespace, self.address, udp_servers(&desired))),
        })
    }

    /// The rules of other interfaces stay as they are, while these have the address of their rule.
    fn desired_rules(
        self,
        link: Option<u32>,
        actual: &BTreeSet<ReplyRule>,
        addresses: &LinkAddresses,
    ) -> BTreeSet<ReplyRule> {
        let mut other_links = BTreeSet::new();
        for &(link, prefix) in addresses {
            let address = prefix.0.addr();
            if address != self.address && actual.contains(&ReplyRule::FromAddress { address, link })
            {
                other_links.insert(link);
            }
        }
        let mut desired = actual.clone();
        desired.retain(|rule| match rule {
            ReplyRule::FromAddress { link, .. } | ReplyRule::FromPort { link, .. } => {
                other_links.contains(link)
            }
            ReplyRule::UdpCalls | ReplyRule::ExceptDefault { .. } => false,
        });
        if let Some((link, ports)) = link.zip(self.udp_ports) {
            let address = self.address;
            desired.insert(ReplyRule::FromAddress { address, link });
            desired.extend(ports.iter().map(|&port| ReplyRule::FromPort { port, link }));
        }
        for rule in desired.clone() {
            if let ReplyRule::FromPort { port, .. } = rule {
                desired.extend([ReplyRule::UdpCalls, ReplyRule::ExceptDefault { port }]);
            }
        }
        desired
    }

    async fn route_changes(self, inside: &Netlink, link: u32) -> io::Result<Vec<NetlinkChange>> {
        let table = REPLY_TABLE.wrapping_add(link);
        let actual = list_table(inside, self.address, table).await?;
        let default = route(default_of(self.address), link, table);
        let default = default.and_then(|route| route.gateway(self.subnet.gateway).ok());
        let routes = [route(self.subnet.prefix, link, table), default].into_iter();
        let routes = routes.flatten().map(|route| route.build());
        if self.udp_ports.is_some() {
            let missing = routes.filter(|route| !contains_route(&actual, route));
            return Ok(missing.map(replace).collect());
        }
        let stale = routes.filter(|route| contains_route(&actual, route));
        let removals = stale.map(RouteNetlinkMessage::DelRoute);
        Ok(removals
            .map(|removal| NetlinkChange::existing(removal).accept(ESRCH))
            .collect())
    }
}

impl ReplyRule {
    /// Returns `None` for the rule of another program.
    fn read(message: &RuleMessage, family: IpAddr) -> Option<Self> {
        let [mut priority, mut link] = [None; 2];
        let mut address = None;
        let mut port = None;
        for attribute in &message.attributes {
            if let RuleAttribute::Priority(found) = attribute {
                priority = Some(*found);
            } else if let RuleAttribute::Table(table) = attribute {
                link = table
                    .checked_sub(REPLY_TABLE)
                    .filter(|link| *link < LINKS_MAX);
            } else if let RuleAttribute::Source(found) = attribute {
                address = Some(*found);
            } else if let RuleAttribute::SourcePortRange(range) = attribute {
                port = Some(range.start);
            }
        }
        let rule = match priority? {
            UDP_CALLS => Self::UdpCalls,
            FROM_ADDRESS => Self::FromAddress {
                address: address?,
                link: link?,
            },
            EXCEPT_DEFAULT => Self::ExceptDefault { port: port? },
            FROM_PORT => Self::FromPort {
                port: port?,
                link: link?,
            },
            _ => return None,
        };
        let expected = rule.message(family).attributes;
        let is_listed = |attribute| message.attributes.contains(attribute);
        expected.iter().all(is_listed).then_some(rule)
    }

    /// `family` is any address of the rule's family.
    fn message(self, family: IpAddr) -> RuleMessage {
        let from_port = |port| {
            let range = RulePortRange {
                start: port,
                end: port,
            };
            [
                RuleAttribute::IpProtocol(IpProtocol::Udp),
                RuleAttribute::SourcePortRange(range),
            ]
        };
        let main = RouteHeader::RT_TABLE_MAIN.into();
        match self {
            Self::UdpCalls => rule(family, UDP_CALLS, main, &[RuleAttribute::FwMark(CALL_MARK)]),
            Self::FromAddress { address, link } => {
                let table = REPLY_TABLE.wrapping_add(link);
                let source = [RuleAttribute::Source(address)];
                let mut message = rule(family, FROM_ADDRESS, table, &source);
                message.header.src_len = IpNet::from(address).prefix_len();
                message
            }
            Self::ExceptDefault { port } => {
                let mut message = rule(family, EXCEPT_DEFAULT, main, &from_port(port));
                message.attributes.push(RuleAttribute::SuppressPrefixLen(0));
                message
            }
            Self::FromPort { port, link } => {
                let table = REPLY_TABLE.wrapping_add(link);
                rule(family, FROM_PORT, table, &from_port(port))
            }
        }
    }
}

/// Returns the address and the port of each UDP server that has these rules.
fn udp_servers(rules: &BTreeSet<ReplyRule>) -> BTreeSet<(IpAddr, u16)> {
    let mut servers = BTreeSet::new();
    for rule in rules {
        let ReplyRule::FromAddress { address, link: own } = rule else {
            continue;
        };
        for other in rules {
            if let ReplyRule::FromPort { port, link } = other
                && link == own
            {
                servers.insert((*address, *port));
            }
        }
    }
    servers
}

fn link_with(address: IpAddr, addresses: &LinkAddresses) -> Option<u32> {
    let mut listed = addresses.iter();
    let found = listed.find(|(_, prefix)| prefix.0.addr() == address);
    found.map(|(link, _)| *link)
}
