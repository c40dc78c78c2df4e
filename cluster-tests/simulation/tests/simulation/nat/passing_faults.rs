//! Late answers and outages: the search for another path ends, and leaves each pair on the route that it had.

use std::{collections::BTreeSet, time::Duration};

use weft_core::paths::PairRoute;
use weft_sim::{
    PortChoice::{Kept, Random},
    ProcessorCosts,
};

use super::{NatWorld, SEEDS, cluster, is_connected, node, secs};

/// The machines of [`cluster`] with two public ones.
const SERVER: usize = 1;
const HOME: usize = 2;
const MACHINES: usize = 4;
/// Longer than the interval at which a pair with a working tunnel calls again.
const CALLED_AGAIN: Duration = Duration::from_mins(6);

#[test]
fn search_ends_on_a_slow_link() {
    for (ports, millis) in [(Kept, 200), (Random, 200), (Random, 600)] {
        let mut world = cluster(1, 2, &[ports, ports]);
        world.links.delay = Duration::from_millis(millis)..Duration::from_millis(millis + 20);

        world.flush_router(0);
        world.run_for(secs(20));

        let before = calls_and_plans(&world);
        world.run_for(secs(20));
        assert_eq!(calls_and_plans(&world), before, "{ports:?}, {millis} ms");
        assert!(is_connected(&mut world), "{ports:?}, {millis} ms");
    }
}

/// The idle cluster needs about a quarter of the two cores.
#[test]
fn search_does_not_keep_a_slow_host_overloaded() {
    let message = Duration::from_millis(20);
    for (seed, ports) in SEEDS.zip([Kept, Random].into_iter().cycle()) {
        let mut world = cluster(seed, 2, &[ports, ports]);
        let routes = dialed_routes(&world);
        world.share_processor(ProcessorCosts {
            cores: 2,
            slice: 2 * message,
            message,
            stream: 10 * message,
            change: 10 * message,
        });

        world.flush_router(0);
        let is_changed = |world: &mut NatWorld| dialed_routes(world) != routes;
        let changed = world.run_until(message * 10, secs(40), is_changed);

        let before = world.processor_time();
        world.run_for(secs(20));
        let used = world.processor_time() - before;
        assert!(used < secs(20), "seed {seed}: {used:?}");
        assert_eq!(changed, None, "seed {seed}");
        assert_eq!(world.observer.take_downs(), [], "seed {seed}");
        assert!(is_connected(&mut world), "seed {seed}");
    }
}

#[test]
fn home_dials_a_server_again_after_a_cut_between_them() {
    assert_routes_return(|world, lasts| {
        world.links.cut(HOME, SERVER);
        world.links.cut(SERVER, HOME);
        world.run_for(lasts);
    });
}

#[test]
fn home_dials_the_servers_again_after_an_outage_of_its_uplink() {
    assert_routes_return(|world, lasts| {
        world.links.partition(&BTreeSet::from([HOME]), MACHINES);
        world.run_for(lasts);
    });
}

/// In a real kernel, the handshake of WireGuard can take longer than the first call.
#[test]
fn home_dials_a_server_whose_tunnel_returns_just_after_its_calls() {
    assert_routes_return(|world, lasts| {
        world.links.partition(&BTreeSet::from([HOME]), MACHINES);
        world.run_for(lasts);
        world.links.heal();
        world.links.cut_datagrams(HOME, SERVER);
        world.run_for(Duration::from_millis(1_800));
    });
}

#[test]
fn pair_keeps_its_relay_while_only_its_calls_succeed() {
    for seed in SEEDS {
        let mut world = cluster(seed, 2, &[Random, Random]);

        world.links.cut_datagrams(HOME, SERVER);
        world.links.cut_datagrams(SERVER, HOME);
        world.run_for(secs(30));

        let is_broken = |world: &mut NatWorld| !world.is_connected(HOME, SERVER);
        let broken = world.run_until(secs(1), CALLED_AGAIN, is_broken);
        assert_eq!(broken, None, "seed {seed}");
    }
}

/// Lets a fault of the links last for a time that depends on the seed.
fn assert_routes_return(fault: impl Fn(&mut NatWorld, Duration)) {
    for (seed, ports) in SEEDS.zip([Kept, Random].into_iter().cycle()) {
        let mut world = cluster(seed, 2, &[ports, ports]);
        let routes = dialed_routes(&world);

        fault(&mut world, Duration::from_millis(2_500 + seed * 1_900));
        world.links.heal();
        world.run_for(secs(20));

        let is_restored = |world: &mut NatWorld| dialed_routes(world) == routes;
        let restored = world.run_until(secs(5), CALLED_AGAIN, is_restored);
        assert!(restored.is_some(), "seed {seed}");
        assert!(is_connected(&mut world), "seed {seed}");
    }
}

/// Returns for each machine the routes that use no relay and no punched path.
fn dialed_routes(world: &NatWorld) -> Vec<Vec<PairRoute>> {
    let routes = |at| {
        let tunnels = node(world, at).paths().plan().tunnels.into_values();
        let routes = tunnels.map(|tunnel| tunnel.route);
        routes.filter(|route| *route != PairRoute::Port).collect()
    };
    (0..MACHINES).map(routes).collect()
}

/// Returns for each machine the number of its calls, and of the changes of its plan.
fn calls_and_plans(world: &NatWorld) -> Vec<(u64, u64)> {
    let paths = (0..MACHINES).map(|at| node(world, at).paths());
    paths
        .map(|paths| (paths.traffic().calls, paths.version()))
        .collect()
}
