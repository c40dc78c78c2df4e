//! The voters of the Raft cluster, with the names of the nodes.

use std::{collections::BTreeMap, time::Duration};

use weft_state::model::{Name, NodeId};

use crate::{ControllerError, MemberDirectory};

pub use weft_raft::{VoterReason, VoterReport, VoterRole, VotersReport, VotersWait};

/// No other node can replace the vote of this node at the moment, so the cluster would lose its leader without it.
#[derive(Debug, thiserror::Error)]
#[error("the cluster needs the vote of this node: {0}; retry in 10 seconds")]
pub struct VoteNeeded(String);

/// Time limit for the replacement of this node's vote, and the interval of the check.
const VOTE_DEADLINE: Duration = Duration::from_secs(10);
const VOTE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

impl MemberDirectory {
    /// Waits until another node has replaced this node's vote. Otherwise a cluster of two could lose its only voter.
    pub(crate) async fn hand_over_vote(&self) {
        let mut ticks = tokio::time::interval(VOTE_CHECK_INTERVAL);
        let handed_over = async {
            while self.raft.status().voters.contains(&self.context.node()) {
                ticks.tick().await;
            }
        };
        if tokio::time::timeout(VOTE_DEADLINE, handed_over)
            .await
            .is_err()
        {
            tracing::warn!(
                "leaving before another node has replaced this node's vote: the others replace it afterwards"
            );
        }
    }

    /// Asks the leader for the voters and the reasons of their selection. Adds the known node names.
    pub async fn voters(&self) -> Result<(VotersReport, BTreeMap<NodeId, Name>), ControllerError> {
        self.context.require_allocator().await?;
        let report = self.raft.voters().await;
        let mut names = self.context.admitted_names().await?;
        names.extend(self.context.node_names().await?);
        Ok((report, names))
    }

    /// Returns what this node waits for before it changes the voters; `None` if it does not lead.
    pub fn voters_wait(&self) -> Option<VotersWait> {
        self.raft.voters_wait()
    }

    /// Returns whether a majority of the voters confirms a leader.
    pub async fn has_quorum(&self) -> bool {
        self.raft.confirmed().await.is_some()
    }

    /// Returns whether another member may vote. With a shared secret, only one with a disk does.
    #[doc(hidden)]
    pub async fn has_other_candidate(&self) -> Result<bool, ControllerError> {
        let mut live = self.handle.live_members().await?.into_iter();
        Ok(self.context.has_tokens()
            || live.any(|(node, _)| node != self.context.node() && !node.is_ephemeral()))
    }

    /// Gives the vote of this node to another one, before this node leaves the cluster.
    pub async fn release_vote(&self) -> Result<(), VoteNeeded> {
        let Err(wait) = self.raft.release_vote(self.context.node()).await else {
            return Ok(());
        };
        let names = self.context.admitted_names().await.unwrap_or_default();
        let name = |node: NodeId| names.get(&node).map_or(node.to_string(), Name::to_string);
        Err(VoteNeeded(match wait {
            VotersWait::Log(node) => format!("{} is still receiving the Raft log", name(node)),
            VotersWait::Settled(node) => format!("{} has just started", name(node)),
            VotersWait::Return(node) | VotersWait::Replacement(node) => {
                format!("the voter {} is down, start it", name(node))
            }
            VotersWait::Majority => "too few of the other nodes are up, start them".to_owned(),
            VotersWait::Leader => "there is no leader".to_owned(),
            VotersWait::Nothing | VotersWait::Change | VotersWait::Nodes => {
                "no other node can replace it yet".to_owned()
            }
        }))
    }
}
