//! The sockets of published ports in the host's namespace.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr},
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    time::Duration,
};

use nix::sys::socket::{
    setsockopt,
    sockopt::{IpFreebind, Ipv4PacketInfo, Ipv6RecvPacketInfo, RcvBufForce},
};
use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, TcpKeepalive, Type};
use weft_core::model::{Port, PortProtocol};

/// Bytes for the datagrams that wait for the process. A socket has those of all backends.
const DATAGRAM_BUFFER: usize = 4 << 20;
/// Idle time after which the kernel checks whether a client still exists. The keepalive probes of a backend end at the process.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(300);

/// Identifies the socket of a published port.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct SocketKey {
    /// The port.
    pub port: Port,
    /// The address of a host; `None`: all.
    pub address: Option<IpAddr>,
}

/// The socket of a published port. With TCP, it keeps other programs from the port also while it does not listen.
#[derive(Debug)]
pub struct PortSocket {
    key: SocketKey,
    socket: Socket,
}

impl PortSocket {
    /// Binds a socket, also to an address that another host has at the moment. It does not listen yet.
    pub fn bind(key: SocketKey) -> io::Result<Self> {
        match Self::bind_at(key, key.address.unwrap_or(Ipv6Addr::UNSPECIFIED.into())) {
            // The kernel may lack IPv6.
            Err(error) if key.address.is_none() && error.kind() != io::ErrorKind::AddrInUse => {
                Self::bind_at(key, Ipv4Addr::UNSPECIFIED.into())
            }
            bound => bound,
        }
    }

    /// Returns its port and address.
    pub fn key(&self) -> SocketKey {
        self.key
    }

    /// Takes a socket from another process.
    pub(crate) fn adopt(descriptor: OwnedFd) -> io::Result<Self> {
        let socket = Socket::from(descriptor);
        let local = socket.local_addr()?.as_socket();
        let local = local.ok_or(io::ErrorKind::InvalidData)?;
        let protocol = match socket.r#type()? {
            Type::STREAM => PortProtocol::Tcp,
            _ => PortProtocol::Udp,
        };
        let key = SocketKey {
            port: Port {
                protocol,
                number: local.port(),
            },
            address: Some(local.ip()).filter(|address| !address.is_unspecified()),
        };
        Ok(Self { key, socket })
    }

    /// Lets a TCP socket accept connections.
    pub(crate) fn listen(&self) -> io::Result<()> {
        self.socket.set_reuse_address(true)?;
        // The kernel reduces it to `somaxconn`.
        self.socket.listen(i32::MAX)
    }

    /// Lets a TCP socket refuse connections, so that the check of a load balancer fails.
    pub(crate) fn refuse(&self) -> io::Result<()> {
        if self.socket.is_listener()? {
            self.socket.shutdown(Shutdown::Read)?;
        }
        // With the option, another program could bind the port.
        self.socket.set_reuse_address(false)
    }

    /// Returns another descriptor of the socket.
    pub(crate) fn duplicate(&self) -> io::Result<Socket> {
        self.socket.try_clone()
    }

    fn bind_at(key: SocketKey, address: IpAddr) -> io::Result<Self> {
        let address = SocketAddr::new(address, key.port.number);
        let is_tcp = key.port.protocol == PortProtocol::Tcp;
        let kind = if is_tcp { Type::STREAM } else { Type::DGRAM };
        let socket = Socket::new(Domain::for_address(address), kind.nonblocking(), None)?;
        setsockopt(&socket, IpFreebind, &true)?;
        if address.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        if is_tcp {
            socket.set_reuse_address(true)?;
            // Accepted connections inherit these.
            socket.set_tcp_nodelay(true)?;
            socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_AFTER))?;
        } else {
            configure_udp(&socket, address)?;
        }
        socket.bind(&address.into())?;
        let bound = Self { key, socket };
        if is_tcp {
            // Only a socket that has listened excludes all others.
            bound.listen()?;
            bound.refuse()?;
        }
        Ok(bound)
    }
}

impl AsFd for PortSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

fn configure_udp(socket: &Socket, address: SocketAddr) -> io::Result<()> {
    // In a user namespace, `rmem_max` limits the size.
    if setsockopt(socket, RcvBufForce, &DATAGRAM_BUFFER).is_err() {
        socket.set_recv_buffer_size(DATAGRAM_BUFFER)?;
    }
    // Replies must come from the address that the client has used.
    Ok(match address {
        SocketAddr::V4(_) => setsockopt(socket, Ipv4PacketInfo, &true),
        SocketAddr::V6(_) => setsockopt(socket, Ipv6RecvPacketInfo, &true),
    }?)
}
