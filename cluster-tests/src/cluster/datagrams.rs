//! Single datagrams for tests of isolation: with a chosen source, as another user, or as a VXLAN packet.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, UdpSocket},
    os::fd::AsRawFd,
    path::{Path, PathBuf},
    time::Duration,
};

use nix::{
    sys::socket::{
        AddressFamily, SockFlag, SockProtocol, SockType, SockaddrStorage, bind, setsockopt, socket,
        sockopt,
    },
    unistd::{Gid, Uid, setfsgid, setfsuid},
};
use tokio::{sync::watch, task::JoinSet, time::timeout};
use weft::core::model::{Mac, Vni};

use super::{open_in, udp_in};

/// The user and the group `nobody`.
const NOBODY: u32 = 65_534;
/// With the MAC address of an endpoint as their source, frames would teach a bridge the wrong port for it.
const UNUSED_MAC: [u8; 6] = [2, 0, 0, 0, 0, 0x99];
const UDP: u8 = 17;
const UDP_HEADER: usize = 8;
/// The number of the fragment header of IPv6.
const FRAGMENT: u8 = 44;

/// Where a packet comes from.
#[derive(Clone, Debug)]
pub struct Origin {
    /// The network namespace.
    pub namespace: PathBuf,
    /// Whether the sockets belong to root. Others cannot forge IPv4 sources.
    pub is_root: bool,
    /// A source address that the sender need not have.
    pub source: Option<IpAddr>,
    /// The interface to use instead of that of the best route.
    pub interface: Option<&'static str>,
}

impl Origin {
    /// An ordinary socket of root in a namespace.
    pub fn new(namespace: PathBuf) -> Self {
        Self {
            namespace,
            is_root: true,
            source: None,
            interface: None,
        }
    }

    /// The same sender with another source address. The capability `NET_RAW`, which Docker gives by default, is enough for that.
    #[must_use]
    pub fn forging(&self, source: IpAddr) -> Self {
        Self {
            source: Some(source),
            ..self.clone()
        }
    }

    /// Runs a function in the namespace, as the user of the sender.
    pub fn open<T: Send + 'static>(
        &self,
        open: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let is_root = self.is_root;
        open_in(self.namespace.clone(), move || {
            if !is_root {
                // These change only the calling thread.
                setfsgid(Gid::from_raw(NOBODY));
                setfsuid(Uid::from_raw(NOBODY));
            }
            open()
        })
    }

    /// Opens a socket for the family of an address. Returns `None` if the sender cannot use its source or its interface for that.
    pub fn udp(&self, towards: IpAddr) -> anyhow::Result<Option<UdpSocket>> {
        let origin = self.clone();
        self.open(move || {
            let family = match towards {
                IpAddr::V4(_) => AddressFamily::Inet,
                IpAddr::V6(_) => AddressFamily::Inet6,
            };
            let opened = socket(family, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
            setsockopt(&opened, sockopt::IpFreebind, &true)?;
            setsockopt(&opened, sockopt::IpTransparent, &origin.is_root)?;
            if let Some(name) = origin.interface
                && setsockopt(&opened, sockopt::BindToDevice, &name.into()).is_err()
            {
                return Ok(None);
            }
            if let Some(source) = origin.source {
                if source.is_ipv4() != towards.is_ipv4() {
                    return Ok(None);
                }
                let source = SockaddrStorage::from(SocketAddr::new(source, 0));
                bind(opened.as_raw_fd(), &source)?;
            }
            Ok(Some(opened.into()))
        })
    }

    /// Sends one buffer, which the kernel splits into datagrams of equal size as late as it can (UDP GSO). A refusal by the sender's
    /// kernel is no error: the datagrams then do not arrive.
    pub fn send(&self, to: SocketAddr, datagrams: &[&[u8]]) -> anyhow::Result<()> {
        let Some(socket) = self.udp(to.ip())? else {
            return Ok(());
        };
        if let [first, _, ..] = datagrams {
            setsockopt(&socket, sockopt::UdpGsoSegment, &first.len().try_into()?)?;
        }
        let _refused = socket.send_to(&datagrams.concat(), to);
        Ok(())
    }

    /// Sends a VXLAN packet in each form that a filter could treat differently.
    pub fn send_vxlan(&self, to: SocketAddr, packet: &VxlanPacket) -> anyhow::Result<()> {
        let plain = packet.encode()?;
        let decoy = VxlanPacket {
            vni: Vni::MAX,
            ..packet.clone()
        };
        let mut fragmented = plain.clone();
        fragmented.resize(2_000, 0);
        self.send(to, &[&plain])?;
        self.send(to, &[&fragmented])?;
        // A filter sees only the first datagram of a buffer.
        self.send(to, &[&vec![0; plain.len()], &plain])?;
        self.send(to, &[&decoy.encode()?, &plain])
    }

    /// Sends an IPv4 datagram from a port that may be in use. The capability `NET_RAW` is enough for that.
    pub fn send_from_port(&self, port: u16, to: SocketAddr, payload: &[u8]) -> anyhow::Result<()> {
        let raw = self.open(move || {
            let family = AddressFamily::Inet;
            let flags = SockFlag::SOCK_CLOEXEC;
            let raw = UdpSocket::from(socket(family, SockType::Raw, flags, SockProtocol::Udp)?);
            raw.connect(to).map(|()| raw)
        })?;
        let (IpAddr::V4(source), IpAddr::V4(target)) = (raw.local_addr()?.ip(), to.ip()) else {
            anyhow::bail!("expected IPv4 addresses");
        };
        let mut datagram = udp(to.port(), payload)?;
        datagram[..2].copy_from_slice(&port.to_be_bytes());
        let addresses = [source.octets(), target.octets()].concat();
        let sum = checksum(&[&addresses[..], &datagram[4..6], &[0, UDP], &datagram].concat());
        datagram[6..UDP_HEADER].copy_from_slice(&sum);
        raw.send(&datagram)?;
        Ok(())
    }

    /// Sends an IPv6 datagram from [`Self::source`] in two fragments, of which the first ends with the UDP header.
    pub fn send_split(&self, to: SocketAddr, payload: &[u8]) -> anyhow::Result<()> {
        let (Some(IpAddr::V6(source)), IpAddr::V6(target)) = (self.source, to.ip()) else {
            anyhow::bail!("expected IPv6 addresses");
        };
        let addresses = [source.octets(), target.octets()].concat();
        let mut datagram = udp(to.port(), payload)?;
        let pseudo_header = [&addresses[..], &datagram[4..6], &[0, UDP]].concat();
        let sum = checksum(&[&pseudo_header[..], &datagram].concat());
        datagram[6..UDP_HEADER].copy_from_slice(&sum);
        let family = AddressFamily::Inet6;
        let flags = SockFlag::SOCK_CLOEXEC;
        let raw =
            self.open(move || Ok(socket(family, SockType::Raw, flags, SockProtocol::Raw)?))?;
        let raw = UdpSocket::from(raw);
        let id = sum;
        let (first, second) = datagram.split_at(UDP_HEADER);
        // The offset of the fragment, and the flag for further ones.
        for (position, part) in [(1, first), (8, second)] {
            let length = u16::try_from(8 + part.len())?.to_be_bytes();
            let header = [&[0x60, 0, 0, 0][..], &length, &[FRAGMENT, 64], &addresses].concat();
            let packet = [&header[..], &[UDP, 0, 0, position, 0, 0], &id, part].concat();
            raw.send_to(&packet, (target, 0))?;
        }
        Ok(())
    }
}

