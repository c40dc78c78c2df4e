//! The rounds of echoes to the endpoints of one member: which endpoints are asked, and what missing replies mean.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem::take,
    ops::Bound::{Excluded, Unbounded},
    time::Duration,
};

use super::GroupKey;
use crate::model::Instant;

/// Time between two rounds.
const INTERVAL: Duration = Duration::from_millis(200);
/// Number of rounds, and the time between them in addition to the round-trip time, before a member that has just gone down loses its
/// names. The names of a failed host are removed that much later than its membership.
const URGENT: (u8, Duration) = (3, Duration::from_millis(20));
/// Number of rounds without any reply after which the host has failed: before its first reply, and after it.
const SILENT_MAX: (u8, u8) = (8, 16);
/// Time between two rounds for a host that has answered before, and is silent now. Its link may return.
const SILENT_INTERVAL: Duration = Duration::from_secs(1);
/// Number of rounds after which an endpoint has ended, if other endpoints of its host have answered in them.
const MISSES_MAX: u8 = 8;
/// Number of further endpoints that are asked in a round: after a round with a reply, and after one without.
const STEP: (usize, usize) = (4, 8);
/// Maximum number of echoes in a round. Further endpoints are asked in their next turn.
const ROUND_MAX: usize = 40;

#[derive(Debug, Default)]
pub(super) struct MemberEchoes {
    /// The next round; `None` while no echo can be sent.
    next: Option<Instant>,
    /// Whether the member has just gone down, and has not answered yet.
    is_urgent: bool,
    /// The number of missed rounds of each endpoint.
    endpoints: BTreeMap<GroupKey, u8>,
    /// The endpoints of the current round that have not answered; `None` before the first round.
    asked: Option<BTreeSet<GroupKey>>,
    has_reply: bool,
    /// Whether an endpoint has answered since the member went down. Its daemon cannot announce the return of its link.
    has_answered: bool,
    /// Number of consecutive rounds without a reply.
    silent: u8,
    /// The endpoint that has answered last. It is asked in each round, which shows whether the host is alive.
    witness: Option<GroupKey>,
    /// The endpoint that had its turn last.
    cursor: Option<GroupKey>,
}

#[derive(Default)]
pub(super) struct EchoRound {
    pub(super) asked: Vec<GroupKey>,
    /// The endpoints that lose their names.
    pub(super) silent: Vec<GroupKey>,
}

impl MemberEchoes {
    /// For a member that has just gone down.
    pub(super) fn urgent(now: Instant) -> Self {
        Self {
            next: Some(now),
            is_urgent: true,
            ..Self::default()
        }
    }

    /// For a member of an earlier run. The rounds begin with [`Self::continue_at`].
    pub(super) fn paused() -> Self {
        Self::default()
    }

    /// Handles a member that has gone down again.
    pub(super) fn restart(&mut self, now: Instant) {
        *self = Self {
            endpoints: take(&mut self.endpoints),
            ..Self::urgent(now)
        };
    }

    /// Sets the time of the next round.
    pub(super) fn continue_at(&mut self, next: Instant) {
        (self.next, self.is_urgent, self.silent) = (Some(next), false, 0);
    }

    pub(super) fn add(&mut self, endpoint: GroupKey) {
        self.endpoints.insert(endpoint, 0);
    }

    pub(super) fn remove(&mut self, endpoint: &GroupKey) {
        self.endpoints.remove(endpoint);
    }

    /// Returns the number of endpoints that count as alive.
    pub(super) fn answering(&self) -> usize {
        self.witness.as_ref().map_or(0, |_| self.alive().count())
    }

    /// Returns the endpoints that have names after this reply, if they may have lost them.
    pub(super) fn handle_reply(&mut self, endpoint: GroupKey) -> Vec<GroupKey> {
        self.add(endpoint.clone());
        self.asked.as_mut().map(|asked| asked.remove(&endpoint));
        (self.has_reply, self.is_urgent) = (true, false);
        self.has_answered = true;
        match self.witness.replace(endpoint.clone()) {
            Some(_) => vec![endpoint],
            None => self.alive().cloned().collect(),
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.next
    }

    /// Ends the current round and begins the next one, if that is due. Returns `None` if the host has failed without a reply.
    pub(super) fn poll_round(&mut self, now: Instant, rtt: Duration) -> Option<EchoRound> {
        let mut round = EchoRound::default();
        if self.next.is_none_or(|next| now < next) {
            return Some(round);
        }
        let mut asked: BTreeSet<GroupKey> = self.witness.iter().cloned().collect();
        match (self.asked.take(), take(&mut self.has_reply)) {
            (None, _) => {}
            (Some(missed), true) => {
                self.silent = 0;
                for endpoint in missed {
                    match self.count_miss(&endpoint) {
                        MISSES_MAX => round.silent.push(endpoint),
                        _ => asked.extend([endpoint]),
                    }
                }
            }
            (Some(_), false) => self.silent = self.silent.saturating_add(1),
        }
        let has_failed = self.silent
            >= if self.is_urgent {
                SILENT_MAX.0
            } else {
                SILENT_MAX.1
            };
        if has_failed && !self.has_answered {
            return None;
        }
        if has_failed && self.witness.take().is_some() {
            round.silent.extend(self.endpoints.keys().cloned());
        }
        if self.is_urgent && self.silent == URGENT.0 {
            round.silent.extend(self.endpoints.keys().cloned());
        }
        self.add_next(&mut asked);
        self.next = Some(match self.is_urgent && self.silent < URGENT.0 {
            true => now + (URGENT.1 + rtt).min(INTERVAL),
            false if has_failed => next_common_round(now + (SILENT_INTERVAL - INTERVAL)),
            false => next_common_round(now),
        });
        round.asked.extend(asked.iter().cloned());
        self.asked = Some(asked);
        Some(round)
    }

    fn alive(&self) -> impl Iterator<Item = &GroupKey> {
        let alive = self.endpoints.iter().filter(|(_, it)| **it < MISSES_MAX);
        alive.map(|(endpoint, _)| endpoint)
    }

    /// Returns the new number of misses.
    fn count_miss(&mut self, endpoint: &GroupKey) -> u8 {
        self.endpoints
            .get_mut(endpoint)
            .map_or(MISSES_MAX, |misses| {
                *misses = MISSES_MAX.min(*misses + 1);
                *misses
            })
    }

    /// Adds the endpoints that have their turn.
    fn add_next(&mut self, asked: &mut BTreeSet<GroupKey>) {
        let step = if self.silent == 0 { STEP.0 } else { STEP.1 };
        let step = step.min(ROUND_MAX.saturating_sub(asked.len()));
        let after = self.cursor.clone().map_or(Unbounded, Excluded);
        let turns = (self.endpoints.range((after, Unbounded))).chain(&self.endpoints);
        for (endpoint, _) in turns.take(step.min(self.endpoints.len())) {
            asked.insert(endpoint.clone());
            self.cursor = Some(endpoint.clone());
        }
    }
}

/// Returns a time about one [`INTERVAL`] from now. It is a multiple of that, so that the rounds of all members share their wake-ups.
fn next_common_round(now: Instant) -> Instant {
    let rounds = now.since_start().div_duration_f64(INTERVAL).round() + 1.0;
    Instant::from_start(INTERVAL.mul_f64(rounds))
}
