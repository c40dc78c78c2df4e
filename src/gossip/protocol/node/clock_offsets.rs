//! Compares the wall clocks of the nodes.
//!
//! A wrong clock must not disturb the cluster: until it is corrected, timestamps and the validity of certificates use
//! the time on which a majority of the nodes agrees. Each node exchanges its time with a random member now and then, in
//! the datagram of a probe. A datagram that has waited, for example for a paused process, makes the sender's clock look
//! behind. So such a time counts only as the prompt answer to a question.

use std::{collections::BTreeMap, time::Duration};

use crate::model::{Instant, NodeId, Now, UnixMillis, inserted};

/// Limit of compared members. At the limit, the oldest measurement is replaced.
const MEASURED_MAX: usize = 15;
/// How long a measurement is used.
const VALID_FOR: Duration = Duration::from_mins(5);
/// Interval of the exchanges.
const EXCHANGE_EVERY: Duration = Duration::from_secs(15);
/// Number of exchanges without that delay, after the start and after a step of the clock.
const FIRST_EXCHANGES: u8 = 5;
/// Number of members that are asked at once if a write cannot wait for the probes.
pub(super) const ASKED_FOR_WRITE: usize = 4;
/// How long writes wait for their answers. Without a majority, they then use this node's clock.
const ANSWERED_WITHIN: Duration = Duration::from_millis(500);
/// An answer is prompt if no question has been open for longer than this.
const PROMPT_WITHIN: Duration = Duration::from_secs(5);
/// A change of the wall clock that the monotonic clock does not show is a step above this.
const STEP_MIN: u64 = 1_000;
/// Clocks agree up to this difference, in milliseconds. Half of the difference that release 0.1.0 tolerates.
const TOLERANCE: u64 = 30_000;
/// Length of the time in a record.
const TIME_LEN: usize = 6;

/// The differences between the wall clocks, in milliseconds.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct ClockComparison {
    /// The time on which a majority agrees minus the time of this node; `None` if there is no majority.
    pub offset: Option<i64>,
    /// The members with clocks that differ by more than half a minute from that time, or from this node's if there is no
    /// majority: their time minus that time.
    pub wrong: BTreeMap<NodeId, i64>,
    /// Number of compared members.
    pub members: usize,
}

/// Measured differences to the clocks of other members.
#[derive(Debug, Default)]
pub(super) struct ClockOffsets {
    measured: BTreeMap<NodeId, (Instant, i64)>,
    /// Both clocks at the last check.
    last: Option<Now>,
    next_exchange: Instant,
    first_exchanges: u8,
    /// When the members were asked for a write, since the start or the last step of the clock.
    asked_at: Option<Instant>,
    /// When the first question since the last answer was sent.
    open_since: Option<Instant>,
    /// How many more answers may be as old as the question of a write: those to it, and one to an exchange at the same time.
    answers_due: usize,
}

impl ClockOffsets {
    /// Discards the measurements if the wall clock was set, or if the host was suspended. Returns whether it did.
    pub(super) fn handle_time(&mut self, now: Now) -> bool {
        let is_steady = self.last.replace(now).is_some_and(|last| {
            let passed = now.instant.saturating_duration_since(last.instant);
            let passed = u64::try_from(passed.as_millis()).unwrap_or(u64::MAX);
            last.wall.0.saturating_add(passed).abs_diff(now.wall.0) < STEP_MIN
        });
        if !is_steady {
            self.measured.clear();
            self.asked_at = None;
            self.first_exchanges = FIRST_EXCHANGES;
            self.next_exchange = now.instant;
        }
        !is_steady
    }

    /// Returns a record for the member that is probed now, if an exchange is due.
    pub(super) fn poll_exchange(&mut self, now: Now) -> Option<Vec<u8>> {
        if self.next_exchange > now.instant {
            return None;
        }
        match self.first_exchanges.checked_sub(1) {
            Some(left) => self.first_exchanges = left,
            None => self.next_exchange = now.instant + EXCHANGE_EVERY,
        }
        Some(self.ask(now))
    }

    /// Returns a record for several members, if a write needs the time of the majority and that is still unknown.
    pub(super) fn poll_exchange_for_write(&mut self, now: Now) -> Option<Vec<u8>> {
        if self.asked_at.is_some() || self.compare().offset.is_some() {
            return None;
        }
        self.asked_at = Some(now.instant);
        self.answers_due = ASKED_FOR_WRITE + 1;
        Some(self.ask(now))
    }

