//! Clients that keep reading one entry of each node, and are the first to ask a daemon that starts.

use std::{
    sync::{Arc, PoisonError},
    time::Duration,
};

use anyhow::{Context, ensure};
use tokio::{task::JoinSet, time::sleep};
use tracing_mutex::stdsync::Mutex;
use weft_api::{
    client::ClientError,
    http::types::{Blob, Code},
};

use super::{complete_reads::RecordedRead, per_node};
use crate::{
    chaos::{history::Recorder, networks::MAIN},
    cluster::{NodeSlot, recovery::until},
};

/// The key of an entry is the name of its owner.
const TABLE: &str = "chaos_permanent";
const READ_INTERVAL: Duration = Duration::from_millis(200);
/// The interval while a node does not serve reads.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct Readers {
    log: Arc<ReadLog>,
    since_ms: u64,
    /// Empty between two rounds.
    tasks: JoinSet<()>,
}

/// The reads of one round.
pub(super) struct RoundReads {
    /// After this time and before the first read, each node has listed all entries.
    pub(super) since_ms: u64,
    pub(super) reads: Vec<RecordedRead>,
}

struct ReadLog {
    slots: Vec<NodeSlot>,
    recorder: Recorder,
    /// Its size is limited by the length of a round.
    reads: Mutex<Vec<RecordedRead>>,
}

impl Readers {
    pub(super) fn new(slots: &[NodeSlot], recorder: &Recorder) -> Self {
        Self {
            log: ReadLog::new(slots, recorder),
            since_ms: 0,
            tasks: JoinSet::new(),
        }
    }

    /// Writes the entry of each node, waits until all nodes have them, and starts the clients.
    pub(super) async fn begin_round(&mut self, limit: Duration) -> anyhow::Result<()> {
        // An aborted client of the last round may have added a read.
        self.log = ReadLog::new(&self.log.slots, &self.log.recorder);
        self.since_ms = self.log.recorder.now_ms();
        // A new value shows that the entry is from the current process of its owner.
        let value = Blob::from(self.since_ms.to_string().as_str());
        let slots = &self.log.slots;
        until(limit, async || Ok(replicate(slots, &value).await)).await?;
        for node in 0..slots.len() {
            self.tasks.spawn(self.log.clone().keep_reading(node));
        }
        Ok(())
    }

    /// Stops the clients.
    pub(super) fn end_round(&mut self) -> RoundReads {
        self.tasks = JoinSet::new();
        let mut reads = self
            .log
            .reads
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        RoundReads {
            since_ms: self.since_ms,
            reads: std::mem::take(&mut *reads),
        }
    }
}

impl ReadLog {
    fn new(slots: &[NodeSlot], recorder: &Recorder) -> Arc<Self> {
        Arc::new(Self {
            slots: slots.to_vec(),
            recorder: recorder.clone(),
            reads: Mutex::default(),
        })
    }

    async fn keep_reading(self: Arc<Self>, node: usize) {
        for owner in (0..self.slots.len()).cycle() {
            let served = tokio::join!(self.read(node, None), self.read(node, Some(owner)));
            let interval = if served == (true, true) {
                READ_INTERVAL
            } else {
                RETRY_INTERVAL
            };
            sleep(per_node(interval, &self.slots)).await;
        }
    }

    /// Gets the entry of one owner, or lists all. Returns whether the node has served the read.
    async fn read(&self, node: usize, owner: Option<usize>) -> bool {
        let client = &self.slots[node].client;
        let network = self.slots[node].network(MAIN);
        let called_ms = self.recorder.now_ms();
        let result = match owner {
            Some(owner) => client
                .entry(network, TABLE, &key(&self.slots[owner]))
                .await
                .map(|entry| vec![entry]),
            None => client.entries(network, TABLE).await,
        };
        let (entries, response) = match result {
            Ok(entries) => (entries, "an incomplete list"),
            Err(ClientError::Refused(failure))
                if [Code::NoSuchEntry, Code::NoSuchNetwork].contains(&failure.code) =>
            {
                (Vec::new(), failure.code.as_str())
            }
            Err(_no_statement) => return false,
        };
        let requested = owner.map_or(0..self.slots.len(), |owner| owner..owner + 1);
        let found = requested.map(|owner| {
            let key = key(&self.slots[owner]);
            (owner, entries.iter().any(|entry| entry.key == key))
        });
        let read = RecordedRead {
            node,
            called_ms,
            answered_ms: self.recorder.now_ms(),
            found: found.collect(),
            response,
        };
        self.reads
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(read);
        true
    }
}

/// Writes the entry of each node, and returns an error unless all nodes list them.
async fn replicate(slots: &[NodeSlot], value: &Blob) -> anyhow::Result<()> {
    for slot in slots {
        let put = slot
            .client
            .put(slot.network(MAIN), TABLE, &key(slot), value.clone())
            .await;
        put.with_context(|| format!("{} cannot write to the table {TABLE}", slot.name))?;
    }
    for slot in slots {
        let entries = slot
            .client
            .entries(slot.network(MAIN), TABLE)
            .await
            .with_context(|| slot.name.clone())?;
        let current = entries.iter().filter(|entry| entry.value == *value);
        ensure!(
            current.count() == slots.len(),
            "{} lacks a new entry of the table {TABLE}",
            slot.name
        );
    }
    Ok(())
}

fn key(owner: &NodeSlot) -> Blob {
    owner.name.as_str().into()
}
