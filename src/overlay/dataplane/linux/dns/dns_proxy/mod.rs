//! Receives the DNS queries of a sandbox as a transparent proxy.
//!
//! No rule changes a packet or its connection. So this works in user namespaces, the sandbox's firewall sees the same packets as
//! without Weft, and the query after the end of this process reaches its server, also from a client that keeps its socket.
//!
//! ```text
//! Docker   client ─► the engine's NAT ─► firewall ─► lo ─► tproxy ─► socket
//! others   client ─► firewall ─► mark ─► local route ─► lo ─► tproxy ─► socket
//! ```
//!
//! An answer over UDP must have the address and the port of the server, so it is sent through a raw socket.

mod datagram;
mod local_route;

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    os::fd::BorrowedFd,
};

use nix::sys::socket::{
    setsockopt,
    sockopt::{IpTransparent, Ipv4OrigDstAddr, Ipv6OrigDstAddr},
};
use tokio::{io::Interest, net::TcpStream, task::JoinSet};

use self::{datagram::RawSender, local_route::QUERY_MARK};
use super::dns_redirect::{
    DNS_PORT, ENGINE_RESOLVER, UPSTREAM_MARK, any_query, of_protocol, open_sockets,
};
use crate::{
    core::model::Family,
    linux::{
        DnsRedirect, DnsServers, OpenSandbox,
        kernel::namespace,
        nft::{Chain, Hook, Protocol, Rule, Table, TableFamily, Transaction, operand},
    },
};

/// After the NAT rules and the firewall of the sandbox.
const OUTPUT: Chain = Chain::route("output", 300);
const PREROUTING: Chain = Chain::filter("prerouting", Hook::Prerouting, 300);
const INPUT: Chain = Chain::filter("input", Hook::Input, -300);

/// The sockets that receive the queries of a sandbox, and the rules that lead to them. They keep the namespace alive.
pub struct DnsProxy {
    sockets: DnsRedirect,
    /// `None` if the rules are those of [`DnsRedirect::open`].
    sender: Option<RawSender>,
    _local_route: Option<JoinSet<()>>,
}

/// The sockets of the proxy of another process.
pub struct InheritedProxy {
    /// The sockets and the rules.
    pub sockets: DnsRedirect,
    /// The result of [`DnsProxy::is_transparent`].
    pub is_transparent: bool,
}

/// The two ends of a query over UDP.
#[derive(Clone, Copy, Debug)]
pub struct QueryFlow {
    client: SocketAddr,
    server: SocketAddr,
}

impl QueryFlow {
    /// Returns the server that the query was meant for.
    pub fn server(&self) -> SocketAddr {
        self.server
    }
}

impl DnsProxy {
    /// Opens the sockets and adds the rules. Fails while the sandbox has the rules of another proxy.
    pub async fn open(sandbox: OpenSandbox, servers: DnsServers) -> io::Result<Self> {
        let (udp, tcp) = open_sockets(&sandbox, servers).await?;
        setsockopt(&tcp, IpTransparent, &true)?;
        setsockopt(&udp, IpTransparent, &true)?;
        setsockopt(&udp, Ipv4OrigDstAddr, &true)?;
        if udp.local_addr()?.is_ipv6() {
            setsockopt(&udp, Ipv6OrigDstAddr, &true)?;
        }
        let (sender, local_route) = prepare(&sandbox, servers).await?;
        let table = Table::in_namespace(
            sandbox.file.try_clone()?,
            TableFamily::Inet,
            "weft-dns-proxy",
        );
        let mut transaction = table.transaction();
        transaction.add_owned_table();
        add_rules(&mut transaction, servers, Protocol::UDP, udp.local_addr()?);
        add_rules(&mut transaction, servers, Protocol::TCP, tcp.local_addr()?);
        match transaction.commit().await {
            Ok(()) => Ok(Self {
                sockets: DnsRedirect::with_table(udp, tcp, table)?,
                sender: Some(sender),
                _local_route: local_route,
            }),
            // The kernel lacks the module `nft_tproxy`.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                DnsRedirect::open(sandbox, servers)
                    .await
                    .map(Self::of_redirect)
            }
            Err(error) => Err(error),
        }
    }

    /// Continues the proxy of another process. No query is lost, because both read from the same sockets.
    pub async fn resume(
        sandbox: OpenSandbox,
        servers: DnsServers,
        inherited: InheritedProxy,
    ) -> io::Result<Self> {
        if !inherited.is_transparent {
            return Ok(Self::of_redirect(inherited.sockets));
        }
        let (sender, local_route) = prepare(&sandbox, servers).await?;
        Ok(Self {
            sockets: inherited.sockets,
            sender: Some(sender),
            _local_route: local_route,
        })
    }

    fn of_redirect(sockets: DnsRedirect) -> Self {
        Self {
            sockets,
            sender: None,
            _local_route: None,
        }
    }

    /// Returns `false` if its rules change the headers of packets.
    pub fn is_transparent(&self) -> bool {
        self.sender.is_some()
    }

    /// Returns the descriptors for [`DnsRedirect::from_descriptors`].
    pub fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        self.sockets.descriptors()
    }

    /// Receives at most `LENGTH` bytes of a datagram. An idle proxy has no buffer. Cancel-safe.
    pub async fn receive<const LENGTH: usize>(&self) -> io::Result<(Vec<u8>, QueryFlow)> {
        let udp = &self.sockets.udp;
        let read = || {
            let mut buffer = [0; LENGTH];
            let received = datagram::receive(udp, &mut buffer)?;
            let flow = match received.destination {
                Some(server) => QueryFlow {
                    client: canonical(received.source),
                    server,
                },
                None => QueryFlow {
                    client: received.source,
                    server: redirected_server(received.source),
                },
            };
            Ok((buffer[..received.length].to_vec(), flow))
        };
        udp.async_io(Interest::READABLE, read).await
    }

    /// Sends the answer to a datagram.
    pub async fn send(&self, answer: &[u8], flow: QueryFlow) -> io::Result<()> {
        match &self.sender {
            Some(sender) => sender.send(answer, flow.server, flow.client),
            None => self
                .sockets
                .udp
                .send_to(answer, flow.client)
                .await
                .map(drop),
        }
    }

    /// Accepts a connection, and returns it with the server that it was meant for. Cancel-safe.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let (stream, peer) = self.sockets.tcp.accept().await?;
        let server = if self.is_transparent() {
            canonical(stream.local_addr()?)
        } else {
            redirected_server(peer)
        };
        Ok((stream, server))
    }
}

