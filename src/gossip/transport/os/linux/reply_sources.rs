//! Sends answers from the local address at which the request has arrived. A NAT drops those from any other address of this host.

use std::{
    collections::BTreeMap,
    io::{self, IoSlice, IoSliceMut},
    net::{IpAddr, SocketAddr},
    os::fd::AsRawFd,
    task::{Context, Poll, ready},
    time::Duration,
};

use nix::{
    libc,
    sys::socket::{
        ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg,
        setsockopt, sockopt,
    },
};
use tokio::{io::Interest, net::UdpSocket, time::Instant};

use crate::{DatagramSocket, path_sockets::canonical};

/// Limit of remembered senders. A further one evicts all of them, and their next datagrams add them again.
const SENDERS_MAX: usize = 32_768;
/// Time after a datagram for which its local address is used.
const VALID_FOR: Duration = Duration::from_mins(1);

/// The UDP socket of gossip.
pub(crate) struct HostSocket {
    socket: UdpSocket,
    /// The local address to which each confirmed sender has last sent.
    senders: BTreeMap<SocketAddr, (IpAddr, Instant)>,
    /// The source and the local address of the last datagram. `None` if the kernel has not reported the latter.
    last: Option<(SocketAddr, IpAddr)>,
    /// The buffer for control messages.
    control: Vec<u8>,
}

impl HostSocket {
    /// Makes the socket report the destination of each datagram, unless it has only one address.
    pub(crate) fn new(socket: UdpSocket) -> Self {
        let enabled = socket.local_addr().and_then(|listening| {
            match listening.ip() {
                address if !address.is_unspecified() => {}
                IpAddr::V4(_) => setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?,
                IpAddr::V6(_) => setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?,
            }
            Ok(())
        });
        if let Err(error) = enabled {
            tracing::warn!(%error, "cannot read the destination of datagrams, the routing table chooses the source of answers");
        }
        Self {
            socket,
            senders: BTreeMap::new(),
            last: None,
            control: nix::cmsg_space!(libc::in6_pktinfo),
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
        self.socket.try_io(Interest::READABLE, || {
            let mut parts = [IoSliceMut::new(buffer)];
            let control = Some(self.control.as_mut_slice());
            let message = recvmsg::<SockaddrStorage>(
                self.socket.as_raw_fd(),
                &mut parts,
                control,
                MsgFlags::empty(),
            )?;
            let source = message.address.as_ref().and_then(socket_address);
            let source = canonical(source.ok_or(io::ErrorKind::InvalidData)?);
            let local = message.cmsgs().into_iter().flatten().find_map(destination);
            self.last = local.map(|local| (source, local));
            Ok((message.bytes, source))
        })
    }

    fn confirm_sender(&mut self) {
        let Some((source, local)) = self.last else {
            return;
        };
        if self.senders.len() >= SENDERS_MAX {
            self.senders.clear();
        }
        self.senders.insert(source, (local, Instant::now()));
    }

    /// The routing table chooses the source unless the receiver is a confirmed sender.
    fn poll_send(
        &mut self,
        context: &mut Context<'_>,
        datagram: &[u8],
        to: SocketAddr,
    ) -> Poll<io::Result<usize>> {
        let socket = &self.socket;
        while let Some(&(local, recorded_at)) = self.senders.get(&to)
            && recorded_at.elapsed() < VALID_FOR
        {
            ready!(socket.poll_send_ready(context))?;
            match socket.try_io(Interest::WRITABLE, || {
                send_from(socket, datagram, local, to)
            }) {
                Ok(length) => return Poll::Ready(Ok(length)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // The host may have lost the address.
                Err(error) => {
                    tracing::trace!(%local, %to, %error, "source address refused");
                    break;
                }
            }
        }
        socket.poll_send_to(context, datagram, to)
    }
}

fn socket_address(address: &SockaddrStorage) -> Option<SocketAddr> {
    if let Some(v4) = address.as_sockaddr_in() {
        return Some((v4.ip(), v4.port()).into());
    }
    let v6 = address.as_sockaddr_in6()?;
    Some((v6.ip(), v6.port()).into())
}

fn destination(message: ControlMessageOwned) -> Option<IpAddr> {
    if let ControlMessageOwned::Ipv4PacketInfo(info) = message {
        Some(info.ipi_addr.s_addr.to_ne_bytes().into())
    } else if let ControlMessageOwned::Ipv6PacketInfo(info) = message {
        Some(IpAddr::from(info.ipi6_addr.s6_addr).to_canonical())
    } else {
        None
    }
}

fn send_from(
    socket: &UdpSocket,
    datagram: &[u8],
    local: IpAddr,
    to: SocketAddr,
) -> io::Result<usize> {
    let to = SockaddrStorage::from(to);
    let parts = [IoSlice::new(datagram)];
    let send = |source: ControlMessage<'_>| {
        sendmsg(
            socket.as_raw_fd(),
            &parts,
            &[source],
            MsgFlags::empty(),
            Some(&to),
        )
    };
    let sent = match local {
        IpAddr::V4(local) => send(ControlMessage::Ipv4PacketInfo(&libc::in_pktinfo {
            ipi_ifindex: 0,
            ipi_spec_dst: libc::in_addr {
                s_addr: u32::from_ne_bytes(local.octets()),
            },
            ipi_addr: libc::in_addr { s_addr: 0 },
        })),
        IpAddr::V6(local) => send(ControlMessage::Ipv6PacketInfo(&libc::in6_pktinfo {
            ipi6_ifindex: 0,
            ipi6_addr: libc::in6_addr {
                s6_addr: local.octets(),
            },
        })),
    };
    Ok(sent?)
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;
    use crate::sockets::bind_udp;

    #[tokio::test]
    async fn only_a_confirmed_sender_is_answered_from_the_address_that_it_used() {
        for listen in ["0.0.0.0:0", "[::]:0"] {
            let mut socket = HostSocket::new(bind_udp(listen.parse().unwrap()).unwrap());
            let second = SocketAddr::from(([127, 0, 0, 2], socket.local_addr().unwrap().port()));
            let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            let mut buffer = [0; 4];
            client.send_to(b"ping", second).await.unwrap();
            poll_fn(|context| socket.poll_readable(context)).await;
            let (_, source) = socket.try_receive(&mut buffer).unwrap();

            poll_fn(|context| socket.poll_send(context, b"1", source))
                .await
                .unwrap();
            let (_, before) = client.recv_from(&mut buffer).await.unwrap();
            socket.confirm_sender();
            poll_fn(|context| socket.poll_send(context, b"2", source))
                .await
                .unwrap();
            let (_, after) = client.recv_from(&mut buffer).await.unwrap();

            assert_ne!(before, second);
            assert_eq!(after, second);
        }
    }
}
