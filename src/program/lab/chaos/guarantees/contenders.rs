//! Clients that give keys several owners.
//!
//! Before each round, each node writes a new key, and some nodes race for another one. A node takes over the keys of its
//! predecessors when they vanish, which happens if the owner has stopped or is behind a partition. After each round the winner
//! of each key is removed, so that the next entry appears and is exposed to the next round.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, ensure};
use futures_util::future::join_all;
use rand::{SeedableRng, rngs::StdRng, seq::IteratorRandom};
use tokio::{sync::RwLock, task::JoinSet, time::sleep};
use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_api::{
    client::ClientError,
    http::types::{Blob, Code, Entry},
};

use super::{JudgedCases, last_write_wins::KeyHistory, per_node, text};
use crate::{
    chaos::{history::Recorder, impatience::Impatience, networks::MAIN, report::FaultReport},
    cluster::{NodeSlot, recovery::until},
};

const TABLE: &str = "chaos_contested";
const LOOK_INTERVAL: Duration = Duration::from_millis(300);
/// Number of nodes that may write a key: the first owner and its successors.
const WRITERS: usize = 3;

pub(super) struct Contenders {
    table: Arc<ContestedTable>,
    _tasks: JoinSet<()>,
}

struct ContestedTable {
    slots: Vec<NodeSlot>,
    recorder: Recorder,
    /// The keys that have had an entry at the last check.
    keys: Mutex<BTreeMap<String, ContestedKey>>,
    /// For each node, the [`NodeSlot::life`] to which its recorded writes belong.
    lives: Vec<AtomicU64>,
    /// Makes keys and values unique.
    next_number: AtomicU64,
    /// While it is held for writing, no client has a call in progress.
    pause: RwLock<()>,
}

struct ContestedKey {
    writers: Vec<usize>,
    history: KeyHistory,
}

/// The visible entries of a recovered cluster.
struct Winners {
    values: BTreeMap<String, String>,
    conflicts: u64,
    restored: u64,
}

impl Contenders {
    pub(super) fn start(
        slots: &[NodeSlot],
        recorder: &Recorder,
        impatience: &Impatience,
        seed: u64,
    ) -> Self {
        let table = Arc::new(ContestedTable {
            slots: slots.to_vec(),
            recorder: recorder.clone(),
            keys: Mutex::default(),
            lives: slots.iter().map(|_| AtomicU64::new(0)).collect(),
            next_number: AtomicU64::new(1),
            pause: RwLock::default(),
        });
        let mut tasks = JoinSet::new();
        for node in 0..slots.len() {
            let rng = StdRng::seed_from_u64(seed.wrapping_add(node as u64));
            tasks.spawn(table.clone().contend(node, impatience.clone(), rng));
        }
        Self {
            table,
            _tasks: tasks,
        }
    }

    /// Writes the new keys of a round.
    pub(super) async fn add_keys(&self) {
        let table = &self.table;
        let _pause = table.pause.write().await;
        let number = table.number();
        let count = table.slots.len();
        let own_keys =
            (0..count).map(|node| table.add_key(format!("key-{number}-{}", node + 1), node, 1));
        join_all(own_keys).await;
        table
            .add_key(format!("race-{number}"), number as usize % count, WRITERS)
            .await;
    }

    /// Checks the winner of each key, removes it, and checks the next one. `faults` are those of all rounds.
    pub(super) async fn check(
        &self,
        faults: &[FaultReport],
        judged: &mut JudgedCases,
        limit: Duration,
    ) -> anyhow::Result<()> {
        let table = &self.table;
        let _pause = table.pause.write().await;
        for slot in &table.slots {
            table.follow_life(slot.node, *slot.life.read().await);
        }
        let first = until(limit, async || Ok(table.winners(faults).await)).await?;
        judged.conflicts += first.conflicts;
        judged.restored_entries += first.restored;
        for (key, value) in &first.values {
            let owner = table
                .keys()
                .get(key)
                .and_then(|known| known.history.owner_of(value));
            if let Some(owner) = owner {
                let removed = table.slots[owner]
                    .client
                    .remove(
                        table.slots[owner].network(MAIN),
                        TABLE,
                        &key.as_str().into(),
                    )
                    .await;
                table.record_write(owner, key, None, Some(removed));
            }
        }
        let next = until(limit, async || Ok(table.winners(faults).await)).await;
        let next = next.context("after the removal of the winners")?;
        judged.conflicts += next.conflicts;
        judged.restored_entries += next.restored;
        let mut keys = table.keys();
        for (key, known) in keys.iter() {
            known.history.check_times().with_context(|| key.clone())?;
        }
        keys.retain(|key, _| next.values.contains_key(key));
        Ok(())
    }
}

impl ContestedTable {
    /// Lets a node take over each key that vanishes there.
    async fn contend(self: Arc<Self>, node: usize, impatience: Impatience, mut rng: StdRng) {
        let slot = &self.slots[node];
        loop {
            sleep(per_node(LOOK_INTERVAL, &self.slots)).await;
            let _running = self.pause.read().await;
            let life = slot.life.read().await;
            self.follow_life(node, *life);
            let Ok(listed) = self.list(slot).await else {
                continue;
            };
            for key in self.keys_to_write(node, &listed, &mut rng) {
                let value = self.new_value(slot);
                let blob = Blob::from(key.as_str());
                let put = slot
                    .client
                    .put(slot.network(MAIN), TABLE, &blob, value.as_str().into());
                let response = impatience.sometimes(&mut rng, put).await;
                self.record_write(node, &key, Some(value), response);
                self.read_back(slot, &blob).await;
            }
        }
    }

