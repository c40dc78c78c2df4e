//! A group of voters in virtual time. Each decides with [`Election`]; the Raft engine is simulated.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::{
    model::{Instant, NodeId},
    prevote::{
        Election, ElectionStep, ElectionTimeouts, RaftView, VoteState, VoterView, grants_pre_vote,
        is_leader_alive, is_majority,
    },
};

pub(super) const TIMEOUTS: ElectionTimeouts = ElectionTimeouts {
    lease: Duration::from_secs(1),
    turn: Duration::from_millis(150),
};

/// Number of heartbeats per lease.
const HEARTBEATS_PER_LEASE: u32 = 3;

/// TCP retransmission timeout (RFC 6298 §2.4 specifies a second; Linux uses this value).
const RETRANSMISSION: Duration = Duration::from_millis(200);

/// Voters and the messages between them.
pub(super) struct VoterGroup {
    pub(super) now: Instant,
    voters: BTreeMap<NodeId, Voter>,
    events: BTreeMap<(Instant, u64), Event>,
    numbered: u64,
    rng: StdRng,
    /// Time from sending a message to handling it, including disk writes of the receiver.
    pub(super) delay: Range<Duration>,
    /// Probability that a message is lost and retransmitted.
    pub(super) loss: f64,
    /// Voters that receive no messages.
    pub(super) isolated: BTreeSet<NodeId>,
    /// Blocked directions, as (from, to).
    pub(super) blocked: BTreeSet<(NodeId, NodeId)>,
    /// Candidates and their terms.
    pub(super) candidates: Vec<(NodeId, u64)>,
}

struct Voter {
    up: bool,
    started: Instant,
    election: Election,
    vote: VoteState,
    last_message: Option<Instant>,
    candidate_since: Instant,
    is_leader: bool,
    votes: BTreeSet<NodeId>,
    log: u64,
    round: u64,
    woken: u64,
}

enum Event {
    Wake(NodeId, u64),
    Heartbeat(NodeId, u64),
    Deliver(NodeId, NodeId, Message),
}

#[derive(Clone, Copy)]
enum Message {
    Heartbeat(VoteState),
    PreVoteRequest { round: u64, log: u64 },
    PreVoteReply { round: u64, granted: bool },
    VoteRequest { vote: VoteState, log: u64 },
    VoteReply { term: u64, granted: bool },
}

impl VoterGroup {
    /// Creates voters that have just started and never had a leader.
    pub(super) fn cold(voters: u64, seed: u64) -> Self {
        let initial = VoteState {
            term: 0,
            node: NodeId(0),
            elected: false,
        };
        let voter = |id| Voter {
            up: true,
            started: Instant::from_start(Duration::from_secs(1)),
            election: Election::new(NodeId(id), TIMEOUTS),
            vote: initial,
            last_message: None,
            candidate_since: Instant::default(),
            is_leader: false,
            votes: BTreeSet::new(),
            log: 1,
            round: 0,
            woken: 0,
        };
        let mut group = Self {
            now: Instant::from_start(Duration::from_secs(1)),
            voters: (1..=voters).map(|id| (NodeId(id), voter(id))).collect(),
            events: BTreeMap::new(),
            numbered: 0,
            rng: StdRng::seed_from_u64(seed),
            delay: Duration::from_micros(200)..Duration::from_millis(10),
            loss: 0.0,
            isolated: BTreeSet::new(),
            blocked: BTreeSet::new(),
            candidates: Vec::new(),
        };
        let all: Vec<NodeId> = group.voters.keys().copied().collect();
        for id in all {
            group.decide(id);
        }
        group
    }

    /// Creates voters that have had a leader for a while.
    pub(super) fn with_leader(voters: u64, seed: u64) -> (Self, NodeId) {
        let mut group = Self::cold(voters, seed);
        let leader = group.wait_for_leader(Duration::from_secs(10)).unwrap();
        // Tests then stop the leader at a random point of its heartbeat interval.
        let more = group
            .rng
            .random_range(Duration::from_secs(2)..Duration::from_secs(3));
        group.run(more);
        group.candidates.clear();
        (group, leader)
    }

