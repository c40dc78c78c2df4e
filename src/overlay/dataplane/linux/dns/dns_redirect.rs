//! Redirects the DNS queries of a sandbox to sockets of this process, by changing their headers. `DnsProxy` uses it only
//! on a kernel without `tproxy`, and for sandboxes that release 0.3.0 has set up.
//!
//! The rules exchange the addresses of each packet. So the query arrives on the loopback interface, with the DNS server that it was
//! meant for as its sender, and the answer takes the same way back:
//!
//! ```text
//! query    client:p ─► server:53    becomes    server:p ─► client:PORT
//! answer   client:PORT ─► server:p  becomes    server:53 ─► client:p
//! ```
//!
//! Unlike NAT, this keeps no state in the kernel, and port 53 stays free for the container. The table belongs to a socket of this
//! process: when the process ends, the next query reaches its server again, also from a client that keeps its socket.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::{AsFd, BorrowedFd, OwnedFd},
};

use nix::sys::socket::{setsockopt, sockopt::Ipv4RecvErr};
use rtnetlink::{
    LinkUnspec, RouteMessageBuilder,
    packet_route::{
        AddressFamily, RouteNetlinkMessage,
        route::RouteScope,
        rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange},
    },
    sys::AsyncSocket,
};
use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};

use crate::{
    core::model::Family,
    linux::{
        OpenSandbox,
        kernel::{
            link, namespace,
            netlink::{Netlink, NetlinkChange, libc_errno::EEXIST},
        },
        nft::{Address, Chain, Hook, InterfaceName, Protocol, Rule, Table, TableFamily, operand},
    },
};

pub(crate) const DNS_PORT: u16 = 53;
/// The resolver of the Docker engine in each container.
pub(crate) const ENGINE_RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
/// Marks of the packets of this process: answers to clients, and queries that it passes on.
pub(crate) const ANSWER_MARK: u32 = u32::from_be_bytes(*b"weft");
pub(crate) const UPSTREAM_MARK: u32 = ANSWER_MARK + 1;

/// Before connection tracking, so that the engine's own NAT rules do not see the packets.
const OUTPUT: Chain = Chain::route("output", -300);
const INPUT: Chain = Chain::filter("input", Hook::Input, -300);
/// Position in a UDP packet of the first flags of a DNS message, and their value in a standard query that asks for recursion.
const FLAGS: (u32, [u8; 1]) = (10, [1]);
/// Position of the destination in an IPv6 header, and the start of a link-local address. An answer could not name its interface.
const LINK_LOCAL: (u32, [u8; 2]) = (24, [0xfe, 0x80]);

pub(crate) const LOOPBACK_INDEX: u32 = 1;
/// Number of the routing table for a sandbox without a default route, and priority of its rules: after the table `main`.
const LAST_RESORT: u32 = 49_338;
/// Maximum number of TCP connections that wait to be accepted.
const BACKLOG: i32 = 128;

/// Selects the redirected queries by their DNS server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum DnsServers {
    /// The resolver of the Docker engine.
    Engine,
    /// All: the `resolv.conf` of the sandbox is not known.
    Any,
}

impl DnsServers {
    /// Returns one of them. `reachable` is any address to which the sandbox has a route.
    pub fn address(self, reachable: IpAddr) -> SocketAddr {
        match self {
            Self::Engine => (ENGINE_RESOLVER, DNS_PORT).into(),
            Self::Any => (reachable, DNS_PORT).into(),
        }
    }
}

/// The sockets that receive the queries of a sandbox. The address of a sender is that of the server that the query was meant for.
///
/// Each of the three descriptors keeps the namespace alive.
pub struct DnsRedirect {
    /// Queries over UDP.
    pub udp: UdpSocket,
    /// Queries over TCP.
    pub tcp: TcpListener,
    /// The rules.
    pub rules: RedirectRules,
}

/// The rules of a sandbox. They are deleted when this value is dropped.
pub struct RedirectRules(Option<OwnedFd>);

impl Drop for RedirectRules {
    fn drop(&mut self) {
        namespace::close_in_background(self.0.take());
    }
}

