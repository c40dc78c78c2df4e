//! The size of the TCP segments of streams.
//!
//! Many tunnels drop large packets and send no ICMP error. TCP then repeats such a segment for ever, while small packets pass. So all
//! streams use segments that fit the minimum MTU of IPv6. After a stall, the streams to that address use even smaller ones. The size is
//! announced in the handshake, so it holds in both directions.

use std::{collections::BTreeMap, io, net::SocketAddr, time::Duration};

use socket2::SockRef;
use tokio::{
    net::{TcpSocket, TcpStream},
    time::Instant,
};

/// Such packets have at most 1,260 bytes.
pub(crate) const SEGMENT_MAX: u32 = 1_200;
/// Such packets have 576 bytes, which each IPv4 host accepts (RFC 879).
const SMALL_SEGMENT_MAX: u32 = 536;
/// How long the small segments are used after a stall.
const SMALL_FOR: Duration = Duration::from_mins(10);

/// The addresses at which a call has stalled. They are those of members.
#[derive(Debug, Default)]
pub(super) struct StalledPaths(BTreeMap<SocketAddr, Instant>);

impl StalledPaths {
    pub(super) fn insert(&mut self, addr: SocketAddr) {
        self.0.retain(|_, at| at.elapsed() < SMALL_FOR);
        self.0.insert(addr, Instant::now());
    }

    /// Returns the segment size for a new connection.
    pub(super) fn segment_max(&self, addr: SocketAddr) -> u32 {
        if self.0.get(&addr).is_some_and(|at| at.elapsed() < SMALL_FOR) {
            SMALL_SEGMENT_MAX
        } else {
            SEGMENT_MAX
        }
    }
}

pub(super) async fn connect(addr: SocketAddr, segment_max: u32) -> io::Result<TcpStream> {
    let socket = match addr {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    limit_segments(&SockRef::from(&socket), segment_max);
    socket.connect(addr).await
}

/// Must be called before the socket connects or listens.
pub(crate) fn limit_segments(socket: &socket2::Socket, segment_max: u32) {
    if let Err(error) = socket.set_tcp_mss(segment_max) {
        tracing::debug!(%error, "cannot limit the size of TCP segments");
    }
}
