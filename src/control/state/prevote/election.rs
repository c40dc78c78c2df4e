//! Decides when a voter becomes a candidate: when the leader's lease has expired and a majority would vote for it.
//!
//! Without a pre-vote, a partitioned Raft voter raises its term repeatedly and deposes a working leader when it
//! returns. Here, a voter that misses the leader first asks the others whether they miss it too, and whether their
//! log is newer. The answers are no promises, and no term is raised. Only the Raft election that follows decides.
//!
//! Voters take turns. All voters compute the same ranking, and each asks one turn later than the one before it. So
//! the first voter with a complete log is usually the only candidate. If answers arrive too late because machines are
//! overloaded, voters allow more time until they have a leader again.
//!
//! A voter that has just started has received no heartbeat yet. It assumes that there is a leader until its first
//! lease expires.

use std::{collections::BTreeSet, time::Duration};

use rand::{Rng, RngExt};

use super::is_joint_majority;
use crate::model::{Instant, NodeId};

/// A leader and its term.
pub type LeaderTerm = (NodeId, u64);

/// Timeouts of an election.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ElectionTimeouts {
    /// Time without a heartbeat after which a leader may be replaced.
    pub lease: Duration,
    /// Delay between the ranks of voters, after the lease and one more turn. It must be longer than an election, or
    /// two candidates can compete.
    pub turn: Duration,
}

impl ElectionTimeouts {
    /// Extra wait after the lease when the leader is known to have failed, because the leases of other voters may
    /// have started later.
    fn margin(&self) -> Duration {
        self.turn / 3
    }

    /// Returns how long a candidate waits for votes: almost the lease, because an election without a result costs a
    /// term.
    pub fn vote_timeout(&self) -> Duration {
        self.lease * 9 / 10
    }

    /// Returns the time for answers to a pre-vote. It is longer after a round in which answers were late; otherwise
    /// they could be late forever.
    fn pre_vote_timeout(&self, late: bool) -> Duration {
        if late { self.lease } else { self.lease / 2 }
    }
}

/// The newest vote that a node knows.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VoteState {
    /// Term of the vote.
    pub term: u64,
    /// The candidate.
    pub node: NodeId,
    /// Whether the candidate won the election.
    pub elected: bool,
}

impl VoteState {
    /// Returns whether there can be a leader in this term. The candidate may have won in the meantime.
    fn may_lead(&self) -> bool {
        self.term > 0
    }
}

/// Raft state of a node, as input for [`Election::step`].
#[derive(Clone, Debug)]
pub struct RaftView {
    /// Current time.
    pub now: Instant,
    /// Whether this node is a voter and not the leader.
    pub may_be_candidate: bool,
    /// Whether this node is able to lead. It is not while its disk is full.
    pub can_lead: bool,
    /// Sets of voters: two during a membership change.
    pub voters: Vec<BTreeSet<NodeId>>,
    /// The newest known vote.
    pub vote: VoteState,
    /// Time since the last message that belongs to this vote; `None` if there was none since the start of this node.
    pub silence: Option<Duration>,
}

/// Next action of a voter.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ElectionStep {
    /// No action until this node may become a candidate.
    Idle,
    /// Call [`Election::step`] again after this time, or after an input.
    Wait(Duration),
    /// Send pre-vote requests to these voters, and pass each [answer](Election::handle_answer) on.
    RequestPreVotes {
        /// Term in which this node would be a candidate.
        term: u64,
        /// Receivers.
        voters: BTreeSet<NodeId>,
        /// Time limit for the answers.
        within: Duration,
    },
    /// Start the Raft election.
    StartElection,
}

/// Election timer and pre-vote of one node.
#[derive(Clone, Debug)]
pub struct Election {
    us: NodeId,
    timeouts: ElectionTimeouts,
    /// A leader that is known to have failed.
    failed_leader: Option<LeaderTerm>,
    missed: Option<LeaderTerm>,
    /// Random delay for the current vote, so that voters with a different ranking do not keep asking at the same
    /// time.
    spread: Option<(VoteState, Duration)>,
    /// Whether answers were late since the last heartbeat of a leader.
    late: bool,
    /// Time of the first [`Self::step`].
    since: Option<Instant>,
    /// Earliest time for the next round after an unsuccessful one.
    next_round: Instant,
    round: Option<PreVoteRound>,
}

