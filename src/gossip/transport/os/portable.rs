//! Sockets and interfaces with the calls that Linux, macOS and Windows all have.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    task::{Context, Poll},
};

use if_addrs::IfAddr;
use ipnet::IpNet;
use socket2::Socket;
use tokio::net::UdpSocket;

use super::InterfaceAddress;
use crate::{DatagramSocket, path_sockets::canonical};

/// A buffer is not made smaller than this.
const BUFFER_MIN: usize = 64 << 10;

/// The UDP socket of gossip. The routing table chooses the source address of each datagram.
pub(crate) struct HostSocket {
    socket: UdpSocket,
    is_v6: bool,
}

impl HostSocket {
    pub(crate) fn new(socket: UdpSocket) -> Self {
        Self {
            is_v6: socket.local_addr().is_ok_and(|address| address.is_ipv6()),
            socket,
        }
    }

    /// Only Linux accepts an IPv4 address on an IPv6 socket.
    fn in_own_family(&self, address: SocketAddr) -> SocketAddr {
        match address.ip() {
            IpAddr::V4(ip) if self.is_v6 => (ip.to_ipv6_mapped(), address.port()).into(),
            IpAddr::V4(_) | IpAddr::V6(_) => address,
        }
    }
}

impl DatagramSocket for HostSocket {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn poll_readable(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.socket.poll_recv_ready(context).map(drop)
    }

    fn try_receive(&mut self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let (length, source) = self.socket.try_recv_from(buffer)?;
        Ok((length, canonical(source)))
    }

    fn poll_send(
        &mut self,
        context: &mut Context<'_>,
        datagram: &[u8],
        to: SocketAddr,
    ) -> Poll<io::Result<usize>> {
        self.socket
            .poll_send_to(context, datagram, self.in_own_family(to))
    }
}

/// macOS refuses a size above its limit, so the size is halved until it is accepted.
pub(crate) fn set_buffer_sizes(socket: &Socket, size: usize) -> io::Result<()> {
    let result = socket
        .set_recv_buffer_size(size)
        .and_then(|()| socket.set_send_buffer_size(size));
    match result {
        Err(_refused) if size > BUFFER_MIN => set_buffer_sizes(socket, size / 2),
        result => result,
    }
}

/// These systems bind only addresses that exist. The caller of `bind` retries instead.
pub(crate) fn allow_missing_address(_: &Socket, _: SocketAddr) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(crate) fn interface_addresses() -> io::Result<Vec<InterfaceAddress>> {
    let addresses = if_addrs::get_if_addrs()?
        .into_iter()
        .filter_map(|interface| {
            let prefix_length = match &interface.addr {
                IfAddr::V4(address) => address.prefixlen,
                IfAddr::V6(address) => address.prefixlen,
            };
            Some(InterfaceAddress {
                net: IpNet::new(interface.ip(), prefix_length).ok()?,
                is_up: interface.is_oper_up(),
                has_carrier: interface.is_oper_up(),
                interface: interface.name,
            })
        });
    Ok(addresses.collect())
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;
    use crate::Sockets;

    #[tokio::test]
    async fn socket_of_both_families_shows_plain_ipv4_addresses() {
        let sockets = Sockets::bind("[::]:0".parse().unwrap()).unwrap();
        let mut socket = HostSocket::new(sockets.udp);
        let peer = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = peer.local_addr().unwrap();
        let mut buffer = [0; 4];

        let sent = poll_fn(|context| socket.poll_send(context, b"ping", address));
        sent.await.unwrap();
        let (_, source) = peer.recv_from(&mut buffer).await.unwrap();
        peer.send_to(b"pong", source).await.unwrap();
        poll_fn(|context| socket.poll_readable(context)).await;

        assert_eq!(socket.try_receive(&mut buffer).unwrap(), (4, address));
        assert_eq!(
            socket.in_own_family(address).is_ipv6(),
            sockets.addr.is_ipv6()
        );
    }

    #[test]
    fn interfaces_include_the_loopback() {
        let addresses = interface_addresses().unwrap();

        let loopback = addresses
            .iter()
            .find(|found| found.net.to_string() == "127.0.0.1/8");
        assert!(loopback.is_some_and(|found| found.has_carrier));
    }
}
