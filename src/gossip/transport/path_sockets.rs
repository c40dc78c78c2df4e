//! The further UDP sockets of a node with [tunnels](crate::core::paths): one for each port of a pair, and one inside the tunnels if
//! the socket of gossip does not have that address.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    io,
    net::{Ipv6Addr, SocketAddr},
    sync::Arc,
};

use bytes::Bytes;
use socket2::{SockRef, Type};
use tokio::{net::UdpSocket, sync::mpsc, task::JoinSet};

use crate::{
    core::{node::PortTransmit, wire::FOUNDED_DATAGRAM_MAX},
    sockets::{bind_udp, open},
};

/// Limit of datagrams that wait for the event loop. Further ones stay in their sockets.
const RECEIVED_MAX: usize = 256;
/// The hop limit of all packets but those that open a NAT.
const HOPS: u8 = 64;

/// A datagram from one of these sockets.
pub(super) struct PathDatagram {
    /// The port of a pair; `None` inside the tunnels.
    pub(super) port: Option<u16>,
    pub(super) source: SocketAddr,
    pub(super) bytes: Bytes,
}

/// A socket, and the task that reads it until this is dropped.
struct ReadSocket {
    socket: Arc<UdpSocket>,
    _reader: JoinSet<()>,
}

pub(super) struct PathSockets {
    ports: BTreeMap<u16, ReadSocket>,
    /// The address inside the tunnels, if it needs a socket.
    tunnel_address: Option<SocketAddr>,
    tunnel: Option<ReadSocket>,
    sender: mpsc::Sender<PathDatagram>,
    received: mpsc::Receiver<PathDatagram>,
}

impl PathSockets {
    pub(super) fn new(tunnel_address: Option<SocketAddr>) -> Self {
        let (sender, received) = mpsc::channel(RECEIVED_MAX);
        Self {
            ports: BTreeMap::new(),
            tunnel_address,
            tunnel: None,
            sender,
            received,
        }
    }

    /// Opens and closes sockets. Returns the ports that cannot be opened.
    pub(super) fn update(&mut self, ports: &BTreeSet<u16>, has_tunnels: bool) -> Vec<u16> {
        match self.tunnel_address.filter(|_| has_tunnels) {
            Some(address) if self.tunnel.is_none() => match bind_udp(address) {
                Ok(socket) => self.tunnel = Some(read(socket, None, self.sender.clone())),
                Err(error) => {
                    tracing::warn!(%address, %error, "cannot open the socket of gossip inside the tunnels");
                }
            },
            Some(_) => {}
            None => self.tunnel = None,
        }
        self.ports.retain(|port, _| ports.contains(port));
        let mut in_use = Vec::new();
        for &port in ports {
            let Entry::Vacant(entry) = self.ports.entry(port) else {
                continue;
            };
            let socket = open((Ipv6Addr::UNSPECIFIED, port).into(), Type::DGRAM);
            match socket.and_then(|socket| UdpSocket::from_std(socket.into())) {
                Ok(socket) => drop(entry.insert(read(socket, Some(port), self.sender.clone()))),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => in_use.push(port),
                Err(error) => tracing::warn!(port, %error, "cannot open the socket of a path"),
            }
        }
        in_use
    }

    /// Returns the socket inside the tunnels, unless that of gossip serves them.
    pub(super) fn tunnel(&self) -> Option<&UdpSocket> {
        self.tunnel.as_ref().map(|tunnel| &*tunnel.socket)
    }

    /// Sends a datagram without waiting.
    pub(super) fn send(&self, outgoing: &PortTransmit) -> io::Result<()> {
        let port = self.ports.get(&outgoing.port);
        let socket = SockRef::from(&*port.ok_or(io::ErrorKind::NotFound)?.socket);
        let to = outgoing.transmit.to;
        let hops = outgoing.hops.unwrap_or(HOPS).into();
        match to {
            SocketAddr::V4(_) => socket.set_ttl_v4(hops)?,
            SocketAddr::V6(_) => socket.set_unicast_hops_v6(hops)?,
        }
        let sent = socket.send_to(&outgoing.transmit.datagram, &to.into());
        sent.map(drop)
    }

    /// Waits for a datagram.
    pub(super) async fn next(&mut self) -> Option<PathDatagram> {
        self.received.recv().await
    }

    /// Returns a datagram that has arrived.
    pub(super) fn try_next(&mut self) -> Option<PathDatagram> {
        self.received.try_recv().ok()
    }
}

/// Returns an address without the IPv6 form that a dual-stack socket gives to IPv4.
pub(super) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

fn read(socket: UdpSocket, port: Option<u16>, sender: mpsc::Sender<PathDatagram>) -> ReadSocket {
    let socket = Arc::new(socket);
    let read = socket.clone();
    let mut reader = JoinSet::new();
    reader.spawn(async move {
        // One byte more than the longest valid datagram, to detect longer ones.
        let mut buffer = vec![0; FOUNDED_DATAGRAM_MAX + 1];
        loop {
            // An error reports the fate of an earlier datagram.
            let Ok((length, source)) = read.recv_from(&mut buffer).await else {
                continue;
            };
            let datagram = PathDatagram {
                port,
                source: canonical(source),
                bytes: Bytes::copy_from_slice(&buffer[..length]),
            };
            if sender.send(datagram).await.is_err() {
                return;
            }
        }
    });
    ReadSocket {
        socket,
        _reader: reader,
    }
}
