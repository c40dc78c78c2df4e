//! Clients that watch the table of [`entries`], disconnect, and resume with their last revision.
//!
//! Each node has a watcher that stays there, and so resumes after each of its restarts. Further ones choose a random node for each
//! connection, as behind a load balancer.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, ensure};
use futures_util::future::try_join_all;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{
    sync::Mutex,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use weft_api::http::types::WatchQuery;
use weft_core::model::TableName;

use super::{JudgedCases, complete_watches::WatchCopy, per_node};
use crate::{
    chaos::{entries, networks::MAIN},
    cluster::NodeSlot,
};

const MOVING_WATCHERS: usize = 2;
/// The longest pause between two connections of a moving watcher, and of one that stays.
const MOVING_PAUSE: Duration = Duration::from_millis(200);
const STAYING_PAUSE: Duration = Duration::from_secs(2);
/// The pauses grow by their length with this many entries, because each connection lists the table.
const ENTRIES_PER_PAUSE: usize = 60;
/// Time limit of a connection during the faults.
const CONNECTION_MAX: Duration = Duration::from_secs(1);

pub(super) struct Watchers {
    watchers: Vec<Arc<Mutex<ResumingWatcher>>>,
    _tasks: JoinSet<()>,
}

struct ResumingWatcher {
    query: WatchQuery,
    copy: WatchCopy,
    /// The copy of the new watch of the last connection.
    reference: WatchCopy,
    /// The node from which the revision is.
    source: NodeSlot,
    /// Compared resumptions since the last check, and those of them on another node.
    resumed: u64,
    moved: u64,
    violation: Option<anyhow::Error>,
}

impl Watchers {
    pub(super) fn start(slots: &[NodeSlot], seed: u64) -> anyhow::Result<Self> {
        let query = WatchQuery {
            network: slots[0].network(MAIN).to_owned(),
            table: Some(TableName::new(entries::TABLE)?),
            ..WatchQuery::default()
        };
        let staying = slots
            .chunks(1)
            .map(|one| (one, per_node(STAYING_PAUSE, slots)));
        let mut watchers = Vec::new();
        let mut tasks = JoinSet::new();
        for (choices, pause) in staying.chain([(slots, MOVING_PAUSE); MOVING_WATCHERS]) {
            let watcher = Arc::new(Mutex::new(ResumingWatcher {
                query: query.clone(),
                copy: WatchCopy::default(),
                reference: WatchCopy::default(),
                source: choices[0].clone(),
                resumed: 0,
                moved: 0,
                violation: None,
            }));
            let rng = StdRng::seed_from_u64(seed.wrapping_add(watchers.len() as u64));
            tasks.spawn(keep_resuming(watcher.clone(), choices.to_vec(), pause, rng));
            watchers.push(watcher);
        }
        Ok(Self {
            watchers,
            _tasks: tasks,
        })
    }

    /// Returns the first violation of the round. Each watcher must also catch up with its recovered node.
    pub(super) async fn check(
        &self,
        judged: &mut JudgedCases,
        limit: Duration,
    ) -> anyhow::Result<()> {
        let checks = self
            .watchers
            .iter()
            .map(|watcher| async move { watcher.lock().await.catch_up(limit).await });
        let result = try_join_all(checks).await;
        for watcher in &self.watchers {
            let mut watcher = watcher.lock().await;
            judged.resumed_watches += std::mem::take(&mut watcher.resumed);
            judged.moved_watches += std::mem::take(&mut watcher.moved);
        }
        result.map(drop)
    }
}

async fn keep_resuming(
    watcher: Arc<Mutex<ResumingWatcher>>,
    choices: Vec<NodeSlot>,
    pause: Duration,
    mut rng: StdRng,
) {
    loop {
        let slot = &choices[rng.random_range(0..choices.len())];
        let mut watcher = watcher.lock().await;
        if let Err(violation) = watcher.connect(slot, CONNECTION_MAX).await {
            watcher.violation = Some(violation);
            return;
        }
        let factor = 1 + watcher.copy.entries().len() / ENTRIES_PER_PAUSE;
        drop(watcher);
        sleep(pause.mul_f64(factor as f64 * rng.random::<f64>())).await;
    }
}

impl ResumingWatcher {
    async fn catch_up(&mut self, limit: Duration) -> anyhow::Result<()> {
        if let Some(violation) = self.violation.take() {
            return Err(violation);
        }
        let slot = self.source.clone();
        let began = Instant::now();
        while !self.connect(&slot, limit).await? {
            // Without a change of the table, the two watches have no common revision.
            if self.reference.position().is_some()
                && self.reference.entries() == self.copy.entries()
            {
                break;
            }
            ensure!(
                began.elapsed() < limit,
                "a resumed watch of {} has not caught up after {} s",
                slot.name,
                limit.as_secs_f64()
            );
            sleep(MOVING_PAUSE).await;
        }
        Ok(())
    }

    /// Resumes the watch on a node. Returns whether its copy was compared in time; an error is a violation.
    async fn connect(&mut self, slot: &NodeSlot, limit: Duration) -> anyhow::Result<bool> {
        let from = self.copy.resume();
        let compared = timeout(limit, self.follow(slot, from))
            .await
            .unwrap_or(Ok(false));
        let is_compared = compared.with_context(|| match from {
            Some(from) => format!(
                "a watch of {} that resumed at revision {from} of {}",
                slot.name, self.source.name
            ),
            None => format!("a new watch of {}", slot.name),
        })?;
        if is_compared && from.is_some() {
            self.resumed += 1;
            self.moved += u64::from(slot.node != self.source.node);
        }
        if self.copy.position().is_some() {
            self.source = slot.clone();
        }
        Ok(is_compared)
    }

    /// Reads the resumed watch and a new one until they have the same revision. Returns `false` if one of them ends before.
    async fn follow(&mut self, slot: &NodeSlot, from: Option<u64>) -> anyhow::Result<bool> {
        self.reference = WatchCopy::default();
        self.reference.resume();
        let query = WatchQuery {
            from,
            ..self.query.clone()
        };
        let opened = tokio::try_join!(slot.client.watch(&query), slot.client.watch(&self.query));
        let Ok((mut resumed, mut new)) = opened else {
            return Ok(false);
        };
        while !self.copy.compare(&self.reference)? {
            let (copy, stream) = if self.copy.position() < self.reference.position() {
                (&mut self.copy, &mut resumed)
            } else {
                (&mut self.reference, &mut new)
            };
            let Some(Ok(event)) = stream.next().await else {
                return Ok(false);
            };
            copy.apply(event)?;
        }
        Ok(true)
    }
}
