//! Ephemeral members: embedded nodes without a data directory. Such a node never returns after the end of its process.
//!
//! The leader gives them no vote while other members can vote, and removes those that stay down. A leader of an earlier release does
//! neither. Then they refuse its log and release their votes, and the newer member with the lowest id proposes the removals.
//!
//! As after a leave, the keys and the token stay: the node is not distrusted.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    pin::pin,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::{
    net::TcpStream,
    time::{Instant, timeout},
};
use weft_raft::Raft;
use weft_state::{
    allocator::Action,
    membership::MemberStatus,
    model::{CapabilitiesRecord, NodeId},
    node::MEMBERS_REQUEST,
    tables::{CAPABILITIES, MEMBERS},
};
use weft_transport::{
    Handle, Stopped,
    clock::next_tick,
    streams::{Dialer, Service},
};

use super::ended_members::DownTimes;
use crate::{Dependencies, NodeRemoval, context::propose, is_removal_error};

/// The capability of nodes that know ephemeral members.
pub const EPHEMERAL_CAPABILITY: &str = "ephemeral-members";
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
        let mut times = DownTimes::default();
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
                self.remove_ended(members.keys().copied().collect(), &mut times, turn)
                    .await?;
            } else {
                times = DownTimes::default();
            }
            tick.set(next_tick(CHECK_EVERY));
        }
        Ok(())
    }

    async fn remove_ended(
        &self,
        mut members: BTreeSet<NodeId>,
        times: &mut DownTimes,
        turn: usize,
    ) -> Result<(), Stopped> {
        let live = self.handle.live_members().await?;
        for (alive, _) in &live {
            members.remove(alive);
        }
        let mut overdue = times.update(Instant::now(), live.len(), &members);
        let asked = part_of_turn(&overdue.doubtful, turn).iter();
        let answers = join_all(asked.map(async |node| (*node, self.is_host_reached(*node).await)));
        for (node, is_reached) in answers.await {
            overdue.ended.extend(is_reached?.then_some(node));
        }
        let removals = overdue.ended.into_iter().take(REQUESTS_MAX).map(|node| async move {
            match propose(&self.raft, Action::RemoveMember { node }).await {
                Ok(_) => tracing::info!(%node, "member without a data directory is down, removed"),
                Err(error) => tracing::debug!(%node, %error, "cannot remove a member without a data directory, retrying"),
            }
        });
        join_all(removals).await;
        Ok(())
    }

    /// Returns whether the host of a member shows that it has ended: its port is closed, or another node has it.
    async fn is_host_reached(&self, node: NodeId) -> Result<bool, Stopped> {
        let member = self
            .handle
            .members()
            .await?
            .into_iter()
            .find(|member| member.node == node);
        let Some(address) = member.and_then(|member| self.dialer.route(node, member.addr)) else {
            return Ok(false);
        };
        Ok(
            match timeout(CHECK_EVERY, TcpStream::connect(address)).await {
                Ok(Ok(_accepted)) => {
                    let there = self.dialer.tls().node_at(address, CHECK_EVERY).await;
                    // A paused process accepts connections, and one with an expired certificate fails the handshake.
                    there.is_ok_and(|there| there != node)
                }
                Ok(Err(error)) => error.kind() == io::ErrorKind::ConnectionRefused,
                Err(_elapsed) => false,
            },
        )
    }

    /// Calls some of the members that seem down. They ignore the datagrams of a removed node, and only a call returns the reason.
    async fn check_own_removal(&self, turn: usize) -> Result<(), Stopped> {
        let mut down = self.handle.members().await?;
        down.retain(|member| member.state == MemberStatus::Down);
        let asked = part_of_turn(&down, turn);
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

/// Returns the members that are asked in one check, so that each gets its turn.
fn part_of_turn<T>(members: &[T], turn: usize) -> &[T] {
    let mut parts = members.chunks(REQUESTS_MAX);
    let part = turn.checked_rem(parts.len()).and_then(|at| parts.nth(at));
    part.unwrap_or_default()
}
