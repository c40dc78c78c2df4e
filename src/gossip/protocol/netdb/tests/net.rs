//! Nodes in one process, for tests. Their messages arrive immediately unless a test holds or drops them.

#![expect(clippy::unwrap_in_result, reason = "a test may panic")]

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use crate::{
    model::{Boot, Generation, Instant, Key, NetworkId, NodeId, Now, TableName, UnixMillis, Value},
    netdb::{
        EntryChange, LogId, NetDb, NetDbConfig, NetDbRecord, PutMode, SyncState, WriteError,
        WriteId, logs::BucketSet, sync::SyncStep,
    },
    wire::signature::{Signer, Unsigned},
};

/// The network that most tests use.
pub(super) const APP: NetworkId = NetworkId(1);

pub(super) fn table() -> TableName {
    TableName::new("t").unwrap()
}

pub(super) fn key(text: &str) -> Key {
    Key::new(text.as_bytes()).unwrap()
}

fn new_db(node: u64, generation: u32, signer: Arc<dyn Signer>, now: Now) -> NetDb {
    let life = (NodeId(node), Generation(generation));
    NetDb::new(NetDbConfig::default(), life, signer, node, now)
}

impl NetDb {
    /// Compares one network with a member immediately.
    pub(super) fn sync_network(&mut self, now: Instant, with: NodeId, network: NetworkId) {
        let (sync, mut parts) = self.sync_parts();
        sync.schedule_sync(parts.store, with, network);
        sync.start_sync(&mut parts, now, with);
    }

    pub(super) fn fetch_log(&mut self, now: Instant, with: NodeId, log: LogId) {
        let (sync, mut parts) = self.sync_parts();
        sync.fetch_log(&mut parts, now, with, log);
    }

    pub(super) fn compare_parts(&mut self, now: Instant, with: NodeId, scope: BucketSet) {
        let (sync, mut parts) = self.sync_parts();
        sync.schedule_step(with, APP, SyncStep::CompareParts(scope));
        sync.start_sync(&mut parts, now, with);
    }
}

/// Nodes whose messages arrive immediately unless a test holds or drops them.
pub(super) struct TestNetwork {
    pub(super) now: Now,
    pub(super) dbs: BTreeMap<u64, NetDb>,
    pub(super) hold: bool,
    pub(super) delayed: Vec<(u64, NetDbRecord)>,
    pub(super) cut: Vec<u64>,
    /// Nodes whose streams fail.
    pub(super) mute: Vec<u64>,
    /// Nodes whose streams never answer.
    pub(super) slow: Vec<u64>,
    /// Bytes sent in records and on streams.
    pub(super) sent: usize,
    signer: fn(NodeId) -> Arc<dyn Signer>,
}

impl TestNetwork {
    pub(super) fn new(nodes: u64) -> Self {
        Self::signed(nodes, |_| Arc::new(Unsigned))
    }

    /// Creates nodes that sign their logs.
    pub(super) fn signed(nodes: u64, signer: fn(NodeId) -> Arc<dyn Signer>) -> Self {
        let now = Now {
            instant: Instant::default(),
            wall: UnixMillis(1_000_000),
        };
        let dbs = (1..=nodes).map(|n| (n, new_db(n, 1, signer(NodeId(n)), now)));
        let dbs = dbs.collect();
        let mut net = Self {
            now,
            dbs,
            hold: false,
            delayed: Vec::new(),
            cut: Vec::new(),
            mute: Vec::new(),
            slow: Vec::new(),
            sent: 0,
            signer,
        };
        for node in 1..=nodes {
            net.up(node, 1);
        }
        net
    }

    pub(super) fn up(&mut self, node: u64, boot: u32) {
        for (id, db) in &mut self.dbs {
            if *id != node {
                db.handle_member_up(NodeId(node), Boot(boot));
            }
        }
        self.deliver_all();
    }

    pub(super) fn down(&mut self, node: u64) {
        let now = self.now.instant;
        for (_, db) in self.dbs.iter_mut().filter(|(id, _)| **id != node) {
            db.handle_member_down(now, NodeId(node));
        }
        self.deliver_all();
    }

    pub(super) fn cut(&mut self, node: u64) {
        self.cut.push(node);
        self.down(node);
    }

    pub(super) fn heal(&mut self, node: u64) {
        self.cut.retain(|cut| *cut != node);
        self.up(node, 1);
    }

    /// Restarts a node without data and with a new generation, before it was considered down.
    pub(super) fn restart(&mut self, node: u64, generation: u32) {
        self.restart_unnoticed(node, generation);
        self.up(node, generation);
    }

    /// The same, but the other nodes do not know the new boot id yet.
    pub(super) fn restart_unnoticed(&mut self, node: u64, generation: u32) {
        let mut db = new_db(node, generation, (self.signer)(NodeId(node)), self.now);
        for other in self.dbs.keys().filter(|id| **id != node) {
            db.handle_member_up(NodeId(*other), Boot(1));
        }
        self.dbs.insert(node, db);
    }

    pub(super) fn attach<const N: usize>(&mut self, nodes: [u64; N], network: NetworkId) {
        for node in nodes {
            let now = self.now;
            self.dbs
                .get_mut(&node)
                .unwrap()
                .attach(now, network)
                .unwrap();
            self.deliver_all();
        }
    }

