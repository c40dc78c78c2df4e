//! Receives and sends UDP datagrams for the address of another server.

use std::{
    io::{self, IoSliceMut},
    net::{IpAddr, SocketAddr},
    os::fd::AsRawFd,
};

use nix::{
    libc,
    sys::socket::{
        ControlMessageOwned, MsgFlags, SockaddrIn, SockaddrIn6, SockaddrStorage, recvmsg,
    },
};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::UdpSocket;

use crate::linux::overlay::announce::checksum;

const UDP: u8 = libc::IPPROTO_UDP as u8;
const UDP_HEADER: usize = 8;
const HOP_LIMIT: u8 = 64;

pub(super) struct ReceivedDatagram {
    pub(super) length: usize,
    pub(super) source: SocketAddr,
    /// `None` unless the socket has the option for it.
    pub(super) destination: Option<SocketAddr>,
}

/// Reads a datagram without waiting.
pub(super) fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<ReceivedDatagram> {
    let mut control = nix::cmsg_space!(libc::sockaddr_in6);
    let mut buffers = [IoSliceMut::new(buffer)];
    let received = recvmsg::<SockaddrStorage>(
        socket.as_raw_fd(),
        &mut buffers,
        Some(&mut control),
        MsgFlags::empty(),
    )?;
    let source = received.address.and_then(|address| {
        let v4 = address.as_sockaddr_in().map(|v4| SocketAddr::from(*v4));
        v4.or_else(|| Some((*address.as_sockaddr_in6()?).into()))
    });
    let destination = received.cmsgs()?.find_map(|message| {
        if let ControlMessageOwned::Ipv4OrigDstAddr(address) = message {
            Some(SockaddrIn::from(address).into())
        } else if let ControlMessageOwned::Ipv6OrigDstAddr(address) = message {
            Some(SockaddrIn6::from(address).into())
        } else {
            None
        }
    });
    Ok(ReceivedDatagram {
        length: received.bytes,
        source: source.ok_or(io::ErrorKind::InvalidData)?,
        destination,
    })
}

/// Raw sockets that only send.
pub(super) struct RawSender {
    v4: Socket,
    v6: Option<Socket>,
}

impl RawSender {
    /// Opens the sockets in the namespace of the calling thread.
    pub(super) fn open(wants_ipv6: bool) -> io::Result<Self> {
        let open = |domain| {
            Socket::new(
                domain,
                Type::RAW.nonblocking(),
                Some(Protocol::from(libc::IPPROTO_RAW)),
            )
        };
        let v6 = match wants_ipv6.then(|| open(Domain::IPV6)).transpose() {
            Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) => None,
            opened => opened?,
        };
        Ok(Self {
            v4: open(Domain::IPV4)?,
            v6,
        })
    }

    pub(super) fn send(&self, payload: &[u8], from: SocketAddr, to: SocketAddr) -> io::Result<()> {
        let socket = if to.is_ipv4() {
            Some(&self.v4)
        } else {
            self.v6.as_ref()
        };
        let (socket, packet) = socket
            .zip(packet(payload, from, to))
            .ok_or(io::ErrorKind::InvalidInput)?;
        socket
            .send_to(&packet, &SocketAddr::new(to.ip(), 0).into())
            .map(drop)
    }
}

/// Returns `None` if the payload is too long, or if the families differ. The kernel completes an IPv4 header.
fn packet(payload: &[u8], from: SocketAddr, to: SocketAddr) -> Option<Vec<u8>> {
    let [high, low] = u16::try_from(UDP_HEADER + payload.len())
        .ok()?
        .to_be_bytes();
    let (start, addresses): (&[u8], _) = match (from.ip(), to.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => (
            &[0x45, 0, 0, 0, 0, 0, 0, 0, HOP_LIMIT, UDP, 0, 0],
            [from.octets(), to.octets()].concat(),
        ),
        (IpAddr::V6(from), IpAddr::V6(to)) => (
            &[0x60, 0, 0, 0, high, low, UDP, HOP_LIMIT],
            [from.octets(), to.octets()].concat(),
        ),
        _ => return None,
    };
    let header = [
        from.port().to_be_bytes(),
        to.port().to_be_bytes(),
        [high, low],
    ];
    let header = header.as_flattened();
    let sum = match checksum(&[&addresses, &[0, UDP, high, low][..], header, payload].concat()) {
        // Zero means that there is no checksum.
        0 => u16::MAX,
        sum => sum,
    };
    Some([start, &addresses, header, &sum.to_be_bytes(), payload].concat())
}
