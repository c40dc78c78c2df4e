//! This node leaves the cluster.

use std::time::Duration;

use weft_state::membership::MemberStatus;

use crate::{Cluster, Code, ControllerError, Failure, VoteNeeded};

/// How long a node keeps running after its leave message, so that all members receive it.
const LEAVE_GRACE: Duration = Duration::from_secs(1);

/// The result of a leave.
#[doc(hidden)]
pub struct Departure {
    /// The number of other live members.
    pub remaining: u64,
    /// Whether no leader has confirmed it.
    pub is_name_in_use: bool,
}

/// Why a node stays. A front end that can force the leave adds that remedy.
#[doc(hidden)]
#[derive(Debug, thiserror::Error)]
pub enum LeaveError {
    #[error("this is the last live member, so the cluster would no longer exist")]
    LastMember,
    #[error(
        "this is the last live member that this node knows; the others are down or unreachable, and would not learn of it: retry later"
    )]
    OthersDown,
    #[error("this node has a vote, and the other voters are down: start them first")]
    VotersDown,
    #[error("this node has a vote, and no other live member has a data directory: add one first")]
    NoSuccessor,
    #[error("the cluster has no leader to confirm the removal: retry later")]
    NoLeader,
    #[error("{0}")]
    VoteNeeded(VoteNeeded),
    #[error(transparent)]
    Failed(#[from] ControllerError),
}

#[doc(hidden)]
impl From<LeaveError> for Failure {
    fn from(error: LeaveError) -> Self {
        let code = match error {
            LeaveError::Failed(error) => return error.into(),
            LeaveError::LastMember
            | LeaveError::OthersDown
            | LeaveError::VotersDown
            | LeaveError::NoSuccessor => Code::LastMember,
            LeaveError::NoLeader => Code::NoLeader,
            LeaveError::VoteNeeded(_) => Code::NotReady,
        };
        Self::new(code, error.to_string())
    }
}

impl Cluster {
    /// Leaves the cluster if that does not harm it, or with `force`.
    pub async fn request_leave(&self, force: bool) -> Result<Departure, LeaveError> {
        let attempt = self.trust.removal.begin_leave().await;
        let members = self.members.list().await?;
        let states = || {
            members
                .iter()
                .filter(|named| !named.member.ours)
                .map(|named| named.member.state)
        };
        let others = states().filter(|state| state.is_alive()).count() as u64;
        let has_down = states().any(|state| state == MemberStatus::Down);
        let is_registered = self
            .context
            .is_registered()
            .await
            .map_err(ControllerError::from)?;
        if !force && others == 0 && is_registered {
            return Err(if has_down {
                LeaveError::OthersDown
            } else {
                LeaveError::LastMember
            });
        }
        let has_successor = self.members.has_other_candidate().await?;
        let voters = self.parts.raft.status().voters;
        if !force && !has_successor && voters.contains(&self.context.node()) {
            return Err(if voters.len() > 1 {
                LeaveError::VotersDown
            } else {
                LeaveError::NoSuccessor
            });
        }
        // The release of the vote waits for a leader.
        let has_leader = self.health.leader(&members).is_some();
        let needs_release = has_successor && others > 0 && is_registered && (has_leader || !force);
        if needs_release
            && let Err(needed) = self.members.release_vote().await
            && !force
        {
            let has_quorum = self.members.has_quorum().await;
            return Err(if has_quorum {
                LeaveError::VoteNeeded(needed)
            } else {
                LeaveError::NoLeader
            });
        }
        let is_removed = self.leave_with_guard(attempt, force).await?;
        Ok(Departure {
            remaining: others,
            is_name_in_use: (others > 0 || has_down) && !is_removed,
        })
    }

    /// Leaves the cluster permanently: removes the endpoints, then the membership, then the data on disk. The node must stop
    /// afterwards; see [`Self::left`]. Returns whether a leader has confirmed the removal. With `force`, it is proposed only once.
    ///
    /// It keeps the guard of the attempt until its end, even if the caller stops waiting.
    pub async fn leave_with_guard(
        &self,
        attempt: impl Send + 'static,
        force: bool,
    ) -> Result<bool, ControllerError> {
        let this = self.clone();
        let left = async move {
            let _attempt = attempt;
            this.leave_now(force).await
        };
        self.context.run_to_completion(left).await
    }

    /// The leave of a node without a data directory, which is about to stop. It is never refused.
    pub async fn leave_as_ephemeral(&self) -> Result<(), ControllerError> {
        if self.context.is_registered().await? {
            self.ephemeral.leave().await?;
        }
        Ok(self.context.agent().announce_leave().await?)
    }

    /// Waits until this node has left the cluster.
    pub async fn left(&self) {
        self.left.cancelled().await;
    }

    async fn leave_now(&self, force: bool) -> Result<bool, ControllerError> {
        for network in self.context.network_list().await? {
            let _lock = self.locks.lock(network.id).await;
            for endpoint in self.store.own_endpoints(network.id).await? {
                self.publisher.unpublish(endpoint).await?;
            }
        }
        let node = self.context.node();
        let members = self.parts.handle.members().await?;
        let mut others = members.iter().filter(|member| member.node != node);
        self.trust.removal.mark_leaving();
        let is_registered = self.context.is_registered().await?;
        let mut is_removed = !is_registered;
        if is_registered && (!force || others.any(|member| member.state.is_alive())) {
            // Without a leader, this would only delay the leave.
            if self.parts.raft.leader().is_some() {
                self.addresses.return_all().await?;
            }
            if self.parts.raft.status().voters.len() > 1
                && !self.parts.raft.transfer_leadership(node).await
            {
                tracing::warn!(
                    "cannot transfer leadership before leaving: no other voter took over"
                );
            }
            match self.trust.removal.remove_self(force).await {
                Ok(()) => {
                    is_removed = true;
                    self.members.hand_over_vote().await;
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot remove this node from the member list: its name remains in use");
                }
            }
        }
        self.parts.handle.leave().await?;
        tokio::time::sleep(LEAVE_GRACE).await;
        self.parts.raft.shutdown().await;
        self.attachments.withdraw_from_drivers().await;
        let cluster = self.context.cluster();
        self.store
            .access(move |store| {
                store.set_left(cluster)?;
                store.clear()
            })
            .await?;
        self.left.cancel();
        Ok(is_removed)
    }
}
