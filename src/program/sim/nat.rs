//! Routers with NAT, which behave like Linux with a masquerade rule: they filter by address and port, and do not hairpin.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use weft_core::model::Instant;

use super::{
    topology::{NatTopology, PortChoice},
    trace::Trace,
};

/// Time without a packet after which a router removes a mapping.
const MAPPING_FOR: Duration = Duration::from_secs(30);
/// The outer addresses of the routers follow this one.
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(100, 64, 0, 0);
const FIRST_PORT: u16 = 1_024;

/// A flow through a router.
#[derive(Clone, Copy, Debug)]
struct NatMapping {
    /// `None` for a flow that has begun outside, and ends at the router. It only occupies the port.
    inside: Option<SocketAddr>,
    port: u16,
    remote: SocketAddr,
    expires: Instant,
}

#[derive(Clone, Debug)]
struct NatRouter {
    outer: Option<usize>,
    ports: PortChoice,
    address: IpAddr,
    mappings: Vec<NatMapping>,
    /// The source of random ports.
    entropy: Trace,
}

impl NatRouter {
    /// Returns the new source of a packet that leaves.
    fn translate_source(&mut self, now: Instant, inside: SocketAddr, to: SocketAddr) -> SocketAddr {
        let known = self.refresh(now, |flow| flow.inside == Some(inside) && flow.remote == to);
        if let Some(known) = known {
            return SocketAddr::new(self.address, known.port);
        }
        let mut port = match self.ports {
            PortChoice::Kept => inside.port(),
            PortChoice::Random => self.draw_port(),
        };
        while (self.mappings.iter()).any(|flow| flow.port == port && flow.remote == to) {
            port = self.draw_port();
        }
        self.add(now, Some(inside), port, to);
        SocketAddr::new(self.address, port)
    }

    /// Returns the new destination of a packet that arrives.
    fn translate_destination(
        &mut self,
        now: Instant,
        source: SocketAddr,
        port: u16,
    ) -> Option<SocketAddr> {
        let known = self.refresh(now, |flow| flow.port == port && flow.remote == source);
        if known.is_none() {
            self.add(now, None, port, source);
        }
        known?.inside
    }

    fn refresh(
        &mut self,
        now: Instant,
        is_flow: impl Fn(&NatMapping) -> bool,
    ) -> Option<NatMapping> {
        self.mappings.retain(|flow| now < flow.expires);
        let flow = self.mappings.iter_mut().find(|flow| is_flow(flow))?;
        flow.expires = now + MAPPING_FOR;
        Some(*flow)
    }

    fn add(&mut self, now: Instant, inside: Option<SocketAddr>, port: u16, remote: SocketAddr) {
        self.mappings.push(NatMapping {
            inside,
            port,
            remote,
            expires: now + MAPPING_FOR,
        });
    }

    fn draw_port(&mut self) -> u16 {
        self.entropy.note_number(1);
        FIRST_PORT + (self.entropy.value() % u64::from(u16::MAX - FIRST_PORT)) as u16
    }
}

/// A packet at its receiver.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct RoutedPacket {
    pub(super) to: usize,
    pub(super) port: u16,
    pub(super) source: SocketAddr,
}

/// The network between the machines.
#[derive(Clone, Debug)]
pub(super) struct NatRouters {
    routers: Vec<NatRouter>,
    /// The router and the address of each machine, and the reverse.
    places: Vec<(Option<usize>, IpAddr)>,
    machines: BTreeMap<(Option<usize>, IpAddr), usize>,
    last_address: Ipv4Addr,
}

impl NatRouters {
    pub(super) fn new(topology: &NatTopology, addresses: &[IpAddr], seed: u64) -> Self {
        let places = addresses.iter().enumerate();
        let places: Vec<_> = places
            .map(|(at, address)| (topology.router_of(at), *address))
            .collect();
        let mut network = Self {
            routers: Vec::new(),
            machines: places.iter().copied().zip(0..).collect(),
            places,
            last_address: FIRST_ADDRESS,
        };
        for (number, &(outer, ports)) in (0..).zip(&topology.routers) {
            let mut entropy = Trace::default();
            entropy.note_number(seed ^ number);
            let address = network.new_address();
            network.routers.push(NatRouter {
                outer,
                ports,
                address,
                mappings: Vec::new(),
                entropy,
            });
        }
        network
    }

