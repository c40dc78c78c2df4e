//! Opens the sockets to backends, with the address of the client where a backend can answer it.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use nix::{
    errno::Errno,
    sys::socket::{
        setsockopt,
        sockopt::{IpBindAddressNoPort, IpTransparent},
    },
};
use socket2::{Domain, Socket, Type};
use weft_core::model::Prefix;

#[derive(Default)]
pub(super) struct SourceRules {
    host: Vec<IpAddr>,
    replaced: Vec<Prefix>,
}

impl SourceRules {
    pub(super) fn new(host: Vec<IpAddr>, replaced: Vec<Prefix>) -> Self {
        Self { host, replaced }
    }

    /// Returns a socket that is connected or connecting to a backend with these addresses. It has the client's port if that is free.
    pub(super) fn connect(
        &self,
        kind: Type,
        client: SocketAddr,
        backend: &[IpAddr],
        port: u16,
    ) -> io::Result<Socket> {
        if self.is_kept(client.ip())
            && let Some(address) = with_family_of(client.ip(), backend)
        {
            let server = SocketAddr::new(address, port);
            return connect(kind, client, server)
                .or_else(|_in_use| connect(kind, (client.ip(), 0).into(), server));
        }
        for address in backend {
            if let Some(host) = with_family_of(*address, &self.host) {
                return connect(kind, (host, 0).into(), (*address, port).into());
            }
        }
        Err(io::ErrorKind::AddrNotAvailable.into())
    }

    fn is_kept(&self, client: IpAddr) -> bool {
        let is_link_local =
            matches!(client, IpAddr::V6(address) if address.is_unicast_link_local());
        let is_replaced = self
            .replaced
            .iter()
            .any(|prefix| prefix.0.contains(&client));
        !(client.is_loopback() || client.is_unspecified() || is_link_local || is_replaced)
    }
}

/// Returns an address of a client as IPv4 if a socket for both families has mapped it.
pub(super) fn canonical(client: SocketAddr) -> SocketAddr {
    SocketAddr::new(client.ip().to_canonical(), client.port())
}

pub(super) fn with_family_of(other: IpAddr, addresses: &[IpAddr]) -> Option<IpAddr> {
    let mut addresses = addresses.iter().copied();
    addresses.find(|address| address.is_ipv4() == other.is_ipv4())
}

fn connect(kind: Type, source: SocketAddr, server: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(server), kind.nonblocking(), None)?;
    // The option also applies to IPv6.
    setsockopt(&socket, IpTransparent, &true)?;
    if kind == Type::STREAM {
        socket.set_tcp_nodelay(true)?;
        socket.set_keepalive(true)?;
        setsockopt(&socket, IpBindAddressNoPort, &true)?;
    }
    // A port must be unique only for each destination. For UDP, the caller checks that.
    if source.port() != 0 {
        socket.set_reuse_address(true)?;
    }
    socket.bind(&source.into())?;
    match socket.connect(&server.into()) {
        Err(error) if error.raw_os_error() != Some(Errno::EINPROGRESS as i32) => Err(error),
        Ok(()) | Err(_) => Ok(socket),
    }
}
