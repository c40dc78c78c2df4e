//! Bounds for what 100 nodes send. `large-cluster` prints the same counts for real daemons.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use weft_core::{model::NetworkId, netdb::SyncState};
use weft_sim::{
    ArrivalObserver, ProcessorCosts, Simulation, SimulationCounters, SyncedCluster,
    world::{id_of, machine_of},
};

type World = Simulation<ArrivalObserver>;

const NETWORK: NetworkId = NetworkId(1);
const NODES: usize = 100;
const HALF: usize = NODES / 2;
const WRITES: usize = 20;
const WRITE_EVERY: Duration = Duration::from_millis(300);
const STEP: Duration = Duration::from_millis(50);
/// The headers of Ethernet, IPv4 and UDP.
const HEADERS: f64 = 42.0;

#[test]
fn idle_node_sends_three_datagrams_per_second() {
    let mut world = cluster(1);

    let cost = Cost::of(&mut world, |world| world.run_for(secs(32)));

    let node_seconds = (NODES * 32) as f64;
    assert!(cost.datagrams / node_seconds < 3.2, "{cost:?}");
    assert!(cost.bytes / node_seconds < 347.0, "{cost:?}");
    assert_eq!(cost.requests, 0.0);
}

#[test]
fn write_costs_few_datagrams_and_no_sync() {
    let mut world = cluster(2);
    // Pushes and digests cross more often if the receivers wait for a processor.
    share_two_cores(&mut world);
    let idle = Cost::of(&mut world, |world| {
        world.run_for(WRITE_EVERY * WRITES as u32);
    });

    let cost = Cost::of(&mut world, |world| {
        write_on_some(world);
    });

    let datagrams = (cost.datagrams - idle.datagrams) / (WRITES * (NODES - 1)) as f64;
    assert!(datagrams < 1.5, "{datagrams}");
    assert!(cost.requests <= 0.1 * WRITES as f64, "{cost:?}");
}

#[test]
fn writes_on_all_nodes_cost_two_datagrams_for_each_pair() {
    let mut world = cluster(9);
    share_two_cores(&mut world);

    let cost = Cost::of(&mut world, |world| {
        for at in 0..NODES {
            let (address, value) = world.draw_entry(NETWORK);
            world.put(at, address, value);
        }
        let is_complete = |world: &mut World| {
            let mut nodes = world.machines.iter().flat_map(|machine| &machine.node);
            nodes.all(|node| node.netdb().list(NETWORK, None).len() == 2 * NODES)
        };
        assert!(world.run_until(STEP * 4, secs(30), is_complete).is_some());
    });

    let pairs = (NODES * (NODES - 1)) as f64;
    assert!(cost.datagrams / pairs < 2.0, "{cost:?}");
}

#[test]
fn empty_networks_cost_no_entry_and_no_sync() {
    let cluster = SyncedCluster::new(NODES, NETWORK);
    let mut world = cluster.world_with_listed_networks(10, ArrivalObserver::default());
    world.run_for(secs(2));
    let applied = |world: &World| -> u64 {
        let nodes = world.machines.iter().flat_map(|machine| &machine.node);
        nodes.map(|node| node.stats().netdb.applied).sum()
    };
    let before = applied(&world);

    let cost = Cost::of(&mut world, |world| {
        for network in (2..22).map(NetworkId) {
            (0..NODES).for_each(|at| world.attach(at, network));
        }
        let nodes = world.machines.iter().flat_map(|machine| &machine.node);
        let states = Vec::from_iter(nodes.flat_map(|node| node.netdb().networks()));
        assert!(states.iter().all(|(_, state)| *state == SyncState::Synced));
        world.run_for(secs(5));
    });

    assert_eq!((applied(&world), cost.requests), (before, 0.0));
}

#[test]
fn no_write_waits_for_a_digest_when_packet_loss_begins() {
    let mut world = cluster(3);
    // On this processor, forwarding by all receivers would overload them.
    world.share_processor(ProcessorCosts {
        message: Duration::from_micros(300),
        change: Duration::from_micros(500),
        ..ProcessorCosts::default()
    });
    world.links.loss = 0.3;

    let slowest = write_on_some(&mut world);

    assert!(slowest < Some(Duration::from_millis(300)), "{slowest:?}");
    assert_eq!(world.observer.pending(), 0);
}

#[test]
fn no_receiver_that_lacks_a_write_is_left_out_of_its_check() {
    // With 10 %, the sample of an early write has only lost confirmations. With 30 %, a receiver that lacks one is silent just then.
    for (seed, loss) in [(100, 0.1), (103, 0.1), (109, 0.1), (101, 0.3), (107, 0.3)] {
        let mut world = cluster(seed);
        share_two_cores(&mut world);
        world.links.loss = loss;

        let slowest = write_on_some(&mut world);

        assert!(
            slowest < Some(Duration::from_millis(300)),
            "{seed}: {slowest:?}"
        );
        assert_eq!(world.observer.pending(), 0);
    }
}

