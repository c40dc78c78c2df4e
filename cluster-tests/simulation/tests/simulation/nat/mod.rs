//! Hosts behind NAT: random topologies, and the times and costs of single events. The links have a round-trip time of about 20 ms.

#![expect(clippy::print_stderr, reason = "`--nocapture` shows the measurements")]

mod passing_faults;

use std::{ops::Range, time::Duration};

use rand::{SeedableRng, rngs::StdRng};
use simulation::{Chaos, nat};
use weft_core::{
    model::{Instant, NetworkId},
    node::Node,
    paths::{NatKind, PathFault, PathKind, PathTraffic, PathsView},
};
use weft_sim::{
    ArrivalObserver, NatTopology,
    PortChoice::{self, Kept, Random},
    Simulation, SimulationSettings,
    world::{id_of, machine_of},
};

type NatWorld = Simulation<ArrivalObserver>;

const SEEDS: Range<u64> = 0..8;
/// Seeds of the chaos that failed in the past.
const KEPT: [u64; 5] = [63, 71, 130, 386, 1053];
const DELAY: Range<Duration> = Duration::from_millis(8)..Duration::from_millis(12);
const CHECK_EVERY: Duration = Duration::from_millis(20);
/// The UDP and IPv4 headers of a datagram.
const HEADERS: u64 = 28;
/// The keep-alives of WireGuard in both directions, in bytes per second.
const KEEP_ALIVES: u64 = 5;

