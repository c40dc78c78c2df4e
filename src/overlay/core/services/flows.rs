//! Decides from the current entries alone whether a tracked connection leads to the backend that it should.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::BalancerEntry;
use crate::model::{Family, Port, PortProtocol};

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
    /// The port that answers.
    pub server_port: u16,
}

/// The servers that the connections to each service may have.
#[derive(Debug, Default)]
pub struct FlowTargets {
    /// The ready backends by the address of their service.
    ready: BTreeMap<IpAddr, BTreeSet<IpAddr>>,
    /// All backends, ready or not.
    backends: BTreeSet<IpAddr>,
    all_ports: BTreeSet<IpAddr>,
    /// The target of each port of a service.
    ports: BTreeMap<(IpAddr, Port), u16>,
    /// The service and the target of each published port.
    published: BTreeMap<(Family, Port), (IpAddr, u16)>,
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
                    targets
                        .ports
                        .insert((service, mapping.port), mapping.target);
                }
                BalancerEntry::Published(service, mapping) => {
                    let key = (Family::of(service), mapping.port);
                    targets.published.insert(key, (service, mapping.target));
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

    /// Returns whether a connection should select a backend again. UDP flows leave a backend that is not ready, and a former target
    /// port. TCP connections leave only a removed backend.
    pub fn is_outdated(&self, flow: &Flow) -> bool {
        let Some((service, target)) = self.target_of(flow) else {
            // Only services translate destinations, so its service or its port was removed.
            return flow.is_translated();
        };
        let none = BTreeSet::new();
        let ready = self.ready.get(&service).unwrap_or(&none);
        // Without a backend, the service's own address refuses the connection.
        let is_refused = flow.server == service;
        match flow.protocol {
            PortProtocol::Udp if is_refused => !ready.is_empty(),
            PortProtocol::Udp => !ready.contains(&flow.server) || flow.server_port != target,
            PortProtocol::Tcp => !is_refused && !self.backends.contains(&flow.server),
        }
    }

    /// Returns the address of the service that accepts a connection, and the port of its backends.
    fn target_of(&self, flow: &Flow) -> Option<(IpAddr, u16)> {
        let address = flow.destination;
        let port = Port {
            protocol: flow.protocol,
            number: flow.port,
        };
        if self.all_ports.contains(&address) {
            return Some((address, port.number));
        }
        if self.ready.contains_key(&address) {
            return Some((address, *self.ports.get(&(address, port))?));
        }
        // Release 0.3.0 has translated the connections of published ports, and they continue after an upgrade.
        let published = self.published.get(&(Family::of(address), port));
        published.copied().filter(|_| flow.is_translated())
    }
}

impl Flow {
    fn is_translated(&self) -> bool {
        self.server != self.destination
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_flows_that_the_entries_would_send_elsewhere_are_outdated() {
        let [web, empty, ready, drained, removed, host, former] =
            [1, 2, 3, 4, 5, 6, 7].map(|last| IpAddr::from([10, 0, 0, last]));
        let targets = FlowTargets::new(&BTreeSet::from([
            BalancerEntry::Service(web),
            BalancerEntry::Port(web, "53/udp".parse().unwrap()),
            BalancerEntry::Port(web, "53".parse().unwrap()),
            BalancerEntry::Port(web, "55/udp".parse().unwrap()),
            BalancerEntry::Published(web, "5353:53/udp".parse().unwrap()),
            BalancerEntry::Published(web, "5355:55/udp".parse().unwrap()),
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
            (former, udp, 53, ready, true),
            (web, udp, 54, ready, true),
            (web, udp, 55, ready, true),
            (host, udp, 5355, ready, true),
            (host, udp, 5354, ready, true),
        ] {
            let flow = Flow {
                destination,
                protocol,
                port,
                server,
                server_port: 53,
            };
            assert_eq!(targets.is_outdated(&flow), is_outdated, "{flow:?}");
        }
    }
}
