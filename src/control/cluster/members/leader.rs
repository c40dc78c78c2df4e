//! The table `leader`: only voters learn the leader from Raft, so the leader also publishes its term by gossip.

use std::{collections::BTreeMap, time::Duration};

use weft_agent::tables::pending_removals::{FIRST_RETRY, remove_entry};
use weft_raft::{Leadership, RaftHint};
use weft_state::{
    diagnosis::fault::{FaultCode, FaultSubject, NodeFault},
    model::{LeaderRecord, NetworkId, NodeId},
    netdb::RemovalReason,
    tables::LEADER,
};
use weft_transport::{PutError, RowEvent, Stopped, clock::next_tick};

use super::MemberDirectory;

/// Interval at which the leader checks whether the voters have changed.
const VOTERS_EVERY: Duration = Duration::from_millis(500);

impl MemberDirectory {
    /// Notifies Raft on this node of the leader, because non-voters do not receive it otherwise. Reports a failed leader
    /// immediately.
    ///
    /// Each leader publishes its term under its own key. The entry with the highest term is valid.
    pub(crate) async fn follow_leader(self) -> Result<(), Stopped> {
        let (mut published, mut newest) = (BTreeMap::new(), LeaderRecord::default());
        let mut watcher = self.handle.watch_table(LEADER);
        let faults = self.context.faults().reporter();
        loop {
            match watcher.next().await? {
                RowEvent::Snapshot(rows) => {
                    published = rows.into_iter().map(|row| (row.key, row.record)).collect();
                }
                RowEvent::Put { row, .. } => drop(published.insert(row.key, row.record)),
                RowEvent::Removed { key, reason } => {
                    published.remove(&key);
                    if reason == Some(RemovalReason::OwnerDown) {
                        self.raft.report_down(key);
                    }
                }
                RowEvent::Synced => continue,
            }
            let leader = published.iter().max_by_key(|(_, record)| record.term);
            // Keep the last known voters while there is no leader.
            if let Some((_, record)) = leader.filter(|(_, record)| record.term >= newest.term) {
                newest.clone_from(record);
            }
            faults.report(ephemeral_voters(&newest.voters));
            self.raft.hint(RaftHint {
                leader: leader.map(|(node, _)| *node),
                voters: newest.voters.clone(),
            });
        }
    }

    /// Writes the `leader` entry while this node leads.
    pub(crate) async fn announce_leadership(self) -> Result<(), Stopped> {
        let raft = &self.raft;
        let mut leadership = raft.leadership();
        let mut announced = None;
        loop {
            let Leadership { leader, term } = *leadership.borrow_and_update();
            let leads = leader == Some(self.context.node());
            self.handle.set_follower(leader.is_some() && !leads).await?;
            let record = leads.then(|| LeaderRecord {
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
                true => VOTERS_EVERY,
                false => FIRST_RETRY,
            };
            tokio::select! {
                () = next_tick(pause), if leads || announced.is_some() => {}
                changed = leadership.changed() => if changed.is_err() {
                    return Ok(());
                },
            }
        }
    }

    /// Writes or removes the `leader` entry. Returns whether it succeeded.
    async fn announce(&self, record: Option<&LeaderRecord>) -> Result<bool, Stopped> {
        let node = self.context.node();
        let Some(record) = record else {
            return Ok(remove_entry(
                &self.handle,
                &(NetworkId::CLUSTER, LEADER.name(), LEADER.key(&node)),
            )
            .await);
        };
        let entry = LEADER.entry(&node, record);
        match self.handle.put_entry(NetworkId::CLUSTER, entry).await {
            Ok(()) => Ok(true),
            Err(PutError::Stopped(stopped)) => Err(stopped),
            Err(PutError::Write(error)) => {
                tracing::warn!(%error, "cannot publish the leader entry, retrying");
                Ok(false)
            }
        }
    }
}

/// Returns the warning if the state of the cluster is only in memory.
fn ephemeral_voters(voters: &[NodeId]) -> Option<NodeFault> {
    let is_in_memory = !voters.is_empty() && voters.iter().all(|voter| voter.is_ephemeral());
    is_in_memory.then(|| {
        let message = "no voter has a data directory, so no node can join any more once most voters were killed";
        let fault = FaultCode::EphemeralVoters.warning(FaultSubject::ThisNode, message);
        fault.with_remedy(": ", "give three nodes one, or form a new cluster from a secret, which needs no voters")
    })
}
