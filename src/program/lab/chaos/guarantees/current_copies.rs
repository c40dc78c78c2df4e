//! The check "current copies": a node whose status has no problem has the writes of live members within the stated time.
//!
//! Each node rewrites one entry that is too large for a datagram, and reads those of the others. A node that shows an entry regards its
//! owner as alive. So the time counts only while each read of a node shows an outdated value.

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError},
    time::Duration,
};

use tokio::{task::JoinSet, time::sleep};
use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_api::http::types::Blob;

use super::{JudgedCases, per_node, text};
use crate::{
    chaos::{history::Recorder, networks::MAIN, report::seconds},
    cluster::NodeSlot,
};

/// The key of an entry is the name of its owner, and its value is the time of the put, padded to [`VALUE_BYTES`].
const TABLE: &str = "chaos_current";
const VALUE_BYTES: usize = 2_000;
const INTERVAL: Duration = Duration::from_secs(2);
/// Time limit of a read. A node that is paused fails it.
const READ_WITHIN: Duration = Duration::from_secs(2);
/// See `docs/reference/guarantees.md`.
const REPORTED_WITHIN_MS: u64 = 30_000;

pub(super) struct CopyReaders {
    shared: Arc<CopyLog>,
    _tasks: JoinSet<()>,
}

struct CopyLog {
    slots: Vec<NodeSlot>,
    recorder: Recorder,
    findings: Mutex<CopyFindings>,
}

#[derive(Default)]
struct CopyFindings {
    /// The last confirmed value of each owner.
    written: BTreeMap<String, u64>,
    healthy_reads: u64,
    violation: Option<String>,
}

/// For each owner, a confirmed value that one node has not shown yet, and the time of the first such read.
#[derive(Default)]
struct AwaitedValues(BTreeMap<String, (u64, u64)>);

impl CopyReaders {
    pub(super) fn start(slots: &[NodeSlot], recorder: &Recorder) -> Self {
        let shared = Arc::new(CopyLog {
            slots: slots.to_vec(),
            recorder: recorder.clone(),
            findings: Mutex::default(),
        });
        let mut tasks = JoinSet::new();
        for node in 0..slots.len() {
            tasks.spawn(shared.clone().keep_writing(node));
            tasks.spawn(shared.clone().keep_reading(node));
        }
        Self {
            shared,
            _tasks: tasks,
        }
    }

    /// Returns the first violation since the last call.
    pub(super) fn check(&self, judged: &mut JudgedCases) -> anyhow::Result<()> {
        let mut findings = self.shared.findings();
        judged.healthy_reads = findings.healthy_reads;
        let violation = findings.violation.take();
        violation.map_or(Ok(()), |message| Err(anyhow::anyhow!(message)))
    }
}

impl CopyLog {
    async fn keep_writing(self: Arc<Self>, node: usize) {
        let slot = &self.slots[node];
        let key = Blob::from(slot.name.as_str());
        loop {
            sleep(per_node(INTERVAL, &self.slots)).await;
            let _life = slot.life.read().await;
            let now_ms = self.recorder.now_ms();
            let value = Blob::from(format!("{now_ms:VALUE_BYTES$}").as_str());
            let put = slot.client.put(slot.network(MAIN), TABLE, &key, value);
            if put.await.is_ok() {
                self.findings().written.insert(slot.name.clone(), now_ms);
            }
        }
    }

    async fn keep_reading(self: Arc<Self>, node: usize) {
        let mut awaited = AwaitedValues::default();
        loop {
            sleep(per_node(INTERVAL, &self.slots)).await;
            if self.read(&self.slots[node], &mut awaited).await.is_none() {
                awaited = AwaitedValues::default();
            }
        }
    }

    /// Returns `None` if the node does not answer.
    async fn read(&self, slot: &NodeSlot, awaited: &mut AwaitedValues) -> Option<()> {
        let client = slot.client.clone().with_deadline(READ_WITHIN);
        let written = self.findings().written.clone();
        let now_ms = self.recorder.now_ms();
        // In this order, a copy that catches up between the requests is no violation.
        let is_healthy = client.status().await.ok()?.obstacles().is_empty();
        let entries = client.entries(slot.network(MAIN), TABLE).await.ok()?;
        let shown = entries.iter().filter(|entry| !entry.ours);
        let shown = shown
            .filter_map(|entry| Some((text(&entry.key), text(&entry.value).trim().parse().ok()?)));
        let overdue = awaited.update(now_ms, &written, shown);
        let mut findings = self.findings();
        findings.healthy_reads += u64::from(is_healthy);
        if let Some((owner, since_ms)) = overdue.filter(|_| is_healthy) {
            findings.violation.get_or_insert(format!(
                "at {}, the status of {} had no problem, but the node had lacked a write of {owner} since {}",
                seconds(now_ms),
                slot.name,
                seconds(since_ms)
            ));
        }
        Some(())
    }

    fn findings(&self) -> MutexGuard<'_, CopyFindings> {
        self.findings.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl AwaitedValues {
    /// Applies one read. Returns an owner whose write has been missing for too long, and since when.
    fn update(
        &mut self,
        now_ms: u64,
        written: &BTreeMap<String, u64>,
        shown: impl Iterator<Item = (String, u64)>,
    ) -> Option<(String, u64)> {
        let outdated = shown.filter_map(|(owner, value)| {
            let is_missing = |(awaited, _): &(u64, u64)| value < *awaited;
            let earlier = self.0.get(&owner).copied().filter(is_missing);
            let latest = written.get(&owner).map(|latest| (*latest, now_ms));
            Some((owner, earlier.or(latest.filter(is_missing))?))
        });
        self.0 = outdated.collect();
        let mut awaited = self.0.iter();
        let overdue = awaited.find(|(_, (_, since_ms))| now_ms > since_ms + REPORTED_WITHIN_MS);
        overdue.map(|(owner, (_, since_ms))| (owner.clone(), *since_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_that_stays_missing_is_overdue_also_if_earlier_ones_arrive() {
        assert!(is_overdue([Some(1), Some(1), Some(1)]));
        assert!(is_overdue([Some(1), Some(2), Some(3)]));
    }

    #[test]
    fn time_begins_again_after_the_write_has_arrived_or_its_owner_was_down() {
        assert!(!is_overdue([Some(1), Some(10), Some(10)]));
        assert!(!is_overdue([Some(1), None, Some(1)]));
    }

    /// The reads are 16 s apart. Before them, the owner has written 10, 20 and 30.
    fn is_overdue(shown: [Option<u64>; 3]) -> bool {
        let mut awaited = AwaitedValues::default();
        (1..).zip(shown).any(|(read, value)| {
            let written = BTreeMap::from([("n1".to_owned(), read * 10)]);
            let shown = value.map(|value| ("n1".to_owned(), value)).into_iter();
            awaited.update(read * 16_000, &written, shown).is_some()
        })
    }
}