/// One round of pre-vote requests.
#[derive(Clone, Debug)]
struct PreVoteRound {
    vote: VoteState,
    granted: BTreeSet<NodeId>,
    waiting: BTreeSet<NodeId>,
    until: Instant,
}

impl Election {
    /// Creates the state of a node that has just started.
    pub fn new(us: NodeId, timeouts: ElectionTimeouts) -> Self {
        Self {
            us,
            timeouts,
            failed_leader: None,
            missed: None,
            spread: None,
            late: false,
            since: None,
            next_round: Instant::default(),
            round: None,
        }
    }

    /// Records that a leader has failed. This does not affect other leaders.
    pub fn handle_leader_failure(&mut self, gone: LeaderTerm) {
        self.failed_leader = Some(gone);
    }

    /// Records the answer to a pre-vote request. A voter that cannot be reached counts as a refusal.
    pub fn handle_answer(&mut self, voter: NodeId, granted: bool) {
        if let Some(round) = &mut self.round
            && round.waiting.remove(&voter)
            && granted
        {
            round.granted.insert(voter);
        }
    }

    /// Returns the leader that this node misses and could not replace. It must not be reported as the leader any
    /// more.
    pub fn missed_leader(&self) -> Option<LeaderTerm> {
        self.missed
    }

    /// Returns the next action.
    pub fn step(&mut self, view: &RaftView, rng: &mut impl Rng) -> ElectionStep {
        let since = *self.since.get_or_insert(view.now);
        if is_leader_alive(view.vote, view.silence, self.timeouts.lease) {
            self.missed = None;
            self.late = false;
        }
        if !view.may_be_candidate {
            self.round = None;
            return ElectionStep::Idle;
        }
        let silence = view.silence;
        let waited = silence.unwrap_or_else(|| view.now.saturating_duration_since(since));
        let left = self.leader_timeout(view, rng).saturating_sub(waited);
        if !left.is_zero() {
            self.round = None;
            return ElectionStep::Wait(left);
        }
        let is_old = |round: &PreVoteRound| round.vote != view.vote;
        if self.round.as_ref().is_some_and(is_old) {
            self.round = None;
        }
        self.continue_round(view, rng)
    }

    /// Continues the current round, or starts one.
    fn continue_round(&mut self, view: &RaftView, rng: &mut impl Rng) -> ElectionStep {
        let Some(mut round) = self.round.take() else {
            let pause = self.next_round.saturating_duration_since(view.now);
            if !pause.is_zero() {
                return ElectionStep::Wait(pause);
            }
            return self.start_round(view, rng);
        };
        if is_joint_majority(&view.voters, |voter| round.granted.contains(voter)) {
            // Gives openraft time to start the election.
            self.next_round = view.now + self.timeouts.turn;
            return ElectionStep::StartElection;
        }
        // The former leader will probably not answer, so the round does not wait for it as long. It can still answer
        // if it has just restarted.
        let is_last = |voter: &NodeId| view.vote.elected && *voter == view.vote.node;
        if round.waiting.iter().all(is_last) {
            round.until = round.until.min(view.now + self.timeouts.turn / 2);
        }
        let may = |voter: &NodeId| round.granted.contains(voter) || round.waiting.contains(voter);
        let left = round.until.saturating_duration_since(view.now);
        let cannot_win = !is_joint_majority(&view.voters, may);
        if left.is_zero() || cannot_win {
            self.late |= !cannot_win && !round.waiting.iter().all(is_last);
            return self.end_round(view, rng);
        }
        self.round = Some(round);
        ElectionStep::Wait(left)
    }