    /// Returns the keys of a node that have vanished. If there are any, adds a random one: the node may be behind a partition, and
    /// an update lets the first owner win.
    fn keys_to_write(
        &self,
        node: usize,
        listed: &BTreeMap<String, String>,
        rng: &mut StdRng,
    ) -> Vec<String> {
        let keys = self.keys();
        let writable = keys
            .iter()
            .filter(|(_, known)| known.writers.contains(&node));
        let (visible, mut chosen): (Vec<_>, Vec<_>) = writable
            .map(|(key, _)| key.clone())
            .partition(|key| listed.contains_key(key));
        if !chosen.is_empty() {
            chosen.extend(visible.into_iter().choose(rng));
        }
        chosen
    }

    /// Writes a new key at the same time on `racers` nodes, from `first` on.
    async fn add_key(&self, key: String, first: usize, racers: usize) {
        let writers = Vec::from_iter((first..first + WRITERS).map(|node| node % self.slots.len()));
        let known = ContestedKey {
            writers: writers.clone(),
            history: KeyHistory::default(),
        };
        self.keys().insert(key.clone(), known);
        let blob = Blob::from(key.as_str());
        let write = async |node: usize| {
            let slot = &self.slots[node];
            let value = self.new_value(slot);
            let response = slot
                .client
                .put(slot.network(MAIN), TABLE, &blob, value.as_str().into())
                .await;
            self.record_write(node, &key, Some(value), Some(response));
            self.read_back(slot, &blob).await;
        };
        join_all(writers.into_iter().take(racers).map(write)).await;
    }

    /// Returns an error unless all nodes show the same entries, and the histories allow them.
    async fn winners(&self, faults: &[FaultReport]) -> anyhow::Result<Winners> {
        let first = &self.slots[0];
        let values = self.list(first).await.with_context(|| first.name.clone())?;
        for slot in &self.slots[1..] {
            let listed = self.list(slot).await.with_context(|| slot.name.clone())?;
            for key in listed.keys().chain(values.keys()) {
                ensure!(
                    listed.get(key) == values.get(key),
                    "{key} has different winners on {} and {}",
                    first.name,
                    slot.name
                );
            }
        }
        let mut conflicts = 0;
        let mut restored = 0;
        for (key, known) in self.keys().iter() {
            let visible = values.get(key).map(String::as_str);
            restored +=
                u64::from(visible.is_some_and(|value| known.history.is_restored(value, faults)));
            let checked = known.history.check_winner(visible);
            conflicts += u64::from(checked.with_context(|| key.clone())?);
        }
        Ok(Winners {
            values,
            conflicts,
            restored,
        })
    }

    /// Returns the values that a node shows, and records their times.
    async fn list(&self, slot: &NodeSlot) -> Result<BTreeMap<String, String>, ClientError> {
        let mut values = BTreeMap::new();
        for entry in slot.client.entries(slot.network(MAIN), TABLE).await? {
            self.record_read(&entry);
            values.insert(text(&entry.key), text(&entry.value));
        }
        Ok(values)
    }

    /// Records the time of a new entry, unless another entry already hides it.
    async fn read_back(&self, slot: &NodeSlot, key: &Blob) {
        if let Ok(entry) = slot.client.entry(slot.network(MAIN), TABLE, key).await {
            self.record_read(&entry);
        }
    }

    fn record_read(&self, entry: &Entry) {
        if let Some(known) = self.keys().get_mut(&text(&entry.key)) {
            known
                .history
                .record_read(self.recorder.now_ms(), text(&entry.value), entry.written_ms);
        }
    }

    /// `response` is `None` for an abandoned request.
    fn record_write(
        &self,
        node: usize,
        key: &str,
        value: Option<String>,
        response: Option<Result<(), ClientError>>,
    ) {
        let is_confirmed = match response {
            Some(Ok(())) => true,
            Some(Err(ClientError::NoDaemon { .. })) => return,
            Some(Err(ClientError::Refused(failure))) if failure.code == Code::NotOwner => return,
            Some(Err(_)) | None => false,
        };
        if let Some(known) = self.keys().get_mut(key) {
            known.history.record_write(node, value, is_confirmed);
        }
    }

    /// Forgets the entries of a node if it has been replaced.
    fn follow_life(&self, node: usize, life: u64) {
        if self.lives[node].swap(life, Ordering::Relaxed) != life {
            for known in self.keys().values_mut() {
                known.history.record_loss(node);
            }
        }
    }

    fn new_value(&self, slot: &NodeSlot) -> String {
        format!("{}-{}", slot.name, self.number())
    }

    fn number(&self) -> u64 {
        self.next_number.fetch_add(1, Ordering::Relaxed)
    }

    fn keys(&self) -> MutexGuard<'_, BTreeMap<String, ContestedKey>> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