    pub(super) fn address(&self, at: usize) -> IpAddr {
        self.places[at].1
    }

    pub(super) fn flush(&mut self, router: usize) {
        self.routers[router].mappings.clear();
    }

    pub(super) fn change_address(&mut self, router: usize) {
        self.flush(router);
        self.routers[router].address = self.new_address();
    }

    /// Passes a UDP packet through the routers. One with a hop limit expires at the latest on the Internet.
    pub(super) fn route(
        &mut self,
        now: Instant,
        from: usize,
        port: u16,
        mut to: SocketAddr,
        mut hops: Option<u8>,
    ) -> Option<RoutedPacket> {
        let (mut site, address) = self.places[from];
        let mut source = SocketAddr::new(address, port);
        while !self.machines.contains_key(&(site, to.ip())) && self.find(site, to.ip()).is_none() {
            let router = &mut self.routers[site?];
            hops = hops.map(|hops| hops.saturating_sub(1));
            if hops == Some(0) || router.address == to.ip() {
                return None;
            }
            source = router.translate_source(now, source, to);
            site = router.outer;
        }
        if hops.is_some() {
            return None;
        }
        while let Some(router) = self.find(site, to.ip()) {
            to = self.routers[router].translate_destination(now, source, to.port())?;
            site = Some(router);
        }
        Some(RoutedPacket {
            to: *self.machines.get(&(site, to.ip()))?,
            port: to.port(),
            source,
        })
    }

    /// Returns the machine at which a new TCP connection arrives, and the source that it sees.
    pub(super) fn connect(&self, from: usize, to: IpAddr) -> Option<(usize, IpAddr)> {
        let (mut site, mut source) = self.places[from];
        loop {
            if let Some(machine) = self.machines.get(&(site, to)) {
                return Some((*machine, source));
            }
            let router = &self.routers[site?];
            source = router.address;
            site = router.outer;
        }
    }

    fn find(&self, site: Option<usize>, address: IpAddr) -> Option<usize> {
        let mut routers = self.routers.iter();
        routers.position(|router| router.outer == site && router.address == address)
    }

    fn new_address(&mut self) -> IpAddr {
        self.last_address = Ipv4Addr::from_bits(self.last_address.to_bits() + 1);
        self.last_address.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 0)), 7);

    #[test]
    fn only_replies_pass_until_the_mapping_expires() {
        let mut network = network();
        let start = Instant::default();

        let public = network.route(start, 1, 5, SERVER, None).unwrap().source;

        assert_eq!(public.port(), 5);
        assert_eq!(network.route(start, 0, 7, public, None).unwrap().to, 1);
        assert_eq!(network.route(start, 0, 8, public, None), None);
        assert_eq!(network.route(start + MAPPING_FOR, 0, 7, public, None), None);
    }

    #[test]
    fn early_packet_from_outside_occupies_the_port() {
        let mut network = network();
        let now = Instant::default();
        let public = SocketAddr::new(network.routers[0].address, 5);

        network.route(now, 0, 7, public, None);

        let sent = network.route(now, 1, 5, SERVER, None).unwrap();
        assert_ne!(sent.source, public);
    }

    #[test]
    fn hop_limit_opens_only_the_routers_that_it_passes() {
        for (hops, is_open) in [(2, false), (3, true)] {
            let mut network = network();
            let now = Instant::default();
            let public = SocketAddr::new(network.routers[0].address, 5);

            assert_eq!(network.route(now, 1, 5, SERVER, Some(hops)), None);

            assert_eq!(network.route(now, 0, 7, public, None).is_some(), is_open);
        }
    }

    /// Returns a public machine, and one behind two routers.
    fn network() -> NatRouters {
        let mut topology = NatTopology::default();
        let outer = topology.add_router(None, PortChoice::Kept);
        let inner = topology.add_router(Some(outer), PortChoice::Kept);
        topology.place(1, inner);
        NatRouters::new(&topology, &[SERVER.ip(), [10, 0, 0, 1].into()], 1)
    }
}
