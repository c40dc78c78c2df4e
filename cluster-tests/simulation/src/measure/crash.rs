//! A node crashes while some others repeatedly pause: the time until the first node detects it, and until its entry is
//! hidden on all running nodes.

use std::time::Duration;

use weft_sim::{
    TrafficCounters,
    world::{draw, machine_of},
};

use super::{
    Cell, NETWORK, Sample,
    observe::{rest, wait_until_idle},
    starved::PausedNodes,
};

/// Duration of the measurement of the idle traffic.
const COUNT_FOR: Duration = Duration::from_secs(2);
/// Time limit until all nodes detect the crash, and interval of the checks.
const LIMIT: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// Time for the node to rejoin before the next crash.
const BACK_FOR: Duration = Duration::from_secs(5);

pub(super) fn sample(cell: &Cell, seed: u64) -> Sample {
    let world = &mut cell.world(seed, 0);
    wait_until_idle(world);
    let nodes = world.machines.len();
    let at = draw(&mut world.rng, nodes);
    let (address, value) = world.draw_entry(NETWORK);
    world.put(at, address.clone(), value);
    rest(world);
    let before = TrafficCounters::of(world);
    world.run_for(COUNT_FOR);
    let sent = TrafficCounters::of(world).since(&before).bytes as f64;
    let mut starved = PausedNodes::draw(world, Some(at));

    world.observer.forget_delays();
    let others = (0..nodes).filter(|other| *other != at && !starved.has(*other));
    let hidden = (address.clone(), None);
    world.observer.expect(world.now(), hidden, others);
    world.crash(at);
    world.run_until(CHECK_INTERVAL, LIMIT, |world| {
        starved.proceed(world);
        world.observer.pending() == 0
    });
    let unseen = world.observer.drop_expectations();
    let (took, first) = (
        world.observer.all().longest(),
        world.observer.all().quantile(0.0),
    );

    world.start(at);
    starved.wait(world);
    world.run_for(BACK_FOR);
    world.delete(at, &address);
    rest(world);
    let downs = world.observer.take_downs();
    let is_false = |node| machine_of(node) != at && !starved.has(machine_of(node));
    let false_downs = downs.iter().filter(|(_, node)| is_false(*node)).count();
    Sample {
        case: "crash",
        took,
        first,
        bytes_per_node_s: Some(sent / COUNT_FOR.as_secs_f64() / nodes as f64),
        false_downs: Some(false_downs as u64),
        violations: unseen as u64 + false_downs as u64,
        ..Sample::default()
    }
}
