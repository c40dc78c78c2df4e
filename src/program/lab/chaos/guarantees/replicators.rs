//! Clients that write an entry, demand that a random number of other nodes have it, and then read it there.

use std::{
    sync::{Arc, PoisonError},
    time::Duration,
};

use futures_util::future::join_all;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::SliceRandom};
use tokio::{task::JoinSet, time::sleep};
use tracing_mutex::stdsync::Mutex;
use weft_api::{
    client::ClientError,
    http::types::{Blob, Code},
};

use super::{per_node, replication_on_demand::RecordedDemand};
use crate::{
    chaos::{history::Recorder, networks::MAIN},
    cluster::NodeSlot,
};

/// The key of an entry is the name of its owner.
const TABLE: &str = "chaos_replicated";
const DEMAND_INTERVAL: Duration = Duration::from_millis(700);
/// Time limit of a demand, and of each read.
const WAIT: Duration = Duration::from_millis(500);
/// Limit of the nodes that are read after a demand. In a larger cluster they are a random sample.
const READS_MAX: usize = 8;

pub(super) struct Replicators {
    log: Arc<DemandLog>,
    /// The end of the previous round.
    taken_ms: u64,
    _tasks: JoinSet<()>,
}

struct DemandLog {
    slots: Vec<NodeSlot>,
    recorder: Recorder,
    /// Its size is limited by the length of a round.
    demands: Mutex<Vec<RecordedDemand>>,
}

impl Replicators {
    pub(super) fn start(slots: &[NodeSlot], recorder: &Recorder, seed: u64) -> Self {
        let log = Arc::new(DemandLog {
            slots: slots.to_vec(),
            recorder: recorder.clone(),
            demands: Mutex::default(),
        });
        let mut tasks = JoinSet::new();
        for node in 0..slots.len() {
            let rng = StdRng::seed_from_u64(seed.wrapping_add(node as u64));
            tasks.spawn(log.clone().keep_demanding(node, rng));
        }
        Self {
            log,
            taken_ms: 0,
            _tasks: tasks,
        }
    }

    /// Returns the demands that have begun and ended since the last call.
    pub(super) fn take(&mut self) -> Vec<RecordedDemand> {
        let since_ms = std::mem::replace(&mut self.taken_ms, self.log.recorder.now_ms());
        let mut demands = self
            .log
            .demands
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        demands
            .drain(..)
            .filter(|demand| demand.called_ms >= since_ms)
            .collect()
    }
}

impl DemandLog {
    async fn keep_demanding(self: Arc<Self>, node: usize, mut rng: StdRng) {
        loop {
            sleep(per_node(DEMAND_INTERVAL, &self.slots)).await;
            if let Some(demand) = self.demand(&self.slots[node], &mut rng).await {
                self.demands
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .push(demand);
            }
        }
    }

    /// `None` if the put was not confirmed, or if the node has not decided the demand. Releases before 0.5.0 reject it.
    async fn demand(&self, slot: &NodeSlot, rng: &mut StdRng) -> Option<RecordedDemand> {
        let _life = slot.life.read().await;
        let min_nodes = rng.random_range(1..self.slots.len());
        let called_ms = self.recorder.now_ms();
        let key = Blob::from(slot.name.as_str());
        let value = Blob::from(called_ms.to_string().as_str());
        slot.client
            .put(slot.network(MAIN), TABLE, &key, value.clone())
            .await
            .ok()?;
        let is_granted = match slot
            .client
            .applied_on_at_least(slot.network(MAIN), WAIT, min_nodes)
            .await
        {
            Ok(_applied) => true,
            Err(ClientError::Refused(failure)) if failure.code == Code::TimedOut => false,
            Err(_unknown) => return None,
        };
        let answered_ms = self.recorder.now_ms();
        let outdated = if is_granted {
            self.outdated_nodes(slot.node, &key, &value, rng).await
        } else {
            Vec::new()
        };
        Some(RecordedDemand {
            node: slot.node,
            min_nodes,
            called_ms,
            answered_ms,
            read_ms: self.recorder.now_ms(),
            is_granted,
            outdated,
        })
    }

    /// Returns nodes that show an earlier value of the writer.
    async fn outdated_nodes(
        &self,
        writer: usize,
        key: &Blob,
        value: &Blob,
        rng: &mut StdRng,
    ) -> Vec<usize> {
        let read = |node: usize| {
            let network = self.slots[node].network(MAIN);
            let client = self.slots[node].client.clone().with_deadline(WAIT);
            async move { Some((node, client.entry(network, TABLE, key).await.ok()?)) }
        };
        let mut others = Vec::from_iter((0..self.slots.len()).filter(|node| *node != writer));
        others.shuffle(rng);
        others.truncate(READS_MAX);
        let shown = join_all(others.into_iter().map(read)).await;
        // An earlier put without a response may have replaced the value meanwhile.
        let Some((_, own)) = read(writer).await.filter(|(_, own)| own.value == *value) else {
            return Vec::new();
        };
        let shown = shown.into_iter().flatten();
        let outdated =
            shown.filter(|(_, entry)| entry.owner == own.owner && entry.value != own.value);
        outdated.map(|(node, _)| node).collect()
    }
}
