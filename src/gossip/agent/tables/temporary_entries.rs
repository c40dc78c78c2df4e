//! The entries of this node that end at a deadline, with an endpoint, or with a later entry of another node.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::PoisonError,
    time::Duration,
};

use tokio::{
    sync::{Notify, RwLock},
    time::{Instant, timeout},
};
use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_protocol::{
    model::{EndpointId, Hlc, NetworkId},
    tables::StoredValue,
};
use weft_transport::clock::boot_time;

use super::pending_removals::Place;

/// Timers stand still during a suspend, so no wait for a deadline is longer than this.
const WAIT_MAX: Duration = Duration::from_millis(250);

/// What ends an entry. The default is a permanent one.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct EntryEnd {
    /// A [`boot_time`].
    pub deadline: Option<Instant>,
    pub endpoint: Option<EndpointId>,
    /// The time of a claim.
    pub claimed: Option<Hlc>,
}

impl EntryEnd {
    pub(super) fn of(content: &StoredValue, deadline: Option<Instant>) -> Self {
        Self {
            deadline,
            endpoint: content.lifetime.endpoint,
            claimed: content.is_claim.then_some(content.written),
        }
    }
}

/// An index of such entries. The database limits their number.
///
/// **Invariant:** the end of an entry changes only under the lock of its network's entries. The exception is a lost claim, whose
/// deadline is set at any time. A write may overwrite that, so each written claim is compared again.
#[derive(Default)]
pub struct TemporaryEntries {
    index: Mutex<EndIndex>,
    first_deadline_changed: Notify,
    has_unchecked_claim: Notify,
    /// Shared while a writer publishes entries and sets their ends. It is never held across an access to the disk.
    pub publishing: RwLock<()>,
}

#[derive(Default)]
struct EndIndex {
    ends: BTreeMap<Place, EntryEnd>,
    by_deadline: BTreeSet<(Instant, Place)>,
    by_endpoint: BTreeMap<EndpointId, BTreeSet<Place>>,
    /// Expired entries that are no longer published, although they are still on disk.
    withdrawn: BTreeSet<Place>,
    claims: BTreeSet<Place>,
    /// The claims that were not compared with the visible entry since their last write.
    unchecked_claims: BTreeSet<Place>,
}

impl EndIndex {
    fn remove(&mut self, place: &Place) {
        self.withdrawn.remove(place);
        self.claims.remove(place);
        self.unchecked_claims.remove(place);
        let end = self.ends.remove(place).unwrap_or_default();
        if let Some(deadline) = end.deadline {
            self.by_deadline.remove(&(deadline, place.clone()));
        }
        if let Some(places) = end
            .endpoint
            .and_then(|endpoint| self.by_endpoint.get_mut(&endpoint))
        {
            places.remove(place);
        }
    }

    fn first_deadline(&self) -> Option<Instant> {
        self.by_deadline.first().map(|(deadline, _)| *deadline)
    }
}

impl TemporaryEntries {
    /// Marks an entry as withdrawn if it has expired, and returns whether it has. The caller has [`Self::publishing`] exclusively.
    pub fn withdraw_if_expired(&self, place: &Place) -> bool {
        let mut index = self.index();
        let deadline = index.ends.get(place).and_then(|end| end.deadline);
        let has_expired = deadline.is_some_and(|deadline| deadline <= boot_time());
        index.withdrawn.extend(has_expired.then(|| place.clone()));
        has_expired
    }

    /// Returns whether a renewal must publish an entry again.
    pub fn is_withdrawn(&self, place: &Place) -> bool {
        self.index().withdrawn.contains(place)
    }

    pub fn get(&self, place: &Place) -> EntryEnd {
        self.index().ends.get(place).copied().unwrap_or_default()
    }

    pub fn set(&self, place: Place, end: EntryEnd) {
        let mut index = self.index();
        index.remove(&place);
        if let Some(deadline) = end.deadline {
            index.by_deadline.insert((deadline, place.clone()));
            if index.first_deadline() == Some(deadline) {
                self.first_deadline_changed.notify_one();
            }
        }
        if let Some(endpoint) = end.endpoint {
            index
                .by_endpoint
                .entry(endpoint)
                .or_default()
                .insert(place.clone());
        }
        if end.claimed.is_some() {
            index.claims.insert(place.clone());
            index.unchecked_claims.insert(place.clone());
            self.has_unchecked_claim.notify_one();
        }
        if end != EntryEnd::default() {
            index.ends.insert(place, end);
        }
    }

