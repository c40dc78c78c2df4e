//! Sends requests to the node's event loop. The loop owns all state, so no locks are needed.

use std::{
    any::Any,
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future::{BoxFuture, try_join_all};
use tokio::sync::{mpsc, oneshot, watch};

use super::{
    conditions::WaitingCondition, event_loop::EventLoop, stale::StaleWork,
    waiting_reads::WaitingRead, watcher::Watcher,
};
use crate::core::{
    membership::{MemberUpdate, MembershipEvent},
    model::{Hlc, Key, NetworkId, NodeId, Now, OwnedLogEntry, TableEntry, TableName, Value},
    netdb::{BarrierResult, EntryView, PutMode, ReplicaLag, SyncState, WriteError, WriteId},
    node::{Node, NodeStats, NodeStreamError, PropagationDelays},
    paths::{PathHistory, PathPlan},
    watch::{EntryScope, WatchFilter},
    wire::keyring::Keyring,
};

/// A function that the loop calls with the node.
pub(super) type Task = Box<dyn FnOnce(&mut Node, Now) + Send>;

/// The same with a result.
type Query = Box<dyn FnOnce(&mut Node, Now) -> Box<dyn Any + Send> + Send>;

/// A command for the loop.
pub(super) enum LoopCommand {
    /// A query or a change.
    Do(Task),
    /// A write that is sent now, together with deferred ones.
    Write(Task),
    /// A write whose datagrams wait a moment for the next write.
    WriteDeferred(Task),
    /// A change of the attached networks. Subscribers to the synchronisation states are notified.
    UpdateAttachments(Task),
    /// Starts the IO of the paths. The sender names that function, so a program without tunnels does not contain it.
    ServePaths(fn(&mut EventLoop)),
    /// Waits for changes.
    Read(WaitingRead),
    /// Waits for a state of the node.
    Until(WaitingCondition),
    /// Waits until every live member of the network has applied a write.
    Await {
        version: WriteId,
        limit: Duration,
        reply: oneshot::Sender<BarrierResult>,
    },
}

/// The synchronisation state of each attached network.
pub type SyncStates = BTreeMap<NetworkId, SyncState>;

/// The event loop has stopped because the daemon is shutting down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the node has stopped")]
pub struct Stopped;

/// Error of a write.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PutError {
    /// The network database rejected it. No data was written.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The daemon is shutting down.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// The counters of the node and the synchronisation states of its networks.
#[derive(Clone, Debug)]
pub struct NodeStatus {
    /// The counters.
    pub stats: NodeStats,
    /// The attached networks, including the cluster scope.
    pub networks: Vec<(NetworkId, SyncState)>,
    /// Number of stored entries and tombstones.
    pub stored: usize,
    /// Number of live members, including this node.
    pub alive: usize,
    /// Time since the loop was started.
    pub uptime: Duration,
}

/// A handle to the node's event loop: the sender of a bounded command queue. When the queue is full, callers wait.
#[derive(Clone, Debug)]
pub struct Handle {
    pub(super) commands: mpsc::Sender<LoopCommand>,
    /// Reads that wait for the next turn of the loop, without waking it.
    pub(super) reads: mpsc::Sender<WaitingRead>,
    pub(super) received: Arc<AtomicU64>,
    pub(super) unknown_keys: watch::Receiver<u64>,
    pub(super) duplicates: watch::Receiver<Option<SocketAddr>>,
    pub(super) revision: watch::Receiver<u64>,
    pub(super) members: watch::Receiver<u64>,
    pub(super) transitions: watch::Receiver<u64>,
    pub(super) synced: watch::Receiver<SyncStates>,
    pub(super) stale: watch::Receiver<StaleWork>,
    pub(super) plan: watch::Receiver<Arc<PathPlan>>,
    pub(super) path_history: watch::Receiver<PathHistory>,
    pub(super) observed: watch::Receiver<BTreeSet<SocketAddr>>,
    pub(super) scope: EntryScope,
}

impl Handle {
    /// Calls `f` in the loop and returns its result.
    pub(super) async fn ask<T: Send + 'static>(
        &self,
        f: impl FnOnce(&mut Node, Now) -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        self.submit(LoopCommand::Do, f).await
    }

    async fn submit<T: Send + 'static>(
        &self,
        command: fn(Task) -> LoopCommand,
        f: impl FnOnce(&mut Node, Now) -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        let answer = self.submit_any(command, Box::new(move |node, now| Box::new(f(node, now))));
        let answer = answer.await?.downcast();
        Ok(*answer.unwrap_or_else(|_other| unreachable!("the loop returns the result of `f`")))
    }

    /// Neither generic nor `async`: each of the many callers would get a copy of the channel's code.
    fn submit_any(
        &self,
        command: fn(Task) -> LoopCommand,
        query: Query,
    ) -> BoxFuture<'_, Result<Box<dyn Any + Send>, Stopped>> {
        Box::pin(async move {
            let (reply, replied) = oneshot::channel();
            let task: Task = Box::new(move |node, now| {
                // The caller may have stopped waiting.
                let _ = reply.send(query(node, now));
            });
            self.send(command(task)).await?;
            replied.await.map_err(|_stopped| Stopped)
        })
    }

    /// Queues a command.
    pub(super) fn send(&self, command: LoopCommand) -> BoxFuture<'_, Result<(), Stopped>> {
        Box::pin(async {
            self.commands
                .send(command)
                .await
                .map_err(|_stopped| Stopped)
        })
    }

    /// Returns the factor by which the overload of this node slows its failure detection down; 1 without overload.
    pub async fn slowdown(&self) -> Result<u32, Stopped> {
        self.ask(|node, _| node.membership().slowdown()).await
    }

    /// Writes an entry of this node.
    pub async fn put(
        &self,
        network: NetworkId,
        entry: (TableName, Key, Value),
        mode: PutMode,
    ) -> Result<WriteId, PutError> {
        let (table, key, value) = entry;
        let written =
            self.ask(move |node, now| node.put(now, (network, &table, &key), &value, mode));
        Ok(written.await??)
    }

    /// Creates or replaces entries of this node in this order, up to the first error. They share datagrams and one signature.
    /// With `more_follow`, they also share them with the next calls within 10 ms.
    pub async fn put_all(
        &self,
        network: NetworkId,
        entries: Vec<TableEntry>,
        more_follow: bool,
    ) -> Result<(), PutError> {
        let written = self.submit(write_command(more_follow), move |node, now| {
            entries
                .iter()
                .try_for_each(|TableEntry { table, key, value }| {
                    node.put(now, (network, table, key), value, PutMode::Upsert)
                        .map(drop)
                })
        });
        Ok(written.await??)
    }

    /// Checks that this node may write these entries, and returns their timestamp for [`Self::put_timed`]. A claim has no mode.
    #[doc(hidden)]
    pub async fn prepare_put(
        &self,
        network: NetworkId,
        entries: Vec<TableEntry>,
        mode: Option<PutMode>,
    ) -> Result<Hlc, PutError> {
        let entries = Arc::new(entries);
        loop {
            let entries = entries.clone();
            let prepared = self.ask(move |node, now| {
                if node.poll_clock_comparison(now) {
                    return None;
                }
                Some(entries.iter().try_fold(Hlc::default(), |latest, entry| {
                    let written = node.prepare_put(now, (network, &entry.table, &entry.key), mode);
                    written.map(|written| written.max(latest))
                }))
            });
            match prepared.await? {
                Some(written) => return Ok(written?),
                None => {
                    self.until(|node, now| !node.awaits_clock_answers(now))
                        .await?;
                }
            }
        }
    }

    /// As [`Self::put_all`], for entries that are stored with their timestamps. A later entry of another node hides one, but does not
    /// prevent it.
    #[doc(hidden)]
    pub async fn put_timed(
        &self,
        network: NetworkId,
        entries: Vec<(TableEntry, Hlc)>,
        more_follow: bool,
    ) -> Result<(), PutError> {
        let written = self.submit(write_command(more_follow), move |node, now| {
            entries.iter().try_for_each(|(entry, written)| {
                let address = (network, &entry.table, &entry.key);
                node.put_at(now, address, &entry.value, *written).map(drop)
            })
        });
        Ok(written.await??)
    }

    /// Deletes an entry of this node.
    pub async fn delete(
        &self,
        network: NetworkId,
        table: TableName,
        key: Key,
    ) -> Result<WriteId, PutError> {
        let deleted = self.ask(move |node, now| node.delete(now, (network, &table, &key)));
        Ok(deleted.await??)
    }

    /// Returns the visible entry of a key.
    pub async fn get(
        &self,
        network: NetworkId,
        table: TableName,
        key: Key,
    ) -> Result<Option<EntryView>, Stopped> {
        self.ask(move |node, _| node.netdb().get(network, table.as_str(), key.as_bytes()))
            .await
    }

    /// Returns the visible entry of each of these keys.
    #[doc(hidden)]
    pub async fn get_all(
        &self,
        network: NetworkId,
        keys: Vec<(TableName, Key)>,
    ) -> Result<Vec<Option<EntryView>>, Stopped> {
        self.ask(move |node, _| {
            keys.iter()
                .map(|(table, key)| node.netdb().get(network, table.as_str(), key.as_bytes()))
                .collect()
        })
        .await
    }

    /// Fails unless the limits permit this node to write all of these keys.
    #[doc(hidden)]
    pub async fn check_room(
        &self,
        network: NetworkId,
        keys: Vec<(TableName, Key)>,
    ) -> Result<(), PutError> {
        if keys.is_empty() {
            return Ok(());
        }
        Ok(self
            .ask(move |node, _| node.netdb().check_room(network, &keys))
            .await??)
    }

    /// Returns a receiver that is notified when visible entries have changed.
    pub fn revision(&self) -> watch::Receiver<u64> {
        self.revision.clone()
    }

    /// Subscribes to the entries that match a filter. Starts with a snapshot, or with the changes after a revision. If
    /// the filter names a network, the watcher also reports its synchronisation state.
    pub fn watch(&self, filter: WatchFilter, from: Option<u64>) -> Watcher {
        Watcher::new(self.clone(), filter, from)
    }

    /// Attaches this node to a network.
    pub async fn attach(&self, network: NetworkId) -> Result<(), PutError> {
        Ok(self
            .submit(LoopCommand::UpdateAttachments, move |node, now| {
                node.attach(now, network)
            })
            .await??)
    }

    /// See [`Node::attach_listed`].
    #[doc(hidden)]
    pub async fn attach_listed(&self, network: NetworkId) -> Result<(), PutError> {
        let attach = move |node: &mut Node, now| node.attach_listed(now, network);
        Ok(self
            .submit(LoopCommand::UpdateAttachments, attach)
            .await??)
    }

    /// Detaches this node from a network.
    pub async fn detach(&self, network: NetworkId) -> Result<(), PutError> {
        Ok(self
            .submit(LoopCommand::UpdateAttachments, move |node, now| {
                node.detach(now, network)
            })
            .await??)
    }

    /// Waits until every live member of a network has applied all writes of this node in it, for at most `limit`.
    pub async fn applied(
        &self,
        network: NetworkId,
        limit: Duration,
    ) -> Result<(WriteId, BarrierResult), PutError> {
        let version = self
            .ask(move |node, _| node.netdb().written(network))
            .await??;
        Ok((version, self.until_applied(version, limit).await?))
    }

    /// Waits at most `limit` until every live member has dropped the entries of this node's former start. [`Self::acknowledged`]
    /// has the result.
    #[doc(hidden)]
    pub async fn until_start_is_applied(&self, limit: Duration) -> Result<(), Stopped> {
        let writes = self.ask(|node, _| node.netdb().unacknowledged_ready_writes());
        let writes = writes.await?.into_iter();
        try_join_all(writes.map(|write| self.until_applied(write, limit))).await?;
        Ok(())
    }

    async fn until_applied(
        &self,
        version: WriteId,
        limit: Duration,
    ) -> Result<BarrierResult, Stopped> {
        let (reply, ended) = oneshot::channel();
        let command = LoopCommand::Await {
            version,
            limit,
            reply,
        };
        self.send(command).await?;
        ended.await.map_err(|_stopped| Stopped)
    }

    /// Returns the other live members that have acknowledged this node's start, and its log in a network up to an entry number.
    #[doc(hidden)]
    pub async fn acknowledged(
        &self,
        network: NetworkId,
        seq: u64,
    ) -> Result<BTreeSet<NodeId>, Stopped> {
        self.ask(move |node, _| node.netdb().acknowledged(network, seq).collect())
            .await
    }

    /// Marks the first node of a new cluster as synced. Otherwise reads on all nodes would wait for a peer that is.
    #[doc(hidden)]
    pub async fn mark_founded(&self) -> Result<(), Stopped> {
        self.ask(|node, now| node.mark_synced(now, Vec::new()))
            .await
    }

    /// See [`Node::is_sync_overdue`].
    #[doc(hidden)]
    pub async fn is_sync_overdue(&self, limit: Duration) -> Result<bool, Stopped> {
        self.ask(move |node, now| node.is_sync_overdue(now.instant, limit))
            .await
    }

    /// See [`Node::replica_lags`].
    #[doc(hidden)]
    pub async fn replica_lags(&self, limit: Duration) -> Result<Vec<ReplicaLag>, Stopped> {
        self.ask(move |node, now| node.replica_lags(now.instant, limit))
            .await
    }

    /// See [`Node::is_complete`].
    #[doc(hidden)]
    pub async fn is_complete(&self, network: NetworkId) -> Result<bool, Stopped> {
        self.ask(move |node, now| node.is_complete(now.instant, network))
            .await
    }

    /// Waits until this node shows the entries of the members that have returned before this call, in one network or in all. The
    /// database limits that time for each member.
    #[doc(hidden)]
    pub async fn until_caught_up(&self, network: Option<NetworkId>) -> Result<(), Stopped> {
        let pending = self.ask(move |node, now| {
            let is_pending = node.netdb().is_catching_up(network, now.instant);
            is_pending.then_some(now.instant)
        });
        let Some(called) = pending.await? else {
            return Ok(());
        };
        self.until(move |node, _| !node.netdb().is_catching_up(network, called))
            .await
    }

    /// Returns a receiver for the synchronisation state of each attached network.
    pub fn synced(&self) -> watch::Receiver<SyncStates> {
        self.synced.clone()
    }

    /// Returns the attached networks with their synchronisation states.
    pub async fn networks(&self) -> Result<Vec<(NetworkId, SyncState)>, Stopped> {
        self.ask(|node, _| node.netdb().networks().collect()).await
    }

    /// Returns the live nodes that are attached to a network, including this node.
    pub async fn attached(&self, network: NetworkId) -> Result<Vec<NodeId>, Stopped> {
        self.ask(move |node, _| node.netdb().attached(network).collect())
            .await
    }

    /// See [`NetDb::hold_until_ready`](crate::core::netdb::NetDb::hold_until_ready).
    pub async fn hold_until_ready(&self) -> Result<(), Stopped> {
        self.ask(|node, now| node.hold_until_ready(now)).await
    }

    /// Prepares the node of a controller, which carries all listed networks and publishes its start as one batch. For `searched`, see
    /// [`Node::set_earlier_search`].
    #[doc(hidden)]
    pub async fn begin_start(&self, searched: Duration) -> Result<(), Stopped> {
        self.ask(move |node, _| {
            node.set_earlier_search(searched);
            node.carry_listed_networks();
            node.hold_without_limit();
        })
        .await
    }

    /// As [`Self::begin_start`], for a node that carries only the built-in network.
    #[doc(hidden)]
    pub async fn begin_start_without_networks(&self) -> Result<(), Stopped> {
        self.ask(move |node, _| {
            node.carry_only_built_in();
            node.hold_without_limit();
        })
        .await
    }

    /// See [`Node::end_hold`].
    #[doc(hidden)]
    pub async fn end_hold(&self) -> Result<(), Stopped> {
        self.ask(Node::end_hold).await
    }

    /// Reports that all entries from before the restart have been written again.
    pub async fn ready(&self) -> Result<(), PutError> {
        Ok(self.ask(|node, now| node.ready(now)).await??)
    }

    /// Signs with the current certificate from now on; see [`crate::core::netdb::NetDb::renew_trust`].
    pub async fn renew_trust(&self) -> Result<(), PutError> {
        Ok(self.ask(|node, now| node.renew_trust(now)).await??)
    }

    /// Sets whether another voter leads, and therefore sends the cluster log to all nodes.
    pub async fn set_follower(&self, is_follower: bool) -> Result<(), Stopped> {
        self.ask(move |node, _| node.set_follower(is_follower))
            .await
    }

    /// Applies entries of the cluster log from Raft; see [`crate::core::netdb::NetDb::handle_cluster_log`].
    pub async fn cluster_log(
        &self,
        log_entries: Vec<OwnedLogEntry>,
        floor: u64,
        through: u64,
    ) -> Result<(), Stopped> {
        self.ask(move |node, now| node.handle_cluster_log(now, &log_entries, floor, through))
            .await
    }

    /// Returns the state of all members, including this node, for other nodes.
    pub async fn member_states(&self) -> Result<Vec<MemberUpdate>, Stopped> {
        self.ask(|node, _| node.membership().list()).await
    }

    /// Returns the state of this node, as other nodes should see it.
    pub async fn own_state(&self) -> Result<MemberUpdate, Stopped> {
        self.ask(|node, _| node.membership().as_member()).await
    }

    /// Returns a live member and its address. `turn` selects the member, so that consecutive calls return different ones.
    pub async fn live_member(&self, turn: usize) -> Result<Option<(NodeId, SocketAddr)>, Stopped> {
        self.ask(move |node, _| {
            let membership = node.membership();
            let place = turn.checked_rem(membership.alive().count())?;
            let member = membership.alive().nth(place)?;
            Some((member, membership.address(member)?))
        })
        .await
    }

    /// Applies member states from another node or from disk.
    pub async fn apply_members(&self, members: Vec<MemberUpdate>) -> Result<(), Stopped> {
        self.ask(move |node, now| node.apply_members(now, members))
            .await
    }

    /// Replaces the key ring that decrypts datagrams. Its primary key encrypts from now on.
    pub async fn set_keyring(&self, keyring: Keyring) -> Result<(), Stopped> {
        self.ask(move |node, _| node.set_keyring(keyring)).await
    }

    /// Removes a node permanently: its messages are ignored and its entries are deleted.
    pub async fn remove_member(&self, of: NodeId) -> Result<(), Stopped> {
        self.ask(move |node, now| node.remove_member(now, of)).await
    }

    /// Returns the address of a node.
    pub async fn address(&self, of: NodeId) -> Result<Option<SocketAddr>, Stopped> {
        self.ask(move |node, _| node.membership().address(of)).await
    }

    /// Returns the new addresses that these nodes claim, while they are being verified.
    #[doc(hidden)]
    pub async fn claimed_addresses(&self, nodes: Vec<NodeId>) -> Result<Vec<SocketAddr>, Stopped> {
        self.ask(move |node, _| {
            let membership = node.membership();
            let claimed = |of| {
                membership
                    .stream_address(of)
                    .filter(|addr| Some(*addr) != membership.address(of))
            };
            nodes.into_iter().filter_map(claimed).collect()
        })
        .await
    }

    /// Returns the number of datagrams that other members have sent to this node's current address, not through a tunnel.
    pub fn datagrams_received(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }

    /// Returns a receiver for [`Node::messages_with_unknown_key`].
    pub fn messages_with_unknown_key(&self) -> watch::Receiver<u64> {
        self.unknown_keys.clone()
    }

    /// Returns a receiver that is notified when the members have changed.
    pub fn members_changed(&self) -> watch::Receiver<u64> {
        self.members.clone()
    }

    /// Returns the position up to which this node has the cluster log without a gap.
    pub async fn cluster_log_position(&self) -> Result<u64, Stopped> {
        self.ask(|node, _| node.netdb().cluster_log_position())
            .await
    }

    /// Returns the counters and synchronisation states of the node.
    pub async fn status(&self) -> Result<NodeStatus, Stopped> {
        self.ask(|node, now| NodeStatus {
            stats: node.stats(),
            networks: node.netdb().networks().collect(),
            stored: node.netdb().len(),
            alive: node.membership().alive().count() + 1,
            uptime: now.instant.since_start(),
        })
        .await
    }

    /// Returns how long the entries of other nodes have taken to arrive.
    pub async fn propagation_delays(&self) -> Result<PropagationDelays, Stopped> {
        self.ask(|node, _| node.propagation_delays().clone()).await
    }

    /// See [`Node::sent_by_kind`].
    #[doc(hidden)]
    pub async fn sent_by_kind(&self) -> Result<Vec<(&'static str, u64)>, Stopped> {
        self.ask(|node, _| node.sent_by_kind()).await
    }

    /// Returns the current time of the loop's clocks.
    pub async fn now(&self) -> Result<Now, Stopped> {
        self.ask(|_, now| now).await
    }

    /// Announces that this node leaves the cluster. The node should continue to run for about a second to send the
    /// message.
    pub async fn leave(&self) -> Result<(), Stopped> {
        self.ask(|node, now| node.leave(now)).await
    }

    /// Responds to a stream request of another node.
    pub async fn answer(
        &self,
        from: NodeId,
        request: bytes::Bytes,
    ) -> Result<Result<Vec<u8>, NodeStreamError>, Stopped> {
        self.ask(move |node, now| node.handle_stream(now, from, &request))
            .await
    }
}

