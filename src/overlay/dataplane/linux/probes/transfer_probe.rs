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

use super::syn_probe::{local_address, send_syn_with, set_time_to_live};
use crate::{
    core::model::Family,
    linux::{
        Inspector,
        kernel::namespace,
        nft::{Chain, Hook, Protocol, Rule, Set, Table, TableFamily, operand},
    },
};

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
/// Time for the answers at the closed port. A firewall may drop them, which shows no fault.
const CLOSED_PORT_WITHIN: Duration = Duration::from_millis(200);
/// After the NAT rules of the sandbox, so that their effect counts.
const PREROUTING: Chain = Chain::filter("prerouting", Hook::Prerouting, 300);

/// Answers the probes to one sandbox, which it keeps alive.
pub struct TransferServer {
    listener: TcpListener,
    /// It does not listen. See [`ends_in_weft`].
    closed: Socket,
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
        let closed = stream_socket(sandbox, any)?;
        closed.bind(&SocketAddr::new(any, 0).into())?;
        let mut server = Self {
            closed,
            listener: TcpListener::from_std(socket.into())?,
            addresses,
            table: None,
        };
        server.table = server.redirect(sandbox, ports).await.ok();
        Ok(server)
    }

    /// Returns the port at which it listens.
    pub fn own_port(&self) -> io::Result<u16> {
        Ok(self.listener.local_addr()?.port())
    }

    /// Returns a port at which it receives probes, and which refuses other connections. `None` if it receives only the connections
    /// to its own port.
    pub fn closed_port(&self) -> Option<u16> {
        let address = local_address(&self.closed).ok()?;
        self.table.as_ref().map(|_| address.port())
    }

    /// Drops the probes that NAT has led to another destination, so that they reach no other program.
    pub async fn drop_translated(&self) -> io::Result<()> {
        let table = self.table.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        let mut transaction = table.transaction();
        for family in Family::BOTH {
            let rule = probe_rule(family).if_destination_was_translated();
            transaction.add_rule(&PREROUTING, rule.drop());
        }
        transaction.commit().await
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

    async fn redirect(&self, sandbox: &Inspector, ports: &[u16]) -> io::Result<Table> {
        let own = self.own_port()?;
        let name = format!("weft-probe-{own}");
        let table = Table::temporary(sandbox.namespace.try_clone()?, TableFamily::Inet, name);
        let set = Set::<u16>::new("ports");
        let mut transaction = table.transaction();
        transaction.add_owned_table().add_chain(&PREROUTING);
        let ports = ports
            .iter()
            .copied()
            .chain([local_address(&self.closed)?.port()]);
        transaction.add_set(&set).add_elements(&set, ports);
        // The sandbox may have another server for each of its networks.
        for address in &self.addresses {
            let rule = probe_rule(Family::of(*address)).if_in(operand::destination_port(), &set);
            let rule = match *address {
                IpAddr::V4(address) => rule
                    .if_equal(operand::destination(), address)
                    .transparent_proxy(Ipv4Addr::LOCALHOST, own),
                IpAddr::V6(address) => rule
                    .if_equal(operand::destination(), address)
                    .transparent_proxy(Ipv6Addr::LOCALHOST, own),
            };
            transaction.add_rule(&PREROUTING, rule);
        }
        transaction.commit().await?;
        Ok(table)
    }
}

fn probe_rule(family: Family) -> Rule {
    let time_to_live = operand::time_to_live(family).masked([TIME_TO_LIVE_MASK]);
    Rule::new()
        .if_equal(time_to_live, [TIME_TO_LIVE & TIME_TO_LIVE_MASK])
        .if_equal(operand::protocol(), Protocol::TCP)
}

/// Returns `false` if the closed port of a [`TransferServer`] shows that a connection would reach another program: it refuses a
/// probe if a rule changes the time to live, and accepts other connections if a proxy takes them.
pub async fn ends_in_weft(sandbox: &Inspector, closed: SocketAddr) -> bool {
    let (probe, other) = tokio::join!(
        send_syn_with(sandbox, closed, Some(TIME_TO_LIVE), CLOSED_PORT_WITHIN),
        send_syn_with(sandbox, closed, None, CLOSED_PORT_WITHIN),
    );
    other.is_err() && !probe.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Exchanges one segment of full size, and then several, with a [`TransferServer`]. `client` need not be an address of the sandbox.
///
/// Fails with `TimedOut` only if the connection has opened.
pub async fn transfer(
    sandbox: &Inspector,
    client: Option<IpAddr>,
    to: SocketAddr,
    limit: Duration,
) -> io::Result<()> {
    let socket = client_socket(sandbox, client, to)?;
    set_time_to_live(&socket, to, TIME_TO_LIVE)?;
    let mut kind = io::ErrorKind::NotConnected;
    let mut failure = "the connection is not answered";
    let exchange = async {
        let mut stream = TcpSocket::from_std_stream(socket.into())
            .connect(to)
            .await?;
        kind = io::ErrorKind::TimedOut;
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
    exchanged.unwrap_or_else(|_elapsed| Err(io::Error::new(kind, failure)))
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
