//! Failure detection by ring neighbours. The network DB digest of a node's predecessor arrives about once a second, so silence is noticed
//! without extra traffic.
//!
//! With SWIM's random probes alone, one crash in twenty stays unprobed for three periods (SWIM §4.3 only limits the
//! interval of each prober). A neighbour that has been silent for longer than the digest interval is therefore probed
//! at once; any packet from it counts as an answer. So the successor of a crashed node suspects it after
//! `neighbour_silence` plus the time for an answer, if no random probe was faster.
//!
//! The predecessor of a suspect may have failed with it, as in a partition. It is probed at once.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::MembershipConfig;
use crate::model::{Instant, NodeId};

/// Liveness of one neighbour.
#[derive(Debug, Clone, Copy)]
enum NeighbourState {
    /// Time of its last packet.
    Active(Instant),
    /// Behind a suspect: time at which its probe is due.
    Doubted(Instant),
    /// Silent: time of the first ping, and number of pings since.
    Pinged(Instant, u32),
}

/// The next step of the probe of a silent neighbour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NeighbourStep {
    /// Send the first ping.
    StartProbe,
    /// Repeat the ping.
    Ping,
    /// Repeat the ping, and ask other members and the neighbour itself on a stream.
    ProbeIndirectly,
    /// It has not answered: suspect it.
    Suspect,
}

/// The monitored neighbours on the ring: without a suspicion, only the predecessor.
#[derive(Debug, Default)]
pub(super) struct RingNeighbours {
    states: BTreeMap<NodeId, NeighbourState>,
}

impl RingNeighbours {
    /// Records a packet from a node.
    pub(super) fn record_packet(&mut self, now: Instant, node: NodeId) {
        if let Some(state) = self.states.get_mut(&node) {
            *state = NeighbourState::Active(now);
        }
    }

    /// Returns the neighbours that were pinged and have not answered.
    pub(super) fn unresponsive(&self) -> impl Iterator<Item = NodeId> {
        let asked = |state: &NeighbourState| matches!(state, NeighbourState::Pinged(..));
        let those = self.states.iter().filter(move |(_, state)| asked(state));
        those.map(|(node, _)| *node)
    }

    /// Extends all deadlines.
    pub(super) fn postpone(&mut self, delay: Duration) {
        for state in self.states.values_mut() {
            let (NeighbourState::Active(at)
            | NeighbourState::Doubted(at)
            | NeighbourState::Pinged(at, _)) = state;
            *at += delay;
        }
    }

    /// Replaces the neighbours. Those that stay keep their state; new ones that are `doubted` are probed at once.
    pub(super) fn replace(&mut self, now: Instant, nodes: &BTreeSet<NodeId>, doubted: &[NodeId]) {
        let former = std::mem::take(&mut self.states);
        for node in nodes {
            let new = if doubted.contains(node) {
                NeighbourState::Doubted(now)
            } else {
                NeighbourState::Active(now)
            };
            let state = former.get(node).copied().unwrap_or(new);
            self.states.insert(*node, state);
        }
    }

    /// Returns the next deadline of a neighbour. Each packet from it postpones that deadline, so a healthy cluster
    /// causes no extra wake-ups.
    pub(super) fn next_deadline(&self, config: &MembershipConfig) -> Option<Instant> {
        let states = self.states.values();
        states.map(|state| state.deadline(config)).min()
    }

    /// Returns the next step for a neighbour, if it is due.
    pub(super) fn advance(
        &mut self,
        now: Instant,
        node: NodeId,
        config: &MembershipConfig,
    ) -> Option<NeighbourStep> {
        let state = self.states.get_mut(&node)?;
        if state.deadline(config) > now {
            return None;
        }
        let (next, step) = match *state {
            NeighbourState::Active(_) | NeighbourState::Doubted(_) => {
                (NeighbourState::Pinged(now, 1), NeighbourStep::StartProbe)
            }
            NeighbourState::Pinged(since, _) if since + config.answer_within() <= now => {
                (NeighbourState::Active(now), NeighbourStep::Suspect)
            }
            NeighbourState::Pinged(since, pings) => {
                let step = match pings == config.pings_in_time() {
                    true => NeighbourStep::ProbeIndirectly,
                    false => NeighbourStep::Ping,
                };
                (NeighbourState::Pinged(since, pings + 1), step)
            }
        };
        *state = next;
        Some(step)
    }
}

impl NeighbourState {
    /// Returns when the neighbour must be pinged next.
    fn deadline(self, config: &MembershipConfig) -> Instant {
        match self {
            Self::Active(at) => at + config.neighbour_silence,
            Self::Doubted(at) => at,
            Self::Pinged(since, pings) => since + config.ping_every() * pings,
        }
    }
}