    /// Returns the running leader with the newest term.
    pub(super) fn leader(&self) -> Option<NodeId> {
        let is_leader = self
            .voters
            .iter()
            .filter(|(_, voter)| voter.up && voter.is_leader);
        let newest = is_leader.max_by_key(|(_, voter)| voter.vote.term);
        newest.map(|(id, _)| *id)
    }

    pub(super) fn term(&self, id: NodeId) -> u64 {
        self.voters[&id].vote.term
    }

    pub(super) fn missed(&self, id: NodeId) -> bool {
        self.voters[&id].election.missed_leader().is_some()
    }

    pub(super) fn others(&self, than: NodeId) -> Vec<NodeId> {
        let ids = self.voters.keys().copied();
        ids.filter(|id| *id != than).collect()
    }

    pub(super) fn draw(&mut self, among: usize) -> usize {
        self.rng.random_range(0..among)
    }

    pub(super) fn set_log(&mut self, id: NodeId, log: u64) {
        self.voter(id).log = log;
    }

    /// Stops a voter. Its state is kept.
    pub(super) fn stop(&mut self, id: NodeId) {
        self.voter(id).up = false;
    }

    /// Resumes a stopped voter with its state.
    pub(super) fn resume(&mut self, id: NodeId) {
        self.voter(id).up = true;
        if self.voters[&id].is_leader {
            self.send_heartbeats(id);
        }
        self.decide(id);
    }

    /// Restarts a voter with the state on its disk. openraft lets an elected leader continue to lead after a restart.
    pub(super) fn restart(&mut self, id: NodeId) {
        let now = self.now;
        let voter = self.voter(id);
        voter.election = Election::new(id, TIMEOUTS);
        voter.started = now;
        voter.last_message = None;
        voter.votes.clear();
        voter.is_leader = voter.vote.elected && voter.vote.node == id;
        self.resume(id);
    }

    pub(super) fn report_failure(&mut self, leader: NodeId) {
        let term = self.term(leader);
        for id in self.others(leader) {
            self.voter(id)
                .election
                .handle_leader_failure((leader, term));
            self.decide(id);
        }
    }

    pub(super) fn run(&mut self, span: Duration) {
        let until = self.now + span;
        while self.next_event(until) {}
        self.now = until;
    }

    /// Runs until there is a running leader; `None` if there is none within the limit.
    pub(super) fn wait_for_leader(&mut self, limit: Duration) -> Option<NodeId> {
        let until = self.now + limit;
        while self.leader().is_none() {
            if !self.next_event(until) {
                return None;
            }
        }
        self.leader()
    }

    fn next_event(&mut self, until: Instant) -> bool {
        match self.events.first_entry() {
            Some(first) if first.key().0 <= until => {
                let ((at, _), event) = first.remove_entry();
                self.now = at;
                self.handle(event);
                true
            }
            Some(_) | None => false,
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Wake(id, woken) => {
                if self.voters[&id].woken == woken {
                    self.decide(id);
                }
            }
            Event::Heartbeat(id, term) => {
                let voter = &self.voters[&id];
                if voter.up && voter.is_leader && voter.vote.term == term {
                    self.send_heartbeats(id);
                }
            }
            Event::Deliver(from, to, message) => {
                let arrives = !self.isolated.contains(&to) && !self.blocked.contains(&(from, to));
                if self.voters[&to].up && arrives {
                    self.receive(from, to, message);
                    self.decide(to);
                }
            }
        }
    }

    fn receive(&mut self, from: NodeId, to: NodeId, message: Message) {
        let now = self.now;
        let (has_leader, may_have_leader) = (self.has_leader(to), self.may_have_leader(to));
        let voter = self.voter(to);
        match message {
            Message::Heartbeat(vote) => {
                if vote.term >= voter.vote.term {
                    voter.is_leader = false;
                    voter.vote = vote;
                    voter.last_message = Some(now);
                }
            }
            Message::PreVoteRequest { round, log } => {
                let granted = grants_pre_vote(may_have_leader, &voter.log, &log);
                self.send(to, from, Message::PreVoteReply { round, granted });
            }
            Message::PreVoteReply { round, granted } => {
                if round == voter.round {
                    voter.election.handle_answer(from, granted);
                }
            }
            Message::VoteRequest { vote, log } => {
                let granted = !has_leader && vote.term > voter.vote.term && log >= voter.log;
                if granted {
                    voter.is_leader = false;
                    voter.vote = vote;
                    voter.last_message = Some(now);
                }
                let term = vote.term;
                self.send(to, from, Message::VoteReply { term, granted });
            }
            Message::VoteReply { term, granted } => {
                let is_candidate = voter.vote.node == to && !voter.vote.elected;
                let is_late =
                    now.saturating_duration_since(voter.candidate_since) > TIMEOUTS.vote_timeout();
                if !granted || !is_candidate || voter.vote.term != term || is_late {
                    return;
                }
                voter.votes.insert(from);
                self.count(to);
            }
        }
    }

