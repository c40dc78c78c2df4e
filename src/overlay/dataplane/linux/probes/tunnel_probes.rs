//! Sends and receives the packets of tunnel probes.
//!
//! A probe is an Ethernet frame in a VXLAN packet, sent from the host's namespace like the packets of containers. Its destination is a
//! link-local group address, which bridges do not forward (IEEE 802.1Q §8.6.3): the kernel passes it to a socket on the VXLAN
//! interface, and no container receives it. Nodes without such a socket ignore it.

use std::{
    fs::File,
    io,
    net::{IpAddr, SocketAddr},
    os::fd::{AsRawFd, OwnedFd},
    time::Duration,
};

use nix::{
    ifaddrs::getifaddrs,
    libc,
    sys::socket::{bind, getsockopt, setsockopt, sockopt},
};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::{net::UdpSocket, sync::mpsc};
use weft_core::overlay::{LinkId, ProbeMessage};

use crate::{
    ProbePath,
    core::model::{NetworkId, Vni},
    linux::{kernel::namespace, overlay::name},
};

/// Maximum number of received probes that wait to be read. Others wait in their sockets.
pub(crate) const RECEIVED_MAX: usize = 64;
/// Size of the receive buffer in bytes: enough for the probes of all members while this daemon waits for a processor.
const RECEIVE_BUFFER: usize = 1 << 20;
/// Pause before the socket is opened again, after its interface was removed or before it exists.
const REOPEN: Duration = Duration::from_secs(1);
/// Nearest bridge group address.
const DESTINATION: [u8; 6] = [0x01, 0x80, 0xc2, 0, 0, 0x0e];
/// A locally administered address.
const SOURCE: [u8; 6] = [0x02, 0x57, 0x45, 0x46, 0x54, 0];
/// IEEE 802 Local Experimental Ethertype 1.
pub(crate) const ETHERTYPE: u16 = 0x88b5;
/// Flag of a VXLAN header with a VNI (RFC 7348 §5).
const HAS_VNI: u8 = 0x08;
const UDP_HEADER: usize = 8;

/// A received probe and its network.
pub(crate) type Received = (NetworkId, Vec<u8>);

/// Sends `payload` through a tunnel. Zeros are appended up to a size of `size` bytes on the underlay.
pub(crate) fn send(path: &ProbePath, payload: &[u8], size: u32) -> io::Result<()> {
    let socket = std::net::UdpSocket::bind(SocketAddr::new(path.source, 0))?;
    socket.connect(SocketAddr::new(path.vtep.0, path.port))?;
    let size = usize::try_from(size).unwrap_or(usize::MAX);
    let ip_header = match path.vtep.0 {
        // The kernel would send the packet in fragments, which often do not arrive.
        IpAddr::V4(_)
            if getsockopt(&socket, sockopt::IpMtu)? < i32::try_from(size).unwrap_or(i32::MAX) =>
        {
            return Err(io::Error::from_raw_os_error(libc::EMSGSIZE));
        }
        IpAddr::V4(_) => 20,
        IpAddr::V6(_) => {
            setsockopt(&socket, sockopt::Ipv6DontFrag, &true)?;
            40
        }
    };
    let frame = [&DESTINATION[..], &SOURCE, &ETHERTYPE.to_be_bytes(), payload];
    let mut packet = packet(path.vni, &frame.concat());
    let length = size.saturating_sub(ip_header + UDP_HEADER);
    packet.resize(length.max(packet.len()), 0);
    socket.send(&packet).map(drop)
}

/// Returns the VXLAN packet with an Ethernet frame.
pub(crate) fn packet(vni: Vni, frame: &[u8]) -> Vec<u8> {
    let [_, a, b, c] = vni.get().to_be_bytes();
    [&[HAS_VNI, 0, 0, 0, a, b, c, 0], frame].concat()
}

/// Receives the probes of a network until it is dropped.
pub(crate) async fn receive(network: NetworkId, namespace: File, received: mpsc::Sender<Received>) {
    loop {
        if let Ok(socket) = open(&namespace).await {
            let mut buffer = [0; ProbeMessage::LEN];
            while let Ok(length) = socket.recv(&mut buffer).await {
                // Fails only while the data plane is dropped.
                let _ = received.send((network, buffer[..length].to_vec())).await;
            }
        }
        tokio::time::sleep(REOPEN).await;
    }
}

/// Opens a socket on the VXLAN interface with the lowest VNI, which the senders use.
async fn open(namespace: &File) -> io::Result<UdpSocket> {
    namespace::inside(namespace.try_clone()?, || {
        let tunnels = getifaddrs()?.filter_map(|interface| {
            let Some(LinkId::Vxlan(vni)) = name::id_of(&interface.interface_name) else {
                return None;
            };
            Some((vni, *interface.address?.as_link_addr()?))
        });
        let lowest = tunnels.min_by_key(|(vni, _)| *vni);
        let (_, address) = lowest.ok_or(io::ErrorKind::NotFound)?;
        let protocol = Protocol::from(i32::from(ETHERTYPE.to_be()));
        let socket = Socket::new(Domain::from(libc::AF_PACKET), Type::DGRAM, Some(protocol))?;
        socket.set_nonblocking(true)?;
        // In a user namespace the default size remains.
        let _ = setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER);
        bind(socket.as_raw_fd(), &address)?;
        // Reading works as for any datagram socket.
        UdpSocket::from_std(std::net::UdpSocket::from(OwnedFd::from(socket)))
    })
    .await
}
