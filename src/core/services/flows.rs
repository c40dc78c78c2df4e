//! Decides from the current entries alone whether a tracked connection leads to the backend that it should.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::BalancerEntry;
use crate::model::{Family, PortProtocol};

/// A connection that the kernel tracks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Flow {
    /// The address that the client uses.
    pub destination: IpAddr,
    /// The protocol.
    pub protocol: PortProtocol,
    /// The port that the client uses.
    pub port: u16,
    /// The address that answers, after the translation.
    pub server: IpAddr,
}

/// The servers that the connections to each service may have.
#[derive(Debug, Default)]
pub struct FlowTargets {
    /// The ready backends by the address of their service.
    ready: BTreeMap<IpAddr, BTreeSet<IpAddr>>,
    /// All backends, ready or not.
    backends: BTreeSet<IpAddr>,
    all_ports: BTreeSet<IpAddr>,
    ports: BTreeSet<(IpAddr, PortProtocol, u16)>,
    published: BTreeMap<(Family, PortProtocol, u16), IpAddr>,
}

impl FlowTargets {
    /// Reads the entries of a network.
    pub fn new(entries: &BTreeSet<BalancerEntry>) -> Self {
        let mut targets = Self::default();
        for entry in entries {
            match *entry {
                BalancerEntry::Service(service) => {
                    targets.ready.entry(service).or_default();
                }
                BalancerEntry::AllPorts(service) => {
                    targets.all_ports.insert(service);
                }
                BalancerEntry::Port(service, mapping) => {
                    let port = mapping.port;
                    targets.ports.insert((service, port.protocol, port.number));
                }
                BalancerEntry::Published(service, mapping) => {
                    let key = (
                        Family::of(service),
                        mapping.port.protocol,
                        mapping.port.number,
                    );
                    targets.published.insert(key, service);
                }
                BalancerEntry::Slot {
                    service, backend, ..
                } => {
                    targets.ready.entry(service).or_default().insert(backend);
                }
                BalancerEntry::Backend(backend) => {
                    targets.backends.insert(backend);
                }
                BalancerEntry::Host(..) => {}
            }
        }
        targets
    }

    /// Returns whether a connection should select a backend again. UDP flows leave a backend that is not ready, TCP connections only
    /// a removed one.
    pub fn is_outdated(&self, flow: &Flow) -> bool {
        let Some((service, ready)) = self.service_of(flow) else {
            return false;
        };
        // Without a backend, the service's own address refuses the connection.
        let is_refused = flow.server == *service;
        match flow.protocol {
            PortProtocol::Udp if is_refused => !ready.is_empty(),
            PortProtocol::Udp => !ready.contains(&flow.server),
            PortProtocol::Tcp => !is_refused && !self.backends.contains(&flow.server),
        }
    }

    /// Returns the address and the ready backends of the service that accepts a connection.
    fn service_of(&self, flow: &Flow) -> Option<(&IpAddr, &BTreeSet<IpAddr>)> {
        let is_translated = flow.server != flow.destination;
        if let Some(found) = self.ready.get_key_value(&flow.destination) {
            let port = (flow.destination, flow.protocol, flow.port);
            let is_open = self.all_ports.contains(&flow.destination) || self.ports.contains(&port);
            return (is_open || is_translated).then_some(found);
        }
        // The node of the backend also tracks the connection of a published port, but does not translate it.
        let port = (Family::of(flow.destination), flow.protocol, flow.port);
        let service = self.published.get(&port).filter(|_| is_translated)?;
        self.ready.get_key_value(service)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_flows_that_the_entries_would_send_elsewhere_are_outdated() {
        let [web, empty, ready, drained, removed, host] =
            [1, 2, 3, 4, 5, 6].map(|last| IpAddr::from([10, 0, 0, last]));
        let targets = FlowTargets::new(&BTreeSet::from([
            BalancerEntry::Service(web),
            BalancerEntry::Port(web, "53/udp".parse().unwrap()),
            BalancerEntry::Port(web, "53".parse().unwrap()),
            BalancerEntry::Published(web, "5353:53/udp".parse().unwrap()),
            BalancerEntry::Slot {
                service: web,
                number: 0,
                backend: ready,
            },
            BalancerEntry::Backend(ready),
            BalancerEntry::Backend(drained),
            BalancerEntry::Service(empty),
            BalancerEntry::AllPorts(empty),
        ]));
        let [tcp, udp] = [PortProtocol::Tcp, PortProtocol::Udp];

        for (destination, protocol, port, server, is_outdated) in [
            (web, udp, 53, ready, false),
            (web, udp, 53, drained, true),
            (web, udp, 53, web, true),
            (web, udp, 54, web, false),
            (web, tcp, 53, drained, false),
            (web, tcp, 53, removed, true),
            (empty, udp, 53, empty, false),
            (empty, udp, 53, removed, true),
            (host, udp, 5353, ready, false),
            (host, udp, 5353, drained, true),
            (drained, udp, 5353, drained, false),
        ] {
            let flow = Flow {
                destination,
                protocol,
                port,
                server,
            };
            assert_eq!(targets.is_outdated(&flow), is_outdated, "{flow:?}");
        }
    }
}
