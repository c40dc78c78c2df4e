//! Choice of the voters. The leader keeps an odd number of voters, and adds a learner where a voter would make the number even.
//!
//! [`mod@decide`] computes the next change. The task here collects its input, executes one change at a time, and stores the
//! last view for [`Raft::voters`](super::Raft::voters).

mod decide;
mod report;
mod stalled;

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use openraft::{ChangeMembers, EmptyNode, RaftMetrics};
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

pub(super) use self::{
    decide::Members,
    report::{leader_report, leaderless_report},
};
use self::{
    decide::{Decision, DecisionInput, MembershipChange, decide},
    stalled::LaggingLearners,
};
pub use self::{
    decide::{VoterReason, VotersWait},
    report::{VoterReport, VoterRole, VotersReport},
};
use super::{types::RaftTypes, vote_release::ReleasedVotes};
use crate::core::model::NodeId;

/// Maximum number of missing log entries at which a learner can become a voter.
const LAG_MAX: u64 = 64;

/// Timeout of a membership change; then the next change is computed again.
const CHANGE_DEADLINE: Duration = Duration::from_secs(10);

type Metrics = RaftMetrics<u64, EmptyNode>;

/// The last input and decision of the leader.
#[derive(Clone, Debug)]
pub(super) struct AutopilotView {
    view: DecisionInput,
    decision: Decision,
    /// For each node: whether it is up, and since when, as observed by this node.
    since: BTreeMap<u64, (bool, Instant)>,
    /// For each node: its role, and since when, as observed by this leader.
    roles: BTreeMap<u64, (VoterRole, Instant)>,
}

/// The task that changes the set of voters while this node is the leader.
pub(super) struct Autopilot {
    pub(super) us: u64,
    pub(super) raft: openraft::Raft<RaftTypes>,
    pub(super) members: watch::Receiver<Members>,
    /// Nodes that must not be voters.
    pub(super) released: watch::Receiver<ReleasedVotes>,
    /// Nodes that have asked for a pre-vote, so they count themselves as voters.
    pub(super) candidates: watch::Sender<BTreeSet<u64>>,
    pub(super) target: usize,
    pub(super) every: Duration,
    pub(super) gone_after: Duration,
    pub(super) min_uptime: Duration,
    /// `None` unless this node is the leader.
    pub(super) autopilot_view: watch::Sender<Option<AutopilotView>>,
    /// Notified when this node must transfer its leadership.
    pub(super) transfer_requested: Arc<Notify>,
    pub(super) stop: CancellationToken,
}

impl Autopilot {
    pub(super) async fn run(mut self) {
        let mut ticks = tokio::time::interval(self.every);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let (mut since, mut lagging) = (BTreeMap::new(), LaggingLearners::default());
        let mut metrics = self.raft.metrics();
        let mut leader = None;
        loop {
            let known = leader;
            let wait_for_new_leader = async {
                let changed = metrics.wait_for(|metrics| metrics.current_leader != known);
                changed.await.map(|metrics| metrics.current_leader)
            };
            let now = tokio::select! {
                () = self.stop.cancelled() => return,
                _ = ticks.tick(), if known == Some(self.us) => Instant::now(),
                // A new leader makes its report available immediately.
                now_leads = wait_for_new_leader => match now_leads {
                    Ok(now_leads) => {
                        leader = now_leads;
                        Instant::now()
                    }
                    Err(_stopped) => return,
                },
                changed = self.members.changed() => match changed {
                    Ok(()) => Instant::now(),
                    Err(_closed) => return,
                },
                changed = self.released.changed() => match changed {
                    Ok(()) => Instant::now(),
                    Err(_closed) => return,
                },
            };
            let mut members = self.members.borrow_and_update().clone();
            note_states(&mut since, &members, now);
            let released = self.released.borrow_and_update().clone();
            members.all.retain(|id| !released.contains(*id, now));
            let current = self.current(members, &since, &mut lagging, now);
            let step = current
                .as_ref()
                .and_then(|current| current.decision.step.clone());
            self.autopilot_view.send_replace(current);
            if let Some(step) = step {
                self.take(step).await;
            }
        }
    }

