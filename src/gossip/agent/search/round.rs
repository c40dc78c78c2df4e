//! One round of the search: when each address of the seeds is asked, and which requests are running.
//!
//! Most addresses may be stale, so a round soon asks many at once. But those that answer probably belong to one cluster, whose first
//! member list has them all. So only a few requests may have a connection. Otherwise many nodes that start at once would all connect to
//! each other.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    sync::{MutexGuard, Semaphore, SemaphorePermit, watch},
    time::{Instant, sleep_until, timeout},
};
use tracing_mutex::stdsync::{self, Mutex};

/// Time limit of a round. A read fails after 8 s.
pub(super) const ROUND_MAX: Duration = Duration::from_millis(6_500);
/// Number of addresses that are asked at once. A round doubles it at an interval.
pub(super) const ASKED_AT_ONCE: usize = 3;
const DOUBLE_EVERY: Duration = Duration::from_millis(100);
/// Limit of the concurrent requests of a round. Further ones wait.
const CONCURRENT_MAX: usize = 256;
/// At this interval one more request may have a connection. A process that is paused accepts it, but never answers.
const ONE_MORE_EVERY: Duration = Duration::from_millis(500);
/// After this time the limit also doubles at an interval, so that each address is asked in time. Not while this node is overloaded: then
/// the seeds on its host are probably slow, and each handshake adds to that.
const DOUBLED_AFTER: Duration = Duration::from_millis(1_500);
const CONNECTED_DOUBLE_EVERY: Duration = Duration::from_millis(250);
/// The pause between two requests, in which the first may get its connection. While many nodes start, it is longer.
const PAUSE: Duration = Duration::from_millis(2);
const SLOW_PAUSE: Duration = Duration::from_millis(500);

/// What a round waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RoundGoal {
    /// The entries of a synced member. A seed that refuses the connection may be about to start.
    Entries,
    /// Any answer of each address.
    Answers,
}

/// How fast a round adds requests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RoundPace {
    Normal,
    Overloaded,
    /// This node has met a member that reports many starts. The requests are rare, and follow each other.
    InBurst,
}

/// The requests to all addresses of the seeds.
pub(super) struct SearchRound {
    pub(super) begun: Instant,
    pub(super) goal: RoundGoal,
    /// The time of the last request. The address that is asked next holds the lock.
    queue: tokio::sync::Mutex<Option<Instant>>,
    /// Whether each address has been asked.
    addresses: Mutex<BTreeMap<SocketAddr, bool>>,
    permits: Semaphore,
    /// Number of running requests that have a connection.
    connected: watch::Sender<usize>,
}

/// The first place in the queue of a round.
pub(super) struct FirstInQueue<'a> {
    round: &'a SearchRound,
    last_request: MutexGuard<'a, Option<Instant>>,
}

/// A running request of a round.
pub(super) struct RoundRequest<'a> {
    round: &'a SearchRound,
    is_connected: AtomicBool,
    _permit: Option<SemaphorePermit<'a>>,
}

impl SearchRound {
    pub(super) fn new(goal: RoundGoal) -> Self {
        Self {
            begun: Instant::now(),
            goal,
            queue: tokio::sync::Mutex::default(),
            addresses: Mutex::default(),
            permits: Semaphore::new(CONCURRENT_MAX),
            connected: watch::Sender::new(0),
        }
    }

    pub(super) fn deadline(&self) -> Instant {
        self.begun + ROUND_MAX
    }

    /// Returns when to ask an address; `None` if another name has it too.
    pub(super) fn turn_of(&self, address: SocketAddr) -> Option<Instant> {
        let mut addresses = self.addresses();
        if addresses.contains_key(&address) {
            return None;
        }
        let doublings = (addresses.len() / ASKED_AT_ONCE + 1).ilog2();
        addresses.insert(address, false);
        Some(Instant::now() + DOUBLE_EVERY * doublings)
    }

    pub(super) fn mark_asked(&self, address: SocketAddr) {
        self.addresses().insert(address, true);
    }

    pub(super) fn unasked(&self) -> Vec<SocketAddr> {
        let addresses = self.addresses();
        let unasked = addresses.iter().filter(|(_, is_asked)| !**is_asked);
        unasked.map(|(address, _)| *address).collect()
    }

    fn addresses(&self) -> stdsync::MutexGuard<'_, BTreeMap<SocketAddr, bool>> {
        // Each change is a single insert.
        self.addresses
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn connected_max(&self, pace: RoundPace) -> usize {
        let elapsed = self.begun.elapsed();
        let count = ASKED_AT_ONCE + elapsed.div_duration_f64(ONE_MORE_EVERY) as usize;
        let late = elapsed.saturating_sub(DOUBLED_AFTER);
        let doublings = late.div_duration_f64(CONNECTED_DOUBLE_EVERY) as u32;
        match pace {
            RoundPace::Normal => count << doublings.min(CONCURRENT_MAX.ilog2()),
            RoundPace::Overloaded => count,
            RoundPace::InBurst => 1,
        }
    }

    pub(super) async fn begin_request(&self) -> RoundRequest<'_> {
        RoundRequest {
            round: self,
            is_connected: AtomicBool::new(false),
            // The semaphore is never closed.
            _permit: self.permits.acquire().await.ok(),
        }
    }

    pub(super) async fn until_first(&self) -> FirstInQueue<'_> {
        FirstInQueue {
            round: self,
            last_request: self.queue.lock().await,
        }
    }
}

impl FirstInQueue<'_> {
    /// Waits until the next request may begin.
    pub(super) async fn until_due(&mut self, pace: RoundPace) {
        if let Some(last) = *self.last_request {
            let is_slow = pace == RoundPace::InBurst;
            sleep_until(last + if is_slow { SLOW_PAUSE } else { PAUSE }).await;
        }
        let mut connected = self.round.connected.subscribe();
        while *connected.borrow_and_update() >= self.round.connected_max(pace) {
            let _later = timeout(CONNECTED_DOUBLE_EVERY, connected.changed()).await;
        }
        *self.last_request = Some(Instant::now());
    }
}

impl RoundRequest<'_> {
    pub(super) fn mark_connected(&self) {
        if !self.is_connected.swap(true, Relaxed) {
            (self.round.connected).send_modify(|count| *count += 1);
        }
    }
}

impl Drop for RoundRequest<'_> {
    fn drop(&mut self) {
        if *self.is_connected.get_mut() {
            (self.round.connected).send_modify(|count| *count -= 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_requests_with_a_connection_delay_the_next_one() {
        for (is_connected, expected) in [(false, 6 * PAUSE), (true, 4 * ONE_MORE_EVERY)] {
            let round = SearchRound::new(RoundGoal::Entries);
            let mut requests = Vec::new();

            for _ in 0..ASKED_AT_ONCE + 4 {
                round
                    .until_first()
                    .await
                    .until_due(RoundPace::Overloaded)
                    .await;
                requests.push(round.begin_request().await);
                if is_connected {
                    requests[requests.len() - 1].mark_connected();
                }
            }

            let took = round.begun.elapsed();
            assert!(
                (expected..expected + 20 * PAUSE).contains(&took),
                "{took:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn seeds_that_accept_but_never_answer_do_not_keep_the_last_one_from_being_asked() {
        let round = SearchRound::new(RoundGoal::Entries);
        let mut requests = Vec::new();

        for _ in 0..200 {
            round.until_first().await.until_due(RoundPace::Normal).await;
            let request = round.begin_request().await;
            request.mark_connected();
            requests.push(request);
        }

        assert!(round.begun.elapsed() < Duration::from_secs(4));
    }
}
