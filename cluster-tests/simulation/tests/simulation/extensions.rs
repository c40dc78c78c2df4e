//! What each extension of SWIM and of the gossip achieves. Each check passes with the extension, and fails with the mutation that
//! disables it. The checkers of the random runs cannot detect these mutations, because the cluster still converges.

use std::{collections::BTreeSet, time::Duration};

use weft_core::{
    membership::{MemberStatus, MemberUpdate, Membership},
    model::{Mutated, Mutation, NetworkId},
};
use weft_sim::{ArrivalObserver, Simulation, SyncedCluster, world::id_of};

type World = Simulation<ArrivalObserver>;

const NETWORK: NetworkId = NetworkId(1);
const SEEDS: u64 = 3;
const STEP: Duration = Duration::from_millis(5);

#[test]
fn suspect_is_notified_by_its_neighbour_and_refutes_within_100_ms() {
    holds_only_without(Mutation::SkipSuspectNotification, 20, |world| {
        let suspicion = MemberUpdate {
            state: MemberStatus::Suspect,
            ..own_state(world, 1)
        };

        // The node that began the suspicion may be the one that cannot reach the suspect.
        world.with(0, |node, now| node.apply_members(now, vec![suspicion]));

        within(world, 100, |world| own_state(world, 1).incarnation > 0)
    });
}

#[test]
fn return_of_a_member_is_pushed_to_all_within_20_ms() {
    const NODES: usize = 12;
    holds_only_without(Mutation::SkipUpdatePush, NODES, |world| {
        world.crash(0);
        world.run_for(millis(4_000));

        world.start(0);

        within(world, 20, |world| {
            (1..NODES).all(|at| membership(world, at).is_alive(id_of(0)))
        })
    });
}

#[test]
fn node_that_missed_a_join_repairs_its_list_within_3_s() {
    const NODES: usize = 8;
    holds_only_without(Mutation::SkipListRepair, NODES, |world| {
        world.lose_disk(1);
        world.run_for(millis(5_000));
        for other in 1..NODES {
            world.links.cut(other, 0);
        }
        world.join(1, 2);
        world.run_for(millis(900));
        let joined = world.machines[1].id;
        assert!(membership(world, 0).member(joined).is_none());

        // A probe of the new member would end the difference too.
        world.links.heal();
        world.links.cut(1, 0);
        world.links.cut(0, 1);

        within(world, 3_000, |world| {
            membership(world, 0).member(joined).is_some()
        })
    });
}

#[test]
fn node_that_knows_one_member_has_the_whole_list_within_50_ms() {
    // Their list does not fit into a datagram.
    const NODES: usize = 60;
    holds_only_without(Mutation::SkipListRequest, NODES, |world| {
        world.crash(0);
        // A stopped node provides no list.
        world.join(0, 0);

        let known = own_state(world, 1);
        world.with(0, |node, now| node.apply_members(now, vec![known]));

        within(world, 50, |world| {
            membership(world, 0).alive().count() == NODES - 1
        })
    });
}

#[test]
fn return_of_an_isolated_node_makes_no_other_member_rejoin() {
    const NODES: usize = 6;
    holds_only_without(Mutation::IgnoreOwnPartition, NODES, |world| {
        world.links.partition(&BTreeSet::from([0]), NODES);
        world.run_for(millis(12_000));

        world.links.heal();
        world.run_for(millis(5_000));

        assert_eq!(membership(world, 0).alive().count(), NODES - 1);
        (1..NODES).all(|at| own_state(world, at).identity.rejoin == 0)
    });
}

#[test]
fn nodes_that_pause_together_suspect_no_member() {
    const NODES: usize = 6;
    holds_only_without(Mutation::IgnoreStalls, NODES, |world| {
        world.links.delay = millis(20)..millis(30);

        for round in 0..6 {
            for at in 0..NODES {
                world.pause(at, millis(1_000 + round * 130 + at as u64 * 20));
            }
            world.run_for(millis(7_000));
        }

        (0..NODES).all(|at| own_state(world, at).incarnation == 0)
    });
}

#[test]
fn writes_pass_silent_ring_neighbours_without_delay() {
    const NODES: usize = 20;
    holds_only_without(Mutation::KeepSilentNeighbours, NODES, |world| {
        // As in a large cluster, where a writer does not push to all nodes.
        world.set_direct_up_to(0);
        (1..NODES).step_by(2).for_each(|at| world.crash(at));
        // The crashed nodes have missed a probe by then, but are not down yet.
        world.run_for(millis(1_400));
        let running = world.running();

        let mut late = 0;
        for &writer in &running {
            let (address, value) = world.draw_entry(NETWORK);
            let others = running.iter().copied().filter(|at| *at != writer);
            let awaited = (address.clone(), Some(value.clone()));
            world.observer.expect(world.now(), awaited, others);
            world.put(writer, address, value);
            world.run_for(millis(8));
            late += world.observer.drop_expectations();
            world.run_for(millis(22));
        }

        late <= 2
    });
}

/// Asserts for several seeds that a check of a synced cluster passes, and that it fails with a mutation.
fn holds_only_without(mutation: Mutation, nodes: usize, check: fn(&mut World) -> bool) {
    let passes = |seed, mutated| {
        let mut cluster = SyncedCluster::new(nodes, NETWORK);
        cluster.settings.membership.mutated = mutated;
        cluster.settings.netdb.mutated = mutated;
        let mut world = cluster.world_with_listed_networks(seed, ArrivalObserver::default());
        world.run_for(millis(2_000));
        check(&mut world)
    };

    for seed in 0..SEEDS {
        assert!(passes(seed, Mutated::default()), "seed {seed} fails");
        let is_detected = !passes(seed, Mutated::by(mutation));
        assert!(is_detected, "seed {seed} passes with {mutation:?}");
    }
}

/// Returns whether a condition becomes true within a number of milliseconds.
fn within(world: &mut World, limit: u64, condition: impl Fn(&World) -> bool) -> bool {
    let took = world.run_until(STEP, millis(limit), |world| condition(world));
    took.is_some()
}

fn membership(world: &World, at: usize) -> &Membership {
    world.machines[at].node.as_ref().unwrap().membership()
}

fn own_state(world: &World, at: usize) -> MemberUpdate {
    membership(world, at).as_member()
}

fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}
