//! Traffic of nodes without any changes, by number of entries.

use std::time::Duration;

use weft_sim::TrafficCounters;

use super::{Cell, Sample};

/// Delay before the measurement, and its duration.
const SETTLE_FOR: Duration = Duration::from_secs(10);
const COUNT_FOR: Duration = Duration::from_secs(60);

/// The bytes of a sample are those of one node in one second. A healthy node that is marked as down is a violation.
pub(super) fn sample(cell: &Cell, seed: u64) -> Sample {
    let mut world = cell.world(seed, cell.entries);
    world.run_for(SETTLE_FOR);
    let before = TrafficCounters::of(&world);
    world.run_for(COUNT_FOR);
    let tally = TrafficCounters::of(&world).since(&before);
    let node_seconds = cell.nodes as f64 * COUNT_FOR.as_secs_f64();
    Sample {
        bytes_per_node: Some(tally.bytes as f64 / node_seconds),
        violations: world.observer.take_downs().len() as u64,
        ..Sample::default()
    }
}
