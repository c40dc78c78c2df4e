//! Ephemeral members: embedded nodes without a data directory. Such a node never returns after the end of its process.
//!
//! The leader gives them no vote while other members can vote, and removes those that stay down. A leader of an earlier release does
//! neither. Then they refuse its log and release their votes, and the newer member with the lowest id proposes the removals.
//!
//! As after a leave, the keys and the token stay: the node is not distrusted.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, timeout};
use weft_core::{
    allocator::Action,
    membership::MemberStatus,
    model::{CapabilitiesRecord, NodeId},
    node::MEMBERS_REQUEST,
    tables::{CAPABILITIES, MEMBERS},
};
use weft_raft::Raft;
use weft_transport::{
    Handle, Stopped,
    clock::next_tick,
    streams::{Dialer, Service},
};

use crate::{Dependencies, NodeRemoval, context::propose, is_removal_error};

/// The capability of nodes that know ephemeral members.
pub const EPHEMERAL_CAPABILITY: &str = "ephemeral-members";
/// How long an ephemeral member is down before it is removed.
const REMOVED_AFTER: Duration = Duration::from_secs(30);
/// The same in a cluster with a shared secret, while the leader reaches fewer than half of the members. It may be the one that is cut off.
const REMOVED_BY_MINORITY_AFTER: Duration = Duration::from_mins(10);
/// Interval of the checks while the cluster has such members, and the time limit of a request.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// Limit of the requests in one check. The others follow in later ones.
const REQUESTS_MAX: usize = 32;

pub(crate) struct EphemeralMembers {
    node: NodeId,
    has_tokens: bool,
    handle: Handle,
    raft: Raft,
    dialer: Dialer,
    removal: NodeRemoval,
}

impl EphemeralMembers {
    pub(crate) fn new(parts: &Dependencies, removal: &NodeRemoval) -> Arc<Self> {
        Arc::new(Self {
            node: parts.node,
            has_tokens: !parts.tls.has_shared_secret(),
            handle: parts.handle.clone(),
            raft: parts.raft.clone(),
            dialer: parts.dialer.clone(),
            removal: removal.clone(),
        })
    }

    /// Returns whether this node answers the Raft messages of another one. A node with a log always does, because it may have a vote.
    pub(crate) async fn accepts_raft_of(&self, sender: NodeId) -> bool {
        let has_log = self.raft.leadership().borrow().term > 0;
        !self.node.is_ephemeral() || has_log || self.is_capable(sender).await == Ok(true)
    }

    /// Removes this node from the admitted members before it stops. After a failure, the others do that later.
    pub(crate) async fn leave(&self) -> Result<(), Stopped> {
        self.removal.mark_leaving();
        if self.handle.live_member(0).await?.is_some() {
            let limit = if self.raft.status().voters.contains(&self.node) {
                self.raft.vote_transfer_time()
            } else {
                CHECK_EVERY
            };
            let is_released = matches!(
                timeout(limit, self.raft.release_vote(self.node)).await,
                Ok(Ok(()))
            );
            if !is_released
                || !matches!(
                    timeout(CHECK_EVERY, self.removal.remove_self(true)).await,
                    Ok(Ok(()))
                )
            {
                tracing::warn!(
                    "no leader has confirmed the leave of this node: the other members remove it later"
                );
            }
        }
        Ok(())
    }