#[test]
fn slight_packet_loss_is_repaired_without_digests_once_it_is_known() {
    let mut world = cluster(4);
    world.links.loss = 0.02;
    world.run_for(secs(150));

    let slowest = write_on_some(&mut world);

    assert!(slowest < Some(Duration::from_millis(100)), "{slowest:?}");
    assert_eq!(world.observer.pending(), 0);
}

#[test]
fn slight_packet_loss_is_repaired_within_two_digests_while_many_nodes_write() {
    let mut world = cluster(11);
    world.links.loss = 0.002;

    for number in 0..200 {
        write_and_expect(&mut world, number * 7 % NODES);
        world.run_for(Duration::from_millis(25));
    }
    let took = world.run_until(STEP, secs(10), |world| world.observer.pending() == 0);

    let slowest = world.observer.all().longest();
    assert!(took.is_some());
    assert!(slowest < Some(secs(2)), "{slowest:?}");
}

#[test]
fn partition_is_detected_soon_and_causes_few_syncs() {
    let mut world = cluster(5);
    let syncs = |world: &World| -> u64 {
        let nodes = world.machines.iter().flat_map(|machine| &machine.node);
        nodes.map(|node| node.stats().netdb.syncs).sum()
    };
    let (before, mut took) = (syncs(&world), None);

    let cost = Cost::of(&mut world, |world| took = partition(world));

    let syncs = syncs(&world) - before;
    assert!(
        took.is_some_and(|took| took < secs(5)) && syncs < 500 && cost.datagrams < 50_000.0,
        "{took:?}, {syncs} syncs, {cost:?}"
    );
}

#[test]
fn healing_marks_no_member_down() {
    let mut world = cluster(6);
    partition(&mut world).unwrap();
    world.run_for(secs(10));
    world.observer.take_downs();
    share_two_cores(&mut world);

    world.links.heal();
    // These members refute late, as on a busy host.
    for at in (0..NODES).step_by(5) {
        world.pause(at, Duration::from_millis(900));
    }
    let is_whole = |world: &mut World| {
        let mut nodes = world.machines.iter().flat_map(|machine| &machine.node);
        nodes.all(|node| node.membership().alive().count() == NODES - 1)
    };
    let took = world.run_until(STEP, secs(30), is_whole);
    world.run_for(secs(5));

    assert!(took.is_some());
    assert_eq!(world.observer.take_downs(), []);
}

#[test]
fn crash_costs_few_datagrams() {
    let mut world = cluster(7);
    let idle = Cost::of(&mut world, |world| world.run_for(secs(4)));

    world.crash(0);
    let cost = Cost::of(&mut world, |world| world.run_for(secs(4)));

    let downs = world.observer.take_downs();
    assert!(downs.len() == NODES - 1 && downs.iter().all(|(_, node)| *node == id_of(0)));
    let datagrams = (cost.datagrams - idle.datagrams) / NODES as f64;
    assert!(datagrams < 15.0, "{datagrams}");
}

#[test]
fn join_costs_few_datagrams_for_each_pair() {
    let settings = Default::default();
    let mut world = Simulation::unstarted(8, NODES, ArrivalObserver::default(), settings);
    world.start(0);
    world.run_for(secs(4));
    share_two_cores(&mut world);

    let cost = Cost::of(&mut world, |world| {
        for at in 1..NODES {
            world.join(at, 0);
            world.run_for(Duration::from_millis(20));
        }
        let is_whole = |world: &mut World| {
            let mut nodes = world.machines.iter().flat_map(|machine| &machine.node);
            nodes.all(|node| node.netdb().list(NetworkId::CLUSTER, None).len() == NODES)
        };
        assert!(world.run_until(STEP, secs(30), is_whole).is_some());
    });

    let pairs = (NODES * (NODES - 1)) as f64;
    assert!(cost.datagrams / pairs < 2.5, "{cost:?}");
    assert!(cost.requests < 10.0 * NODES as f64, "{cost:?}");
}

#[test]
fn start_with_a_secret_sends_each_log_once_to_each_node() {
    let mut world = seed_with_secret();
    share_two_cores(&mut world);

    let cost = Cost::of(&mut world, |world| start_with_entries(world, 1..NODES));

    let pairs = (NODES * (NODES - 1)) as f64;
    let nodes = world.machines.iter().flat_map(|machine| &machine.node);
    let sent = Vec::from_iter(nodes.flat_map(|node| node.sent_by_kind()));
    let limits = [
        ("swim", 200.0),
        ("member_list", 30.0),
        ("push", 30.0),
        ("repair", 10.0),
        ("digest", 15.0),
        ("sync", 320.0),
        ("other", 2.0),
    ];
    for (kind, limit) in limits {
        let bytes = sent.iter().filter(|(of, _)| *of == kind);
        let bytes = bytes.map(|(_, bytes)| *bytes as f64).sum::<f64>() / pairs;
        assert!(bytes < limit, "{kind}: {bytes}");
    }
    assert!(cost.datagrams / pairs < 1.8, "{cost:?}");
    assert!(cost.requests < 12.0 * NODES as f64, "{cost:?}");
    assert_eq!(world.observer.take_downs(), []);
}

