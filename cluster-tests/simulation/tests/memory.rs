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
