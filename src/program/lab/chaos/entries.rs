//! Clients that write entries, and the checks of the replicas: they converge, deleted entries stay deleted, and no acknowledged
//! write is lost.
//!
//! Each client writes keys of its own, one call at a time, and never uses a deleted key again. After a call without a response it
//! does not touch the key again, because the call may take effect at any later time. All clients also write a few common keys,
//! for which all nodes must only agree on the value. Such a key gets a second owner while the first one is regarded as down.
//! That depends on timing, so [`write_conflict`] also gives a new key two owners at the start of a partition.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use anyhow::Context;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{
    sync::Mutex,
    task::JoinSet,
    time::{Instant, sleep},
};
use weft_api::{client::ClientError, http::types::Blob};

use super::{
    impatience::Impatience,
    networks::MAIN,
    report::{ChaosCheck, ChaosReport, ChaosViolation},
};
use crate::{cluster::NodeSlot, error::ToolFailure};

pub(super) const TABLE: &str = "chaos";
/// Time between two writes in the whole cluster.
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
/// Limit of the keys that a client still changes.
const OPEN_MAX: usize = 6;
const COMMON_KEYS: u8 = 3;
/// One in this many writes is followed by a search for deleted entries.
const READ_ONE_IN: u32 = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The visible entries of one node.
type ListedEntries = BTreeMap<String, String>;

pub(super) struct EntryClients {
    slots: Vec<NodeSlot>,
    writers: Vec<Arc<Mutex<EntryWriter>>>,
    _tasks: JoinSet<()>,
}

struct EntryWriter {
    slot: NodeSlot,
    rng: StdRng,
    impatience: Impatience,
    life: u64,
    /// Number of calls, and of those that were acknowledged.
    calls: u64,
    acknowledged: u64,
    /// The values that each key may have; `None` if it may be absent.
    allowed: BTreeMap<String, Vec<Option<String>>>,
    /// The keys that may be changed.
    open: Vec<String>,
    /// The keys of all clients that were deleted on all nodes at the last check.
    deleted: Arc<BTreeSet<String>>,
    /// One of them that this client has read since.
    reappeared: Option<String>,
}

impl EntryClients {
    /// Starts a client on each node. Each has written a permanent entry and deleted one, and the first owns the common keys.
    pub(super) async fn start(slots: &[NodeSlot], impatience: &Impatience, seed: u64) -> Self {
        let pause = WRITE_INTERVAL * slots.len() as u32;
        let (mut writers, mut tasks) = (Vec::new(), JoinSet::new());
        for slot in slots {
            let mut writer = EntryWriter::new(slot.clone(), seed);
            let [permanent, deleted] = ["a", "b"].map(|key| format!("{key}-{}", slot.node + 1));
            writer.change(permanent, true).await;
            writer.change(deleted.clone(), true).await;
            writer.change(deleted, false).await;
            for number in (0..COMMON_KEYS).filter(|_| slot.node == 0) {
                writer.write_common(number).await;
            }
            // The checks need the writes above, so only later ones are abandoned.
            writer.impatience = impatience.clone();
            let writer = Arc::new(Mutex::new(writer));
            writers.push(writer.clone());
            tasks.spawn(async move {
                loop {
                    writer.lock().await.step().await;
                    sleep(pause).await;
                }
            });
        }
        Self {
            slots: slots.to_vec(),
            writers,
            _tasks: tasks,
        }
    }

