//! A UDP socket that passes many datagrams to and from the kernel as one buffer (GSO and GRO).

use std::{
    io::{self, IoSlice, IoSliceMut},
    net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6, UdpSocket},
    os::fd::AsRawFd,
    slice::Chunks,
};

use gotatun::packet::Packet;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrIn6, recvmsg, sendmsg, setsockopt,
    sockopt,
};
use socket2::{Domain, Socket, Type};

/// Size of the socket's buffers in bytes. Further datagrams are dropped.
const BUFFER: usize = 8 << 20;
/// The kernel's limits for one call: number of datagrams, and their bytes.
const SEGMENTS_MAX: usize = 64;
const BYTES_MAX: usize = 65_000;

/// A datagram and its destination.
pub(crate) type Datagram = (SocketAddr, Packet);

/// A socket for IPv4 and IPv6.
pub(crate) struct BatchSocket(UdpSocket);

impl BatchSocket {
    pub(crate) fn bind(port: u16) -> io::Result<Self> {
        let socket = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
        socket.set_only_v6(false)?;
        socket.bind(&SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)).into())?;
        // These options only affect the speed. Old kernels and user namespaces lack them.
        let _ = setsockopt(&socket, sockopt::UdpGroSegment, &true);
        let _ = setsockopt(&socket, sockopt::RcvBufForce, &BUFFER);
        let _ = setsockopt(&socket, sockopt::SndBufForce, &BUFFER);
        Ok(Self(socket.into()))
    }

    pub(crate) fn port(&self) -> io::Result<u16> {
        Ok(self.0.local_addr()?.port())
    }

    /// Sends the datagrams and empties the list. Errors count as packet loss. Never blocks, so that an unreachable peer does not
    /// delay the others.
    pub(crate) fn send(&self, datagrams: &mut Vec<Datagram>) {
        let mut rest = &datagrams[..];
        while !rest.is_empty() {
            let (batch, others) = rest.split_at(batch_length(rest));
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
        let (to, first) = &batch[0];
        let ip = match to.ip() {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        let to = SockaddrIn6::from(SocketAddrV6::new(ip, to.port(), 0, 0));
        let parts: Vec<_> = batch.iter().map(|(_, bytes)| IoSlice::new(bytes)).collect();
        let length = u16::try_from(first.len()).unwrap_or(u16::MAX);
        let segments = (batch.len() > 1).then_some(ControlMessage::UdpGsoSegments(&length));
        let flags = MsgFlags::MSG_DONTWAIT;
        sendmsg(
            self.0.as_raw_fd(),
            &parts,
            segments.as_slice(),
            flags,
            Some(&to),
        )
    }

    /// Waits for datagrams of one sender.
    pub(crate) fn receive<'a>(
        &self,
        buffer: &'a mut [u8],
    ) -> io::Result<(SocketAddr, Chunks<'a, u8>)> {
        let mut control = nix::cmsg_space!(i32);
        let mut parts = [IoSliceMut::new(buffer)];
        let (socket, flags) = (self.0.as_raw_fd(), MsgFlags::empty());
        let message = recvmsg::<SockaddrIn6>(socket, &mut parts, Some(&mut control), flags)?;
        let from = message.address.ok_or(io::ErrorKind::InvalidData)?;
        let (length, mut segment) = (message.bytes, message.bytes);
        if let Some(ControlMessageOwned::UdpGroSegments(size)) = message.cmsgs()?.next() {
            segment = size.try_into().unwrap_or(length);
        }
        let from = SocketAddr::new(from.ip().to_canonical(), from.port());
        Ok((from, buffer[..length].chunks(segment.max(1))))
    }
}

/// Returns how many of the first datagrams can be sent together: they have the same destination and length, except that the last one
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
        let [sender, receiver] = [0, 0].map(|port| BatchSocket::bind(port).unwrap());
        let timeout = Some(crate::control::TIMEOUT);
        receiver.0.set_read_timeout(timeout).unwrap();
        let to = SocketAddr::from(([127, 0, 0, 1], receiver.port().unwrap()));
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
