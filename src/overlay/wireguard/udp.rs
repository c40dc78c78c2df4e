//! A UDP socket that passes many datagrams to and from the kernel as one buffer (GSO and GRO).

use std::{
    io::{self, IoSlice, IoSliceMut},
    net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket},
    os::fd::AsRawFd,
    slice::Chunks,
};

use gotatun::packet::Packet;
use nix::{
    errno::Errno,
    libc,
    sys::socket::{
        ControlMessage, ControlMessageOwned, MsgFlags, SockaddrIn6, recvmsg, sendmsg, setsockopt,
        sockopt,
    },
};
use socket2::{Domain, Socket, Type};

/// Size of the socket's buffers in bytes. Further datagrams are dropped.
const BUFFER: usize = 8 << 20;
/// The kernel's limits for one call: number of datagrams, and their bytes.
const SEGMENTS_MAX: usize = 64;
const BYTES_MAX: usize = 65_000;

/// The addresses between which datagrams are exchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct UdpPath {
    /// The address of this host. If it is `None` or not usable, the route selects one.
    pub(crate) local: Option<IpAddr>,
    pub(crate) remote: SocketAddr,
}

/// A datagram to send.
pub(crate) type Datagram = (UdpPath, Packet);

/// A socket for IPv4 and IPv6.
pub(crate) struct BatchSocket {
    socket: UdpSocket,
    has_gso: bool,
}

impl BatchSocket {
    pub(crate) fn bind(port: u16, has_gso: bool) -> io::Result<Self> {
        let socket = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
        socket.set_only_v6(false)?;
        socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)).into())?;
        // Also reports the destination of IPv4 datagrams.
        setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?;
        // These options only affect the speed. Old kernels and user namespaces lack them.
        let _ = setsockopt(&socket, sockopt::UdpGroSegment, &true);
        let _ = setsockopt(&socket, sockopt::RcvBufForce, &BUFFER);
        let _ = setsockopt(&socket, sockopt::SndBufForce, &BUFFER);
        Ok(Self {
            socket: socket.into(),
            has_gso,
        })
    }

    pub(crate) fn port(&self) -> io::Result<u16> {
        Ok(self.socket.local_addr()?.port())
    }

    /// Sends the datagrams and empties the list. Errors count as packet loss. Never blocks, so that an unreachable peer does not
    /// delay the others.
    pub(crate) fn send(&self, datagrams: &mut Vec<Datagram>) {
        let mut rest = &datagrams[..];
        while !rest.is_empty() {
            let length = if self.has_gso { batch_length(rest) } else { 1 };
            let (batch, others) = rest.split_at(length);
            // GSO fails if the datagrams need fragmentation, and with some network cards.
            if self.send_batch(batch).is_err() && batch.len() > 1 {
                for single in batch.chunks(1) {
                    let _ = self.send_batch(single);
                }
            }
            rest = others;
        }
        datagrams.clear();
    }

    fn send_batch(&self, batch: &[Datagram]) -> nix::Result<usize> {
        let local = batch[0].0.local;
        match self.send_from(local, batch) {
            // The host does not have this address: it was removed, or belongs to a NAT router.
            Err(Errno::EINVAL | Errno::ENETUNREACH) if local.is_some() => {
                self.send_from(None, batch)
            }
            sent => sent,
        }
    }

    fn send_from(&self, local: Option<IpAddr>, batch: &[Datagram]) -> nix::Result<usize> {
        let (UdpPath { remote, .. }, first) = &batch[0];
        let to = SockaddrIn6::from(SocketAddrV6::new(to_ipv6(remote.ip()), remote.port(), 0, 0));
        let parts: Vec<_> = batch.iter().map(|(_, bytes)| IoSlice::new(bytes)).collect();
        let length = u16::try_from(first.len()).unwrap_or(u16::MAX);
        let segments = (batch.len() > 1).then_some(ControlMessage::UdpGsoSegments(&length));
        let source = local.map(|local| libc::in6_pktinfo {
            ipi6_addr: libc::in6_addr {
                s6_addr: to_ipv6(local).octets(),
            },
            ipi6_ifindex: 0,
        });
        let source = source.as_ref().map(ControlMessage::Ipv6PacketInfo);
        let control: Vec<_> = segments.into_iter().chain(source).collect();
        let (socket, flags) = (self.socket.as_raw_fd(), MsgFlags::MSG_DONTWAIT);
        sendmsg(socket, &parts, &control, flags, Some(&to))
    }

    /// Waits for datagrams of one path.
    pub(crate) fn receive<'a>(
        &self,
        buffer: &'a mut [u8],
    ) -> io::Result<(UdpPath, Chunks<'a, u8>)> {
        let mut control = nix::cmsg_space!(i32, libc::in6_pktinfo);
        let mut parts = [IoSliceMut::new(buffer)];
        let (socket, flags) = (self.socket.as_raw_fd(), MsgFlags::empty());
        let message = recvmsg::<SockaddrIn6>(socket, &mut parts, Some(&mut control), flags)?;
        let from = message.address.ok_or(io::ErrorKind::InvalidData)?;
        let (length, mut segment, mut local) = (message.bytes, message.bytes, None);
        for control in message.cmsgs()? {
            if let ControlMessageOwned::UdpGroSegments(size) = control {
                segment = size.try_into().unwrap_or(length);
            } else if let ControlMessageOwned::Ipv6PacketInfo(info) = control {
                local = Some(Ipv6Addr::from(info.ipi6_addr.s6_addr).to_canonical());
            }
        }
        let remote = SocketAddr::new(from.ip().to_canonical(), from.port());
        Ok((
            UdpPath { local, remote },
            buffer[..length].chunks(segment.max(1)),
        ))
    }
}

fn to_ipv6(ip: IpAddr) -> Ipv6Addr {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    }
}

/// Returns how many of the first datagrams can be sent together: they have the same path and length, except that the last one
/// may be shorter.
fn batch_length(datagrams: &[Datagram]) -> usize {
    let (to, length) = (datagrams[0].0, datagrams[0].1.len());
    let limit = (BYTES_MAX / length).clamp(1, SEGMENTS_MAX);
    let pairs = datagrams.iter().zip(&datagrams[1..]).take(limit - 1);
    let following = pairs.take_while(|((_, previous), (next_to, next))| {
        *next_to == to && previous.len() == length && next.len() <= length
    });
    1 + following.count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn datagrams_keep_their_lengths_and_their_order() {
        let [sender, receiver] = [0, 0].map(|port| BatchSocket::bind(port, true).unwrap());
        let timeout = Some(crate::control::TIMEOUT);
        receiver.socket.set_read_timeout(timeout).unwrap();
        let remote = SocketAddr::from(([127, 0, 0, 1], receiver.port().unwrap()));
        let to = UdpPath {
            local: None,
            remote,
        };
        let lengths = [&[1_400; 50][..], &[90, 90, 32, 500, 500], &[64; 70]].concat();
        let sent: Vec<Vec<u8>> = (0..)
            .zip(lengths)
            .map(|(n, length)| vec![n; length])
            .collect();
        let datagrams = sent.iter().map(|bytes| (to, Packet::copy_from(&bytes[..])));

        sender.send(&mut datagrams.collect());

        let (mut received, mut buffer) = (Vec::new(), vec![0; 65_535]);
        while received.len() < sent.len() {
            received.extend(receiver.receive(&mut buffer).unwrap().1.map(Vec::from));
        }
        assert_eq!(received, sent);
    }
}
