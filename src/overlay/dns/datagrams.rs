//! Receives and sends several datagrams with one system call.

use std::{
    io::{self, IoSlice, IoSliceMut},
    net::SocketAddr,
    os::fd::AsRawFd,
};

use nix::sys::socket::{MsgFlags, MultiHeaders, SockaddrStorage, recvmmsg, sendmmsg};
use tokio::{io::Interest, net::UdpSocket};

use super::limits::QUERY_MAX;

/// Number of datagrams that one call receives.
pub(super) const BATCH: usize = 8;

/// The buffers for the datagrams of one call.
pub(super) struct Receiver(Vec<u8>);

impl Receiver {
    pub(super) fn new() -> Self {
        Self(vec![0; BATCH * QUERY_MAX])
    }

    /// Returns the datagrams that have arrived with their senders, without waiting. One that is longer than [`QUERY_MAX`] is cut.
    pub(super) fn receive(&mut self, socket: &UdpSocket) -> io::Result<Vec<(Vec<u8>, SocketAddr)>> {
        let received = socket.try_io(Interest::READABLE, || {
            let mut headers = MultiHeaders::<SockaddrStorage>::preallocate(BATCH, None);
            let buffers = self.0.chunks_mut(QUERY_MAX);
            let mut buffers: Vec<_> = buffers.map(|buffer| [IoSliceMut::new(buffer)]).collect();
            let flags = MsgFlags::MSG_DONTWAIT;
            let messages = recvmmsg(socket.as_raw_fd(), &mut headers, &mut buffers, flags, None)?;
            let datagrams = messages.filter_map(|message| {
                let bytes = message.iovs().next().unwrap_or_default().to_vec();
                Some((bytes, socket_address(&message.address?)?))
            });
            Ok(datagrams.collect())
        });
        match received {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(Vec::new()),
            received => received,
        }
    }
}

fn socket_address(address: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = address.as_sockaddr_in().map(|v4| SocketAddr::from(*v4));
    v4.or_else(|| address.as_sockaddr_in6().map(|v6| SocketAddr::from(*v6)))
}

/// Sends datagrams in order. One that cannot be sent is skipped.
pub(super) async fn send_all(socket: &UdpSocket, mut datagrams: &[(Vec<u8>, SocketAddr)]) {
    while let [(_, first), ..] = datagrams {
        let sent = socket.async_io(Interest::WRITABLE, || send_some(socket, datagrams));
        let count = sent.await.unwrap_or_else(|error| {
            tracing::debug!(%error, to = %first, "cannot send a DNS answer");
            1
        });
        datagrams = datagrams.get(count.max(1)..).unwrap_or_default();
    }
}

/// Returns the number of datagrams that were sent. It fails only if that is zero.
fn send_some(socket: &UdpSocket, datagrams: &[(Vec<u8>, SocketAddr)]) -> io::Result<usize> {
    let mut headers = MultiHeaders::<SockaddrStorage>::preallocate(datagrams.len(), None);
    let (buffers, addresses): (Vec<_>, Vec<_>) = (datagrams.iter())
        .map(|(bytes, to)| ([IoSlice::new(bytes)], Some(SockaddrStorage::from(*to))))
        .unzip();
    let flags = MsgFlags::MSG_DONTWAIT;
    let sent = sendmmsg(
        socket.as_raw_fd(),
        &mut headers,
        &buffers,
        addresses,
        [],
        flags,
    )?;
    Ok(sent.count())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn datagrams_arrive_in_order_although_one_cannot_be_sent() {
        for (address, other_family) in [("127.0.0.1:0", "[::1]:9"), ("[::1]:0", "127.0.0.1:9")] {
            let sender = UdpSocket::bind(address).await.unwrap();
            let socket = UdpSocket::bind(address).await.unwrap();
            let to = socket.local_addr().unwrap();
            let lengths = (0..2 * BATCH).chain([QUERY_MAX + 1]);
            let mut datagrams: Vec<_> = lengths.map(|length| (vec![1; length], to)).collect();
            datagrams[3].1 = other_family.parse().unwrap();

            send_all(&sender, &datagrams).await;
            let mut receiver = Receiver::new();
            let mut received = Vec::new();
            while received.len() < datagrams.len() - 1 {
                socket.readable().await.unwrap();
                received.extend(receiver.receive(&socket).unwrap());
            }

            datagrams.remove(3);
            for (bytes, address) in &mut datagrams {
                bytes.truncate(QUERY_MAX);
                *address = sender.local_addr().unwrap();
            }
            assert_eq!(received, datagrams);
        }
    }
}
