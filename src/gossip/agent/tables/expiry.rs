//! Removes expired entries, and [claims](super::claims) that have ended. Other nodes receive an ordinary deletion.
//!
//! A running node measures a TTL with a monotonic clock that also counts a suspend. Only a start needs the wall clock.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::time::{Instant, sleep_until};
use weft_protocol::{
    model::{Hlc, Key, NetworkId, TableEntry, TableName, UnixMillis},
    tables::EntryWrite,
};
use weft_transport::{RetryLog, Stopped, clock::boot_time};

use super::{
    EntryStore, Networks,
    pending_removals::{LAST_RETRY, Place},
    request::BATCH_MAX,
    temporary_entries::EntryEnd,
};
use crate::{Agent, AgentError};

/// How long the removal of an entry from the disk may take before it is unpublished in advance.
const WITHDRAW_AFTER: Duration = Duration::from_secs(1);

pub(crate) struct EntryExpiry {
    agent: Agent,
    store: Arc<dyn EntryStore>,
    networks: Option<Arc<dyn Networks>>,
    log: RetryLog,
}

impl EntryExpiry {
    pub(super) fn new(
        agent: Agent,
        store: Arc<dyn EntryStore>,
        networks: Option<Arc<dyn Networks>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            agent,
            store,
            networks,
            log: RetryLog::default(),
        })
    }

    /// Reads the entries of a network, and returns those to publish. The caller has the lock of its entries.
    pub(crate) async fn restore(
        &self,
        network: NetworkId,
    ) -> Result<Vec<(TableEntry, Hlc)>, AgentError> {
        let stored = self.store.entries(network).await?;
        let wall = self.agent.clock.now().wall;
        let now = boot_time();
        let mut entries = Vec::new();
        for (table, key, content) in stored {
            let period = content.lifetime.period.as_ref();
            let rest = period.map(|period| rest_of(period, wall));
            let end = EntryEnd::of(&content, rest.map(|rest| now + rest));
            self.agent
                .temporary_entries
                .set((network, table.clone(), key.clone()), end);
            if rest != Some(Duration::ZERO) {
                entries.push((
                    TableEntry {
                        table,
                        key,
                        value: content.value,
                    },
                    content.written,
                ));
            }
        }
        Ok(entries)
    }

    /// Runs until the node stops. A locked network does not delay the others.
    pub(crate) async fn run(self: Arc<Self>) -> Result<(), Stopped> {
        // The networks with a running removal, and their entries that have become due meanwhile.
        let mut waiting = BTreeMap::<NetworkId, Vec<Place>>::new();
        let mut running = FuturesUnordered::new();
        // The entries that have become due since the last withdrawal, and the time of the next one.
        let mut unfinished = Vec::new();
        let mut withdraw_at = Instant::now();
        loop {
            if waiting.is_empty() {
                unfinished.clear();
            }
            tokio::select! {
                biased;
                () = sleep_until(withdraw_at), if !unfinished.is_empty() => {
                    self.withdraw(std::mem::take(&mut unfinished)).await;
                }
                Some(network) = running.next() => {
                    let mut places = waiting.remove(&network).unwrap_or_default();
                    if !places.is_empty() {
                        waiting.insert(network, places.split_off(places.len().min(BATCH_MAX)));
                        running.push(self.expire(network, places));
                    }
                }
                due = self.agent.temporary_entries.next_due(), if !self.agent.defects.is_active("skip-expiry") => {
                    if unfinished.is_empty() {
                        withdraw_at = Instant::now() + WITHDRAW_AFTER;
                    }
                    unfinished.extend(due.iter().cloned());
                    for place in due {
                        if let Some(places) = waiting.get_mut(&place.0) {
                            places.push(place);
                        } else {
                            waiting.insert(place.0, Vec::new());
                            running.push(self.expire(place.0, vec![place]));
                        }
                    }
                }
                else => return Ok(()),
            }
        }
    }

    /// Unpublishes those of these entries that still wait for their removal from the disk. It may hang, and so may their renewals.
    async fn withdraw(&self, places: Vec<Place>) {
        let mut own = Vec::new();
        for place in places {
            // An endpoint that has joined later may have the key. If that is unknown, the entry waits for the disk.
            let (network, table, key) = place.clone();
            let taken = self.keys_of_driver(network, vec![(table, key)]).await;
            own.extend(taken.is_ok_and(|taken| taken.is_empty()).then_some(place));
        }
        let entries = &self.agent.temporary_entries;
        let _exclusive = entries.publishing.write().await;
        own.retain(|place| entries.withdraw_if_expired(place));
        self.agent
            .removals
            .remove_or_add(&self.agent.handle, own)
            .await;
    }

    /// Removes those of these entries that were not renewed, and returns their network.
    async fn expire(&self, network: NetworkId, mut places: Vec<Place>) -> NetworkId {
        let _lock = self.agent.entry_locks.lock(network).await;
        let entries = &self.agent.temporary_entries;
        let now = boot_time();
        places.retain(|place| {
            entries
                .get(place)
                .deadline
                .is_some_and(|deadline| deadline <= now)
        });
        places.sort();
        for of_table in places.chunk_by(|a, b| a.1 == b.1) {
            let mut end = EntryEnd::default();
            if let Err(error) = self.remove(of_table).await {
                if self.log.is_new(&error) {
                    tracing::warn!(%network, %error, "cannot remove expired entries from the disk, retrying");
                }
                end.deadline = Some(now + LAST_RETRY);
            }
            for place in of_table {
                entries.set(place.clone(), end);
            }
        }
        network
    }

    /// Removes entries of one table. They also vanish while the disk is full, because a start does not publish expired ones.
    async fn remove(&self, places: &[Place]) -> Result<(), AgentError> {
        let (network, ..) = places[0];
        let writes = Vec::from_iter(places.iter().cloned().map(|(_, table, key)| EntryWrite {
            table,
            key,
            content: None,
        }));
        let stored = self.store.write(network, None, writes).await;
        // An endpoint that has joined later may have one of the keys.
        let keys = Vec::from_iter(places.iter().cloned().map(|(_, table, key)| (table, key)));
        let taken = self.keys_of_driver(network, keys).await?;
        let published = places
            .iter()
            .filter(|(_, _, key)| !taken.contains(key))
            .cloned()
            .collect();
        self.agent
            .removals
            .remove_or_add(&self.agent.handle, published)
            .await;
        stored.map(drop)
    }

    async fn keys_of_driver(
        &self,
        network: NetworkId,
        keys: Vec<(TableName, Key)>,
    ) -> Result<BTreeSet<Key>, AgentError> {
        match &self.networks {
            Some(networks) => networks.keys_of_driver(network, keys).await,
            None => Ok(BTreeSet::new()),
        }
    }
}

/// Zero also if the clock was set back to before the write: then the age of the entry is unknown.
fn rest_of(period: &Range<UnixMillis>, now: UnixMillis) -> Duration {
    if period.contains(&now) {
        Duration::from_millis(period.end.0 - now.0)
    } else {
        Duration::ZERO
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_clock_gives_an_entry_more_than_its_ttl() {
        let rests = [0, 99, 100, 130, 200, u64::MAX]
            .map(|now| rest_of(&(UnixMillis(100)..UnixMillis(200)), UnixMillis(now)).as_millis());

        assert_eq!(rests, [0, 0, 100, 70, 0, 0]);
    }
}