/// Creates the parts that each process has for itself.
async fn prepare(
    sandbox: &OpenSandbox,
    servers: DnsServers,
) -> io::Result<(RawSender, Option<JoinSet<()>>)> {
    let is_any = servers == DnsServers::Any;
    let sender = namespace::visit(&sandbox.file, || RawSender::open(is_any))?;
    if !is_any {
        return Ok((sender, None));
    }
    Ok((sender, Some(local_route::maintain(sandbox).await?)))
}

fn add_rules(
    transaction: &mut Transaction<'_>,
    servers: DnsServers,
    protocol: Protocol,
    local: SocketAddr,
) {
    let to_socket = |query: Rule| query.transparent_proxy(Ipv4Addr::LOCALHOST, local.port());
    // A query to the socket itself would be passed on to that socket.
    let direct = of_protocol(protocol).if_equal(operand::destination_port(), local.port());
    transaction.add_chain(&PREROUTING).add_chain(&INPUT);
    match servers {
        DnsServers::Engine => {
            let to_engine = of_protocol(protocol)
                .if_equal(operand::destination(), ENGINE_RESOLVER)
                .if_not_equal(operand::mark(), UPSTREAM_MARK);
            // The engine listens on a random port. A container may also lead other addresses there, as kind does, or delete the rules.
            let translated = to_engine
                .clone()
                .if_reply(false)
                .if_destination_was_translated();
            let plain = to_engine.if_equal(operand::destination_port(), DNS_PORT);
            let direct = direct.if_equal(operand::destination(), Ipv4Addr::LOCALHOST);
            transaction
                .add_rule(&PREROUTING, to_socket(translated))
                .add_rule(&PREROUTING, to_socket(plain))
                .add_rule(&INPUT, direct.drop());
        }
        DnsServers::Any => {
            let marked = || of_protocol(protocol).if_equal(operand::mark(), QUERY_MARK);
            // The last condition selects the family.
            let query = any_query(protocol, Family::V4)
                .if_not_equal(operand::destination(), Ipv4Addr::UNSPECIFIED);
            transaction
                .add_chain(&OUTPUT)
                .add_rule(&OUTPUT, query.set_mark(QUERY_MARK))
                .add_rule(&PREROUTING, to_socket(marked()))
                .add_rule(&INPUT, direct.drop());
            if local.is_ipv6() {
                let query = any_query(protocol, Family::V6);
                transaction
                    .add_rule(&OUTPUT, query.set_mark(QUERY_MARK))
                    .add_rule(
                        &PREROUTING,
                        marked().transparent_proxy(Ipv6Addr::LOCALHOST, local.port()),
                    );
            }
        }
    }
}

/// Returns the server of a query that [`DnsRedirect`] has changed.
fn redirected_server(sender: SocketAddr) -> SocketAddr {
    SocketAddr::new(sender.ip().to_canonical(), DNS_PORT)
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
