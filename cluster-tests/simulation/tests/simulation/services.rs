//! Properties of the slots of services, while backends change and their nodes fail.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use weft_core::{
    model::{
        EndpointId, EndpointRecord, Mac, Name, NetworkId, Prefix, ReadinessRecord, ServiceRecord,
        ServiceSpec, TableEntry,
    },
    services::{Balancer, BalancerChange, BalancerEntry},
    tables::{ENDPOINTS, READINESS},
    watch::WatchFilter,
};
use weft_sim::{NoObserver, Simulation};

const APP: NetworkId = NetworkId(1);
const HOSTS: usize = 4;
const BACKENDS_PER_HOST: u8 = 3;

#[test]
fn ready_backends_have_equal_shares_or_the_same_sticky_slots_on_all_nodes() {
    for seed in 0..6 {
        let is_sticky = seed % 2 == 0;
        let mut rng = StdRng::seed_from_u64(seed);
        let mut world = simulation::settled(seed, HOSTS, APP, NoObserver);
        let mut nodes: Vec<BalancingNode> =
            (0..HOSTS).map(|_| BalancingNode::new(is_sticky)).collect();
        let mut ready = BTreeSet::new();

        for _ in 0..40 {
            let (host, number) = (
                rng.random_range(0..HOSTS),
                rng.random_range(0..BACKENDS_PER_HOST),
            );
            let (address, [endpoint, unready]) = backend(host, number);
            let (exists, is_ready) = (rng.random_bool(0.8), rng.random_bool(0.7));
            for (entry, is_present) in [(unready, !is_ready), (endpoint, exists)] {
                let place = (APP, entry.table, entry.key);
                match is_present {
                    true => world.put(host, place, entry.value),
                    false => world.delete(host, &place),
                };
            }
            match exists && is_ready {
                true => ready.insert(address),
                false => ready.remove(&address),
            };
            // The nodes compute their slots at different times.
            world.run_for(Duration::from_millis(rng.random_range(0..20)));
            let at = rng.random_range(0..HOSTS);
            nodes[at].follow(&mut world, at);
        }
        world.crash(0);
        world.run_for(Duration::from_secs(60));

        ready.retain(|address| (0..BACKENDS_PER_HOST).all(|it| backend(0, it).0 != *address));
        let mut fresh = BalancingNode::new(is_sticky);
        fresh.follow(&mut world, 1);
        for (at, node) in nodes.iter_mut().enumerate().skip(1) {
            node.follow(&mut world, at);
            let slots = slots(&node.kernel);
            let share = |backend| slots.values().filter(|slot| *slot == backend).count();
            if is_sticky {
                assert_eq!(node.kernel, fresh.kernel, "seed {seed}");
            } else {
                assert!(
                    ready
                        .iter()
                        .all(|backend| share(backend).abs_diff(slots.len() / ready.len()) <= 1),
                    "seed {seed}"
                );
            }
        }
        let used: BTreeSet<IpAddr> = slots(&fresh.kernel).into_values().collect();
        assert_eq!(used, ready, "seed {seed}");
    }
}

/// The balancer of a node, and the result of all its changes.
struct BalancingNode {
    balancer: Balancer,
    kernel: BTreeSet<BalancerEntry>,
}

impl BalancingNode {
    fn new(sticky: bool) -> Self {
        let mut balancer = Balancer::default();
        let record = ServiceRecord {
            network: APP,
            name: web(),
            addresses: vec![[10, 0, 255, 1].into()],
            spec: ServiceSpec {
                sticky,
                ..ServiceSpec::default()
            },
        };
        balancer.handle_service(web(), Some(record));
        let kernel = BTreeSet::new();
        Self { balancer, kernel }
    }

    /// Applies the entries of a node, and checks that only the necessary slots move.
    fn follow(&mut self, world: &mut Simulation<NoObserver>, at: usize) {
        let listed = world.with(at, |node, _| node.list(&WatchFilter::default()).0);
        self.balancer.clear_endpoints();
        for it in listed.unwrap() {
            self.balancer
                .handle_entry(it.owner, &it.table, &it.key, Some(&it.value));
        }
        let before = slots(&self.kernel);

        let BalancerChange { removed, added, .. } = self.balancer.take_change();

        assert!(removed.iter().all(|entry| self.kernel.remove(entry)));
        assert!(added.iter().all(|entry| self.kernel.insert(*entry)));
        assert_eq!(self.kernel, self.balancer.entries());
        let after = slots(&self.kernel);
        let moves = before
            .iter()
            .filter_map(|(number, from)| Some((from, after.get(number)?)));
        let (losers, winners): (BTreeSet<&IpAddr>, BTreeSet<&IpAddr>) =
            moves.filter(|(from, to)| from != to).unzip();
        if self.balancer.services()[&web()].spec.sticky {
            let [old, new] = [&before, &after].map(|slots| slots.values().collect::<BTreeSet<_>>());
            for (number, from) in &before {
                let to = after.get(number).unwrap_or(from);
                assert!(from == to || !new.contains(from) || !old.contains(to));
            }
        } else {
            assert!(losers.is_disjoint(&winners));
        }
    }
}

fn slots(entries: &BTreeSet<BalancerEntry>) -> BTreeMap<u32, IpAddr> {
    let mut slots = BTreeMap::new();
    for entry in entries {
        if let BalancerEntry::Slot {
            number, backend, ..
        } = entry
        {
            slots.insert(*number, *backend);
        }
    }
    slots
}

/// Returns the address of a backend, its record, and the entry that makes it unhealthy.
fn backend(host: usize, number: u8) -> (IpAddr, [TableEntry; 2]) {
    let host = u8::try_from(host).unwrap();
    let address = IpAddr::from([10, 0, host, number]);
    let record = EndpointRecord {
        id: EndpointId(u16::from_be_bytes([host, number]).into()),
        network: APP,
        name: web(),
        address: Some(Prefix(address.into())),
        second: None,
        mac: Mac::from_ip(address),
    };
    let unhealthy = ReadinessRecord {
        is_unhealthy: true,
        is_draining: false,
    };
    let entries = [
        ENDPOINTS.entry(&record.id, &record),
        READINESS.entry(&record.id, &unhealthy),
    ];
    (address, entries)
}

fn web() -> Name {
    Name::new("web").unwrap()
}