fn write_command(more_follow: bool) -> fn(Task) -> LoopCommand {
    if more_follow {
        LoopCommand::WriteDeferred
    } else {
        LoopCommand::Write
    }
}

/// Logs the synchronisation state of a network.
pub(super) fn log_state(network: NetworkId, state: SyncState) {
    match state {
        SyncState::Degraded => {
            tracing::warn!(%network, "a member does not respond: this node may not have all entries of the network");
        }
        SyncState::Syncing | SyncState::Synced => {
            tracing::debug!(%network, ?state, "synchronisation state changed");
        }
    }
}

/// Logs a membership event.
pub(super) fn log(event: &MembershipEvent) {
    match event {
        MembershipEvent::Up(node) => tracing::info!(%node, "member is up"),
        MembershipEvent::Down(node) => tracing::info!(%node, "member is down"),
        MembershipEvent::Left(node) => tracing::info!(%node, "member has left"),
        MembershipEvent::Moved(node, addr) => {
            tracing::info!(%node, %addr, "member has moved or restarted");
        }
        MembershipEvent::Rejoined(identity) => {
            tracing::info!(
                rejoin = identity.rejoin,
                "other members had marked this node as down: it has rejoined"
            );
        }
        MembershipEvent::DuplicateId {
            node,
            holder,
            other,
        } if holder == other => {
            tracing::warn!(%node, address = %holder, "members know a later start of this node: its disk was rolled back, or a copy advertises the same address");
        }
        MembershipEvent::DuplicateId {
            node,
            holder,
            other,
        } => {
            tracing::error!(%node, %holder, %other, "two nodes use the same id: stop one of them and let it join again with an empty data directory");
        }
    }
}