/// A VXLAN packet with a UDP datagram for an endpoint.
#[derive(Clone, Debug)]
pub struct VxlanPacket {
    /// The VXLAN id.
    pub vni: Vni,
    /// The address of the claimed sender.
    pub from: Ipv4Addr,
    /// The MAC address and the address of the endpoint.
    pub to: (Mac, Ipv4Addr),
    /// The UDP port of the endpoint.
    pub port: u16,
    /// What the endpoint receives.
    pub text: String,
}

impl VxlanPacket {
    /// Returns the payload of the outer UDP datagram.
    pub fn encode(&self) -> anyhow::Result<Vec<u8>> {
        let [_, a, b, c] = self.vni.get().to_be_bytes();
        let ethernet = [&self.to.0.0[..], &UNUSED_MAC, &[8, 0]].concat();
        let to = SocketAddrV4::new(self.to.1, self.port);
        let packet = ipv4_packet(self.from, to, self.text.as_bytes())?;
        Ok([&[8, 0, 0, 0, a, b, c, 0][..], &ethernet, &packet].concat())
    }
}

/// The texts that have arrived at [`Self::PORT`] of some namespaces.
#[derive(Debug, Default)]
pub struct Inbox {
    texts: watch::Sender<BTreeSet<String>>,
    receivers: JoinSet<()>,
}

impl Inbox {
    /// The UDP port.
    pub const PORT: u16 = 7000;

    /// Receives on all addresses of a namespace.
    pub fn listen(&mut self, namespace: &Path) -> anyhow::Result<()> {
        let any = SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), Self::PORT);
        let socket = udp_in(namespace.to_owned(), any)?;
        let texts = self.texts.clone();
        self.receivers.spawn(async move {
            let mut buffer = [0; 256];
            while let Ok(length) = socket.recv(&mut buffer).await {
                let text = String::from_utf8_lossy(&buffer[..length]).into_owned();
                texts.send_modify(|texts| texts.extend([text]));
            }
        });
        Ok(())
    }

    /// Returns whether a text has arrived, or does so within a time.
    pub async fn receives(&self, text: &str, within: Duration) -> bool {
        let mut texts = self.texts.subscribe();
        let arrived = timeout(within, texts.wait_for(|texts| texts.contains(text))).await;
        arrived.is_ok()
    }

    /// Returns all texts.
    pub fn texts(&self) -> BTreeSet<String> {
        self.texts.borrow().clone()
    }
}

/// Returns an IPv4 packet with a UDP datagram.
pub fn ipv4_packet(from: Ipv4Addr, to: SocketAddrV4, payload: &[u8]) -> anyhow::Result<Vec<u8>> {
    let datagram = udp(to.port(), payload)?;
    let mut header = vec![0x45, 0];
    header.extend(u16::try_from(20 + datagram.len())?.to_be_bytes());
    header.extend([0, 0, 0, 0, 64, UDP, 0, 0]);
    header.extend(from.octets());
    header.extend(to.ip().octets());
    let sum = checksum(&header);
    header[10..12].copy_from_slice(&sum);
    Ok([header, datagram].concat())
}

/// Returns a datagram without a checksum, which IPv4 permits.
fn udp(port: u16, payload: &[u8]) -> anyhow::Result<Vec<u8>> {
    let length = u16::try_from(UDP_HEADER + payload.len())?;
    let header = [12_345, port, length, 0].map(u16::to_be_bytes);
    Ok([header.as_flattened(), payload].concat())
}

/// RFC 1071.
fn checksum(bytes: &[u8]) -> [u8; 2] {
    let word = |pair: &[u8]| u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]);
    let sum = bytes.chunks(2).map(word).fold(0_u16, |sum, word| {
        let (sum, has_carry) = sum.overflowing_add(word);
        sum + u16::from(has_carry)
    });
    (!sum).to_be_bytes()
}
