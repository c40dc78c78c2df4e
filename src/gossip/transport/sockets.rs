//! The two sockets of a node: UDP for datagrams and TCP for streams, with the same port number.

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    task::{Context, Poll},
};

use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, UdpSocket};
use weft_protocol::front_end::FrontEnd;

use crate::{
    core::{model::NodeId, paths::wireguard_address},
    host_address::is_own,
    os,
    streams::segments::{SEGMENT_MAX, limit_segments},
};

/// All addresses of the host, IPv6 and IPv4.
const ANY: std::net::IpAddr = std::net::IpAddr::V6(Ipv6Addr::UNSPECIFIED);
/// Maximum number of TCP connections that wait to be accepted.
const BACKLOG: i32 = 1024;

/// Size of each buffer of the UDP socket in bytes. The kernel doubles it, and then stores about 1,800 full datagrams: those that arrive
/// while the daemon waits for a processor, and those that wait for the ARP reply of a failed host.
pub(crate) const UDP_BUFFER: usize = 2 << 20;

/// Maximum number of attempts to find a port that is free for both protocols.
const TRIES: usize = 32;

/// Error of binding the node's port.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// Another program uses the port.
    #[error("{}", self.text_for(FrontEnd::PROGRAM))]
    InUse {
        /// The requested address.
        addr: SocketAddr,
        /// TCP or UDP.
        protocol: &'static str,
    },
    /// The operating system returned another error.
    #[error("cannot listen on {addr} ({protocol}): {source}")]
    Refused {
        /// The requested address.
        addr: SocketAddr,
        /// TCP or UDP.
        protocol: &'static str,
        /// The error.
        source: io::Error,
    },
}

impl BindError {
    /// Returns the text with the settings of a front end.
    #[doc(hidden)]
    pub fn text_for(&self, front: &FrontEnd) -> String {
        match self {
            Self::InUse { addr, protocol } => format!(
                "{addr} ({protocol}) is in use: stop the program that uses it, or choose another address with {listen}",
                listen = front.listen
            ),
            Self::Refused { .. } => self.to_string(),
        }
    }

    fn new(addr: SocketAddr, protocol: &'static str, source: io::Error) -> Self {
        if source.kind() == io::ErrorKind::AddrInUse {
            Self::InUse { addr, protocol }
        } else {
            Self::Refused {
                addr,
                protocol,
                source,
            }
        }
    }
}

/// Carries the datagrams of a node: a UDP socket, or a replacement.
#[doc(hidden)]
pub trait DatagramSocket: Send + 'static {
    fn local_addr(&self) -> io::Result<SocketAddr>;

    /// Ready when [`Self::try_receive`] may have a datagram or an error.
    fn poll_readable(&mut self, context: &mut Context<'_>) -> Poll<()>;

    /// Reads a datagram without waiting, and returns its length and its source. Fails with `WouldBlock` if there is none.
    fn try_receive(&mut self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)>;

    /// Called if the last received datagram is from a member.
    fn confirm_sender(&mut self) {}

    fn poll_send(
        &mut self,
        context: &mut Context<'_>,
        datagram: &[u8],
        to: SocketAddr,
    ) -> Poll<io::Result<usize>>;
}

/// Wraps the UDP socket of [`Sockets`].
#[doc(hidden)]
pub fn datagram_socket(socket: UdpSocket) -> Box<dyn DatagramSocket> {
    Box::new(os::HostSocket::new(socket))
}

/// The bound sockets.
#[derive(Debug)]
pub struct Sockets {
    /// The UDP socket for datagrams.
    pub udp: UdpSocket,
    /// The TCP listener for streams.
    pub tcp: TcpListener,
    /// The address of both.
    pub addr: SocketAddr,
}

impl Sockets {
    /// Binds both sockets to `listen`. Port 0 selects a port that is free for both. The address `::` includes IPv4, and on a host
    /// without IPv6 it is the same as `0.0.0.0`.
    ///
    /// At boot, the host may not have the address yet. On Linux, the sockets work as soon as it exists.
    pub fn bind(listen: SocketAddr) -> Result<Self, BindError> {
        bind_with(listen, Self::bind_to)
    }

    fn bind_to(listen: SocketAddr) -> Result<Self, BindError> {
        let mut tries = if listen.port() == 0 { TRIES } else { 1 };
        loop {
            tries -= 1;
            let (tcp, addr) = tcp_with_address(listen)?;
            match bind_udp(addr) {
                Ok(udp) => return Ok(Self { udp, tcp, addr }),
                Err(_taken) if tries > 0 => {}
                Err(source) => return Err(BindError::new(addr, "UDP", source)),
            }
        }
    }
}

