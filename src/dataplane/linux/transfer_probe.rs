//! A TCP connection with segments of full size between two sandboxes, which ends in Weft.
//!
//! It goes to a port of the container's application, so all rules treat it like a real one. Its unusual time to live lets a rule in
//! that sandbox pass it to the server of this module instead.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use nix::sys::socket::{setsockopt, sockopt::IpTransparent};
use socket2::{Domain, SockRef, Socket, Type};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket, TcpStream},
    task::JoinSet,
    time::timeout,
};

use super::{
    Inspector, namespace,
    nft::{Chain, Hook, Protocol, Rule, Set, Table, TableFamily, operand},
};
use crate::core::model::Family;

/// The time to live of a probe. The rule permits 31 routers, and the usual values 64, 128 and 255 stay out of its range.
const TIME_TO_LIVE: u8 = 191;
const TIME_TO_LIVE_MASK: u8 = 0xe0;
/// The server speaks first, so that a client never sends data to an application.
const GREETING: &[u8; 11] = b"weft probe\n";
/// Number of segments in the second message, which the offloads of a network card handle.
const BURST: usize = 4;
/// Limits of a server. It closes further connections, and ends a longer one.
const CONNECTIONS_MAX: usize = 256;
const BYTES_MAX: u64 = 512 << 10;
/// After the NAT rules of the sandbox, so that their effect counts.
const PREROUTING: Chain = Chain::filter("prerouting", Hook::Prerouting, 300);

/// Answers the probes to one sandbox, which it keeps alive.
pub struct TransferServer {
    listener: TcpListener,
    addresses: Vec<IpAddr>,
    /// `None` if it receives only the connections to its own port.
    table: Option<Table>,
}

impl Drop for TransferServer {
    fn drop(&mut self) {
        namespace::close_in_background(self.table.take());
    }
}

impl TransferServer {
    /// Listens at these addresses of a sandbox, also for the probes to `ports` if the kernel can redirect them.
    pub async fn open(
        sandbox: &Inspector,
        addresses: Vec<IpAddr>,
        ports: &[u16],
    ) -> io::Result<Self> {
        let has_ipv6 = addresses.iter().any(IpAddr::is_ipv6);
        let any = if has_ipv6 {
            IpAddr::from(Ipv6Addr::UNSPECIFIED)
        } else {
            IpAddr::from(Ipv4Addr::UNSPECIFIED)
        };
        let socket = stream_socket(sandbox, any)?;
        if has_ipv6 {
            socket.set_only_v6(false)?;
        }
        // Otherwise a probe could keep a restarting application from its port.
        socket.set_reuse_address(true)?;
        setsockopt(&socket, IpTransparent, &true)?;
        socket.bind(&SocketAddr::new(any, 0).into())?;
        socket.listen(CONNECTIONS_MAX as i32)?;
        let mut server = Self {
            listener: TcpListener::from_std(socket.into())?,
            addresses,
            table: None,
        };
        if !ports.is_empty() {
            server.table = redirect(sandbox, ports, server.own_port()?, has_ipv6)
                .await
                .ok();
        }
        Ok(server)
    }

    /// Returns whether it receives the probes to the ports of the application.
    pub fn has_other_ports(&self) -> bool {
        self.table.is_some()
    }

    /// Returns the port at which it listens.
    pub fn own_port(&self) -> io::Result<u16> {
        Ok(self.listener.local_addr()?.port())
    }

    /// Repeats what each client sends. Returns only after an error.
    pub async fn serve(&self) -> io::Result<()> {
        let mut connections = JoinSet::new();
        loop {
            let (mut stream, _client) = self.listener.accept().await?;
            let local = stream.local_addr()?.ip().to_canonical();
            while connections.try_join_next().is_some() {}
            // The sandbox may have interfaces in other networks.
            if connections.len() < CONNECTIONS_MAX
                && (local.is_loopback() || self.addresses.contains(&local))
            {
                connections.spawn(async move {
                    stream.set_nodelay(true)?;
                    SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
                    stream.write_all(GREETING).await?;
                    let (input, mut output) = stream.split();
                    let mut input =
                        tokio::io::BufReader::with_capacity(64 << 10, input.take(BYTES_MAX));
                    tokio::io::copy_buf(&mut input, &mut output).await
                });
            }
        }
    }
}

