//! Divides the descriptors of the process among TCP connections, which need two each, and UDP flows, which need one.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, btree_map::Entry},
    io,
    net::{IpAddr, Ipv6Addr},
};

use nix::sys::resource::{Resource, getrlimit};

/// Maximum number of TCP connections. Further ones are reset.
const CONNECTIONS_MAX: usize = 262_144;
/// Maximum number of UDP flows. A further one evicts the flow that has been idle for the longest time.
const FLOWS_MAX: usize = 32_768;
/// Descriptors for the process itself, and for evicted flows until their tasks have ended.
const OWN_DESCRIPTORS: usize = 128;
/// One in so many descriptors stays for UDP flows, and one in so many connections for clients with at most [`FEW`].
const RESERVED_SHARE: usize = 32;
const FEW: usize = 8;

pub(super) struct Capacity {
    descriptors: usize,
    /// The number of the sockets of ports, which need two descriptors each.
    sockets: Cell<usize>,
    connections: Cell<usize>,
    by_client: RefCell<BTreeMap<IpAddr, usize>>,
}

impl Capacity {
    pub(super) fn of_process() -> io::Result<Self> {
        let (limit, _) = getrlimit(Resource::RLIMIT_NOFILE)?;
        Ok(Self::new(usize::try_from(limit).unwrap_or(usize::MAX)))
    }

    pub(super) fn set_sockets(&self, count: usize) {
        self.sockets.set(count);
    }

    pub(super) fn connections(&self) -> usize {
        self.connections.get()
    }

    /// Returns the number of UDP flows for which descriptors are left.
    pub(super) fn flows_max(&self) -> usize {
        let left = self.usable().saturating_sub(2 * self.connections());
        left.min(FLOWS_MAX)
    }

    /// Counts a new connection. Returns `false` if it is refused.
    pub(super) fn admit(&self, client: IpAddr) -> bool {
        let without_reserve = |count: usize| count - count / RESERVED_SHARE;
        let mut limit = (without_reserve(self.usable()) / 2).min(CONNECTIONS_MAX);
        let mut by_client = self.by_client.borrow_mut();
        if by_client
            .get(&owner(client))
            .is_some_and(|count| *count >= FEW)
        {
            limit = without_reserve(limit);
        }
        let is_admitted = self.connections() < limit;
        if is_admitted {
            *by_client.entry(owner(client)).or_default() += 1;
            self.connections.set(self.connections() + 1);
        }
        is_admitted
    }

    /// Counts the end of an admitted connection.
    pub(super) fn release(&self, client: IpAddr) {
        if let Entry::Occupied(mut count) = self.by_client.borrow_mut().entry(owner(client)) {
            self.connections.set(self.connections() - 1);
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    fn new(descriptors: usize) -> Self {
        Self {
            descriptors,
            sockets: Cell::new(0),
            connections: Cell::new(0),
            by_client: RefCell::default(),
        }
    }

    fn usable(&self) -> usize {
        self.descriptors
            .saturating_sub(OWN_DESCRIPTORS + 2 * self.sockets.get())
    }
}

/// One IPv6 client has all addresses of a /64.
fn owner(client: IpAddr) -> IpAddr {
    match client {
        IpAddr::V4(_) => client,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_leaves_descriptors_for_other_clients_and_for_flows() {
        let capacity = Capacity::new(4_096);
        let greedy = |number| Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, number).into();

        let admitted = (0..4_096)
            .filter(|number| capacity.admit(greedy(*number)))
            .count();

        assert_eq!(admitted, 1_862);
        assert!(capacity.admit([192, 0, 2, 1].into()));
        assert!(capacity.flows_max() > 200);
        capacity.release(greedy(0));
        capacity.release(greedy(1));
        assert!(capacity.admit(greedy(2)));
    }
}
