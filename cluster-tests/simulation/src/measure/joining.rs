//! Nodes join at the same time through one node: the time until every node sees all others.
//!
//! Certificates and the leader are not simulated: each node receives the current member list of the seed node.

use std::time::Duration;

use rand::RngExt;
use weft_sim::{ArrivalObserver, Simulation, TrafficCounters};

use super::{Cell, Sample, Watched};

/// All nodes join within this time, in seconds.
const JOIN_WITHIN: f64 = 0.1;
/// Time limit until all nodes see all others, and interval of the checks.
const LIMIT: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

pub(super) fn sample(cell: &Cell, seed: u64) -> Sample {
    let mut world = Simulation::unstarted(
        seed,
        cell.nodes,
        ArrivalObserver::default(),
        cell.settings(),
    );
    world.list_networks();
    world.links.loss = cell.loss_pct / 100.0;
    world.start(0);
    world.run_for(Duration::from_secs(1));
    let (began, before) = (world.now(), TrafficCounters::of(&world));
    let mut join_times: Vec<Duration> = (1..cell.nodes)
        .map(|_| Duration::from_secs_f64(world.rng.random_range(0.0..JOIN_WITHIN)))
        .collect();
    join_times.sort_unstable();
    for (at, join_times) in (1..).zip(join_times) {
        let due = began + join_times;
        world.run_for(due.saturating_duration_since(world.now()));
        world.join(at, 0);
    }
    let seen = world.run_until(CHECK_INTERVAL, LIMIT, |world| all_see_all(world));
    let took = world.now().saturating_duration_since(began);
    let false_downs = world.observer.take_downs().len() as u64;
    let sent = TrafficCounters::of(&world).since(&before).bytes as f64;
    Sample {
        case: "join",
        took: seen.map(|_| took),
        bytes_per_node: Some(sent / cell.nodes as f64),
        false_downs: Some(false_downs),
        violations: u64::from(seen.is_none()) + false_downs,
        ..Sample::default()
    }
}

fn all_see_all(world: &Watched) -> bool {
    let all = world.machines.len();
    let mut nodes = world
        .machines
        .iter()
        .filter_map(|machine| machine.node.as_ref());
    nodes.all(|node| node.membership().alive().count() + 1 == all)
}