    fn start_round(&mut self, view: &RaftView, rng: &mut impl Rng) -> ElectionStep {
        if !view.can_lead {
            return self.end_round(view, rng);
        }
        let mut waiting: BTreeSet<NodeId> = view.voters.iter().flatten().copied().collect();
        waiting.remove(&self.us);
        let within = self.timeouts.pre_vote_timeout(self.late);
        self.round = Some(PreVoteRound {
            vote: view.vote,
            granted: BTreeSet::from([self.us]),
            waiting: waiting.clone(),
            until: view.now + within,
        });
        if waiting.is_empty() {
            return self.continue_round(view, rng);
        }
        ElectionStep::RequestPreVotes {
            term: view.vote.term + 1,
            voters: waiting,
            within,
        }
    }

    /// Ends an unsuccessful round. The next one starts after a random pause.
    fn end_round(&mut self, view: &RaftView, rng: &mut impl Rng) -> ElectionStep {
        let VoteState { term, node, .. } = view.vote;
        if view.vote.elected {
            self.missed = Some((node, term));
        }
        self.round = None;
        let pause = self.timeouts.turn.mul_f64(rng.random_range(0.5..1.0));
        self.next_round = view.now + pause;
        ElectionStep::Wait(pause)
    }

    /// Returns the time without a heartbeat after which this node sends pre-vote requests.
    fn leader_timeout(&mut self, view: &RaftView, rng: &mut impl Rng) -> Duration {
        let ElectionTimeouts { lease, turn } = self.timeouts;
        let all: BTreeSet<NodeId> = view.voters.iter().flatten().copied().collect();
        if all.len() == 1 {
            return Duration::ZERO;
        }
        let vote = view.vote;
        let spread = match self.spread {
            Some((of, spread)) if of == vote => spread,
            Some(_) | None => turn.mul_f64(rng.random_range(0.0..0.2)),
        };
        self.spread = Some((vote, spread));
        let rank = rank(self.us, &all, vote);
        let first = match () {
            () if view.silence.is_none() && vote.may_lead() => lease + self.timeouts.margin(),
            () if view.silence.is_none() => Duration::ZERO,
            () if !vote.elected => turn,
            () if self.failed_leader == Some((vote.node, vote.term)) => {
                lease + self.timeouts.margin()
            }
            () => lease + turn,
        };
        first + turn * rank + spread
    }
}

/// Returns the number of voters that ask before this one if the leader has failed. The ranking rotates with the term,
/// so that a voter which cannot win is not always first.
fn rank(us: NodeId, voters: &BTreeSet<NodeId>, vote: VoteState) -> u32 {
    let left = voters
        .iter()
        .filter(|voter| !vote.elected || **voter != vote.node);
    let (count, place) = left.fold((0_u64, 0), |(count, place), voter| {
        (count + 1, if *voter == us { count } else { place })
    });
    let count = count.max(1);
    u32::try_from((place + count - vote.term % count) % count).unwrap_or(0)
}

/// Returns whether the leader's lease is still valid.
pub fn is_leader_alive(vote: VoteState, silence: Option<Duration>, lease: Duration) -> bool {
    vote.elected && silence.is_some_and(|silence| silence <= lease)
}

/// State of a voter that received a pre-vote request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VoterView {
    /// The newest known vote.
    pub vote: VoteState,
    /// Time since the last message that belongs to this vote; `None` if there was none since the start of this node.
    pub silence: Option<Duration>,
    /// Time since the start of this node.
    pub up: Duration,
}

impl VoterView {
    /// Returns whether there may be a working leader: its lease is valid, or this node started too recently to know.
    pub fn may_have_leader(&self, lease: Duration) -> bool {
        let Self { vote, silence, up } = *self;
        let is_new = silence.is_none() && up <= lease;
        is_leader_alive(vote, silence, lease) || (is_new && vote.may_lead())
    }
}

/// Returns whether a voter grants a pre-vote: it has no working leader, and its log is not newer than the
/// candidate's.
pub fn grants_pre_vote<Log: Ord>(has_leader: bool, ours: &Log, theirs: &Log) -> bool {
    !has_leader && ours <= theirs
}
