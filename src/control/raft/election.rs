//! Elections: executes the decisions of [`Election`], and answers the pre-vote requests of other voters.
//!
//! openraft's own election timer is off; openraft only requests and counts the votes.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use openraft::{EmptyNode, RaftMetrics, ServerState};
use rand::rngs::StdRng;
use tokio::{sync::watch, time::sleep};

use super::{
    Leadership,
    context::{RaftContext, leader},
    peer_logs::LogComparison,
    types::{LogId, Vote},
    wire::{RaftMessage, RaftReply},
};
use crate::core::{
    model::{self, NodeId},
    prevote::{
        Election, ElectionStep, LeaderTerm, RaftView, VoteState, VoterView, grants_pre_vote,
    },
};

/// Heartbeats per lease: one or two may be late without an election.
const HEARTBEATS_PER_LEASE: u32 = 3;

type Metrics = RaftMetrics<u64, EmptyNode>;

/// A leader that is down or whose heartbeats are missing, with its term. It does not apply to another leader or term.
pub(super) type FailedLeader = Option<LeaderTerm>;

/// Pending answers to pre-vote requests, each with the voter's id.
type PreVoteAnswers<'a> = FuturesUnordered<BoxFuture<'a, (NodeId, bool)>>;

/// Starts elections, and decides which candidates get a pre-vote.
pub(super) struct Elections {
    context: Arc<RaftContext>,
    log: Arc<LogComparison>,
    /// A leader that is down.
    failed_leader: watch::Sender<FailedLeader>,
}

impl Elections {
    pub(super) fn new(context: Arc<RaftContext>, log: Arc<LogComparison>) -> Self {
        Self {
            context,
            log,
            failed_leader: watch::Sender::default(),
        }
    }

    /// Records that the leader is down, if `node` is the leader.
    pub(super) fn report_leader_down(&self, node: NodeId) {
        let Leadership { leader, term } = *self.context.leadership.borrow();
        if leader == Some(node) {
            self.failed_leader.send_replace(Some((node, term)));
        }
    }

    /// Starts an election when there is no leader and a majority of the voters would vote for this node.
    pub(super) async fn run(self: Arc<Self>, rng: StdRng) {
        tokio::select! {
            () = self.context.stop.cancelled() => {}
            // openraft has stopped.
            () = self.elect(rng) => {}
        }
    }

    async fn elect(&self, mut rng: StdRng) {
        let mut metrics = self.context.raft.metrics();
        let mut failed_leader = self.failed_leader.subscribe();
        let mut election =
            Election::new(self.context.node, self.context.timings.election_timeouts());
        let mut answers = PreVoteAnswers::new();
        loop {
            let Some(view) = self.view().await else {
                return;
            };
            if let Some(leads) = *failed_leader.borrow_and_update() {
                election.handle_leader_failure(leads);
            }
            let step = election.step(&view, &mut rng);
            self.context
                .missed_leader
                .send_if_modified(|missed_leader| {
                    let is_new = *missed_leader != election.missed_leader();
                    *missed_leader = election.missed_leader();
                    is_new
                });
            let pause = match step {
                ElectionStep::Idle => match metrics.wait_for(may_be_candidate).await {
                    Ok(_may) => continue,
                    Err(_stopped) => return,
                },
                ElectionStep::RequestPreVotes {
                    term,
                    voters,
                    within,
                } => {
                    answers = self.request_pre_votes(term, voters, within).await;
                    continue;
                }
                ElectionStep::StartElection => {
                    tracing::info!("no leader: starting an election");
                    match self.context.raft.trigger().elect().await {
                        Ok(()) => continue,
                        Err(_stopped) => return,
                    }
                }
                ElectionStep::Wait(pause) => pause,
            };
            tokio::select! {
                () = sleep(pause) => {}
                Ok(()) = failed_leader.changed() => {}
                Some((voter, granted)) = answers.next() => election.handle_answer(voter, granted),
            }
        }
    }

    /// Triggers the heartbeats while this node is the leader. openraft's own are off, because they are too rare for the lease.
    pub(super) async fn send_heartbeats(self: Arc<Self>) {
        let mut metrics = self.context.raft.metrics();
        loop {
            let leads = metrics.wait_for(|metrics| metrics.state == ServerState::Leader);
            let leads = tokio::select! {
                () = self.context.stop.cancelled() => return,
                leads = leads => leads.is_ok(),
            };
            if !leads || self.context.raft.trigger().heartbeat().await.is_err() {
                return;
            }
            tokio::select! {
                () = self.context.stop.cancelled() => return,
                () = sleep(self.context.timings.lease / HEARTBEATS_PER_LEASE) => {}
            }
        }
    }

