//! Memory use of a converged cluster. In a large cluster most of it is the state that each node stores about each other
//! node.

use std::alloc::System;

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