impl DnsRedirect {
    /// Opens the sockets and adds the rules. Fails while the sandbox has the rules of another redirect.
    pub async fn open(sandbox: OpenSandbox, servers: DnsServers) -> io::Result<Self> {
        let (udp, tcp) = open_sockets(&sandbox, servers).await?;
        let table = Table::in_namespace(sandbox.file, TableFamily::Inet, "weft-dns");
        let mut transaction = table.transaction();
        transaction.add_owned_table().add_chain(&OUTPUT);
        for (protocol, local) in [
            (Protocol::UDP, udp.local_addr()?),
            (Protocol::TCP, tcp.local_addr()?),
        ] {
            for rule in output_rules(servers, protocol, local) {
                transaction.add_rule(&OUTPUT, rule);
            }
            if servers == DnsServers::Any {
                let from_outside = of_protocol(protocol)
                    .if_equal(operand::destination_port(), local.port())
                    .if_not_equal(operand::input_interface(), InterfaceName::new("lo"));
                (transaction.add_chain(&INPUT)).add_rule(&INPUT, from_outside.drop());
            }
        }
        transaction.commit().await?;
        Self::with_table(udp, tcp, table)
    }

    /// Keeps an owned table as long as the sockets.
    pub(crate) fn with_table(udp: UdpSocket, tcp: TcpListener, table: Table) -> io::Result<Self> {
        let owner = table.into_owner().ok_or(io::ErrorKind::NotConnected)?;
        let rules = RedirectRules(Some(owner.socket_ref().as_fd().try_clone_to_owned()?));
        Ok(Self { udp, tcp, rules })
    }

    /// Returns the descriptors with which another process can continue: see [`Self::from_descriptors`].
    pub fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        let rules = self.rules.0.iter().map(AsFd::as_fd);
        [self.udp.as_fd(), self.tcp.as_fd()]
            .into_iter()
            .chain(rules)
            .collect()
    }

    /// Continues the redirect of another process. No query is lost, because both read from the same sockets.
    pub fn from_descriptors([udp, tcp, rules]: [OwnedFd; 3]) -> io::Result<Self> {
        Ok(Self {
            udp: UdpSocket::from_std(udp.into())?,
            tcp: TcpListener::from_std(tcp.into())?,
            rules: RedirectRules(Some(rules)),
        })
    }
}

/// Connects a UDP socket in a sandbox to a DNS server. Its queries are not redirected.
pub fn connect_udp(sandbox: OpenSandbox, server: SocketAddr) -> io::Result<UdpSocket> {
    let socket = upstream_socket(&sandbox, server, Type::DGRAM)?;
    if server.is_ipv4() {
        // Otherwise the kernel does not report the ICMP message of a gateway without a route.
        setsockopt(&socket, Ipv4RecvErr, &true)?;
    }
    socket.connect(&server.into())?;
    UdpSocket::from_std(socket.into())
}

/// As [`connect_udp`], for TCP.
pub async fn connect_tcp(sandbox: OpenSandbox, server: SocketAddr) -> io::Result<TcpStream> {
    let socket = upstream_socket(&sandbox, server, Type::STREAM)?;
    let socket = TcpSocket::from_std_stream(socket.into());
    socket.connect(server).await
}

fn upstream_socket(sandbox: &OpenSandbox, to: SocketAddr, kind: Type) -> io::Result<Socket> {
    let open = || Socket::new(Domain::for_address(to), kind.nonblocking(), None);
    let socket = namespace::visit(&sandbox.file, open)?;
    socket.set_mark(UPSTREAM_MARK)?;
    Ok(socket)
}

/// Opens the sockets for queries, and lets clients send them without a route to their server.
pub(crate) async fn open_sockets(
    sandbox: &OpenSandbox,
    servers: DnsServers,
) -> io::Result<(UdpSocket, TcpListener)> {
    let sockets = namespace::inside(sandbox.file.try_clone()?, move || {
        let tcp = bind(servers, Type::STREAM)?;
        tcp.listen(BACKLOG)?;
        let udp = UdpSocket::from_std(bind(servers, Type::DGRAM)?.into())?;
        Ok((udp, TcpListener::from_std(tcp.into())?))
    })
    .await?;
    if servers == DnsServers::Any {
        prepare_routes(sandbox).await?;
    }
    Ok(sockets)
}

/// Binds a socket to a free port of the addresses that clients use.
fn bind(servers: DnsServers, kind: Type) -> io::Result<Socket> {
    let bind_to = |address: IpAddr| {
        let address = SocketAddr::new(address, 0);
        let socket = Socket::new(Domain::for_address(address), kind.nonblocking(), None)?;
        match address {
            // The engine may not have set up the loopback interface yet.
            SocketAddr::V4(_) => socket.set_freebind_v4(true)?,
            SocketAddr::V6(_) => socket.set_only_v6(false)?,
        }
        socket.set_mark(ANSWER_MARK)?;
        socket.bind(&address.into())?;
        Ok(socket)
    };
    match servers {
        DnsServers::Engine => bind_to(Ipv4Addr::LOCALHOST.into()),
        DnsServers::Any => bind_to(Ipv6Addr::UNSPECIFIED.into())
            .or_else(|_no_ipv6| bind_to(Ipv4Addr::UNSPECIFIED.into())),
    }
}

