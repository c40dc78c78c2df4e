//! Background tasks of the controller: publishing stored entries at the start, following networks and the leader, retrying
//! removals.

use std::{collections::BTreeMap, time::Duration};

use bincode::{Decode, Encode};
use futures_util::FutureExt;
use tokio::{sync::mpsc, task::JoinSet};
use tokio_util::sync::CancellationToken;

use super::{
    Controller, ControllerError,
    context::{
        pending_removals::FIRST_RETRY,
        table_names::{cluster_table, node_key, nodes_table},
    },
    status::VERSION,
};
use crate::{
    core::{
        model::{Labels, NetworkId, NodeId, NodeRecord, TableEntry, TableName, Value},
        netdb::{EntryChangeKind, PutMode, RemovalReason},
        watch::RevisedChange,
        wire::codec,
    },
    raft::{ClusterLogUpdate, Leadership, RaftHint},
    runtime::{PutError, Stopped, WatcherEvent, clock::next_tick},
    store::StoredEndpoint,
};

/// Value of a leader's entry in the cluster scope.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
struct LeaderRecord {
    /// Its Raft term.
    term: u64,
    /// The voters.
    voters: Vec<NodeId>,
}

/// Label of nodes that can fail together. The voters are distributed over zones.
const ZONE: &str = "zone";
/// Interval at which Raft receives the list of live members.
const MEMBERS_EVERY: Duration = Duration::from_millis(500);
/// The version of actions that release 0.1.0 reads. It is assumed for voters that have been down since this node started.
const OLDEST_ACTIONS: u8 = 4;
/// Time limit for running operations when the node stops.
const DRAIN: Duration = Duration::from_secs(5);

impl Controller {
    /// Publishes the entries on disk, then follows the cluster until `shutdown`.
    ///
    /// `updates` contains the cluster log entries that Raft has committed.
    pub async fn run(
        self,
        updates: mpsc::Receiver<ClusterLogUpdate>,
        shutdown: CancellationToken,
    ) -> Result<(), ControllerError> {
        let mut tasks = JoinSet::new();
        tasks.spawn(self.clone().forward_cluster_log(updates).boxed());
        match self.restore_entries().await {
            // Stopped during the start. The cause of the stop is logged elsewhere.
            Err(ControllerError::Stopped) => return Ok(()),
            Err(_unfinished) if shutdown.is_cancelled() => return Ok(()),
            asserted => asserted?,
        }
        let background = [
            self.attachments.clone().follow_networks().boxed(),
            self.clone().follow_leader().boxed(),
            self.clone().announce_leadership().boxed(),
            self.clone().report_members().boxed(),
            self.publisher.clone().retry_removals().boxed(),
            self.trust.removal.clone().follow_removed().boxed(),
            self.trust.keys.clone().follow_keys().boxed(),
            self.trust.authorities.clone().lead_ca_rotation().boxed(),
            self.trust.keys.clone().ask_for_keys().boxed(),
            self.trust.keys.clone().rotate_when_due().boxed(),
            self.trust.certificates.clone().renew_when_due().boxed(),
            self.addresses.clone().return_leases().boxed(),
            self.addresses.clone().follow_claims().boxed(),
            self.networks.clone().publish_routes().boxed(),
            self.drivers.clone().log_dataplane_warnings().boxed(),
            self.networks.clone().watch_pools().boxed(),
            self.reachability
                .clone()
                .report_unreachable_callers()
                .boxed(),
            self.attachments.clone().sweep().boxed(),
        ];
        tasks.extend(background);
        let outcome = tokio::select! {
            () = shutdown.cancelled() => Ok(()),
            panicked = until_panic(&mut tasks) => Err(panicked),
        };
        self.context.tasks.close();
        if tokio::time::timeout(DRAIN, self.context.tasks.wait())
            .await
            .is_err()
        {
            tracing::warn!("operations were still running when the node stopped");
        }
        tasks.shutdown().await;
        outcome
    }

    async fn forward_cluster_log(
        self,
        mut updates: mpsc::Receiver<ClusterLogUpdate>,
    ) -> Result<(), Stopped> {
        while let Some(ClusterLogUpdate {
            log_entries,
            floor,
            last,
            ..
        }) = updates.recv().await
        {
            let authority = self.trust.certificates.authority();
            let signer = self.context.parts.tls.signer();
            if let Err(error) = signer.hold_authority(authority.as_ref()) {
                tracing::error!(%error, "cannot sign the cluster log: this node does not send it to others");
            }
            self.context
                .parts
                .handle
                .cluster_log(log_entries, floor, last)
                .await?;
        }
        Ok(())
    }