    pub(crate) async fn run(self: Arc<Self>) -> Result<(), Stopped> {
        let mut admissions = self.handle.watch_table(MEMBERS);
        let mut members = BTreeMap::new();
        let mut down_since = BTreeMap::new();
        let mut tick = pin!(next_tick(CHECK_EVERY));
        for turn in 0_usize.. {
            tokio::select! {
                event = admissions.next() => {
                    event?.apply(&mut members, |_| Some(()));
                    members.retain(|node, ()| node.is_ephemeral());
                    continue;
                }
                () = &mut tick, if (self.node.is_ephemeral() && self.has_tokens) || !members.is_empty() => {}
            }
            let mut is_in_charge = false;
            match self.raft.leader() {
                None if self.node.is_ephemeral()
                    && (self.has_tokens || members.contains_key(&self.node)) =>
                {
                    self.check_own_removal(turn).await?;
                }
                None => {}
                Some(leader) if self.is_capable(leader).await? => {
                    is_in_charge = leader == self.node;
                }
                Some(_earlier_release) => {
                    if self.node.is_ephemeral() {
                        // A release expires, so each check repeats it, whatever its result.
                        let _ = timeout(CHECK_EVERY, self.raft.release_vote(self.node)).await;
                    }
                    let rows = self.handle.rows(CAPABILITIES).await?.into_iter();
                    is_in_charge = rows
                        .filter(|row| has_capability(&row.record))
                        .map(|row| row.key)
                        .min()
                        == Some(self.node);
                }
            }
            if is_in_charge {
                self.remove_ended(members.keys().copied().collect(), &mut down_since)
                    .await?;
            } else {
                down_since.clear();
            }
            tick.set(next_tick(CHECK_EVERY));
        }
        Ok(())
    }

    async fn remove_ended(
        &self,
        mut members: BTreeSet<NodeId>,
        down_since: &mut BTreeMap<NodeId, Instant>,
    ) -> Result<(), Stopped> {
        let live = self.handle.live_members().await?;
        for (alive, _) in &live {
            members.remove(alive);
        }
        let limit = removal_delay(self.has_tokens, live.len(), members.len());
        down_since.retain(|node, _| members.contains(node));
        members.retain(|node| {
            down_since
                .entry(*node)
                .or_insert_with(Instant::now)
                .elapsed()
                >= limit
        });
        let removals = members.into_iter().take(REQUESTS_MAX).map(|node| async move {
            match propose(&self.raft, Action::RemoveMember { node }).await {
                Ok(_) => tracing::info!(%node, "member without a data directory is down, removed"),
                Err(error) => tracing::debug!(%node, %error, "cannot remove a member without a data directory, retrying"),
            }
        });
        join_all(removals).await;
        Ok(())
    }

    /// Calls some of the members that seem down. They ignore the datagrams of a removed node, and only a call returns the reason.
    async fn check_own_removal(&self, turn: usize) -> Result<(), Stopped> {
        let mut down = self.handle.members().await?;
        down.retain(|member| member.state == MemberStatus::Down);
        let mut parts = down.chunks(REQUESTS_MAX);
        let asked = turn
            .checked_rem(parts.len())
            .and_then(|at| parts.nth(at))
            .unwrap_or_default();
        let calls = asked.iter().map(|member| {
            self.dialer.call(
                member.node,
                member.addr,
                Service::Sync,
                Bytes::from_static(MEMBERS_REQUEST),
                CHECK_EVERY,
            )
        });
        if join_all(calls)
            .await
            .iter()
            .any(|answer| answer.as_ref().is_err_and(is_removal_error))
        {
            self.removal.exclude_node(self.node).await?;
        }
        Ok(())
    }

    async fn is_capable(&self, node: NodeId) -> Result<bool, Stopped> {
        Ok(node.is_ephemeral()
            || self
                .handle
                .record(CAPABILITIES, node)
                .await?
                .as_ref()
                .is_some_and(has_capability))
    }
}

fn has_capability(record: &CapabilitiesRecord) -> bool {
    record
        .capabilities
        .iter()
        .any(|name| name.as_str() == EPHEMERAL_CAPABILITY)
}

fn removal_delay(has_tokens: bool, alive: usize, down: usize) -> Duration {
    if has_tokens || alive >= down {
        REMOVED_AFTER
    } else {
        REMOVED_BY_MINORITY_AFTER
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_of_a_minority_waits_longer_with_a_secret() {
        assert_eq!(removal_delay(false, 3, 3), REMOVED_AFTER);
        assert_eq!(removal_delay(false, 3, 4), REMOVED_BY_MINORITY_AFTER);
        assert_eq!(removal_delay(true, 3, 4), REMOVED_AFTER);
    }
}
