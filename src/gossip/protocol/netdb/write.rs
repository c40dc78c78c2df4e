//! This node's own writes: put, delete and ready; and the cluster log, which every voter writes identically.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{
    LogId, NetDb, READY_TABLE, WriteError, WriteId,
    logs::{HashedEntry, IDENTITY_TABLE, LogUpdate},
    message::LogEntry,
};
use crate::{
    model::{
        Generation, Hlc, Instant, Key, NetworkId, NodeId, Now, OwnedLogEntry, TableName, Value,
    },
    wire::codec,
};

/// Time limit of [`NetDb::hold_until_ready`].
const HOLD_MAX: Duration = Duration::from_secs(5);

/// The visible entry that a put requires.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum PutMode {
    /// No visible entry.
    Create,
    /// A visible entry of this node.
    Update,
    /// No visible entry, or one of this node.
    #[default]
    Upsert,
}

impl NetDb {
    /// Writes an entry of this node. On an error no state was changed.
    pub fn put(
        &mut self,
        now: Now,
        address: (NetworkId, &TableName, &Key),
        value: &Value,
        mode: PutMode,
    ) -> Result<WriteId, WriteError> {
        let written = self.prepare_put(now, address, Some(mode))?;
        self.put_at(now, address, value, written)
    }

    /// The first step of [`Self::put`]: checks the mode, and returns the timestamp for the entry. A claim has no mode.
    ///
    /// It is later than that of each entry which other owners have for the key, whatever their clocks show. So an owner that is down
    /// does not replace the new value when it returns.
    pub(crate) fn prepare_put(
        &mut self,
        now: Now,
        address: (NetworkId, &TableName, &Key),
        mode: Option<PutMode>,
    ) -> Result<Hlc, WriteError> {
        let (network, table, key) = address;
        let replica = self.store.replica(network);
        let replica = replica.ok_or(WriteError::NotAttached(network))?;
        // A member that has returned is alive, so it keeps its keys while its log is hidden.
        let is_returning = |log: &LogId| self.store.returning().contains(log);
        let owner = replica.owner_including(table.as_str(), key.as_bytes(), is_returning);
        match (mode, owner) {
            (Some(PutMode::Create), Some(owner)) => {
                return Err(WriteError::AlreadyExists { owner });
            }
            (Some(PutMode::Update), None) => return Err(WriteError::NotFound),
            (Some(PutMode::Update | PutMode::Upsert), Some(owner))
                if owner != self.store.our_id() =>
            {
                return Err(WriteError::NotOwner { owner });
            }
            (Some(PutMode::Create | PutMode::Upsert), None)
            | (Some(PutMode::Update | PutMode::Upsert), Some(_))
            | (None, _) => {}
        }
        if !replica.has_room_for(table) {
            return Err(WriteError::Backpressure);
        }
        let hidden = replica.newest_of_others(self.store.our_id(), table.as_str(), key.as_bytes());
        let earliest = Hlc(hidden.map_or(0, |hidden| hidden.0.saturating_add(1)));
        Ok(self.store.clock.tick(now.wall).max(earliest))
    }

    /// Fails unless the limits permit this node to write all of these keys.
    #[doc(hidden)]
    pub fn check_room(
        &self,
        network: NetworkId,
        keys: &[(TableName, Key)],
    ) -> Result<(), WriteError> {
        let own = self.store.replica(network).zip(self.own_log(network));
        let (replica, log) = own.ok_or(WriteError::NotAttached(network))?;
        replica
            .has_room_for_all(&log, keys)
            .then_some(())
            .ok_or(WriteError::Backpressure)
    }

    /// The second step of [`Self::put`]: writes an entry with a given timestamp, also if a later one of another owner hides it.
    pub(crate) fn put_at(
        &mut self,
        now: Now,
        address: (NetworkId, &TableName, &Key),
        value: &Value,
        written: Hlc,
    ) -> Result<WriteId, WriteError> {
        let (network, table, key) = address;
        let log = self.open_own_log(now, network)?;
        self.begin_log(now, log)?;
        self.append_entry_at(now, log, table, key, Some(value), written)
    }

    /// Deletes an entry of this node, even if an entry of another owner hides it. On an error no state was changed.
    pub fn delete(
        &mut self,
        now: Now,
        address: (NetworkId, &TableName, &Key),
    ) -> Result<WriteId, WriteError> {
        let (network, table, key) = address;
        let log = (self.own_log(network)).ok_or(WriteError::NotAttached(network))?;
        let replica = self.store.replica(network);
        let replica = replica.ok_or(WriteError::NotAttached(network))?;
        if !replica.has_entry(&log, table.as_str(), key.as_bytes()) {
            return Err(match replica.owner(table.as_str(), key.as_bytes()) {
                Some(owner) => WriteError::NotOwner { owner },
                None => WriteError::NotFound,
            });
        }
        self.write(now, log, table, key, None)
    }

    /// Returns this node's newest write in a network, for a barrier. Its number is 0 if there is none.
    pub fn written(&self, network: NetworkId) -> Result<WriteId, WriteError> {
        let log = (self.own_log(network)).ok_or(WriteError::NotAttached(network))?;
        Ok(self.store.newest_write(log))
    }

    /// Discards the cached public keys after a change of the trusted authorities, and publishes this node's
    /// certificate again.
    pub fn renew_trust(&mut self, now: Now) -> Result<(), WriteError> {
        self.store.verifier().forget_keys();
        self.begin_log(now, self.store.our_scope())?;
        self.publish_identity(now)
    }

