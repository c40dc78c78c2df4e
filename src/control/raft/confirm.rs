//! Linearizable reads: the leader confirms the end of the cluster log. A node that has the log up to there has every change
//! that was committed before the request.

use std::time::Duration;

use super::{context::RaftContext, wire::RaftMessage};
use crate::core::model::NodeId;

/// Timeout of the request to the leader.
const LEADER_DEADLINE: Duration = Duration::from_secs(2);
/// Pause before the leader asks the voters again.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The leader's answer after a majority has confirmed its leadership. The leader has applied everything up to `last_entry_seq`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Confirmed {
    /// The leader.
    pub leader: NodeId,
    /// Number of the last entry of the cluster log.
    pub last_entry_seq: u64,
}

impl RaftContext {
    /// Asks the leader for the end of the cluster log (Ongaro, §6.4). `None` if there is no leader, or it does not answer.
    pub(super) async fn confirmed(&self) -> Option<Confirmed> {
        let leader = self.leader()?;
        let last_entry_seq = if leader == self.node {
            self.confirm().await?
        } else {
            let request = RaftMessage::Confirm;
            let mut reply = self.ask(leader, &request, LEADER_DEADLINE).await;
            // If only the link to the leader has failed, the transport now uses another path.
            if reply.is_none() && self.is_alive(leader) && self.members.borrow().alive.len() > 2 {
                reply = self.ask(leader, &request, LEADER_DEADLINE).await;
            }
            reply?.confirmed()?
        };
        Some(Confirmed {
            leader,
            last_entry_seq,
        })
    }

    /// Returns the end of the cluster log, if this node is the leader and a majority confirms it.
    pub(super) async fn confirm(&self) -> Option<u64> {
        let confirmed = tokio::time::timeout(LEADER_DEADLINE, async {
            // openraft waits only half a lease for the voters, which is too short if they are busy.
            while self.raft.ensure_linearizable().await.is_err() {
                self.leader().filter(|leader| *leader == self.node)?;
                tokio::time::sleep(RETRY_AFTER).await;
            }
            Some(())
        });
        confirmed.await.ok()??;
        Some(self.shared.lock().allocator.last_entry_seq())
    }
}
