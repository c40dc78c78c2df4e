//! Causes in the interface, the routes and the neighbours of a namespace.

use std::net::IpAddr;

use super::{Cause, CauseKind, PlaceFacts, PlaceKind};
use crate::{
    diagnosis::{Check, quote},
    model::{Mac, Name},
};

/// The interface that Weft has given an endpoint.
#[derive(Clone, Debug)]
pub struct ExpectedInterface {
    pub network: Name,
    pub endpoint: Name,
    pub mac: Mac,
    pub addresses: Vec<IpAddr>,
    /// The MAC address of the other end of the probe, if it is an endpoint in the same subnet.
    pub peer_mac: Option<Mac>,
}

/// An interface as the kernel reports it.
#[derive(Clone, Debug)]
pub struct ContainerInterface {
    pub name: String,
    pub is_up: bool,
    pub has_carrier: bool,
    pub uses_arp: bool,
    pub mac: Option<Mac>,
    pub addresses: Vec<IpAddr>,
}

/// The route to the other end of a probe.
#[derive(Clone, Debug)]
pub struct RouteFacts {
    pub destination: IpAddr,
    /// Its interface; `None` without a route.
    pub interface: Option<ContainerInterface>,
    /// Whether a route or a routing rule rejects the packets.
    pub is_rejected: bool,
    /// The router, or else the destination.
    pub next_hop: IpAddr,
    pub neighbour: NextHop,
}

/// The neighbour entry of the next hop.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NextHop {
    /// It is resolved, or not needed.
    Usual,
    Unresolved,
    Permanent(Mac),
}

impl ExpectedInterface {
    /// Describes how an interface differs; `None` if it does not.
    pub fn difference(&self, actual: Option<&ContainerInterface>, place: &str) -> Option<String> {
        let Some(actual) = actual else {
            return Some(format!("{place} has lost its interface"));
        };
        let mut addresses = self.addresses.iter();
        let state = if !actual.is_up {
            "is down".to_owned()
        } else if let Some(missing) = addresses.find(|own| !actual.addresses.contains(own)) {
            format!("does not have its address {missing}")
        } else if actual.mac != Some(self.mac) {
            format!("does not have its MAC address {}", self.mac)
        } else if !actual.uses_arp {
            "has ARP turned off".to_owned()
        } else {
            return None;
        };
        Some(format!("interface {} of {place} {state}", actual.name))
    }

    /// Returns the command that configures the interface again.
    fn repair(&self) -> String {
        let [network, endpoint] = [&self.network, &self.endpoint].map(|name| quote(name.as_str()));
        format!("weft endpoint repair {network} {endpoint}")
    }
}

impl PlaceFacts {
    pub(super) fn interface_cause(&self) -> Option<Cause> {
        let text = if let PlaceKind::Container(expected, actual) = &self.kind {
            let text = expected.difference(actual.as_ref(), &self.name)?;
            let cause = self.cause(CauseKind::Interface, Check::Dataplane, text);
            return Some(cause.fixed_by(actual.as_ref().map(|_| expected.repair())));
        } else {
            let interface = self.route.as_ref()?.interface.as_ref()?;
            let name = &interface.name;
            (!interface.has_carrier).then(|| format!("{name} of {} has no carrier", self.name))?
        };
        Some(self.cause(CauseKind::Interface, Check::Address, text))
    }

    pub(super) fn route_cause(&self) -> Option<Cause> {
        let route = self.route.as_ref()?;
        let RouteFacts { destination, .. } = route;
        let place = &self.name;
        let cause = |text| self.cause(CauseKind::Route, Check::Routes, text);
        let container = match &self.kind {
            PlaceKind::Container(expected, actual) => actual.as_ref().map(|own| (expected, own)),
            PlaceKind::Host(_) | PlaceKind::Network => None,
        };
        let Some(used) = &route.interface else {
            let text = format!("{place} has no route to {destination}");
            if route.is_rejected {
                return Some(cause(format!(
                    "{text}: a route or a routing rule rejects it"
                )));
            }
            return Some(cause(text).fixed_by(container.map(|(expected, _)| expected.repair())));
        };
        let through = format!("{place} routes {destination} through {}", used.name);
        match container {
            Some((expected, _)) if expected.addresses.contains(destination) => None,
            Some((_, own)) if own.name != used.name => {
                Some(cause(format!("{through} instead of {}", own.name)))
            }
            Some(_) | None => {
                (used.name == "lo" && !destination.is_loopback()).then(|| cause(through))
            }
        }
    }

    pub(super) fn neighbour_cause(&self) -> Option<Cause> {
        let route = self.route.as_ref()?;
        let interface = route.interface.as_ref()?;
        let RouteFacts { next_hop, .. } = route;
        let place = &self.name;
        let mac = match route.neighbour {
            _ if !interface.uses_arp && interface.mac.is_some() => {
                let text = format!("{} of {place} has ARP turned off", interface.name);
                return Some(self.cause(CauseKind::Setting, Check::Dataplane, text));
            }
            NextHop::Usual => return None,
            NextHop::Unresolved => {
                let request = if next_hop.is_ipv4() {
                    "ARP requests"
                } else {
                    "neighbour solicitations (ARP for IPv6)"
                };
                let text = format!("{place} gets no answer to {request} for {next_hop}");
                return Some(self.cause(CauseKind::Neighbour, Check::Dataplane, text));
            }
            NextHop::Permanent(mac) => mac,
        };
        let text = format!("{place} has a permanent neighbour entry for {next_hop}, with {mac}");
        let right = match &self.kind {
            PlaceKind::Container(expected, _) if *next_hop == route.destination => {
                expected.peer_mac
            }
            PlaceKind::Container(..) | PlaceKind::Host(_) | PlaceKind::Network => None,
        };
        let Some(right) = right else {
            // The entry may be correct, and it cannot affect packets that do not arrive here.
            let is_reached = self.passages.is_err() || self.own_passages().next().is_some();
            return is_reached.then(|| self.cause(CauseKind::Neighbour, Check::Routes, text));
        };
        let removal = format!("ip neighbour del {next_hop} dev {}", quote(&interface.name));
        let cause = self.cause(
            CauseKind::Route,
            Check::Routes,
            format!("{text} instead of {right}"),
        );
        (mac != right).then(|| cause.fixed_by(self.enter(&removal)))
    }
}
