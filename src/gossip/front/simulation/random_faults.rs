//! A random sequence of faults.

use std::{collections::BTreeSet, time::Duration};

use rand::{RngExt, seq::SliceRandom};
use tokio::time::{Instant, sleep_until};

use super::SimulatedCluster;

/// Limit of the time between two steps. So some faults end before the nodes notice them, and most do not.
const STEP_MAX_MS: u64 = 5_000;

impl SimulatedCluster {
    /// Applies random faults of all kinds for this time. They last a few seconds and overlap, but one node is neither killed nor paused.
    ///
    /// In the end it heals the network, resumes the nodes that it has paused, and restarts those that it has killed. The cluster then
    /// needs a few seconds to recover. To run a workload meanwhile, use `tokio::join!`.
    pub async fn random_faults(&self, duration: Duration) {
        let end = Instant::now() + duration;
        let mut stopped = BTreeSet::new();
        while Instant::now() < end {
            let step = self.random_step(&mut stopped);
            sleep_until(end.min(Instant::now() + step)).await;
        }
        self.heal();
        for number in stopped {
            self.revive(number);
        }
    }

    /// Begins a fault, and perhaps ends others. Returns the time until the next step.
    fn random_step(&self, stopped: &mut BTreeSet<usize>) -> Duration {
        let mut rng = self.rng.borrow_mut();
        for number in stopped.extract_if(.., |_| rng.random_bool(0.5)) {
            self.revive(number);
        }
        if rng.random_bool(0.5) {
            self.heal();
        }
        let mut running = Vec::from_iter(0..self.len());
        running.retain(|number| !stopped.contains(number) && !self.is_killed(*number));
        running.shuffle(&mut *rng);
        match (rng.random_range(0..7), running.as_slice()) {
            (0 | 1, [_, _, ..]) => {
                self.partition(&running[..rng.random_range(1..=running.len() / 2)]);
            }
            (2, &[victim, _, ..]) => {
                self.kill(victim);
                stopped.insert(victim);
            }
            (3, &[victim, _, ..]) => {
                self.pause(victim);
                stopped.insert(victim);
            }
            (4, &[victim, _, ..]) => self.restart(victim),
            (5, _) => self.delay(Duration::from_millis(rng.random_range(10..=300))),
            _ => self.loss(f64::from(rng.random_range(5..=40_u8)) / 100.0),
        }
        Duration::from_millis(rng.random_range(1..=STEP_MAX_MS))
    }

    fn revive(&self, number: usize) {
        if self.is_killed(number) {
            self.restart(number);
        } else {
            self.resume(number);
        }
    }
}