    /// Pauses the clients until all replicas are correct. Reports the violations that remain after the time limit.
    pub(super) async fn check(&self, report: &mut ChaosReport, limit: Duration) {
        let mut writers = Vec::new();
        let mut allowed = BTreeMap::new();
        for writer in &self.writers {
            let mut writer = writer.lock().await;
            writer.follow_life().await;
            allowed.extend(writer.allowed.clone());
            if let Some(key) = writer.reappeared.take() {
                let message = format!(
                    "{} showed {key} after all nodes had deleted it",
                    writer.slot.name
                );
                report
                    .violations
                    .push(ChaosViolation::new(ChaosCheck::Deletions, message));
            }
            writers.push(writer);
        }
        let deadline = Instant::now() + limit;
        let compared = loop {
            let compared = self.list_all().await.map(|lists| compare(&lists, &allowed));
            if compared.as_ref().is_ok_and(Vec::is_empty) || Instant::now() >= deadline {
                break compared;
            }
            sleep(POLL_INTERVAL).await;
        };
        match compared {
            Ok(wrong) => report.violations.extend(wrong),
            Err(error) => {
                report.add_error(ChaosCheck::Convergence, &error);
                let error = error.context(ToolFailure("cannot read the entries".to_owned()));
                report.add_error(ChaosCheck::Deletions, &error);
                report.add_error(ChaosCheck::Writes, &error);
            }
        }
        allowed.retain(|_, values| *values == [None]);
        let deleted = Arc::new(BTreeSet::from_iter(allowed.into_keys()));
        for writer in &mut writers {
            writer.deleted = deleted.clone();
        }
        report.writes = writers.iter().map(|writer| writer.acknowledged).sum();
    }

    async fn list_all(&self) -> anyhow::Result<Vec<(&str, ListedEntries)>> {
        let mut lists = Vec::new();
        for slot in &self.slots {
            lists.push((
                slot.name.as_str(),
                list(slot).await.with_context(|| slot.name.clone())?,
            ));
        }
        Ok(lists)
    }
}

impl EntryWriter {
    fn new(slot: NodeSlot, seed: u64) -> Self {
        Self {
            rng: StdRng::seed_from_u64(seed.wrapping_add(slot.node as u64)),
            slot,
            impatience: Impatience::new(false),
            life: 0,
            calls: 0,
            acknowledged: 0,
            allowed: BTreeMap::new(),
            open: Vec::new(),
            deleted: Arc::default(),
            reappeared: None,
        }
    }

    /// Expects the entries of a lost node to be deleted. While the result is held, the node is not replaced.
    async fn follow_life(&mut self) -> impl Send + use<> {
        let life = self.slot.life.clone().read_owned().await;
        if std::mem::replace(&mut self.life, *life) != *life {
            self.open.clear();
            self.allowed
                .values_mut()
                .for_each(|values| *values = vec![None]);
        }
        life
    }

    async fn step(&mut self) {
        let _life = self.follow_life().await;
        let action = self.rng.random_range(0..10);
        if action == 0 {
            let number = self.rng.random_range(0..COMMON_KEYS);
            self.write_common(number).await;
        } else {
            let key = match self.rng.random_range(0..OPEN_MAX) {
                at if at < self.open.len() => self.open.swap_remove(at),
                _ => format!("k-{}-{}", self.slot.node + 1, self.calls),
            };
            let is_put = action < 5 || !self.allowed.contains_key(&key);
            if self.change(key.clone(), is_put).await && is_put {
                self.open.push(key);
            }
        }
        if self.rng.random_ratio(1, READ_ONE_IN)
            && let Ok(listed) = list(&self.slot).await
        {
            let found = listed.into_keys().find(|key| self.deleted.contains(key));
            self.reappeared = self.reappeared.take().or(found);
        }
    }

    /// Writes or deletes a key, and returns whether the call was acknowledged.
    async fn change(&mut self, key: String, is_put: bool) -> bool {
        self.calls += 1;
        let value = is_put.then(|| self.calls.to_string());
        let (client, blob) = (&self.slot.client, Blob::from(key.as_str()));
        let network = self.slot.network(MAIN);
        let request = async {
            match &value {
                Some(value) => {
                    client
                        .put(network, TABLE, &blob, value.as_str().into())
                        .await
                }
                None => client.remove(network, TABLE, &blob).await,
            }
        };
        let response = self.impatience.sometimes(&mut self.rng, request).await;
        match response {
            Some(Ok(())) => {
                self.acknowledged += 1;
                self.allowed.insert(key, vec![value]);
                return true;
            }
            Some(Err(ClientError::NoDaemon { .. })) => {}
            Some(Err(_)) | None => self
                .allowed
                .entry(key)
                .or_insert_with(|| vec![None])
                .push(value),
        }
        false
    }

    async fn write_common(&mut self, number: u8) {
        self.calls += 1;
        let (key, value) = (
            format!("shared-{number}"),
            format!("{}-{}", self.slot.name, self.calls),
        );
        let client = &self.slot.client;
        let result = client
            .put(
                self.slot.network(MAIN),
                TABLE,
                &key.as_str().into(),
                value.as_str().into(),
            )
            .await;
        self.acknowledged += u64::from(result.is_ok());
    }
}