/// As [`Sockets::bind`], for TCP only. Also returns the address with the actual port.
pub fn listen_tcp(listen: SocketAddr) -> Result<(TcpListener, SocketAddr), BindError> {
    bind_with(listen, tcp_with_address)
}

/// Returns the address of a node inside its tunnels, unless its sockets at `listening` have that too.
pub(crate) fn tunnel_address(node: NodeId, listening: SocketAddr) -> Option<SocketAddr> {
    (listening.ip() != ANY).then(|| (wireguard_address(node), listening.port()).into())
}

/// Opens the listener for streams inside the tunnels, if the one at `listening` does not accept them.
#[doc(hidden)]
pub fn listen_in_tunnels(
    node: NodeId,
    listening: SocketAddr,
) -> io::Result<Option<std::net::TcpListener>> {
    let listen = |address| bind_tcp(address)?.into_std();
    tunnel_address(node, listening).map(listen).transpose()
}

fn bind_with<T>(
    listen: SocketAddr,
    bind: fn(SocketAddr) -> Result<T, BindError>,
) -> Result<T, BindError> {
    let ip = listen.ip();
    if !ip.is_unspecified() && !is_own(ip) {
        tracing::warn!(address = %ip, "no interface of this host has this address yet; the node is reachable once it exists");
    }
    match bind(listen) {
        Err(BindError::Refused { source, .. }) if listen.ip() == ANY && lacks_ipv6(&source) => {
            bind((Ipv4Addr::UNSPECIFIED, listen.port()).into())
        }
        bound => bound,
    }
}

fn tcp_with_address(listen: SocketAddr) -> Result<(TcpListener, SocketAddr), BindError> {
    let tcp = bind_tcp(listen);
    let tcp = tcp.map_err(|source| BindError::new(listen, "TCP", source))?;
    let addr = tcp
        .local_addr()
        .map_err(|source| BindError::new(listen, "TCP", source))?;
    Ok((tcp, addr))
}

fn bind_tcp(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = open(addr, Type::STREAM)?;
    // Nodes of earlier releases do not limit the segments themselves.
    limit_segments(&socket, SEGMENT_MAX);
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

pub(crate) fn bind_udp(addr: SocketAddr) -> io::Result<UdpSocket> {
    let socket = open(addr, Type::DGRAM)?;
    os::set_buffer_sizes(&socket, UDP_BUFFER)?;
    UdpSocket::from_std(socket.into())
}

pub(crate) fn open(addr: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(addr), kind, None)?;
    socket.set_nonblocking(true)?;
    if addr.ip() == ANY {
        // Accept IPv4, too, whatever `net.ipv6.bindv6only` is.
        socket.set_only_v6(false)?;
    }
    if kind == Type::STREAM && cfg!(unix) {
        // As tokio does: a restarted daemon can bind the port while old connections are closing. On Windows, that works anyway, and
        // the option would let another program take the port.
        socket.set_reuse_address(true)?;
    }
    if let Err(error) = os::allow_missing_address(&socket, addr) {
        tracing::debug!(%error, "this kernel only binds addresses that exist");
    }
    socket.bind(&addr.into())?;
    Ok(socket)
}

/// Returns whether the host has no IPv6: the kernel lacks it, or it is disabled.
fn lacks_ipv6(error: &io::Error) -> bool {
    os::is_unknown_family(error) || error.kind() == io::ErrorKind::AddrNotAvailable
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn both_sockets_share_a_port_number() {
        let sockets = Sockets::bind("127.0.0.1:0".parse().unwrap()).unwrap();

        assert_eq!(
            sockets.udp.local_addr().unwrap(),
            sockets.tcp.local_addr().unwrap()
        );
    }

    #[tokio::test]
    async fn unspecified_ipv6_address_includes_ipv4() {
        let sockets = Sockets::bind("[::]:0".parse().unwrap()).unwrap();
        let to = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), sockets.addr.port());
        let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let mut read = [0; 4];

        client.send_to(b"ping", to).await.unwrap();
        let (_, from) = sockets.udp.recv_from(&mut read).await.unwrap();
        let back = client.local_addr().unwrap();
        sockets.udp.send_to(b"pong", back).await.unwrap();
        let answered = client.recv(&mut read).await;

        assert_eq!(from.ip().to_canonical(), to.ip());
        assert_eq!((answered.unwrap(), &read), (4, b"pong"));
        tokio::net::TcpStream::connect(to).await.unwrap();
    }

    #[tokio::test]
    async fn error_names_the_port_in_use() {
        let holder = Sockets::bind("127.0.0.1:0".parse().unwrap()).unwrap();

        let error = Sockets::bind(holder.addr).unwrap_err();

        assert!(matches!(error, BindError::InUse { .. }));
        assert!(error.to_string().contains(&holder.addr.to_string()));
    }
}