    /// Publishes the stored entries again, then marks the node as ready. Other nodes see no change.
    async fn restore_entries(&self) -> Result<(), ControllerError> {
        let endpoints = self.context.disk(|store| store.endpoints()).await?;
        for endpoint in endpoints.iter().filter(|endpoint| endpoint.joined) {
            self.context
                .parts
                .handle
                .attach(endpoint.record.network)
                .await?;
            self.write_until_done(endpoint).await?;
        }
        for (network, entry) in self.context.disk(|store| store.entries()).await? {
            self.context.parts.handle.attach(network).await?;
            self.put_until_done(network, entry).await?;
        }
        let record = NodeRecord {
            name: self.context.parts.name.clone(),
            version: VERSION.to_owned(),
        };
        let value = Value::new(codec::encode(&record)).expect("a node's record is short");
        let (table, key) = (nodes_table(), node_key(self.context.parts.node));
        let mut published = self.members.initial_entries().await?;
        // The node counts as ready when its name is published, so this entry is the last one.
        published.push(TableEntry { table, key, value });
        for entry in published {
            self.put_until_done(NetworkId::CLUSTER, entry).await?;
        }
        self.context.parts.handle.ready().await?;
        tracing::info!(endpoints = endpoints.len(), "restored entries from disk");
        Ok(())
    }

    async fn write_until_done(&self, endpoint: &StoredEndpoint) -> Result<(), ControllerError> {
        while let Err(error) = self.publisher.write(endpoint).await {
            if !is_transient(error)? {
                break;
            }
            tokio::time::sleep(FIRST_RETRY).await;
        }
        Ok(())
    }

    async fn put_until_done(
        &self,
        network: NetworkId,
        entry: TableEntry,
    ) -> Result<(), ControllerError> {
        loop {
            let TableEntry { table, key, value } = entry.clone();
            let put = self
                .context
                .parts
                .handle
                .put(network, (table, key, value), PutMode::Upsert);
            let Err(error) = put.await else {
                return Ok(());
            };
            if !is_transient(error.into())? {
                return Ok(());
            }
            tokio::time::sleep(FIRST_RETRY).await;
        }
    }

    /// Tells Raft on this node which node leads, because non-voters do not receive it otherwise. Reports a failed leader
    /// immediately.
    ///
    /// Each leader publishes its term under its own key. The entry with the highest term is valid.
    async fn follow_leader(self) -> Result<(), Stopped> {
        let (mut published, mut newest) = (BTreeMap::new(), LeaderRecord::default());
        let mut watcher = self
            .context
            .parts
            .handle
            .watch(cluster_table(leader_table()), None);
        loop {
            match watcher.next().await? {
                WatcherEvent::Snapshot { entries, .. } => {
                    let read = entries
                        .iter()
                        .map(|entry| (entry.owner, decode_leader(&entry.value)));
                    published = read.collect();
                }
                WatcherEvent::Change(RevisedChange { change, .. }) => {
                    match &change.value {
                        Some(value) => published.insert(change.owner, decode_leader(value)),
                        None => published.remove(&change.owner),
                    };
                    if change.kind == EntryChangeKind::Deleted(RemovalReason::OwnerDown) {
                        self.context.parts.raft.report_down(change.owner);
                    }
                }
                // Missing entries arrive as changes. After a lag, a snapshot follows.
                WatcherEvent::State { .. } | WatcherEvent::Lagged => continue,
            }
            let leader = published.iter().max_by_key(|(_, record)| record.term);
            // Keep the last known voters while there is no leader.
            if let Some((_, record)) = leader.filter(|(_, record)| record.term >= newest.term) {
                newest.clone_from(record);
            }
            self.context.parts.raft.hint(RaftHint {
                leader: leader.map(|(node, _)| *node),
                voters: newest.voters.clone(),
            });
        }
    }