    /// Lets a claim expire now, if `is_lost` accepts its time.
    pub(super) fn end_claim_if(&self, place: Place, is_lost: impl FnOnce(Hlc) -> bool) {
        let index = &mut *self.index();
        let end = index.ends.get_mut(&place);
        let Some(end) = end.filter(|end| end.claimed.is_some_and(is_lost)) else {
            return;
        };
        let now = boot_time();
        if let Some(former) = end.deadline.replace(now) {
            index.by_deadline.remove(&(former, place.clone()));
        }
        index.by_deadline.insert((now, place));
        self.first_deadline_changed.notify_one();
    }

    pub(super) fn has_claims(&self) -> bool {
        !self.index().claims.is_empty()
    }

    pub(super) fn mark_claims_unchecked(&self) {
        let mut index = self.index();
        index.unchecked_claims = index.claims.clone();
    }

    /// Waits for unchecked claims, and returns up to `limit` of them, each once. Cancel-safe.
    pub(super) async fn next_unchecked_claims(&self, limit: usize) -> Vec<Place> {
        while self.index().unchecked_claims.is_empty() {
            self.has_unchecked_claim.notified().await;
        }
        let mut index = self.index();
        let places = std::iter::from_fn(|| index.unchecked_claims.pop_first());
        places.take(limit).collect()
    }

    /// Removes and returns the entries of an endpoint that has left.
    pub fn take_of_endpoint(&self, endpoint: EndpointId) -> Vec<Place> {
        let mut index = self.index();
        let places = index.by_endpoint.remove(&endpoint).unwrap_or_default();
        for place in &places {
            index.remove(place);
        }
        Vec::from_iter(places)
    }

    pub fn forget_network(&self, network: NetworkId) {
        let mut index = self.index();
        index.ends.retain(|place, _| place.0 != network);
        index.by_deadline.retain(|(_, place)| place.0 != network);
        index.claims.retain(|place| place.0 != network);
    }

    /// Waits for expired entries, and returns each once. They may be renewed before the caller has the lock. Cancel-safe.
    pub async fn next_due(&self) -> Vec<Place> {
        loop {
            let first = self.index().first_deadline();
            let changed = self.first_deadline_changed.notified();
            match first.map(|deadline| deadline.saturating_duration_since(boot_time())) {
                Some(Duration::ZERO) => break,
                // Both results lead to the next check.
                Some(left) => drop(timeout(left.min(WAIT_MAX), changed).await),
                None => changed.await,
            }
        }
        let now = boot_time();
        let mut index = self.index();
        let mut due = Vec::new();
        while index
            .first_deadline()
            .is_some_and(|deadline| deadline <= now)
        {
            due.extend(index.by_deadline.pop_first().map(|(_, place)| place));
        }
        due
    }

    fn index(&self) -> MutexGuard<'_, EndIndex> {
        // A panic ends the controller.
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;
    use weft_protocol::model::{Key, TableName};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_last_deadline_of_an_entry_counts() {
        let entries = TemporaryEntries::default();
        let start = boot_time();
        let after = |seconds| EntryEnd {
            deadline: Some(start + Duration::from_secs(seconds)),
            ..EntryEnd::default()
        };
        let place = |key: &str| {
            (
                NetworkId(1),
                TableName::new("t").unwrap(),
                Key::new(key).unwrap(),
            )
        };
        let next = async || (entries.next_due().await, (boot_time() - start).as_secs());
        for key in ["renewed", "permanent", "shortened"] {
            entries.set(place(key), after(10));
        }
        let change = async {
            sleep(Duration::from_secs(1)).await;
            entries.set(place("renewed"), after(20));
            entries.set(place("permanent"), EntryEnd::default());
            entries.set(place("shortened"), after(5));
        };

        let (first, ()) = tokio::join!(next(), change);

        assert_eq!(first, (vec![place("shortened")], 5));
        assert_eq!(next().await, (vec![place("renewed")], 20));
        assert!(timeout(Duration::from_hours(1), next()).await.is_err());
    }
}