/// Returns the condition for the queries of clients to any server of a family, except link-local ones.
pub(crate) fn any_query(protocol: Protocol, family: Family) -> Rule {
    let mut query = to_dns_port(protocol);
    if protocol == Protocol::UDP {
        // This leaves out the queries of a resolver in the container to authoritative servers, and other protocols.
        query = query.if_equal(operand::transport_header(FLAGS.0), FLAGS.1);
    }
    match family {
        Family::V4 => query,
        Family::V6 => {
            query.if_not_equal(operand::network_header(family, LINK_LOCAL.0), LINK_LOCAL.1)
        }
    }
}

fn to_dns_port(protocol: Protocol) -> Rule {
    of_protocol(protocol)
        .if_equal(operand::destination_port(), DNS_PORT)
        .if_not_equal(operand::mark(), UPSTREAM_MARK)
}

fn output_rules(servers: DnsServers, protocol: Protocol, local: SocketAddr) -> Vec<Rule> {
    let query = match servers {
        DnsServers::Engine => to_dns_port(protocol)
            .if_equal(operand::source(), Ipv4Addr::LOCALHOST)
            .if_equal(operand::destination(), ENGINE_RESOLVER),
        DnsServers::Any => any_query(protocol, Family::V4),
    };
    let mut rules = Vec::from(both_ways::<Ipv4Addr>(query, protocol, local.port()));
    if local.is_ipv6() {
        let query = any_query(protocol, Family::V6);
        rules.extend(both_ways::<Ipv6Addr>(query, protocol, local.port()));
    }
    rules
}

/// Returns the rules for the packets that match `query`, and for their answers.
fn both_ways<A: Address>(query: Rule, protocol: Protocol, port: u16) -> [Rule; 2] {
    let answer = of_protocol(protocol).if_equal(operand::mark(), ANSWER_MARK);
    let rules = [
        (query.swap_addresses::<A>()).set_destination_port(protocol, port),
        (answer.swap_addresses::<A>()).set_source_port(protocol, DNS_PORT),
    ];
    rules.map(|rule| rule.no_track().accept())
}

pub(crate) fn of_protocol(protocol: Protocol) -> Rule {
    Rule::new().if_equal(operand::protocol(), protocol)
}

/// Sets the loopback interface up, and gives queries and answers an IPv4 route if there is no default route. The kernel rejects a
/// packet without a route before any rule sees it.
async fn prepare_routes(sandbox: &OpenSandbox) -> io::Result<()> {
    let (inside, has_default_route) = namespace::inside(sandbox.file.try_clone()?, || {
        // An address for documentation. Connecting a UDP socket only selects a route.
        let outside = (Ipv4Addr::new(192, 0, 2, 1), 9);
        let probe = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        Ok((Netlink::open()?, probe.connect(outside).is_ok()))
    })
    .await?;
    link::set(
        &inside,
        LinkUnspec::new_with_index(LOOPBACK_INDEX).up().build(),
    )
    .await?;
    if has_default_route {
        return Ok(());
    }
    let route = RouteMessageBuilder::<Ipv4Addr>::new()
        .output_interface(LOOPBACK_INDEX)
        .scope(RouteScope::Universe)
        .table_id(LAST_RESORT);
    let port = RulePortRange {
        start: DNS_PORT,
        end: DNS_PORT,
    };
    let changes = [
        RouteNetlinkMessage::NewRoute(route.build()),
        routing_rule(0, Some(port)),
        routing_rule(ANSWER_MARK, None),
    ];
    let changes = changes.map(|change| NetlinkChange::create(change).accept(EEXIST));
    let executed = inside.execute_all(changes.into()).await;
    executed.map_err(|(_number, error)| error)
}

fn routing_rule(mark: u32, port: Option<RulePortRange>) -> RouteNetlinkMessage {
    let mut rule = RuleMessage::default();
    rule.header.family = AddressFamily::Inet;
    rule.header.action = RuleAction::ToTable;
    rule.attributes = vec![
        RuleAttribute::Priority(LAST_RESORT + u32::from(port.is_none())),
        RuleAttribute::Table(LAST_RESORT),
        RuleAttribute::FwMark(mark),
        RuleAttribute::FwMask(u32::MAX),
    ];
    rule.attributes
        .extend(port.map(RuleAttribute::DestinationPortRange));
    RouteNetlinkMessage::NewRule(rule)
}