    /// Returns the input of the next election decision; `None` if openraft has stopped.
    async fn view(&self) -> Option<RaftView> {
        let state = self.context.raft.with_raft_state(|state| {
            let silence = state.vote_last_modified().map(|at| at.elapsed());
            (*state.vote_ref(), silence)
        });
        let (vote, silence) = state.await.ok()?;
        let has_log = match self.context.log_end().await {
            Some(last) => self.context.is_only_voter() || self.log.may_lead_with(last),
            None => false,
        };
        let metrics = self.context.raft.metrics();
        let metrics = metrics.borrow();
        let halves = metrics
            .membership_config
            .membership()
            .get_joint_config()
            .iter();
        let nodes = |half: &BTreeSet<u64>| half.iter().copied().map(NodeId).collect();
        Some(RaftView {
            now: model::Instant::from_start(self.context.started.elapsed()),
            may_be_candidate: may_be_candidate(&metrics),
            can_lead: !self.context.disk.is_full() && has_log,
            voters: halves.map(nodes).collect(),
            vote: vote_state(vote),
            silence,
        })
    }

    /// Sends pre-vote requests. A voter that cannot be reached counts as a refusal. The leader that gossip names also gets one, whose
    /// answer does not count: this node may have lost its vote, and know none of the current voters.
    async fn request_pre_votes(
        &self,
        term: u64,
        mut voters: BTreeSet<NodeId>,
        within: Duration,
    ) -> PreVoteAnswers<'_> {
        let Some(last) = self.context.log_end().await else {
            return PreVoteAnswers::new();
        };
        let hinted = self.context.hinted_leader();
        voters.extend(hinted.filter(|leader| *leader != self.context.node));
        let vote = Vote::new(term, self.context.node.0);
        let ask = |voter: NodeId| -> BoxFuture<'_, (NodeId, bool)> {
            let request = RaftMessage::PreVote {
                vote: (&vote).into(),
                last: last.as_ref().map(Into::into),
            };
            Box::pin(async move {
                let reply = self.context.ask(voter, &request, within).await;
                let granted = matches!(reply, Some(RaftReply::PreVote { granted: true }));
                (voter, granted)
            })
        };
        voters.into_iter().map(ask).collect()
    }

    /// Returns whether this node would vote for a candidate whose log ends with `last`.
    pub(super) async fn grants_pre_vote(&self, last: Option<LogId>) -> bool {
        if self.context.disk.is_full() || self.context.stop.is_cancelled() {
            return false;
        }
        let has_leader = self.may_have_leader().await;
        let ours = self.context.log_end().await;
        ours.is_some_and(|ours| grants_pre_vote(has_leader, &ours, &last))
    }

    /// Returns whether a leader may be active: its last heartbeat, or the start of this node, is more recent than the lease. If
    /// this node is the leader, the last acknowledgement of a quorum counts.
    async fn may_have_leader(&self) -> bool {
        let silence = self
            .context
            .raft
            .with_raft_state(|state| state.vote_last_modified().map(|at| at.elapsed()));
        let silence = silence.await.ok().flatten();
        let metrics = self.context.raft.metrics();
        let metrics = metrics.borrow();
        if metrics.state == ServerState::Leader {
            return leader(&metrics, self.context.timings.lease, None).is_some();
        }
        let voter = VoterView {
            vote: vote_state(metrics.vote),
            silence,
            up: self.context.started.elapsed(),
        };
        voter.may_have_leader(self.context.timings.lease)
    }
}

fn vote_state(vote: Vote) -> VoteState {
    VoteState {
        term: vote.leader_id.term,
        node: NodeId(vote.leader_id.node_id),
        elected: vote.committed,
    }
}

/// Returns whether this node is a voter that may start an election: it runs, and is not the leader.
fn may_be_candidate(metrics: &Metrics) -> bool {
    let is_voter = metrics
        .membership_config
        .voter_ids()
        .any(|voter| voter == metrics.id);
    is_voter && metrics.state != ServerState::Leader && metrics.running_state.is_ok()
}
