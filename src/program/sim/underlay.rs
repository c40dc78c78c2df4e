//! The routers and the kernels together: whether a packet or a connection arrives.

use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;
use weft_core::{
    model::{Instant, NodeId, Vtep},
    overlay::wireguard_node,
};

use super::{
    link::Links,
    nat::{NatRouters, RoutedPacket},
    topology::NatTopology,
    tunnels::{GOSSIP_PORT, HostKernel, KernelVerdict, OutgoingPacket, PacketBody},
    world::machine_of,
};

#[derive(Clone, Debug)]
pub(super) struct NatUnderlay {
    pub(super) topology: NatTopology,
    pub(super) routers: NatRouters,
    pub(super) kernels: Vec<HostKernel>,
}

impl NatUnderlay {
    /// Returns the packet for a datagram from the socket of gossip.
    pub(super) fn packet(
        &self,
        from: NodeId,
        to: SocketAddr,
        datagram: Bytes,
    ) -> Option<OutgoingPacket> {
        match wireguard_node(Vtep(to.ip())) {
            Some(node) => self.kernels[machine_of(from)].encrypt(from, node, datagram),
            None => Some(OutgoingPacket {
                port: GOSSIP_PORT,
                to,
                hops: None,
                body: PacketBody::Plain(datagram),
            }),
        }
    }

    /// Returns where a packet arrives.
    pub(super) fn route(
        &mut self,
        now: Instant,
        links: &Links,
        from: usize,
        packet: &OutgoingPacket,
    ) -> Option<RoutedPacket> {
        let routed = (self.routers).route(now, from, packet.port, packet.to, packet.hops)?;
        let is_open = links.is_open_for_datagrams(from, routed.to);
        (is_open && self.has_link(from, routed.to)).then_some(routed)
    }

    /// Returns the machine that accepts a new TCP connection outside the tunnels, and the source that it sees.
    pub(super) fn connect(
        &self,
        links: &Links,
        from: usize,
        to: IpAddr,
    ) -> Option<(usize, IpAddr)> {
        let (to, source) = self.routers.connect(from, to)?;
        let is_open = |from, to| links.is_open(from, to) && self.has_link(from, to);
        (is_open(from, to) && is_open(to, from)).then_some((to, source))
    }

    /// Sends a packet through a tunnel and a reply back, without delay or loss. Returns whether both arrive.
    pub(super) fn round_trip(
        &mut self,
        now: Instant,
        links: &Links,
        from: NodeId,
        to: NodeId,
    ) -> bool {
        self.pass_tunnel(now, links, from, to).is_some()
            && self.pass_tunnel(now, links, to, from).is_some()
    }

    fn pass_tunnel(&mut self, now: Instant, links: &Links, from: NodeId, to: NodeId) -> Option<()> {
        let mut at = machine_of(from);
        let mut packet = self.kernels[at].encrypt(from, to, Bytes::new())?;
        // The way to a relay, and from it.
        for _ in 0..2 {
            let routed = self.route(now, links, at, &packet)?;
            at = routed.to;
            match self.kernels[at].receive(routed.port, routed.source, &packet.body) {
                KernelVerdict::Forward(next) => {
                    packet.port = GOSSIP_PORT;
                    packet.to = next;
                }
                KernelVerdict::Decrypted(_) => return Some(()),
                KernelVerdict::Socket(_) | KernelVerdict::Drop => break,
            }
        }
        None
    }

    fn has_link(&self, from: usize, to: usize) -> bool {
        self.topology.has_link(from, to) && self.kernels[from].is_on && self.kernels[to].is_on
    }
}
