//! The arrival times of the current write at all nodes.

use std::{sync::PoisonError, time::Duration};

use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};
use tracing_mutex::stdsync::Mutex;

/// Records the arrivals of consecutive writes, as reported by the nodes.
#[derive(Debug)]
pub struct Arrivals {
    round: Mutex<Round>,
    complete: Notify,
}

#[derive(Debug)]
struct Round {
    number: u64,
    begun: Instant,
    /// The arrival time at each node.
    at: Vec<Option<Duration>>,
    missing: usize,
}

impl Round {
    /// Returns the time until the last arrival, or `None` if it is incomplete.
    fn last(&self) -> Option<Duration> {
        (self.missing == 0).then(|| self.at.iter().flatten().copied().max())?
    }
}

impl Arrivals {
    /// Creates it for a number of nodes, without a current write.
    pub fn new(nodes: usize) -> Self {
        Self {
            round: Mutex::new(Round {
                number: 0,
                begun: Instant::now(),
                at: vec![None; nodes],
                missing: nodes,
            }),
            complete: Notify::new(),
        }
    }

    /// Returns the number of nodes.
    pub fn nodes(&self) -> usize {
        self.with(|round| round.at.len())
    }

    /// Starts a round: the time begins now.
    pub fn begin(&self, number: u64) {
        self.with(|round| {
            round.number = number;
            round.at.fill(None);
            round.missing = round.at.len();
            round.begun = Instant::now();
        });
    }

    /// Records the arrival of a write at a node. Duplicates and writes of earlier rounds are ignored.
    pub fn arrived(&self, node: usize, number: u64) {
        let is_last = self.with(|round| {
            let after = round.begun.elapsed();
            match round.at.get_mut(node) {
                Some(at @ None) if round.number == number => {
                    *at = Some(after);
                    round.missing -= 1;
                    round.missing == 0
                }
                Some(_) | None => false,
            }
        });
        if is_last {
            self.complete.notify_one();
        }
    }

    /// Waits for the arrival at all nodes. Returns the time until the last one, or `None` after `limit`.
    pub async fn last(&self, limit: Duration) -> Option<Duration> {
        let complete = async {
            loop {
                if let Some(last) = self.with(|round| round.last()) {
                    return last;
                }
                self.complete.notified().await;
            }
        };
        timeout(limit, complete).await.ok()
    }

    /// No operation under the lock can panic halfway, so a poisoned lock can still be used.
    fn with<T>(&self, work: impl FnOnce(&mut Round) -> T) -> T {
        work(&mut self.round.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT: Duration = Duration::from_millis(20);

    #[tokio::test]
    async fn round_is_complete_when_last_node_reports() {
        let arrivals = Arrivals::new(2);
        arrivals.begin(7);
        arrivals.arrived(1, 7);
        assert_eq!(arrivals.last(SHORT).await, None);

        arrivals.arrived(0, 7);

        assert!(arrivals.last(SHORT).await.is_some());
    }

    #[tokio::test]
    async fn duplicates_and_late_arrivals_are_ignored() {
        let arrivals = Arrivals::new(2);
        arrivals.begin(8);

        arrivals.arrived(0, 8);
        arrivals.arrived(0, 8);
        arrivals.arrived(1, 7);

        assert_eq!(arrivals.last(SHORT).await, None);
    }
}
