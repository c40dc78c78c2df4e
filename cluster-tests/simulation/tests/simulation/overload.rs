//! Nodes that share a saturated processor: failure detection becomes slower, not wrong.

use std::time::Duration;

use simulation::check::hidden_within;
use weft_core::{
    model::{Mutated, Mutation, NetworkId},
    node::BlockedUdp,
};
use weft_sim::{ArrivalObserver, ProcessorCosts, Simulation, SyncedCluster, world::id_of};

type World = Simulation<ArrivalObserver>;

const NETWORK: NetworkId = NetworkId(1);
const NODES: usize = 24;
const STEP: Duration = Duration::from_millis(50);

#[test]
fn burst_of_writes_marks_no_member_down() {
    let mut world = overloaded(1, Mutated::default());

    write_on_all(&mut world);
    run_without_firewall_advice(&mut world, secs(40));

    assert_eq!(world.observer.take_downs(), []);
}

#[test]
fn burst_of_writes_marks_members_down_without_the_slowdown() {
    let mut world = overloaded(1, Mutated::by(Mutation::IgnoreOverload));

    write_on_all(&mut world);
    let is_wrong = |world: &mut World| !world.observer.take_downs().is_empty();

    assert!(world.run_until(STEP, secs(40), is_wrong).is_some());
}

#[test]
fn overloaded_nodes_converge_with_fewer_messages() {
    let costs = [Mutated::default(), Mutated::by(Mutation::IgnoreOverload)].map(|mutated| {
        let mut cluster = SyncedCluster::new(NODES, NETWORK);
        cluster.settings.netdb.mutated = mutated;
        let mut world = cluster.world_with_listed_networks(5, ArrivalObserver::default());
        saturate(&mut world);
        let mut entries = 0;
        for _ in 0..3 {
            write_on_all(&mut world);
            entries += NODES;
            let has_all = |world: &mut World| {
                let mut nodes = world.machines.iter().flat_map(|machine| &machine.node);
                nodes.all(|node| node.netdb().list(NETWORK, None).len() >= entries)
            };
            assert!(world.run_until(STEP * 10, secs(120), has_all).is_some());
        }
        (world.counts.datagrams, world.counts.requests)
    });

    let [adapted, plain] = costs;
    assert!(adapted.0 < plain.0 && adapted.1 < plain.1, "{costs:?}");
}

#[test]
fn restart_of_all_marks_no_member_down() {
    let mut world = overloaded(2, Mutated::default());

    (0..NODES).for_each(|at| world.crash(at));
    (0..NODES).for_each(|at| world.start(at));
    run_without_firewall_advice(&mut world, secs(40));

    assert_eq!(world.observer.take_downs(), []);
}

#[test]
fn crash_is_detected_during_overload_and_at_full_speed_after_it() {
    let mut world = overloaded(3, Mutated::default());
    write_on_all(&mut world);
    world.run_for(secs(3));
    assert!(is_slowed_down(&world));

    world.crash(0);
    let during = world.run_until(STEP, secs(60), |world| is_down_everywhere(world, 0));
    let recovered = world.run_until(STEP, secs(60), |world| !is_slowed_down(world));
    world.run_for(secs(10));
    world.crash(1);
    world.run_for(hidden_within(&world.settings.membership));

    assert!(during.is_some() && recovered.is_some());
    // On this slow processor, the report of the failure is the next overload.
    assert!(
        world
            .observer
            .take_downs()
            .iter()
            .any(|(_, node)| *node == id_of(1))
    );
}

#[test]
fn member_on_a_busy_host_gets_more_time_from_idle_ones() {
    let downs = [Mutated::default(), Mutated::by(Mutation::IgnoreOverload)].map(|mutated| {
        let mut world = cluster(4, 8, mutated);
        for round in 0..40 {
            // The pauses grow from one second to three.
            let pause = secs(1) + STEP * round;
            world.pause(0, pause);
            world.run_for(pause + STEP);
        }
        world.observer.take_downs().len()
    });

    assert!(downs[0] == 0 && downs[1] > 0, "{downs:?}");
}

fn cluster(seed: u64, nodes: usize, mutated: Mutated) -> World {
    let mut cluster = SyncedCluster::new(nodes, NETWORK);
    cluster.settings.membership.mutated = mutated;
    cluster.settings.netdb.mutated = mutated;
    let mut world = cluster.world_with_listed_networks(seed, ArrivalObserver::default());
    world.run_for(secs(2));
    world
}

/// Returns a small cluster on one saturated core.
fn overloaded(seed: u64, mutated: Mutated) -> World {
    let mut world = cluster(seed, NODES, mutated);
    saturate(&mut world);
    world
}

fn saturate(world: &mut World) {
    world.share_processor(ProcessorCosts {
        cores: 1,
        slice: Duration::from_millis(25),
        change: Duration::from_millis(50),
        ..ProcessorCosts::default()
    });
}

fn write_on_all(world: &mut World) {
    for at in 0..world.machines.len() {
        let (address, value) = world.draw_entry(NETWORK);
        world.put(at, address, value);
    }
}

fn run_without_firewall_advice(world: &mut World, duration: Duration) {
    let is_advised = |world: &mut World| {
        let mut nodes = world.machines.iter().flat_map(|machine| &machine.node);
        nodes.any(|node| node.stats().blocked_udp != BlockedUdp::default())
    };
    assert_eq!(world.run_until(STEP * 10, duration, is_advised), None);
}

fn is_down_everywhere(world: &World, at: usize) -> bool {
    let mut nodes = world.machines.iter().flat_map(|machine| &machine.node);
    nodes.all(|node| !node.membership().is_alive(id_of(at)))
}

fn is_slowed_down(world: &World) -> bool {
    let mut nodes = world.machines.iter().flat_map(|machine| &machine.node);
    nodes.any(|node| node.membership().slowdown() > 1)
}

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}
