//! Sends the echoes of [stale entries](weft_core::stale) through the tunnels, and collects their replies.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    io,
    net::{IpAddr, UdpSocket},
    sync::Arc,
    time::Duration,
};

use tokio::time::Instant;
use weft_core::{
    model::NetworkId,
    stale::{Echo, EchoReply},
};
use weft_dataplane::{EchoListener, ProbePath, echo_packet};

use super::Overlay;

/// Time without a reply after which a listener is closed. It is not needed, or its tunnel was replaced.
const IDLE_MAX: Duration = Duration::from_secs(1);

/// The echoes of one node.
pub struct EchoSender {
    overlay: Arc<Overlay>,
    /// Each with the time of its last reply.
    listeners: BTreeMap<NetworkId, (EchoListener, Instant)>,
    /// By their address. With a constant port, the echoes to a host need one entry of connection tracking.
    sockets: BTreeMap<IpAddr, UdpSocket>,
}

impl EchoSender {
    /// Creates a sender, which uses no resources until its first echo.
    pub fn new(overlay: Arc<Overlay>) -> Self {
        Self {
            overlay,
            listeners: BTreeMap::new(),
            sockets: BTreeMap::new(),
        }
    }

    /// Sends echoes. One that cannot be sent counts as lost.
    pub async fn send(&mut self, echoes: &[Echo]) {
        for echo in echoes {
            if let Err(error) = self.send_one(echo).await {
                tracing::trace!(network = %echo.network, %error, "echo not sent, counted as lost");
            }
        }
    }

    /// Returns the replies that have arrived since the last call.
    pub fn take_replies(&mut self) -> Vec<EchoReply> {
        let mut all = Vec::new();
        self.listeners.retain(|_, (listener, used)| {
            let replies = listener.take_replies();
            if !replies.is_empty() {
                *used = Instant::now();
            }
            all.extend(replies);
            used.elapsed() < IDLE_MAX
        });
        all
    }

    async fn send_one(&mut self, echo: &Echo) -> io::Result<()> {
        let path = self.path(echo).ok_or(io::ErrorKind::NetworkUnreachable)?;
        if let Entry::Vacant(entry) = self.listeners.entry(echo.network) {
            let listener = self.overlay.dataplane.echo_listener(echo.network).await?;
            entry.insert((listener, Instant::now()));
        }
        let socket = match self.sockets.entry(path.source) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let socket = UdpSocket::bind((path.source, 0))?;
                socket.set_nonblocking(true)?;
                entry.insert(socket)
            }
        };
        let packet = echo_packet(path.vni, echo).ok_or(io::ErrorKind::AddrNotAvailable)?;
        socket.send_to(&packet, (path.vtep.0, path.port)).map(drop)
    }

    fn path(&self, echo: &Echo) -> Option<ProbePath> {
        let network = self.overlay.network(echo.network).ok()?;
        let (mut subnets, own) = (network.record.subnets.iter(), echo.from.address.0.addr());
        let vni = subnets.find(|subnet| subnet.prefix.0.contains(&own))?.vni?;
        let path = network.tunnels()?.path_to_member(echo.to.vtep)?;
        Some(ProbePath { vni, ..path })
    }
}