    fn ask(&mut self, now: Now) -> Vec<u8> {
        self.open_since.get_or_insert(now.instant);
        encode(now.wall, true)
    }

    /// Returns whether the answers to that record may still give a majority.
    pub(super) fn awaits_answers(&self, now: Instant) -> bool {
        self.answer_deadline().is_some_and(|at| now < at) && self.compare().offset.is_none()
    }

    pub(super) fn answer_deadline(&self) -> Option<Instant> {
        self.asked_at.map(|at| at + ANSWERED_WITHIN)
    }

    /// Handles the time of a member. Returns a record for that member, if it wants an answer or must be asked.
    pub(super) fn handle_record(&mut self, now: Now, from: NodeId, body: &[u8]) -> Option<Vec<u8>> {
        let (time, rest) = body.split_first_chunk::<TIME_LEN>()?;
        let mut bytes = [0; 8];
        bytes[8 - TIME_LEN..].copy_from_slice(time);
        let offset = i64::try_from(u64::from_be_bytes(bytes)).unwrap_or(i64::MAX)
            - i64::try_from(now.wall.0).unwrap_or(i64::MAX);
        let is_question = rest.first() == Some(&1);
        let is_prompt_answer = !is_question && self.handle_answer(now.instant);
        if offset < 0 && !within_tolerance(offset, 0) && !is_prompt_answer {
            return Some(self.ask(now));
        }
        if self.measured.len() >= MEASURED_MAX && !self.measured.contains_key(&from) {
            let oldest = self.measured.iter().min_by_key(|(_, (at, _))| *at);
            if let Some((&oldest, _)) = oldest {
                self.measured.remove(&oldest);
            }
        }
        self.measured.insert(from, (now.instant, offset));
        is_question.then(|| encode(now.wall, false))
    }

    /// Returns whether an answer is prompt. It does not name its question, so the oldest one that may be open counts.
    fn handle_answer(&mut self, now: Instant) -> bool {
        let for_write = self.asked_at.filter(|_| self.answers_due > 0);
        self.answers_due = self.answers_due.saturating_sub(1);
        let mut questions = self.open_since.take().into_iter().chain(for_write);
        questions.all(|at| now < at + PROMPT_WITHIN)
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.measured.remove(&node);
    }

    /// Compares the clocks.
    pub(super) fn compare(&self) -> ClockComparison {
        let now = self.last.unwrap_or_default().instant;
        let valid = |at: Instant| now.saturating_duration_since(at) < VALID_FOR;
        let measured = self.measured.iter().filter(|(_, (at, _))| valid(*at));
        let measured: BTreeMap<NodeId, i64> =
            inserted(measured.map(|(node, (_, offset))| (*node, *offset)));
        let mut all: Vec<i64> = measured.values().copied().chain([0]).collect();
        all.sort_unstable();
        let median = all[(all.len() - 1) / 2];
        let agreeing = all
            .iter()
            .filter(|offset| within_tolerance(**offset, median))
            .count();
        let offset = (agreeing * 2 > all.len() && all.len() > 1).then_some(median);
        let right = offset.unwrap_or_default();
        let members = measured.len();
        let wrong = measured
            .into_iter()
            .filter(|(_, offset)| !within_tolerance(*offset, right));
        ClockComparison {
            offset,
            wrong: inserted(wrong.map(|(node, offset)| (node, offset - right))),
            members,
        }
    }
}

impl ClockComparison {
    /// Returns the correction of this node's wall clock in milliseconds; 0 if a majority agrees with it, or if there is no
    /// majority.
    pub fn correction(&self) -> i64 {
        let offset = self.offset.unwrap_or_default();
        if within_tolerance(offset, 0) {
            0
        } else {
            offset
        }
    }

    /// Returns the difference of this node's clock from the majority if it is too large.
    pub fn own_error(&self) -> Option<i64> {
        self.offset
            .map(i64::wrapping_neg)
            .filter(|error| !within_tolerance(*error, 0))
    }
}

fn within_tolerance(one: i64, other: i64) -> bool {
    one.abs_diff(other) <= TOLERANCE
}

