//! Where the machines are: on the Internet, or behind routers with NAT.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

/// How a router chooses the public port of a flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PortChoice {
    /// It keeps the local port if that is free, as Linux does.
    Kept,
    /// It chooses a random port for each flow.
    Random,
}

/// The routers, the machines behind them, and the links that never work. Other machines are on the Internet.
#[derive(Clone, Default, Debug)]
pub struct NatTopology {
    /// For each router, the one in front of it, and its ports.
    pub(super) routers: Vec<(Option<usize>, PortChoice)>,
    sites: BTreeMap<usize, usize>,
    pub(super) addresses: BTreeMap<usize, IpAddr>,
    missing: BTreeSet<(usize, usize)>,
    without_relay: BTreeSet<usize>,
}

impl NatTopology {
    /// Adds a router on the Internet, or behind the router `outer`. Returns its number.
    pub fn add_router(&mut self, outer: Option<usize>, ports: PortChoice) -> usize {
        self.routers.push((outer, ports));
        self.routers.len() - 1
    }

    /// Puts a machine behind a router.
    pub fn place(&mut self, at: usize, router: usize) {
        self.sites.insert(at, router);
    }

    /// Replaces the address of a machine that has not started yet. Machines behind different routers may have the same one.
    pub fn set_address(&mut self, at: usize, address: IpAddr) {
        self.addresses.insert(at, address);
    }

    /// Drops all packets from one machine to another, also after [`Links::heal`](super::Links::heal).
    pub fn remove_link(&mut self, from: usize, to: usize) {
        self.missing.insert((from, to));
    }

    /// Prevents a machine from relaying.
    pub fn disable_relay(&mut self, at: usize) {
        self.without_relay.insert(at);
    }

    /// Returns the number of routers.
    pub fn routers(&self) -> usize {
        self.routers.len()
    }

    /// Returns the router next to a machine.
    pub fn router_of(&self, at: usize) -> Option<usize> {
        self.sites.get(&at).copied()
    }

    /// Returns whether a machine relays.
    pub fn relays(&self, at: usize) -> bool {
        !self.without_relay.contains(&at)
    }

    pub(super) fn has_link(&self, from: usize, to: usize) -> bool {
        !self.missing.contains(&(from, to))
    }
}