#[test]
fn single_start_with_a_secret_does_not_wait_for_the_tree() {
    let mut world = seed_with_secret();
    start_with_entries(&mut world, 1..NODES - 1);
    world.run_for(secs(5));

    world.machines[NODES - 1]
        .disk
        .attached
        .insert(NetworkId::BUILT_IN);
    world.join(NODES - 1, 0);
    world.run_for(STEP);
    let (address, value) = world.draw_entry(NetworkId::BUILT_IN);
    world.put(NODES - 1, address, value);
    let took = world.run_until(STEP / 5, secs(10), |world| all_show(world, NODES));

    assert!(took.is_some_and(|took| took <= 2 * STEP), "{took:?}");
}

#[test]
fn single_starts_do_not_prolong_a_burst() {
    let mut world = seed_with_secret();

    for at in 1..40 {
        world.machines[at].disk.attached.insert(NetworkId::BUILT_IN);
        world.join(at, 0);
        world.run_for(if at < 25 { STEP / 5 } else { secs(1) });
    }

    let mut nodes = world.machines.iter().flat_map(|machine| &machine.node);
    assert!(nodes.all(|node| !node.netdb().has_start_burst()));
}

/// Returns a cluster with a shared secret in which only the first machine runs.
fn seed_with_secret() -> World {
    let mut world =
        Simulation::unstarted(12, NODES, ArrivalObserver::default(), Default::default());
    world.use_shared_secret();
    start_with_entries(&mut world, 0..1);
    world
}

/// Starts machines that write an entry, and waits until all show those of all.
fn start_with_entries(world: &mut World, machines: Range<usize>) {
    for at in machines.clone() {
        world.machines[at].disk.attached.insert(NetworkId::BUILT_IN);
        world.join(at, 0);
        let (address, value) = world.draw_entry(NetworkId::BUILT_IN);
        world.put(at, address, value);
        world.run_for(Duration::from_millis(10));
    }
    let took = world.run_until(STEP, secs(5), |world| all_show(world, machines.end));
    assert!(took.is_some());
    world.run_for(secs(3));
}

fn all_show(world: &World, entries: usize) -> bool {
    let mut nodes = world.machines.iter().flat_map(|machine| &machine.node);
    nodes.all(|node| node.netdb().list(NetworkId::BUILT_IN, None).len() == entries)
}

/// What all nodes have sent.
#[derive(Debug)]
struct Cost {
    datagrams: f64,
    /// The size of the datagrams on the link.
    bytes: f64,
    /// Requests on streams.
    requests: f64,
}

impl Cost {
    fn of(world: &mut World, work: impl FnOnce(&mut World)) -> Self {
        let before = world.counts.clone();
        work(world);
        let count = |of: fn(&SimulationCounters) -> u64| (of(&world.counts) - of(&before)) as f64;
        let datagrams = count(|counts| counts.datagrams + counts.lost);
        Self {
            datagrams,
            bytes: count(|counts| counts.bytes) + HEADERS * datagrams,
            requests: count(|counts| counts.requests),
        }
    }
}

/// Returns a cluster in which each node has an entry.
fn cluster(seed: u64) -> World {
    let cluster = SyncedCluster {
        entries: NODES,
        ..SyncedCluster::new(NODES, NETWORK)
    };
    let mut world = cluster.world_with_listed_networks(seed, ArrivalObserver::default());
    world.run_for(secs(12));
    world
}

fn share_two_cores(world: &mut World) {
    world.share_processor(ProcessorCosts {
        change: Duration::from_micros(500),
        ..ProcessorCosts::default()
    });
}

/// Writes single entries, each on another node. Returns the longest time until all nodes showed one.
fn write_on_some(world: &mut World) -> Option<Duration> {
    for number in 0..WRITES {
        write_and_expect(world, number * 7 % NODES);
        world.run_for(WRITE_EVERY);
    }
    world.observer.all().longest()
}

fn write_and_expect(world: &mut World, writer: usize) {
    let (address, value) = world.draw_entry(NETWORK);
    let others = (0..NODES).filter(|at| *at != writer);
    let awaited = (address.clone(), Some(value.clone()));
    world.observer.expect(world.now(), awaited, others);
    world.put(writer, address, value);
}

/// Separates two halves. Returns the time until each node has marked the other half down.
fn partition(world: &mut World) -> Option<Duration> {
    world.links.partition(&BTreeSet::from_iter(0..HALF), NODES);
    world.run_until(STEP, secs(60), |world| {
        let nodes = world.machines.iter().flat_map(|machine| &machine.node);
        nodes.enumerate().all(|(at, node)| {
            let mut alive = node.membership().alive();
            alive.all(|other| (machine_of(other) < HALF) == (at < HALF))
        })
    })
}

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}
