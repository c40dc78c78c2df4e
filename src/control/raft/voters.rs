//! The voters: report about them, and release of votes. Any node can be asked: it forwards the request to the leader.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};
use tokio_util::task::TaskTracker;

use super::{
    VotersReport, VotersWait,
    autopilot::{Autopilot, AutopilotView, leader_report, leaderless_report},
    context::RaftContext,
    vote_release::ReleasedVotes,
    wire::{RaftMessage, RaftReply},
};
use crate::core::model::NodeId;

/// Timeout of a request to the leader.
const LEADER_DEADLINE: Duration = Duration::from_secs(2);

/// Time limit of a release in leases, in addition to the minimum uptime of a new voter: several elections.
const LEASES: u32 = 7;

/// Interval at which a release is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Reports about the voters, and replaces those that leave the cluster.
pub(super) struct VoterService {
    context: Arc<RaftContext>,
    /// Target number of voters.
    target: usize,
    /// The last view of the autopilot; `None` unless this node leads.
    autopilot_view: watch::Receiver<Option<AutopilotView>>,
    released: watch::Sender<ReleasedVotes>,
    candidates: watch::Sender<BTreeSet<u64>>,
}

impl VoterService {
    /// Starts the autopilot. It notifies `transfer_requested` before it removes the vote of this node while this node leads.
    pub(super) fn start(
        context: &Arc<RaftContext>,
        target: usize,
        transfer_requested: Arc<Notify>,
        tasks: &TaskTracker,
    ) -> Self {
        let released = watch::Sender::<ReleasedVotes>::default();
        let candidates = watch::Sender::default();
        let (view_sender, autopilot_view) = watch::channel(None);
        let timings = &context.timings;
        let autopilot = Autopilot {
            us: context.node.0,
            raft: context.raft.clone(),
            members: context.members.subscribe(),
            released: released.subscribe(),
            candidates: candidates.clone(),
            target,
            every: timings.autopilot,
            gone_after: timings.voter_down_timeout,
            min_uptime: timings.voter_min_uptime,
            autopilot_view: view_sender,
            transfer_requested,
            stop: context.stop.clone(),
        };
        tasks.spawn(autopilot.run());
        Self {
            context: Arc::clone(context),
            target,
            autopilot_view,
            released,
            candidates,
        }
    }

    /// Records a request for a pre-vote. If its sender has lost its vote while it was away, the leader sends it the log once more.
    pub(super) fn record_candidate(&self, node: NodeId) {
        if self.context.leader() == Some(self.context.node) {
            self.candidates
                .send_if_modified(|candidates| candidates.insert(node.0));
        }
    }

    /// Asks the leader for the report about the voters. Without a leader, the report contains what this node knows.
    pub(super) async fn report(&self) -> VotersReport {
        let report = match self.context.leader() {
            Some(leader) if leader == self.context.node => self.report_of_leader(),
            Some(leader) => {
                let request = RaftMessage::Voters;
                let reply = self.context.ask(leader, &request, LEADER_DEADLINE).await;
                reply.and_then(RaftReply::voters)
            }
            None => None,
        };
        report.unwrap_or_else(|| {
            let members = self.context.members.borrow().clone();
            let metrics = self.context.raft.metrics();
            leaderless_report(&members, &metrics.borrow(), self.target)
        })
    }

    /// Returns the report about the voters, if this node is the leader and the autopilot has run.
    pub(super) fn report_of_leader(&self) -> Option<VotersReport> {
        if self.context.leader() != Some(self.context.node) {
            return None;
        }
        let metrics = self.context.raft.metrics().borrow().clone();
        let view = self.autopilot_view.borrow();
        Some(leader_report(view.as_ref()?, &metrics, Instant::now()))
    }

    /// Replaces the vote of a node, and waits until the cluster makes decisions without it. Otherwise returns what the leader
    /// waits for.
    pub(super) async fn release(&self, node: NodeId) -> Result<(), VotersWait> {
        let released = async {
            // A leader that has lost its majority still answers, but cannot commit the removal that follows.
            while !self.ask_for_release(node).await || self.context.confirmed().await.is_none() {
                sleep(RETRY_INTERVAL).await;
            }
        };
        let timings = &self.context.timings;
        let limit = timings.voter_min_uptime + timings.lease * LEASES;
        match timeout(limit, released).await {
            Ok(()) => Ok(()),
            Err(_late) => Err(self.report().await.wait),
        }
    }

    /// Asks the leader to replace a vote. Returns whether this is done.
    async fn ask_for_release(&self, node: NodeId) -> bool {
        let Some(leader) = self.context.leader() else {
            return false;
        };
        if leader == self.context.node {
            return self.handle_release(node);
        }
        let request = RaftMessage::ReleaseVote(node);
        match self.context.ask(leader, &request, LEADER_DEADLINE).await {
            Some(RaftReply::VoteReleased(is_released)) => is_released,
            // Release 0.1.0 does not know the request.
            Some(RaftReply::Refused(_)) => true,
            Some(_) | None => false,
        }
    }

    /// Handles the request to replace a vote. Returns whether this node is the leader, and the committed voters do not include the
    /// node.
    pub(super) fn handle_release(&self, node: NodeId) -> bool {
        if self.context.leader() != Some(self.context.node) {
            return false;
        }
        self.released
            .send_if_modified(|released| released.add(node.0, Instant::now()));
        let metrics = self.context.raft.metrics();
        let metrics = metrics.borrow();
        let membership = &metrics.membership_config;
        let is_voter = membership.voter_ids().any(|voter| voter == node.0);
        !is_voter && metrics.last_applied >= *membership.log_id()
    }
}
