//! When a node that has started may report that an entry does not exist.

use std::{collections::BTreeSet, time::Duration};

use weft_core::model::NetworkId;
use weft_sim::{NoObserver, Simulation, SyncedCluster};

const NETWORK: NetworkId = NetworkId(1);
const STEP: Duration = Duration::from_millis(20);
/// The time in `docs/reference/guarantees.md`.
const ISOLATED_AFTER: Duration = Duration::from_secs(5);

#[test]
fn node_that_reaches_no_peer_waits_five_seconds() {
    // In the large cluster, the node has not declared all members down by then.
    for nodes in [2, 5, 40] {
        let mut world = cluster(1, nodes);
        world.crash(0);
        world.links.partition(&BTreeSet::from([0]), nodes);

        world.start(0);

        assert_eq!(until_complete(&mut world, 1), ISOLATED_AFTER, "{nodes}");
    }
}

#[test]
fn earlier_search_for_silent_members_is_part_of_the_five_seconds() {
    let searched = Duration::from_secs(2);
    let mut world = cluster(1, 3);
    (0..3).for_each(|at| world.crash(at));
    world.start(0);

    world.with(0, |node, _| node.set_earlier_search(searched));

    assert_eq!(until_complete(&mut world, 1), ISOLATED_AFTER - searched);
}

#[test]
fn first_read_has_the_entries_of_live_owners_under_packet_loss() {
    let mut served = 0;
    for (seed, loss) in (0..12).zip([0.3, 0.6, 0.9].into_iter().cycle()) {
        let mut world = cluster(seed, 2);
        world.crash(0);
        world.links.loss = loss;

        world.start(0);
        let took = world.run_until(STEP, ISOLATED_AFTER - STEP, |world| is_complete(world, 0));

        if let Some(took) = took {
            let node = world.machines[0].node.as_ref().unwrap();
            let entries = node.netdb().list(NETWORK, None).len();
            assert_eq!(entries, 2, "seed {seed}, after {took:?}");
            served += 1;
        }
    }
    assert!(served >= 4, "{served}");
}

#[test]
fn cold_start_does_not_wait_for_the_limit_of_isolated_nodes() {
    for nodes in [1, 2, 5] {
        let mut world = cluster(2, nodes);
        (0..nodes).for_each(|at| world.crash(at));

        (0..nodes).for_each(|at| world.start(at));

        let took = until_complete(&mut world, nodes);
        assert!(took <= Duration::from_secs(4), "{nodes}: {took:?}");
    }
}

#[test]
fn synced_node_stays_complete_when_its_only_peer_fails() {
    let mut world = cluster(3, 2);
    world.crash(0);
    world.start(0);
    assert!(until_complete(&mut world, 1) < Duration::from_secs(1));

    world.crash(1);

    let waits = world.run_until(STEP, ISOLATED_AFTER, |world| !is_complete(world, 0));
    assert_eq!(waits, None);
}

/// Returns a cluster in which each node has an entry.
fn cluster(seed: u64, nodes: usize) -> Simulation {
    let cluster = SyncedCluster {
        entries: nodes,
        ..SyncedCluster::new(nodes, NETWORK)
    };
    cluster.world_with_listed_networks(seed, NoObserver)
}

/// Returns the time until the first `count` nodes serve reads.
fn until_complete(world: &mut Simulation, count: usize) -> Duration {
    let all = |world: &mut Simulation| (0..count).all(|at| is_complete(world, at));
    world.run_until(STEP, Duration::from_secs(60), all).unwrap()
}

fn is_complete(world: &Simulation, at: usize) -> bool {
    let node = world.machines[at].node.as_ref().unwrap();
    node.is_complete(world.now(), NETWORK)
}