async fn redirect(
    sandbox: &Inspector,
    ports: &[u16],
    own: u16,
    has_ipv6: bool,
) -> io::Result<Table> {
    let name = format!("weft-probe-{own}");
    let table = Table::temporary(sandbox.namespace.try_clone()?, TableFamily::Inet, name);
    let set = Set::<u16>::new("ports");
    let probe = |family, offset| {
        let time_to_live = operand::network_header(family, offset).masked([TIME_TO_LIVE_MASK]);
        Rule::new()
            .if_equal(time_to_live, [TIME_TO_LIVE & TIME_TO_LIVE_MASK])
            .if_equal(operand::protocol(), Protocol::TCP)
            .if_in(operand::destination_port(), &set)
            .if_destination_is_local()
    };
    let mut transaction = table.transaction();
    transaction.add_owned_table().add_chain(&PREROUTING);
    transaction
        .add_set(&set)
        .add_elements(&set, ports.iter().copied());
    let rule = probe(Family::V4, 8).transparent_proxy(Ipv4Addr::LOCALHOST, own);
    transaction.add_rule(&PREROUTING, rule);
    if has_ipv6 {
        let rule = probe(Family::V6, 7).transparent_proxy(Ipv6Addr::LOCALHOST, own);
        transaction.add_rule(&PREROUTING, rule);
    }
    transaction.commit().await?;
    Ok(table)
}

/// Exchanges one segment of full size, and then several, with a [`TransferServer`]. `client` need not be an address of the sandbox.
pub async fn transfer(
    sandbox: &Inspector,
    client: Option<IpAddr>,
    to: SocketAddr,
    limit: Duration,
) -> io::Result<()> {
    let socket = client_socket(sandbox, client, to)?;
    match to {
        SocketAddr::V4(_) => socket.set_ttl_v4(TIME_TO_LIVE.into())?,
        SocketAddr::V6(_) => socket.set_unicast_hops_v6(TIME_TO_LIVE.into())?,
    }
    let mut failure = "the connection is not answered";
    let exchange = async {
        let mut stream = TcpSocket::from_std_stream(socket.into())
            .connect(to)
            .await?;
        failure = "the connection opens, but carries no data";
        let mut greeting = [0; GREETING.len()];
        stream.read_exact(&mut greeting).await?;
        if greeting != *GREETING {
            return Err(io::Error::other("another program answers"));
        }
        failure = "small packets arrive, but not those of full size";
        let segment = SockRef::from(&stream).tcp_mss()? as usize;
        echo(&mut stream, segment).await?;
        failure = "single packets arrive, but not several at once";
        echo(&mut stream, segment * BURST).await
    };
    let exchanged = timeout(limit, exchange).await;
    exchanged.unwrap_or_else(|_elapsed| Err(io::Error::new(io::ErrorKind::TimedOut, failure)))
}

/// Opens a connection to an application, and closes it without data.
pub async fn connect_from(
    sandbox: &Inspector,
    client: Option<IpAddr>,
    to: SocketAddr,
) -> io::Result<()> {
    let socket = client_socket(sandbox, client, to)?;
    socket.set_linger(None)?;
    TcpSocket::from_std_stream(socket.into())
        .connect(to)
        .await
        .map(drop)
}

async fn echo(stream: &mut TcpStream, length: usize) -> io::Result<()> {
    let (mut input, mut output) = stream.split();
    let sent = vec![0; length];
    let mut received = vec![0; length];
    tokio::try_join!(output.write_all(&sent), input.read_exact(&mut received)).map(drop)
}

fn client_socket(
    sandbox: &Inspector,
    client: Option<IpAddr>,
    to: SocketAddr,
) -> io::Result<Socket> {
    let socket = stream_socket(sandbox, to.ip())?;
    socket.set_tcp_nodelay(true)?;
    // A reset leaves no state behind.
    socket.set_linger(Some(Duration::ZERO))?;
    if let Some(client) = client {
        setsockopt(&socket, IpTransparent, &true)?;
        socket.bind(&SocketAddr::new(client, 0).into())?;
    }
    Ok(socket)
}

fn stream_socket(sandbox: &Inspector, family: IpAddr) -> io::Result<Socket> {
    let domain = Domain::for_address(SocketAddr::new(family, 0));
    sandbox.visit(|| Socket::new(domain, Type::STREAM.nonblocking(), None))
}