fn encode(wall: UnixMillis, is_answer_wanted: bool) -> Vec<u8> {
    let mut body = wall.0.to_be_bytes()[8 - TIME_LEN..].to_vec();
    body.push(u8::from(is_answer_wanted));
    body
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;

    #[test]
    fn majority_decides_which_clock_is_wrong() {
        for (clocks, own, error, wrong) in [
            (&[0, 0][..], 0, None, 0),
            (&[0, 2 * HOUR], 0, None, 1),
            (&[0, 0], 2 * HOUR, Some(2 * HOUR), 0),
            (&[0, 0, 0, -HOUR], -2 * HOUR, Some(-2 * HOUR), 1),
            // Two nodes cannot decide.
            (&[0], 2 * HOUR, None, 1),
            (&[], 2 * HOUR, None, 0),
        ] {
            let compared = measure(clocks, own).compare();

            assert_eq!(compared.own_error(), error, "{clocks:?}, {own}");
            assert_eq!(compared.wrong.len(), wrong, "{clocks:?}, {own}");
        }
    }

    #[test]
    fn step_of_the_clock_discards_the_measurements() {
        let mut offsets = measure(&[0, 0], 2 * HOUR);
        assert_eq!(offsets.compare().correction(), -2 * HOUR);

        offsets.handle_time(at(1_000, 2 * HOUR));
        assert_eq!(offsets.measured.len(), 2);
        offsets.handle_time(at(2_000, 0));

        assert_eq!(offsets.compare().correction(), 0);
        assert!(offsets.poll_exchange(at(2_000, 0)).is_some());
    }

    #[test]
    fn late_answer_is_asked_for_again() {
        let mut offsets = measure(&[], 0);
        offsets.poll_exchange(at(0, 0)).unwrap();
        let resumed = at(60_000, 0);
        offsets.poll_exchange(resumed).unwrap();
        let behind = encode(at(0, 0).wall, false);

        let question = offsets.handle_record(resumed, NodeId(1), &behind);
        assert_eq!(question, Some(encode(resumed.wall, true)));
        assert_eq!(offsets.compare().members, 0);

        assert_eq!(offsets.handle_record(resumed, NodeId(1), &behind), None);
        assert_eq!(offsets.compare().wrong[&NodeId(1)], -60_000);
    }

    #[test]
    fn no_late_answer_to_the_question_of_a_write_counts() {
        let (asked, resumed) = (at(0, 0), at(60_000, 0));
        let behind = encode(asked.wall, false);
        let members = Vec::from_iter((0..=ASKED_FOR_WRITE as u64).map(NodeId));
        for before_pause in 0..members.len() {
            let mut offsets = measure(&[], 0);
            offsets.poll_exchange_for_write(asked).unwrap();
            offsets.poll_exchange(asked).unwrap();

            for (index, member) in members.iter().enumerate() {
                let now = if index < before_pause { asked } else { resumed };
                offsets.handle_record(now, *member, &behind);
            }
            assert_eq!(offsets.compare().members, before_pause);

            offsets.handle_record(resumed, NodeId(1), &behind);
            assert_eq!(offsets.measured[&NodeId(1)].1, -60_000);
        }
    }

    #[test]
    fn number_of_measurements_is_limited() {
        let mut offsets = measure(&[0; 100], 0);

        assert_eq!(offsets.measured.len(), MEASURED_MAX);
        assert!(offsets.handle_record(at(0, 0), NodeId(1), &[1]).is_none());
    }

    /// Returns the offsets that a node with the clock `own` measures to nodes with these clocks.
    fn measure(clocks: &[i64], own: i64) -> ClockOffsets {
        let mut offsets = ClockOffsets::default();
        offsets.handle_time(at(0, own));
        for (node, clock) in clocks.iter().enumerate() {
            let theirs = encode(at(0, *clock).wall, false);
            let answer = offsets.handle_record(at(0, own), NodeId(node as u64), &theirs);
            assert_eq!(answer, None);
        }
        offsets
    }

    fn at(ms: u64, skew: i64) -> Now {
        Now {
            instant: Instant::from_start(Duration::from_millis(ms)),
            wall: UnixMillis((1_800_000_000_000 + ms).saturating_add_signed(skew)),
        }
    }
}
