//! Memory use of a converged cluster. In a large cluster most of it is the state that each node stores about each other
//! node.

use std::{alloc::System, time::Duration};

use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};
use weft_core::model::NetworkId;
use weft_sim::{NoObserver, SyncedCluster};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Limit of the bytes per pair of nodes: the member entries of foca and Weft, and the positions on one or two rings.
const BYTES_PER_PAIR: usize = 250;
/// Limit of the other bytes per node.
const BYTES_PER_NODE: usize = 64 * 1024;

#[test]
fn memory_per_node_and_per_pair_of_nodes_is_within_limits() {
    let [few, many] = [100, 200].map(taken);

    // The total is a·n + b·n² bytes.
    let pair = (many - 2 * few) / (2 * 100 * 100);
    let node = few / 100 - 100 * pair;
    assert!(pair <= BYTES_PER_PAIR, "{pair} bytes per pair");
    assert!(node <= BYTES_PER_NODE, "{node} bytes per node");
}

#[test]
#[ignore = "slow; .ci/release runs it"]
#[expect(clippy::print_stdout, reason = "it reports the memory")]
fn before_release_many_nodes_and_many_networks_converge() {
    for (machines, networks) in [(1_000, 20), (100, 500)] {
        let region = Region::new(ALLOCATOR);
        let cluster = SyncedCluster::new(machines, NetworkId(1));
        let mut world = cluster.world_with_listed_networks(7, NoObserver);
        let networks = Vec::from_iter((1..=networks).map(NetworkId));

        for (number, &network) in networks.iter().enumerate() {
            (0..machines).for_each(|at| world.attach(at, network));
            for writer in [number * 7, number * 7 + 50] {
                let (address, value) = world.draw_entry(network);
                world.put(writer % machines, address, value).unwrap();
            }
            world.run_for(Duration::from_millis(20));
        }
        let took = world.run_until(Duration::from_secs(1), Duration::from_secs(30), |world| {
            let mut nodes = world.machines.iter().flat_map(|machine| &machine.node);
            nodes.all(|node| {
                networks
                    .iter()
                    .all(|of| node.netdb().list(*of, None).len() == 2)
            })
        });

        assert!(took.is_some(), "{machines} nodes");
        let change = region.change();
        let per_node = (change.bytes_allocated - change.bytes_deallocated) / machines;
        println!(
            "{machines} nodes, {} networks: {per_node} bytes per node",
            networks.len()
        );
        assert!(per_node < 8 << 20);
    }
}

/// Returns the memory use of a simulated cluster, in bytes.
fn taken(machines: usize) -> usize {
    let settled = SyncedCluster {
        entries: 100,
        ..SyncedCluster::new(machines, NetworkId(1))
    };
    let region = Region::new(ALLOCATOR);
    let world = settled.world(7, NoObserver);
    let taken = region.change();
    drop(world);
    taken.bytes_allocated - taken.bytes_deallocated
}

#[test]
#[ignore = "slow"]
fn ten_thousand_replacements_leave_nothing_that_grows() {
    const MACHINES: usize = 5;
    let network = NetworkId::BUILT_IN;
    let region = Region::new(ALLOCATOR);
    let mut world = SyncedCluster::new(MACHINES, network).world_with_shared_secret(7, NoObserver);
    let mut halves = Vec::new();

    for half in 0..2 {
        let mut longest_read = Duration::ZERO;
        for number in 0..5_000 {
            // The first machine sees all others come and go. A third of these leave, and the rest crash.
            let at = 1 + number % (MACHINES - 1);
            if number % 3 == 0 {
                world.leave(at);
                world.run_for(Duration::from_millis(10));
            }
            world.lose_disk(at);
            world.machines[at].disk.attached.insert(network);
            world.run_for(Duration::from_secs(1));
            world.join(at, if number % 2 == 0 { 0 } else { at - 1 });
            let took = world.run_until(Duration::from_millis(5), Duration::from_secs(8), |world| {
                world.with(at, |node, now| node.is_complete(now.instant, network)) == Some(true)
            });
            longest_read = longest_read
                .max(took.unwrap_or_else(|| panic!("no read after {half} × 5000 + {number}")));
            let (address, value) = world.draw_entry(network);
            world.put(at, address, value).unwrap();
            world.run_for(Duration::from_secs(2));
        }
        let change = region.change();
        halves.push((
            change.bytes_allocated - change.bytes_deallocated,
            longest_read,
        ));
    }

    let [(before, _), (after, _)] = halves[..] else {
        panic!()
    };
    assert!(after <= before + before / 20, "{halves:?}");
    assert!(
        halves
            .iter()
            .all(|(_, read)| *read < Duration::from_millis(300)),
        "{halves:?}"
    );
    world.run_for(Duration::from_mins(12));
    for node in world.machines.iter().flat_map(|machine| &machine.node) {
        assert_eq!(node.membership().list().len(), MACHINES);
        assert_eq!(node.netdb().list(network, None).len(), MACHINES - 1);
    }
}
