//! The entries of this node that end at a deadline, or with an endpoint.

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
use weft_protocol::model::{EndpointId, NetworkId};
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
}

/// An index of such entries. The database limits their number.
///
/// **Invariant:** the end of an entry changes only under the lock of its network's entries.
#[derive(Default)]
pub struct TemporaryEntries {
    index: Mutex<EndIndex>,
    first_deadline_changed: Notify,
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
}

impl EndIndex {
    fn remove(&mut self, place: &Place) {
        self.withdrawn.remove(place);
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
        if end != EntryEnd::default() {
            index.ends.insert(place, end);
        }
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
            endpoint: None,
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