/// Writes a new key on a victim of a partition and on another node. Neither has received the other's entry, so both own the key.
pub(super) async fn write_conflict(slots: &[NodeSlot], victims: &[usize], number: u64) {
    let key = Blob::from(format!("conflict-{number}").as_str());
    for is_victim in [true, false] {
        let is_on_side = |slot: &&NodeSlot| victims.contains(&slot.node) == is_victim;
        if let Some(slot) = slots.iter().find(is_on_side) {
            let value = slot.name.as_str().into();
            // A partition in one direction may let the first entry pass, and the second is then rejected. The replicas must agree
            // whatever the result is.
            let _ = slot
                .client
                .put(slot.network(MAIN), TABLE, &key, value)
                .await;
        }
    }
}

async fn list(slot: &NodeSlot) -> Result<ListedEntries, ClientError> {
    let text = |blob: &Blob| String::from_utf8_lossy(&blob.0).into_owned();
    let entries = slot.client.entries(slot.network(MAIN), TABLE).await?;
    Ok(entries
        .iter()
        .map(|entry| (text(&entry.key), text(&entry.value)))
        .collect())
}

/// Returns the first violation of each check.
fn compare(
    lists: &[(&str, ListedEntries)],
    allowed: &BTreeMap<String, Vec<Option<String>>>,
) -> Vec<ChaosViolation> {
    let show = |value: Option<&String>| {
        value.map_or_else(|| "absent".to_owned(), |value| format!("{value:?}"))
    };
    let mut found = BTreeMap::new();
    let (first, expected) = &lists[0];
    for (at, (node, listed)) in lists.iter().enumerate() {
        let mut keys = listed.keys().chain(expected.keys());
        if let Some(key) = keys.find(|key| listed.get(*key) != expected.get(*key)) {
            let (here, there) = (show(listed.get(key)), show(expected.get(key)));
            let message = format!("{key} is {here} on {node}, but {there} on {first}");
            found.entry(ChaosCheck::Convergence).or_insert(message);
        } else if at > 0 {
            continue;
        }
        for (key, values) in allowed {
            let value = listed.get(key);
            if values.iter().any(|allowed| allowed.as_ref() == value) {
                continue;
            }
            let (check, written) = match &values[0] {
                None => (ChaosCheck::Deletions, "it was deleted".to_owned()),
                Some(written) => (
                    ChaosCheck::Writes,
                    format!("the write of {written:?} was acknowledged"),
                ),
            };
            let message = || format!("{key} is {} on {node}, although {written}", show(value));
            found.entry(check).or_insert_with(message);
        }
    }
    found
        .into_iter()
        .map(|(check, message)| ChaosViolation::new(check, message))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_wrong_replica_violates_its_check() {
        let value = |text: &str| Some(text.to_owned());
        let allowed = BTreeMap::from([
            ("kept".to_owned(), vec![value("1")]),
            ("deleted".to_owned(), vec![None]),
            ("unknown".to_owned(), vec![None, value("2")]),
        ]);
        let checks = |first: &[(&str, &str)], second: &[(&str, &str)]| {
            let own = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
            let lists = [("n1", first), ("n2", second)]
                .map(|(name, list)| (name, list.iter().map(own).collect()));
            Vec::from_iter(
                compare(&lists, &allowed)
                    .into_iter()
                    .map(|found| found.check),
            )
        };
        let (kept, late) = ([("kept", "1")], [("kept", "1"), ("unknown", "2")]);
        let back = [("kept", "1"), ("deleted", "3")];

        assert_eq!(checks(&kept, &kept), []);
        assert_eq!(checks(&late, &late), []);
        assert_eq!(checks(&kept, &late), [ChaosCheck::Convergence]);
        assert_eq!(checks(&back, &back), [ChaosCheck::Deletions]);
        assert_eq!(checks(&[], &[]), [ChaosCheck::Writes]);
        assert_eq!(
            checks(&kept, &[("kept", "0")]),
            [ChaosCheck::Convergence, ChaosCheck::Writes]
        );
    }
}
