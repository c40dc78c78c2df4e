//! The comparison of the wall clocks finds wrong clocks, and only those.

use std::time::Duration;

use weft_core::{model::NetworkId, node::ClockComparison};
use weft_sim::{NoObserver, Simulation, SyncedCluster, world::id_of};

const NODES: usize = 3;
const HOUR_MS: i64 = 3_600_000;
const STEP: Duration = Duration::from_millis(1);

#[test]
fn times_that_have_waited_for_a_paused_node_show_no_wrong_clock() {
    for seed in 0..8 {
        let mut world = cluster(seed);
        // The nodes exchange their times in the first seconds.
        world.run_for(Duration::from_millis(300 * seed));
        let pause = Duration::from_secs(40);
        world.pause(0, pause);
        world.run_for(pause);

        let wrong = world.run_until(STEP, Duration::from_secs(2), |world| {
            let clocks = compare(world, 0);
            clocks.own_error().is_some() || !clocks.wrong.is_empty()
        });

        assert_eq!(wrong, None, "seed {seed}: {:?}", compare(&world, 0));
    }
}

#[test]
fn all_nodes_find_a_clock_that_is_ahead_or_behind() {
    for error in [HOUR_MS, -HOUR_MS] {
        let mut world = cluster(1);

        world.step_clock(0, error);
        world.run_for(Duration::from_secs(10));

        let is_found = |found: Option<i64>| found.is_some_and(|ms| ms.abs_diff(error) < 100);
        assert!(is_found(compare(&world, 0).own_error()), "{error}");
        for at in 1..NODES {
            let found = compare(&world, at).wrong.get(&id_of(0)).copied();
            assert!(is_found(found), "{error} on machine {at}: {found:?}");
        }
    }
}

fn cluster(seed: u64) -> Simulation<NoObserver> {
    SyncedCluster::new(NODES, NetworkId(1)).world_with_listed_networks(seed, NoObserver)
}

fn compare(world: &Simulation<NoObserver>, at: usize) -> ClockComparison {
    world.machines[at].node.as_ref().unwrap().compare_clocks()
}