    pub(super) fn ready(&mut self, node: u64) {
        let now = self.now;
        self.dbs.get_mut(&node).unwrap().ready(now).unwrap();
        self.deliver_all();
    }

    pub(super) fn put(&mut self, node: u64, name: &str, value: &str) {
        self.try_put(node, name, value, PutMode::Create).unwrap();
    }

    pub(super) fn try_put(
        &mut self,
        node: u64,
        name: &str,
        value: &str,
        mode: PutMode,
    ) -> Result<WriteId, WriteError> {
        let now = self.now;
        let value = Value::new(value.as_bytes()).unwrap();
        let db = self.dbs.get_mut(&node).unwrap();
        let written = db.put(now, (APP, &table(), &key(name)), &value, mode);
        self.deliver_all();
        written
    }

    pub(super) fn delete(&mut self, node: u64, name: &str) -> Result<WriteId, WriteError> {
        let now = self.now;
        let db = self.dbs.get_mut(&node).unwrap();
        let written = db.delete(now, (APP, &table(), &key(name)));
        self.deliver_all();
        written
    }

    pub(super) fn seen(&self, node: u64, name: &str) -> Option<String> {
        let entry = self.dbs[&node].get(APP, "t", name.as_bytes())?;
        Some(String::from_utf8(entry.value.as_bytes().to_vec()).unwrap())
    }

    pub(super) fn root(&mut self, node: u64) -> u64 {
        self.dbs.get_mut(&node).unwrap().root(APP).unwrap()
    }

    pub(super) fn changes(&mut self, node: u64) -> Vec<EntryChange> {
        let db = self.dbs.get_mut(&node).unwrap();
        let changes = std::iter::from_fn(|| db.poll_change());
        changes.filter(|change| change.network == APP).collect()
    }

    pub(super) fn state_of(&self, node: u64, network: NetworkId) -> SyncState {
        let mut networks = self.dbs[&node].networks();
        networks.find(|(of, _)| *of == network).unwrap().1
    }

    pub(super) fn state(&self, node: u64) -> SyncState {
        self.state_of(node, APP)
    }

    /// Returns the sync states of a node's network since the last call.
    pub(super) fn states(&mut self, node: u64) -> Vec<SyncState> {
        let db = self.dbs.get_mut(&node).unwrap();
        let states = std::iter::from_fn(|| db.poll_synced());
        states
            .filter(|(network, _)| *network == APP)
            .map(|(_, state)| state)
            .collect()
    }

    pub(super) fn deliver(&mut self, delayed: Vec<(u64, NetDbRecord)>) {
        let now = self.now;
        for (from, message) in delayed {
            let db = self.dbs.get_mut(&message.to.0).unwrap();
            let _ = db.handle_record(now, NodeId(from), message.kind, &message.body);
        }
        self.deliver_all();
    }

    pub(super) fn step(&mut self) -> bool {
        let now = self.now;
        let mut moved = false;
        for id in self.dbs.keys().copied().collect::<Vec<_>>() {
            while let Some(message) = self.dbs.get_mut(&id).unwrap().poll_transmit() {
                moved = true;
                self.sent += message.body.len();
                if self.hold {
                    self.delayed.push((id, message));
                } else if !self.cut.contains(&id) && !self.cut.contains(&message.to.0) {
                    let to = self.dbs.get_mut(&message.to.0).unwrap();
                    let _ = to.handle_record(now, NodeId(id), message.kind, &message.body);
                }
            }
            while let Some(call) = self.dbs.get_mut(&id).unwrap().poll_stream() {
                moved = true;
                let to = call.id.to.0;
                if self.slow.contains(&to) {
                    continue;
                }
                let cut = self.hold || self.cut.contains(&id) || self.cut.contains(&to);
                let answers = !cut && !self.mute.contains(&to);
                let answer = answers.then(|| {
                    self.dbs
                        .get_mut(&call.id.to.0)
                        .unwrap()
                        .handle_stream(NodeId(id), &call.request)
                });
                let answered = answer.iter().flatten().map(Vec::len).sum::<usize>();
                self.sent += call.request.len() + answered;
                let db = self.dbs.get_mut(&id).unwrap();
                match answer {
                    Some(Ok(reply)) => drop(db.handle_stream_reply(now, call.id, &reply)),
                    Some(Err(_)) | None => db.handle_stream_failed(now.instant, call.id),
                }
            }
        }
        moved
    }

    /// Delivers all messages, including those that wait for a flush, for at most two milliseconds.
    pub(super) fn deliver_all(&mut self) {
        let end = self.now.instant + Duration::from_millis(2);
        while self.step() {}
        while self.tick(end) {}
    }

    /// Advances the time to the next timeout, unless that is after `end`.
    fn tick(&mut self, end: Instant) -> bool {
        let next = self.dbs.values().filter_map(NetDb::poll_timeout).min();
        let Some(next) = next.filter(|next| *next <= end) else {
            return false;
        };
        let passed = next.saturating_duration_since(self.now.instant);
        self.now.instant = next.max(self.now.instant);
        self.now.wall.0 += u64::try_from(passed.as_millis()).unwrap();
        let now = self.now;
        self.dbs.values_mut().for_each(|db| db.handle_timeout(now));
        while self.step() {}
        true
    }

    pub(super) fn run(&mut self, duration: Duration) {
        let end = self.now.instant + duration;
        while self.tick(end) {}
        self.now.instant = end.max(self.now.instant);
    }
}