    /// Publishes this node's certificate, unless that is already visible.
    fn publish_identity(&mut self, now: Now) -> Result<(), WriteError> {
        let Some(identity) = self.store.verifier().identity() else {
            return Ok(());
        };
        let scope = self.store.our_scope();
        let table = TableName::new(IDENTITY_TABLE)?;
        let key = Key::new(self.store.our_id().0.to_be_bytes())?;
        let value = Value::new(&identity)?;
        let shown = self.get(NetworkId::CLUSTER, IDENTITY_TABLE, key.as_bytes());
        if shown.is_none_or(|shown| shown.value != value) {
            self.append_entry(now, scope, &table, &key, Some(&value))?;
        }
        Ok(())
    }

    pub(super) fn write(
        &mut self,
        now: Now,
        log: LogId,
        table: &TableName,
        key: &Key,
        value: Option<&Value>,
    ) -> Result<WriteId, WriteError> {
        self.begin_log(now, log)?;
        self.append_entry(now, log, table, key, value)
    }

    /// Writes the entries that each signed head of this node's log in the cluster scope must cover. The certificate is the first one.
    fn begin_log(&mut self, now: Now, log: LogId) -> Result<(), WriteError> {
        if log.network == NetworkId::CLUSTER && self.store.position(&log).0 == 0 {
            self.publish_identity(now)?;
            self.publish_listed(now)?;
        }
        Ok(())
    }

    pub(super) fn append_entry(
        &mut self,
        now: Now,
        log: LogId,
        table: &TableName,
        key: &Key,
        value: Option<&Value>,
    ) -> Result<WriteId, WriteError> {
        let written = self.store.clock.tick(now.wall);
        self.append_entry_at(now, log, table, key, value, written)
    }

    pub(super) fn append_entry_at(
        &mut self,
        now: Now,
        log: LogId,
        table: &TableName,
        key: &Key,
        value: Option<&Value>,
        written: Hlc,
    ) -> Result<WriteId, WriteError> {
        let write = self.store.append(now, log, table, key, value, written)?;
        self.push_new_entries(now.instant);
        Ok(write)
    }

    /// Keeps the writes of this node from the others until [`Self::ready`] or a barrier, for five seconds at most. Each of them then
    /// verifies one signature per log for all that this node writes at its start.
    pub fn hold_until_ready(&mut self, now: Instant) {
        self.store.hold_own_entries(Some(now + HOLD_MAX));
    }

    /// As [`Self::hold_until_ready`], however long the start takes.
    pub(crate) fn hold_without_limit(&mut self) {
        self.store.hold_own_entries(None);
    }

    /// Sends the writes that [`Self::hold_until_ready`] has kept.
    pub(crate) fn release_own_entries(&mut self, now: Instant) {
        self.store.release_own_entries();
        self.push_new_entries(now);
    }

    /// Announces that this generation has written all current entries again. Other nodes then remove the remaining
    /// entries of the former generation.
    pub fn ready(&mut self, now: Now) -> Result<(), WriteError> {
        let scope = self.store.our_scope();
        let networks = self.store.networks().into_iter();
        let mut writes: Vec<WriteId> = networks
            .filter(|network| *network != NetworkId::CLUSTER)
            .filter_map(|network| Some(self.store.newest_write(self.store.our_log(network)?)))
            .collect();
        let heads: Vec<(NetworkId, u64, u64)> = writes
            .iter()
            .map(|write| (write.log.network, write.log.epoch, write.seq))
            .collect();
        let value = Value::new(codec::encode(&heads))?;
        let table = TableName::new(READY_TABLE)?;
        let key = Key::new(self.store.our_id().0.to_be_bytes())?;
        writes.push(self.write(now, scope, &table, &key, Some(&value))?);
        self.ready_writes = writes;
        self.release_own_entries(now.instant);
        Ok(())
    }

    /// Sets whether another voter leads. That one then sends the cluster log, and this node only announces it.
    pub(crate) fn set_follower(&mut self, is_follower: bool) {
        self.is_follower = is_follower;
    }

    /// Applies entries of the cluster log from Raft. Every voter writes the same entries.
    ///
    /// `through` is the last event that Raft has applied; earlier log entries that are not in `entries` have been
    /// superseded. If this node is below `floor`, as after a restart, `entries` must contain all existing log entries.
    pub fn handle_cluster_log(
        &mut self,
        now: Now,
        entries: &[OwnedLogEntry],
        floor: u64,
        through: u64,
    ) {
        let log = CLUSTER_LOG;
        self.store.signs_cluster_log = true;
        let known = self.store.position(&log);
        if (through, floor) <= known {
            return;
        }
        let mut buffer = Vec::new();
        let later = entries.iter().filter(|entry| entry.seq > known.0);
        let later = later.map(|entry| {
            let entry = LogEntry {
                seq: entry.seq,
                written: entry.written,
                table: entry.table.as_str(),
                key: entry.key.as_bytes(),
                value: entry.value.as_ref().map(Value::as_bytes),
            };
            HashedEntry::new(entry, &mut buffer)
        });
        let later: Vec<HashedEntry<'_>> = later.collect();
        let kept = entries.iter().filter(|entry| entry.seq <= floor);
        let kept: Vec<(u64, u64)> = kept.map(|entry| (entry.seq, entry.seq)).collect();
        let next = LogUpdate {
            entries: &later,
            through,
            floor,
            kept: (known.0 < floor).then_some(&kept),
        };
        let from = self.is_follower.then_some(NodeId::CLUSTER);
        match self.store.apply_update(log, &next) {
            Ok(()) => self.store.forward(from, log, &next),
            Err(reason) => self.store.rejections.count(reason),
        }
        self.push_new_entries(now.instant);
    }
}

/// The log of the cluster itself: the decisions of Raft, numbered by the allocator.
pub(super) const CLUSTER_LOG: LogId = LogId {
    network: NetworkId::CLUSTER,
    owner: NodeId::CLUSTER,
    generation: Generation(0),
    epoch: 0,
};