    /// Performs the actions of the election until it waits.
    fn decide(&mut self, id: NodeId) {
        let (now, all) = (self.now, self.others(NodeId(0)));
        loop {
            let voter = self.voters.get_mut(&id).unwrap();
            if !voter.up {
                return;
            }
            let view = RaftView {
                now,
                may_be_candidate: !voter.is_leader,
                can_lead: true,
                voters: vec![all.iter().copied().collect()],
                vote: voter.vote,
                silence: voter
                    .last_message
                    .map(|at| now.saturating_duration_since(at)),
            };
            match voter.election.step(&view, &mut self.rng) {
                ElectionStep::Idle => return,
                ElectionStep::Wait(pause) => {
                    voter.woken += 1;
                    let event = Event::Wake(id, voter.woken);
                    return self.schedule(now + pause, event);
                }
                ElectionStep::RequestPreVotes { voters, .. } => {
                    voter.round += 1;
                    let (round, log) = (voter.round, voter.log);
                    for other in voters {
                        self.send(id, other, Message::PreVoteRequest { round, log });
                    }
                }
                ElectionStep::StartElection => self.start_election(id),
            }
        }
    }

    fn start_election(&mut self, id: NodeId) {
        let now = self.now;
        let voter = self.voter(id);
        voter.vote = VoteState {
            term: voter.vote.term + 1,
            node: id,
            elected: false,
        };
        voter.last_message = Some(now);
        voter.candidate_since = now;
        voter.votes = BTreeSet::from([id]);
        let (vote, log) = (voter.vote, voter.log);
        self.candidates.push((id, vote.term));
        for other in self.others(id) {
            self.send(id, other, Message::VoteRequest { vote, log });
        }
        self.count(id);
    }

    fn count(&mut self, id: NodeId) {
        let all: BTreeSet<NodeId> = self.voters.keys().copied().collect();
        let voter = self.voter(id);
        if is_majority(&all, |other| voter.votes.contains(other)) {
            voter.vote.elected = true;
            voter.is_leader = true;
            self.send_heartbeats(id);
        }
    }

    fn send_heartbeats(&mut self, id: NodeId) {
        let vote = self.voters[&id].vote;
        for other in self.others(id) {
            self.send(id, other, Message::Heartbeat(vote));
        }
        let next = self.now + TIMEOUTS.lease / HEARTBEATS_PER_LEASE;
        self.schedule(next, Event::Heartbeat(id, vote.term));
    }

    fn has_leader(&self, id: NodeId) -> bool {
        let voter = &self.voters[&id];
        let silence = voter
            .last_message
            .map(|at| self.now.saturating_duration_since(at));
        voter.is_leader || is_leader_alive(voter.vote, silence, TIMEOUTS.lease)
    }

    fn may_have_leader(&self, id: NodeId) -> bool {
        let voter = &self.voters[&id];
        let last_message = VoterView {
            vote: voter.vote,
            silence: voter
                .last_message
                .map(|at| self.now.saturating_duration_since(at)),
            up: self.now.saturating_duration_since(voter.started),
        };
        voter.is_leader || last_message.may_have_leader(TIMEOUTS.lease)
    }

    fn send(&mut self, from: NodeId, to: NodeId, message: Message) {
        let mut takes = self.rng.random_range(self.delay.clone());
        while self.rng.random_bool(self.loss) {
            takes += RETRANSMISSION;
        }
        self.schedule(self.now + takes, Event::Deliver(from, to, message));
    }

    fn schedule(&mut self, at: Instant, event: Event) {
        self.numbered += 1;
        self.events.insert((at, self.numbered), event);
    }

    fn voter(&mut self, id: NodeId) -> &mut Voter {
        self.voters.get_mut(&id).unwrap()
    }
}
