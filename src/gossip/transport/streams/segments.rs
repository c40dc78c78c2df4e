//! The size of the TCP segments of streams.
//!
//! Many tunnels drop large packets and send no ICMP error. TCP then repeats such a segment for ever, while small packets pass. So all
//! streams use segments that fit the minimum MTU of IPv6. After a stall, the streams to that address use even smaller ones. The size is
//! announced in the handshake, so it holds in both directions.

use std::{collections::BTreeMap, io, net::SocketAddr, sync::PoisonError, time::Duration};

use socket2::SockRef;
use tokio::{
    net::{TcpSocket, TcpStream},
    time::Instant,
};
use tracing_mutex::stdsync::{Mutex, MutexGuard};

/// Such packets have at most 1,260 bytes.
pub(crate) const SEGMENT_MAX: u32 = 1_200;
/// Such packets have 576 bytes, which each IPv4 host accepts (RFC 879).
const SMALL_SEGMENT_MAX: u32 = 536;
/// How long the small segments are used after a stall.
const SMALL_FOR: Duration = Duration::from_mins(10);
/// A handshake that is given up after this time has stalled.
const STALLED_AFTER: Duration = Duration::from_millis(500);

/// When a stream to each address has last stalled. They are those of members and seeds, and their paths are the same for the whole process.
static STALLED: Mutex<BTreeMap<SocketAddr, Instant>> = Mutex::new(BTreeMap::new());

/// Notes a stall if it is dropped before [`Self::finish`].
pub(super) struct PendingHandshake {
    addr: Option<SocketAddr>,
    begun: Instant,
}

impl PendingHandshake {
    pub(super) fn begin(addr: SocketAddr) -> Self {
        Self {
            addr: Some(addr),
            begun: Instant::now(),
        }
    }

    pub(super) fn finish(mut self) {
        self.addr = None;
    }
}

impl Drop for PendingHandshake {
    fn drop(&mut self) {
        if let Some(addr) = self.addr.filter(|_| self.begun.elapsed() >= STALLED_AFTER) {
            record_stall(addr);
        }
    }
}

/// Returns whether new connections to the address now have smaller segments than before.
pub(crate) fn record_stall(addr: SocketAddr) -> bool {
    let mut stalled = stalled();
    stalled.retain(|_, at| at.elapsed() < SMALL_FOR);
    stalled.insert(addr, Instant::now()).is_none()
}

fn segment_max(addr: SocketAddr) -> u32 {
    if stalled()
        .get(&addr)
        .is_some_and(|at| at.elapsed() < SMALL_FOR)
    {
        SMALL_SEGMENT_MAX
    } else {
        SEGMENT_MAX
    }
}

fn stalled() -> MutexGuard<'static, BTreeMap<SocketAddr, Instant>> {
    // No change can leave the map invalid.
    STALLED.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) async fn connect(addr: SocketAddr) -> io::Result<TcpStream> {
    let socket = match addr {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    limit_segments(&SockRef::from(&socket), segment_max(addr));
    socket.connect(addr).await
}

/// Must be called before the socket connects or listens.
#[cfg(unix)]
pub(crate) fn limit_segments(socket: &socket2::Socket, segment_max: u32) {
    if let Err(error) = socket.set_tcp_mss(segment_max) {
        tracing::debug!(%error, "cannot limit the size of TCP segments");
    }
}

/// Windows has no such option. Its TCP detects paths that drop large packets by itself, and obeys the size that a peer announces.
#[cfg(not(unix))]
pub(crate) fn limit_segments(_: &socket2::Socket, _segment_max: u32) {}