#[test]
fn pairs_with_a_path_connect_in_random_topologies() {
    connect_in_random_topologies(0..10);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow; .ci/run runs it")]
fn pairs_with_a_path_connect_in_more_random_topologies() {
    connect_in_random_topologies(10..60);
}

fn connect_in_random_topologies(seeds: Range<u64>) {
    for seed in seeds {
        let machines = 3 + seed as usize % 5;
        let topology = nat::draw_topology(&mut StdRng::seed_from_u64(seed), machines);
        let mut world = unstarted(seed, machines, topology.clone());

        world.start_together();
        let took = world.run_until(CHECK_EVERY * 5, secs(40), is_connected);
        world.observer.take_downs();
        world.run_for(secs(45));

        let context = format!("seed {seed}, {topology:?}");
        assert_eq!(nat::pairs_are_connected(&world), Ok(()), "{context}");
        assert!(took.is_some(), "{context}");
        let mut downs = world.observer.take_downs();
        downs.retain(|(at, node)| nat::has_path(&world, *at, machine_of(*node)));
        assert_eq!(downs, [], "{context}");
    }
}

#[test]
fn nodes_behind_nat_converge_after_chaos() {
    converge_after_chaos(0..3);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow; .ci/run runs it")]
fn nodes_behind_nat_converge_after_chaos_with_more_seeds() {
    converge_after_chaos(KEPT.into_iter().chain(3..30));
}

fn converge_after_chaos(seeds: impl Iterator<Item = u64>) {
    for seed in seeds {
        let result = Chaos::new(seed).with_nat().run();

        assert_eq!(result.err(), None, "explore --nat --seed {seed}");
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow; .ci/run runs it")]
fn nodes_behind_nat_with_explicit_attachments_converge_after_chaos() {
    for seed in KEPT {
        let chaos = Chaos::new(seed).with_explicit_attachments();

        let result = chaos.with_nat().run();

        assert_eq!(result.err(), None, "explore --nat --explicit --seed {seed}");
    }
}

#[test]
fn same_seed_gives_same_trace_with_nat() {
    let chaos = Chaos::new(2).with_nat();

    assert_eq!(chaos.run(), chaos.run());
}

#[test]
fn node_behind_nat_is_connected_within_3_s_of_its_join() {
    assert_within("join", secs(3), |seed, ports| {
        let mut world = unstarted(seed, 4, sites(2, &[ports, ports]));
        join_all(&mut world, 3);

        world.join(3, 0);

        let took = time_until(&mut world, is_connected);
        world.run_for(secs(10));
        assert_eq!(world.observer.take_downs(), [], "seed {seed}, {ports:?}");
        took
    });
}

#[test]
fn cluster_at_home_adds_a_public_host_within_3_s() {
    assert_within("node add", secs(3), |seed, ports| {
        let mut topology = sites(0, &[ports]);
        topology.place(1, 0);
        let mut world = unstarted(seed, 3, topology);
        join_all(&mut world, 2);

        world.add_node(2, 0);

        let took = time_until(&mut world, is_connected);
        assert_eq!(kind(&world, 0, 1), PathKind::Direct);
        assert_eq!(kind(&world, 1, 2), PathKind::Tunnel);
        took
    });
}

#[test]
fn pair_is_punched_within_5_s_without_loss_if_both_nats_keep_ports() {
    assert_within("punch", secs(5), |seed, _| {
        let mut topology = sites(1, &[Kept, Kept]);
        let inner = topology.add_router(Some(1), Kept);
        topology.place(2, inner);
        let mut world = unstarted(seed, 3, topology);
        join_all(&mut world, 2);

        world.join(2, 0);

        time_until(&mut world, is_connected)
            + time_until(&mut world, |world| {
                assert!(world.is_connected(1, 2));
                [kind(world, 1, 2), kind(world, 2, 1)] == [PathKind::Punched; 2]
            })
    });
}

#[test]
fn pair_stays_relayed_if_a_nat_chooses_random_ports() {
    for ports in [Kept, Random] {
        let mut world = cluster(1, 2, &[ports, Random]);

        world.run_for(secs(120));

        assert!(is_connected(&mut world));
        assert!(matches!(kind(&world, 2, 3), PathKind::Relayed(_)));
        assert_eq!(view(&world, 3).public.unwrap().nat, NatKind::RandomPorts);
        assert_eq!(world.observer.take_downs(), []);
    }
}

#[test]
fn other_relay_carries_the_pair_within_2_s_of_a_host_failure() {
    assert_within("relay lost", secs(2), |seed, ports| {
        let mut world = cluster(seed, 2, &[ports, Random]);
        let relay = relay_of(&world, 2, 3);

        world.power_off(relay);

        let took = time_until(&mut world, |world| world.is_connected(2, 3));
        world.run_for(secs(20));
        let downs = world.observer.take_downs();
        let is_only_relay = downs.iter().all(|(_, node)| *node == id_of(relay));
        assert!(is_only_relay, "seed {seed}: {downs:?}");
        took
    });
}

#[test]
fn kernels_keep_a_relayed_pair_connected_while_daemons_are_away() {
    for away in [&[0][..], &[1], &[0, 1, 2]] {
        let mut world = cluster(1, 1, &[Random, Random]);
        let is_broken = |world: &mut NatWorld| !world.is_connected(1, 2);

        away.iter().for_each(|at| world.crash(*at));
        let while_away = world.run_until(secs(1), secs(420), is_broken);
        away.iter().for_each(|at| world.start(*at));
        let afterwards = world.run_until(CHECK_EVERY, secs(20), is_broken);

        assert_eq!([while_away, afterwards], [None; 2], "{away:?}");
        assert!(is_connected(&mut world), "{away:?}");
    }
}

#[test]
fn new_public_address_works_within_5_s() {
    assert_recovers("new address", secs(5), |world| {
        world.change_router_address(0);
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow; .ci/run runs it")]
fn pair_that_rarely_exchanges_gossip_recovers_in_time() {
    let large_cluster = |seed, ports| {
        let mut topology = NatTopology::default();
        for at in [3, 9] {
            let router = topology.add_router(None, ports);
            topology.place(at, router);
        }
        let mut world = unstarted(seed, 12, topology);
        world.start_together();
        world.run_for(Duration::from_millis(10_000 + seed * 3_170));
        world
    };
    assert_within("relay lost, 12 nodes", secs(2), |seed, _| {
        let mut world = large_cluster(seed, Random);

        world.power_off(relay_of(&world, 3, 9));

        time_until(&mut world, is_connected)
    });
    assert_within("new address, 12 nodes", secs(5), |seed, ports| {
        let mut world = large_cluster(seed, ports);

        world.change_router_address(0);

        time_until(&mut world, is_connected)
    });
}

/// Experiments begin like this.
#[test]
fn running_cluster_connects_after_nodes_move_behind_nat() {
    assert_within("moved behind NAT", secs(10), |seed, ports| {
        let mut world = simulation::settled(seed, 6, NetworkId(1), ArrivalObserver::default());

        world.enable_nat(sites(1, &[ports; 3]));

        time_until(&mut world, is_connected)
    });
}

#[test]
fn flushed_router_works_within_5_s() {
    assert_recovers("flush", secs(5), |world| world.flush_router(0));
}

#[test]
fn new_wireguard_keys_work_within_1_s() {
    for at in [0, 2] {
        assert_recovers("new keys", secs(1), |world| world.change_wireguard_keys(at));
    }
}

#[test]
fn rebooted_host_is_connected_within_5_s() {
    for at in [0, 2] {
        assert_within("reboot", secs(5), |seed, ports| {
            let mut world = cluster(seed, 2, &[ports, ports]);
            world.power_off(at);
            world.run_for(secs(1 + seed * 8));

            world.start(at);

            time_until(&mut world, is_connected)
        });
    }
}

#[test]
fn node_that_does_not_relay_is_never_used() {
    let mut topology = sites(2, &[Random, Random]);
    topology.disable_relay(0);
    let mut world = unstarted(1, 4, topology);
    join_all(&mut world, 4);
    assert_eq!(relay_of(&world, 2, 3), 1);

    world.power_off(1);
    world.run_for(secs(30));

    assert!(!world.is_connected(2, 3));
    assert_eq!(view(&world, 0).relayed_pairs, 0);
    let fault = view(&world, 2).peers[&id_of(3)].fault;
    assert_eq!(fault, Some(PathFault::NoRelay));
}

#[test]
fn cut_link_gets_a_relay_and_becomes_direct_after_the_heal() {
    for seed in SEEDS {
        let mut world = cluster(seed, 4, &[]);

        world.links.cut(1, 2);
        if seed % 2 == 0 {
            world.links.cut(2, 1);
        }
        let relayed = time_until(&mut world, is_connected);
        assert!(matches!(kind(&world, 1, 2), PathKind::Relayed(_)));
        world.links.heal();
        let direct = time_until(&mut world, |world| {
            (0..4).all(|at| node(world, at).paths().plan().tunnels.is_empty())
        });

        eprintln!("cut link: relayed after {relayed:?}, direct after {direct:?}");
        assert!(relayed <= secs(20), "seed {seed}: {relayed:?}");
        assert!(direct <= secs(10), "seed {seed}: {direct:?}");
        assert!(is_connected(&mut world));
        assert_eq!(world.observer.take_downs(), [], "seed {seed}");
    }
}

#[test]
fn idle_relayed_pair_costs_at_most_60_bytes_per_second() {
    const SECONDS: u64 = 600;
    let mut world = cluster(1, 2, &[Random, Random]);
    world.run_for(secs(60));
    let sent = |world: &NatWorld| -> u64 {
        let traffic = (0..4).map(|at| node(world, at).paths().traffic());
        traffic
            .map(|sent| sent.bytes + sent.datagrams * HEADERS)
            .sum()
    };
    let before = sent(&world);

    world.run_for(secs(SECONDS));

    let rate = (sent(&world) - before) / SECONDS + KEEP_ALIVES;
    eprintln!("idle relayed pair: {rate} B/s");
    assert!(rate <= 60, "{rate} B/s");
}

#[test]
fn cluster_without_nat_sends_no_path_message_and_no_call() {
    for seed in SEEDS {
        let mut world = unstarted(seed, 6, NatTopology::default());
        join_all(&mut world, 5);
        let steps: [fn(&mut NatWorld); 8] = [
            |world| world.join(5, 1),
            |world| {
                world.crash(2);
                world.start(2);
            },
            |world| world.crash(3),
            |world| world.start(3),
            |world| world.power_off(0),
            |world| world.start(0),
            |world| world.change_wireguard_keys(1),
            |world| world.pause(4, secs(2)),
        ];

        for (number, step) in steps.iter().enumerate() {
            step(&mut world);
            world.run_for(secs(15));

            for at in world.running() {
                let paths = node(&world, at).paths();
                let context = format!("seed {seed}, step {number}, machine {at}");
                assert_eq!(paths.traffic(), PathTraffic::default(), "{context}");
                assert!(!paths.plan().needs_kernel(), "{context}");
            }
        }
    }
}

/// The simulator itself detects timeouts that repeat without a delay.
#[test]
fn pair_without_a_path_causes_little_work() {
    let mut topology = sites(1, &[Random, Kept]);
    topology.disable_relay(0);
    let mut world = unstarted(1, 4, topology);
    join_all(&mut world, 4);
    world.power_off(3);
    world.run_for(secs(200));
    let before = node(&world, 1).paths().traffic();

    let mut deadlines: Vec<Option<Instant>> = Vec::new();
    world.run_until(Duration::from_millis(1), secs(60), |world| {
        deadlines.push(node(world, 1).poll_timeout());
        false
    });

    deadlines.dedup();
    let after = node(&world, 1).paths().traffic();
    assert!(deadlines.len() < 60 * 50, "{}", deadlines.len());
    assert!(after.datagrams - before.datagrams < 60 * 4, "{after:?}");
    assert!(after.calls - before.calls < 20, "{after:?}");
}

/// Asserts that all pairs work again in time after a fault, and that no member goes down.
fn assert_recovers(name: &str, limit: Duration, fault: impl Fn(&mut NatWorld)) {
    assert_within(name, limit, |seed, ports| {
        let mut world = cluster(seed, 2, &[ports, ports]);

        fault(&mut world);

        let took = time_until(&mut world, is_connected);
        world.run_for(secs(10));
        assert_eq!(world.observer.take_downs(), [], "seed {seed}, {ports:?}");
        assert!(is_connected(&mut world), "seed {seed}, {ports:?}");
        took
    });
}

/// Measures a time for each seed and each kind of NAT.
fn assert_within(name: &str, limit: Duration, measure: impl Fn(u64, PortChoice) -> Duration) {
    for ports in [Kept, Random] {
        let times: Vec<Duration> = SEEDS.map(|seed| measure(seed, ports)).collect();
        eprintln!("{name}, {ports:?}: {times:?}");
        let is_in_time = times.iter().all(|took| *took <= limit);
        assert!(is_in_time, "{name}, {ports:?}: {times:?}");
    }
}

/// Returns a topology with one machine behind each router, after the public ones.
fn sites(public: usize, routers: &[PortChoice]) -> NatTopology {
    let mut topology = NatTopology::default();
    for (at, ports) in (public..).zip(routers) {
        let router = topology.add_router(None, *ports);
        topology.place(at, router);
    }
    topology
}

fn unstarted(seed: u64, machines: usize, topology: NatTopology) -> NatWorld {
    let observer = ArrivalObserver::default();
    let mut world = Simulation::unstarted(seed, machines, observer, SimulationSettings::lan());
    world.list_networks();
    world.links.delay = DELAY;
    world.enable_nat(topology);
    world
}

/// Returns a connected cluster of [`sites`]. The seed also shifts the phase of its timers.
fn cluster(seed: u64, public: usize, routers: &[PortChoice]) -> NatWorld {
    let machines = public + routers.len();
    let mut world = unstarted(seed, machines, sites(public, routers));
    join_all(&mut world, machines);
    world.run_for(Duration::from_millis(10_000 + seed * 3_170));
    assert!(is_connected(&mut world), "seed {seed}");
    world
}

/// Lets the first machines join, one after the other.
fn join_all(world: &mut NatWorld, machines: usize) {
    world.start(0);
    for at in 1..machines {
        world.join(at, 0);
        world.run_for(secs(4));
    }
}

fn time_until(world: &mut NatWorld, is_done: impl FnMut(&mut NatWorld) -> bool) -> Duration {
    let limit = secs(60);
    world
        .run_until(CHECK_EVERY, limit, is_done)
        .unwrap_or(limit)
}

fn is_connected(world: &mut NatWorld) -> bool {
    nat::pairs_are_connected(world).is_ok()
}

fn relay_of(world: &NatWorld, at: usize, other: usize) -> usize {
    let PathKind::Relayed(relay) = kind(world, at, other) else {
        panic!("the pair is not relayed");
    };
    machine_of(relay)
}

fn kind(world: &NatWorld, at: usize, other: usize) -> PathKind {
    view(world, at).kind(id_of(other))
}

fn view(world: &NatWorld, at: usize) -> PathsView {
    let node = node(world, at);
    node.paths().view(world.now(), node.membership())
}

fn node(world: &NatWorld, at: usize) -> &Node {
    world.machines[at].node.as_ref().unwrap()
}

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}
