//! A limited number of places for work that waits, shared by several owners.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing_mutex::stdsync::Mutex;

use super::{DnsLimit, FairQueue, QueueOwner};
use crate::lock;

/// Time for which work is not evicted by newer work of the same owner. Otherwise none would finish during an overload.
const GRACE: Duration = Duration::from_secs(1);

/// At the limit, new work evicts the oldest work of the [largest](FairQueue::largest) owner. All clones share the slots.
#[derive(Clone, Debug)]
pub(crate) struct Slots<K> {
    max: usize,
    limit: DnsLimit,
    used: Arc<Mutex<FairQueue<K, Occupant>>>,
}

#[derive(Debug)]
struct Occupant {
    since: Instant,
    evicted: Arc<CancellationToken>,
}

/// One place. It is free again when this value is dropped.
pub(crate) struct Slot<K: QueueOwner> {
    owner: K,
    evicted: Arc<CancellationToken>,
    used: Arc<Mutex<FairQueue<K, Occupant>>>,
}

impl<K: QueueOwner> Slots<K> {
    /// Creates `max` slots. Evictions and refusals are counted for `limit`.
    pub(crate) fn new(max: usize, limit: DnsLimit) -> Self {
        let used = Arc::new(Mutex::new(FairQueue::new()));
        Self { max, limit, used }
    }

    /// Returns `None` if all slots are in use, `owner` has the most, and its oldest one is younger than [`GRACE`].
    pub(crate) fn acquire(&self, owner: K) -> Option<Slot<K>> {
        let slot = self.try_acquire(owner);
        if slot.is_none() {
            self.limit.count();
        }
        slot
    }

    /// As [`Self::acquire`], for a caller that retries: a refusal is not counted.
    pub(crate) fn try_acquire(&self, owner: K) -> Option<Slot<K>> {
        let mut used = lock(&self.used);
        let now = Instant::now();
        if used.len() >= self.max {
            let largest = used.largest(owner);
            if largest == owner && now < used.oldest(owner)?.since + GRACE {
                return None;
            }
            used.pop_oldest(largest)?.evicted.cancel();
            self.limit.count();
        }
        let evicted = Arc::new(CancellationToken::new());
        let occupant = Occupant {
            since: now,
            evicted: evicted.clone(),
        };
        used.push(owner, occupant);
        Some(Slot {
            owner,
            evicted,
            used: self.used.clone(),
        })
    }

    /// Runs `work` in a slot. Returns `None` if it gets none, or is evicted.
    pub(crate) async fn run<F: Future>(&self, owner: K, work: F) -> Option<F::Output> {
        self.acquire(owner)?.run(work).await
    }
}

impl<K: QueueOwner> Slot<K> {
    /// Returns `None` if the work is evicted.
    pub(crate) async fn run<F: Future>(&self, work: F) -> Option<F::Output> {
        self.evicted.run_until_cancelled(work).await
    }

    /// Makes the work the newest of its owner, so that idle connections are evicted first.
    pub(crate) fn renew(&self) {
        let mut used = lock(&self.used);
        if let Some(mut occupant) = used.remove(self.owner, |other| self.is(other)) {
            occupant.since = Instant::now();
            used.push(self.owner, occupant);
        }
    }

    fn is(&self, occupant: &Occupant) -> bool {
        Arc::ptr_eq(&self.evicted, &occupant.evicted)
    }
}

impl<K: QueueOwner> Drop for Slot<K> {
    fn drop(&mut self) {
        lock(&self.used).remove(self.owner, |other| self.is(other));
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn oldest_work_of_the_largest_owner_is_evicted() {
        let slots = Slots::new(3, DnsLimit::WaitingQueries);
        let held = ['b', 'a', 'a'].map(|owner| slots.acquire(owner).unwrap());

        let new = slots.acquire('c');

        assert!(new.is_some());
        assert_eq!(held.each_ref().map(is_evicted), [false, true, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn owner_evicts_its_own_work_only_after_it_has_been_idle() {
        let slots = Slots::new(2, DnsLimit::Connections);
        let held = ['a', 'a'].map(|owner| slots.acquire(owner).unwrap());

        let early = slots.acquire('a');
        advance(GRACE).await;
        held[0].renew();
        let late = slots.acquire('a');

        assert!(early.is_none() && late.is_some());
        assert_eq!(held.each_ref().map(is_evicted), [false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn finished_work_frees_its_slot() {
        let slots = Slots::new(1, DnsLimit::WaitingQueries);

        let results = [
            slots.run('a', async { 1 }).await,
            slots.run('a', async { 2 }).await,
        ];

        assert_eq!(results, [Some(1), Some(2)]);
    }

    fn is_evicted(slot: &Slot<char>) -> bool {
        slot.evicted.is_cancelled()
    }
}