    /// Writes the `leader` entry while this node leads.
    async fn announce_leadership(self) -> Result<(), Stopped> {
        let raft = &self.context.parts.raft;
        let mut leadership = raft.leadership();
        let mut announced = None;
        loop {
            let Leadership { leader, term } = *leadership.borrow_and_update();
            let record = (leader == Some(self.context.parts.node)).then(|| LeaderRecord {
                term,
                voters: raft.status().voters,
            });
            if record != announced && self.announce(record.as_ref()).await? {
                let before = announced.as_ref().map(|record: &LeaderRecord| record.term);
                if let Some(record) = record.as_ref().filter(|record| Some(record.term) != before) {
                    tracing::info!(term = record.term, "this node leads");
                }
                announced.clone_from(&record);
            }
            // The voters may change during a term.
            let pause = match record == announced {
                true => MEMBERS_EVERY,
                false => FIRST_RETRY,
            };
            tokio::select! {
                () = next_tick(pause) => {}
                changed = leadership.changed() => if changed.is_err() {
                    return Ok(());
                },
            }
        }
    }

    /// Writes or removes the `leader` entry. Returns whether it succeeded.
    async fn announce(&self, record: Option<&LeaderRecord>) -> Result<bool, Stopped> {
        let (table, key) = (leader_table(), node_key(self.context.parts.node));
        let Some(record) = record else {
            return Ok(self
                .publisher
                .remove(&(NetworkId::CLUSTER, table, key))
                .await);
        };
        let value = Value::new(codec::encode(record)).expect("a number and seven ids are short");
        let entry = (table, key, value);
        let put = self
            .context
            .parts
            .handle
            .put(NetworkId::CLUSTER, entry, PutMode::Upsert);
        match put.await {
            Ok(_version) => Ok(true),
            Err(PutError::Stopped(stopped)) => Err(stopped),
            Err(PutError::Write(error)) => {
                tracing::warn!(%error, "cannot publish the leader entry, retrying");
                Ok(false)
            }
        }
    }

    async fn report_members(self) -> Result<(), Stopped> {
        let mut changed = self.context.parts.handle.members_changed();
        let mut revision = self.context.parts.handle.revision();
        revision.mark_changed();
        let (mut labels, mut published, mut versions) =
            (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        loop {
            let members = self.context.parts.handle.members().await?;
            let alive = members.iter().filter(|member| member.state.is_alive());
            let alive: Vec<NodeId> = alive.map(|member| member.node).collect();
            // Use the admitted members: a leader that has just started has not discovered the others yet.
            let raft = &self.context.parts.raft;
            let all: Vec<NodeId> = raft.read(|state| state.members().keys().copied().collect());
            // Listing a table reads all keys of the cluster scope.
            if revision.borrow_and_update().has_changed() {
                labels = self.members.node_labels().await.unwrap_or_default();
                published = self.members.actions_versions().await.unwrap_or_default();
            }
            let zone =
                |(node, labels): (&NodeId, &Labels)| Some((*node, labels.get(ZONE)?.to_owned()));
            let zones: BTreeMap<NodeId, String> = labels.iter().filter_map(zone).collect();
            raft.set_members(&alive, &all, &zones);
            // A voter that is down may return with the program that it had before.
            versions.extend(&published);
            versions.retain(|node, _| all.contains(node));
            for voter in raft.status().voters {
                versions.entry(voter).or_insert(OLDEST_ACTIONS);
            }
            raft.set_versions(versions.clone());
            tokio::select! {
                () = next_tick(MEMBERS_EVERY) => {}
                seen = changed.changed() => seen.map_err(|_closed| Stopped)?,
            }
        }
    }
}

/// Waits until a task panics. Other tasks end only when the node stops.
async fn until_panic(tasks: &mut JoinSet<Result<(), Stopped>>) -> ControllerError {
    while let Some(ended) = tasks.join_next().await {
        if ended.is_err_and(|error| error.is_panic()) {
            return ControllerError::Broken("a task of the controller panicked");
        }
    }
    std::future::pending().await
}

/// Returns whether to retry a write. Permanent errors are logged, and the entry is skipped.
fn is_transient(error: ControllerError) -> Result<bool, ControllerError> {
    if matches!(error, ControllerError::Stopped) {
        return Err(error);
    }
    let passes = matches!(
        error,
        ControllerError::Backpressure | ControllerError::DiskFull(_)
    );
    if !passes {
        tracing::warn!(%error, "cannot publish an entry from disk, skipped");
    }
    Ok(passes)
}

/// Decodes a leader entry. An invalid one gets the lowest term.
fn decode_leader(value: &Value) -> LeaderRecord {
    codec::decode(value.as_bytes()).unwrap_or_default()
}

fn leader_table() -> TableName {
    TableName::new("leader").expect("letters are a table name")
}