    /// Collects the input and decides, if this node is the leader.
    fn current(
        &self,
        members: Members,
        since: &BTreeMap<u64, (bool, Instant)>,
        lagging: &mut LaggingLearners,
        now: Instant,
    ) -> Option<AutopilotView> {
        let metrics: Metrics = self.raft.metrics().borrow().clone();
        // Without the list of members there is nothing to decide.
        if metrics.current_leader != Some(self.us) || members.all.is_empty() {
            *lagging = LaggingLearners::default();
            self.candidates.send_replace(BTreeSet::new());
            return None;
        }
        let replication = metrics.replication.as_ref()?;
        let membership = Arc::clone(&metrics.membership_config);
        let membership = membership.membership();
        let near = metrics.last_log_index.unwrap_or(0).saturating_sub(LAG_MAX);
        let has_log =
            |matched: &Option<openraft::LogId<u64>>| matched.is_some_and(|id| id.index >= near);
        let longer_than = |up: bool, limit: Duration| -> BTreeSet<u64> {
            let is = |(_, (is_up, since)): &(&u64, &(bool, Instant))| {
                *is_up == up && now - *since >= limit
            };
            since.iter().filter(is).map(|(id, _)| *id).collect()
        };
        let mut view = DecisionInput {
            us: self.us,
            voters: membership.voter_ids().collect(),
            learners: membership.learner_ids().collect(),
            joint: membership.get_joint_config().len() > 1,
            caught_up: replication
                .iter()
                .filter(|(_, matched)| has_log(matched))
                .map(|(id, _)| *id)
                .collect(),
            members,
            stable: longer_than(true, self.min_uptime),
            gone: longer_than(false, self.gone_after),
            stalled: BTreeSet::new(),
            outdated: BTreeSet::new(),
            target: self.target,
        };
        let matched = |id| Some(replication.get(&id)?.as_ref()?.index);
        view.stalled = lagging.update(&view, matched, now);
        let changed_at = metrics.membership_config.log_id().map(|id| id.index);
        self.candidates.send_modify(|candidates| {
            candidates.retain(|id| {
                let is_live = view.members.alive.contains(id) && view.members.all.contains(id);
                is_live && !view.voters.contains(id) && matched(*id) < changed_at
            });
            view.outdated.clone_from(candidates);
        });
        // An ephemeral voter does not restart, so the leader need not wait for it.
        let down = longer_than(false, self.min_uptime).into_iter();
        view.gone
            .extend(down.filter(|id| NodeId(*id).is_ephemeral()));
        view.exclude_ephemeral_members();
        let roles = self.roles(&view, now);
        Some(AutopilotView {
            decision: decide(&view),
            view,
            since: since.clone(),
            roles,
        })
    }

    /// Returns the role of each node and its start time, which is kept while the role does not change.
    fn roles(&self, view: &DecisionInput, now: Instant) -> BTreeMap<u64, (VoterRole, Instant)> {
        let before = self.autopilot_view.borrow();
        let before = before.as_ref().map(|current| &current.roles);
        let of = |id: &u64| {
            let role = report::role(view, *id);
            let known = before.and_then(|roles| roles.get(id));
            let since = known.filter(|(had, _)| *had == role).map(|(_, at)| *at);
            (*id, (role, since.unwrap_or(now)))
        };
        view.voters.union(&view.learners).map(of).collect()
    }

    async fn take(&self, step: MembershipChange) {
        tracing::info!(%step, "changing the set of voters");
        // A former voter remains a learner until the next change, so that it receives this one. openraft would not let a leader
        // step down that remains a learner.
        let retains_voters =
            matches!(&step, MembershipChange::SetVoters(voters) if voters.contains(&self.us));
        let change = match step {
            MembershipChange::AddLearner(id) => {
                ChangeMembers::AddNodes(BTreeMap::from([(id, EmptyNode {})]))
            }
            MembershipChange::SetVoters(voters) => ChangeMembers::ReplaceAllVoters(voters),
            MembershipChange::Forget(learners) => ChangeMembers::RemoveNodes(learners),
            MembershipChange::TransferLeadership => return self.transfer_requested.notify_one(),
        };
        let changing = self.raft.change_membership(change, retains_voters);
        let changed = tokio::select! {
            () = self.stop.cancelled() => return,
            changed = tokio::time::timeout(CHANGE_DEADLINE, changing) => changed,
        };
        match changed {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => tracing::warn!(%error, "the set of voters was not changed, retrying"),
            Err(_late) => tracing::warn!("timeout while changing the set of voters, retrying"),
        }
    }
}

/// Records since when each node is up or down. For a new node the time starts now.
fn note_states(since: &mut BTreeMap<u64, (bool, Instant)>, members: &Members, now: Instant) {
    since.retain(|id, _| members.all.contains(id));
    for id in &members.all {
        let is_up = members.alive.contains(id);
        let noted = since.entry(*id).or_insert((is_up, now));
        if noted.0 != is_up {
            *noted = (is_up, now);
        }
    }
}
