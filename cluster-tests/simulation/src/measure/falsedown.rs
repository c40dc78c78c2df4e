//! Counts how often a healthy node is marked as down while some others repeatedly pause.

use std::time::Duration;

use weft_sim::{TrafficCounters, world::machine_of};

use super::{Cell, Sample, starved::PausedNodes};

/// Duration of the observation, and its step.
const OBSERVE_FOR: Duration = Duration::from_secs(600);
const STEP: Duration = Duration::from_millis(500);

pub(super) fn sample(cell: &Cell, seed: u64) -> Sample {
    let mut world = cell.world(seed, 0);
    let mut starved = PausedNodes::draw(&mut world, None);
    let before = TrafficCounters::of(&world);
    let end = world.now() + OBSERVE_FOR;
    let mut false_downs = 0;
    while world.now() < end {
        starved.proceed(&mut world);
        world.run_for(STEP);
        let downs = world.observer.take_downs();
        let of_well = |(_, node): &&(_, _)| !starved.has(machine_of(*node));
        false_downs += downs.iter().filter(of_well).count() as u64;
    }
    let sent = TrafficCounters::of(&world).since(&before).bytes as f64;
    Sample {
        case: "falsedown",
        bytes_per_node_s: Some(sent / OBSERVE_FOR.as_secs_f64() / cell.nodes as f64),
        false_downs: Some(false_downs),
        violations: false_downs,
        ..Sample::default()
    }
}
