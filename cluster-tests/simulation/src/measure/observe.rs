//! Observation of one change in an idle cluster: the time until all expected nodes show it, and the traffic that it
//! causes.

use std::time::Duration;

use rand::RngExt;
use weft_sim::TrafficCounters;

use super::{Sample, Watched};

/// Time before a measurement, in which nodes estimate the packet loss. Large clusters without loss need less.
const SETTLE_FOR: Duration = Duration::from_secs(5);
const SETTLE_MANY_FOR: Duration = Duration::from_secs(2);
/// How long bytes are counted after a change. Without packet loss, the last message about it is sent after 20 ms.
const COUNT_FOR: Duration = Duration::from_millis(75);
const COUNT_LOSSES_FOR: Duration = Duration::from_millis(250);
/// Clusters with more nodes are large and need only a short idle time between changes.
const MANY: usize = 200;
/// Interval of the arrival checks. The arrival time itself is recorded exactly.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// Runs a new cluster until it is ready for measurements.
pub(super) fn wait_until_idle(world: &mut Watched) {
    let is_lossless = world.links.loss == 0.0;
    world.run_for(if world.machines.len() > MANY && is_lossless {
        SETTLE_MANY_FOR
    } else {
        SETTLE_FOR
    });
}

/// Runs the cluster idle for a random time, so that changes occur in all phases of periodic work; in a large cluster some
/// nodes are in each phase at any time. Returns the bytes that the cluster sends per second.
pub(super) fn rest(world: &mut Watched) -> f64 {
    let longest = if world.machines.len() > MANY {
        120
    } else {
        1500
    };
    let millis = world.rng.random_range(longest / 3..longest);
    let duration = Duration::from_millis(millis);
    let before = TrafficCounters::of(world);
    world.run_for(duration);
    TrafficCounters::of(world).since(&before).bytes as f64 / duration.as_secs_f64()
}

/// The observation of one change.
pub(super) struct Observed {
    /// Time until all expected results had arrived; `None` if one did not.
    pub(super) took: Option<Duration>,
    /// Bytes sent above the idle traffic.
    pub(super) bytes: f64,
}

/// Runs the cluster idle, calls `change`, which registers the expected results, and observes until all have arrived or
/// `limit` has passed.
pub(super) fn observe(
    world: &mut Watched,
    limit: Duration,
    change: impl FnOnce(&mut Watched),
) -> Observed {
    let idle = rest(world);
    world.observer.drop_expectations();
    world.observer.forget_delays();
    let (before, began) = (TrafficCounters::of(world), world.now());
    change(world);
    let waited = world.run_until(CHECK_INTERVAL, limit, |world| world.observer.pending() == 0);
    let unseen = world.observer.drop_expectations();
    let took = world.observer.each().longest();
    let count_for = if world.links.loss > 0.0 {
        COUNT_LOSSES_FOR
    } else {
        COUNT_FOR
    };
    world.run_for(count_for.saturating_sub(waited.unwrap_or(limit)));
    let tally = TrafficCounters::of(world).since(&before);
    let lasted = world.now().saturating_duration_since(began);
    Observed {
        took: took.filter(|_| unseen == 0),
        bytes: (tally.bytes as f64 - idle * lasted.as_secs_f64()).max(0.0),
    }
}

impl Observed {
    /// Converts it to a sample of a cluster with `nodes` nodes.
    pub(super) fn sample(&self, case: &'static str, nodes: usize) -> Sample {
        Sample {
            case,
            took: self.took,
            bytes_per_node: Some(self.bytes / nodes as f64),
            violations: u64::from(self.took.is_none()),
            ..Sample::default()
        }
    }
}
