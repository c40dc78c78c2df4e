//! Clusters that are formed from a secret: no leader admits or removes their members.

use std::time::Duration;

use simulation::{
    allocators::{self, AllocatorViolation},
    bursts,
};
use weft_core::model::NetworkId;
use weft_sim::{NoObserver, Simulation, SimulationSettings, SyncedCluster};

const NETWORK: NetworkId = NetworkId::BUILT_IN;

#[test]
fn two_groups_become_one_when_one_node_meets_the_other_group() {
    // With the last seed, the first lists of two nodes lack a member.
    for (seed, size) in [(1, 1), (2, 3), (3, 10), (10, 50)] {
        let mut world =
            Simulation::unstarted(seed, 2 * size, NoObserver, SimulationSettings::default());
        world.use_shared_secret();
        for at in 0..2 * size {
            world.machines[at].disk.attached.insert(NETWORK);
            let (address, value) = world.draw_entry(NETWORK);
            world.machines[at].disk.entries.insert(address, value);
            world.join(at, at / size * size);
            world.run_for(Duration::from_millis(20));
        }
        world.run_for(Duration::from_secs(10));
        assert!(all_have(&world, size), "{size}");

        world.meet(size - 1, size);

        assert!(
            until_all_have(&mut world, 2 * size, Duration::from_secs(5)),
            "{size}"
        );
    }
}

#[test]
fn node_returns_with_its_entries_after_a_minute_and_after_it_was_hidden() {
    for minutes in [1, 15] {
        let cluster = SyncedCluster {
            entries: 3,
            ..SyncedCluster::new(3, NETWORK)
        };
        let mut world = cluster.world_with_shared_secret(minutes, NoObserver);
        for other in [0, 1] {
            world.links.cut(other, 2);
            world.links.cut(2, other);
        }
        world.run_for(Duration::from_mins(minutes));
        let listed = world.with(0, |node, _| node.membership().list().len());
        assert_eq!(listed, Some(if minutes == 1 { 3 } else { 2 }));

        world.links.heal();

        assert!(
            until_all_have(&mut world, 3, Duration::from_secs(10)),
            "{minutes}"
        );
    }
}

#[test]
fn member_that_is_kept_stays_listed() {
    let mut world = SyncedCluster::new(3, NETWORK).world_with_shared_secret(1, NoObserver);
    let kept = world.machines[1].id;
    world.with(0, |node, _| node.keep_listed(kept, true));

    world.crash(1);
    world.crash(2);
    world.run_for(Duration::from_mins(15));

    let listed = world.with(0, |node, _| node.membership().list()).unwrap();
    let listed = Vec::from_iter(listed.iter().map(|member| member.identity.node));
    assert_eq!(listed, [kept, world.machines[0].id]);
}

#[test]
fn nodes_that_start_at_once_converge_under_faults() {
    let results =
        (0..8).map(|seed| bursts::run(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}")));

    assert!(results.filter(|has_burst| *has_burst).count() >= 4);
}

#[test]
fn two_allocators_never_mix() {
    let groups = (0..12).map(|seed| {
        allocators::run(seed, true).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"))
    });

    assert!(groups.filter(|groups| *groups > 1).count() >= 3);
}

#[test]
fn allocators_without_a_founding_id_are_detected() {
    let is_mixed = |seed| {
        matches!(
            allocators::run(seed, false),
            Err(AllocatorViolation::Mixed(..))
        )
    };

    assert!((0..12).any(is_mixed));
}

fn until_all_have(world: &mut Simulation, count: usize, limit: Duration) -> bool {
    let step = Duration::from_millis(100);
    world
        .run_until(step, limit, |world| all_have(world, count))
        .is_some()
}

/// Returns whether each node has this number of live members and of entries.
fn all_have(world: &Simulation, count: usize) -> bool {
    let mut nodes = world.machines.iter().flat_map(|machine| &machine.node);
    nodes.all(|node| {
        let members = node.membership().list();
        let alive = members.iter().filter(|member| member.state.is_alive());
        alive.count() == count && node.netdb().list(NETWORK, None).len() == count
    })
}
