//! Statistics of the regular probes: round-trip times and missed answers of each member.

use std::{collections::BTreeMap, time::Duration};

use foca::{Header, Message};

use super::Identity;
use crate::model::{Instant, NodeId};

/// Number of probe results kept per member.
pub const PROBES_MAX: usize = 16;

/// Result of one probe.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ProbeResult {
    Direct,
    Indirect,
    Stream,
    TransitionsDropped,
}

/// Probe statistics of one member.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MemberHealth {
    /// Smoothed round-trip time of a ping (RFC 6298 §2); `None` before the first ack. With packet loss it includes
    /// the wait until the ping was repeated.
    pub rtt: Option<Duration>,
    /// Smoothed deviation of the round-trip time.
    pub rtt_variation: Duration,
    /// Number of recent probes with a known result, at most [`PROBES_MAX`].
    pub probes: u8,
    /// Probes answered directly.
    pub direct: u8,
    /// Probes answered only through other members.
    pub through: u8,
    /// Probes answered only on a stream.
    pub stream: u8,
    /// Probes without an answer.
    pub missed: u8,
}

impl MemberHealth {
    /// Returns the percentage of recent probes that were answered directly; `None` before the first probe.
    pub fn percent(&self) -> Option<u8> {
        let share = u32::from(self.direct) * 100 / u32::from(self.probes.max(1));
        (self.probes > 0).then_some(u8::try_from(share).unwrap_or(100))
    }
}

/// A probe without an answer yet.
#[derive(Clone, Copy, Debug)]
struct PendingProbe {
    of: Identity,
    number: u8,
    sent: Instant,
}

#[derive(Clone, Copy, Debug, Default)]
struct MemberProbes {
    rtt: Option<(Duration, Duration)>,
    outcomes: [Option<ProbeResult>; PROBES_MAX],
    next: usize,
    asked_on_stream: bool,
}

impl MemberProbes {
    /// Updates the smoothed round-trip time (RFC 6298 §2.2 and §2.3).
    fn measure(&mut self, trip: Duration) {
        self.rtt = Some(match self.rtt {
            None => (trip, trip / 2),
            Some((smoothed, variation)) => (
                (smoothed * 7 + trip) / 8,
                (variation * 3 + smoothed.abs_diff(trip)) / 4,
            ),
        });
    }

    fn record(&mut self, outcome: ProbeResult) {
        self.outcomes[self.next] = Some(outcome);
        self.next = (self.next + 1) % PROBES_MAX;
    }

    fn health(&self) -> MemberHealth {
        let count = |wanted| {
            let those = self.outcomes.iter().flatten();
            those.filter(|outcome| **outcome == wanted).count() as u8
        };
        let (rtt, rtt_variation) = match self.rtt {
            Some((smoothed, variation)) => (Some(smoothed), variation),
            None => (None, Duration::ZERO),
        };
        MemberHealth {
            rtt,
            rtt_variation,
            probes: self.outcomes.iter().flatten().count() as u8,
            direct: count(ProbeResult::Direct),
            through: count(ProbeResult::Indirect),
            stream: count(ProbeResult::Stream),
            missed: count(ProbeResult::TransitionsDropped),
        }
    }
}

/// Probe statistics of all members.
///
/// **Invariant:** there is at most one row and one pending probe per member, so the limit of the member table
/// applies.
#[derive(Debug, Default)]
pub(super) struct ProbeStats {
    rows: BTreeMap<NodeId, MemberProbes>,
    pending: BTreeMap<NodeId, PendingProbe>,
}

impl ProbeStats {
    /// Starts a probe. Pending probes that are older than half a period count as missed.
    pub(super) fn begin(&mut self, now: Instant, to: (Identity, u8), period: Duration) {
        let (of, number) = to;
        let over = |probe: &PendingProbe| {
            probe.of.node == of.node || now.saturating_duration_since(probe.sent) >= period / 2
        };
        for probe in self.pending.extract_if(.., |_, probe| over(probe)) {
            let row = self.rows.entry(probe.0).or_default();
            // After a pause of this node, a late answer is no evidence against the member.
            if now.saturating_duration_since(probe.1.sent) < period * 2 {
                row.record(ProbeResult::TransitionsDropped);
            }
        }
        let row = self.rows.entry(of.node).or_default();
        row.asked_on_stream = false;
        let sent = now;
        self.pending
            .insert(of.node, PendingProbe { of, number, sent });
    }

    /// Matches a received ack with the pending probe. An ack that arrives after the period is not used for the
    /// round-trip time, because one of the two nodes was delayed.
    pub(super) fn handle_ack(&mut self, now: Instant, header: &Header<Identity>, period: Duration) {
        let (of, number, outcome) = if let Message::Ack(number) = header.message {
            (header.src, number, ProbeResult::Direct)
        } else if let Message::ForwardedAck {
            origin,
            probe_number,
        } = header.message
        {
            (origin, probe_number, ProbeResult::Indirect)
        } else {
            return;
        };
        let Some(trip) = self.complete(now, of, Some(number)) else {
            return;
        };
        let row = self.rows.entry(of.node).or_default();
        row.record(outcome);
        if outcome == ProbeResult::Direct && trip < period {
            row.measure(trip);
        }
    }

    /// Records that a member was asked on a stream.
    pub(super) fn record_stream_ping(&mut self, node: NodeId) {
        self.rows.entry(node).or_default().asked_on_stream = true;
    }

    /// Records that a member has answered on a stream.
    pub(super) fn record_stream_answer(&mut self, now: Instant, of: Identity) {
        if self.complete(now, of, None).is_some() {
            self.rows
                .entry(of.node)
                .or_default()
                .record(ProbeResult::Stream);
        }
    }

    /// Removes the pending probe that this answer belongs to. Returns how long ago it was sent.
    fn complete(&mut self, now: Instant, of: Identity, number: Option<u8>) -> Option<Duration> {
        let probe = self.pending.get(&of.node)?;
        let is_match = probe.of == of && number.is_none_or(|number| number == probe.number);
        let trip = now.saturating_duration_since(probe.sent);
        if is_match {
            self.pending.remove(&of.node);
        }
        is_match.then_some(trip)
    }

    /// Returns whether a member was asked on a stream during its last probe.
    pub(super) fn was_stream_pinged(&self, node: NodeId) -> bool {
        self.rows.get(&node).is_some_and(|row| row.asked_on_stream)
    }

    /// Returns the statistics of a member.
    pub(super) fn health(&self, node: NodeId) -> MemberHealth {
        let row = self.rows.get(&node);
        row.map_or_else(MemberHealth::default, MemberProbes::health)
    }

    pub(super) fn forget(&mut self, node: NodeId) {
        self.rows.remove(&node);
        self.pending.remove(&node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Boot;

    const PERIOD: Duration = Duration::from_millis(400);

    #[test]
    fn round_trip_time_is_smoothed() {
        let mut stats = ProbeStats::default();
        for (number, trip) in [(1, 8), (2, 8), (3, 16)] {
            probe(&mut stats, number);
            stats.handle_ack(after(number, trip), &ack(number), PERIOD);
        }

        let health = stats.rows[&NodeId(7)].health();

        assert_eq!(health.rtt, Some(Duration::from_millis(9)));
        // The variation is 4, then 3, then (3 * 3 + 8) / 4 ms.
        assert_eq!(health.rtt_variation, Duration::from_micros(4_250));
        assert_eq!((health.probes, health.percent()), (3, Some(100)));
    }

    #[test]
    fn each_probe_result_is_counted_once() {
        let mut stats = ProbeStats::default();
        probe(&mut stats, 1);
        stats.handle_ack(after(1, 8), &ack(1), PERIOD);
        stats.handle_ack(after(1, 12), &ack(1), PERIOD);
        probe(&mut stats, 2);
        stats.handle_ack(after(2, 8), &ack(1), PERIOD);
        stats.handle_ack(after(2, 200), &forwarded(2), PERIOD);
        probe(&mut stats, 3);
        stats.record_stream_ping(NodeId(7));
        stats.record_stream_answer(after(3, 200), member());
        assert!(stats.was_stream_pinged(NodeId(7)));
        probe(&mut stats, 4);
        assert!(!stats.was_stream_pinged(NodeId(7)));
        probe(&mut stats, 5);

        let health = stats.rows[&NodeId(7)].health();

        let MemberHealth {
            rtt,
            probes,
            direct,
            through,
            stream,
            missed,
            ..
        } = health;
        assert_eq!(rtt, Some(Duration::from_millis(8)));
        assert_eq!((direct, through, stream, missed), (1, 1, 1, 1));
        assert_eq!((probes, health.percent()), (4, Some(25)));
    }

    #[test]
    fn new_probe_ends_pending_ones_and_results_are_limited() {
        let mut stats = ProbeStats::default();
        let other = Identity {
            node: NodeId(8),
            ..member()
        };
        for number in 0..100 {
            probe(&mut stats, 2 * number);
            stats.begin(after(2 * number + 1, 0), (other, 2 * number + 1), PERIOD);
        }

        let health = stats.rows[&NodeId(7)].health();

        assert_eq!((health.missed, health.percent()), (16, Some(0)));
        assert_eq!(stats.pending.len(), 1);
        stats.forget(NodeId(7));
        stats.forget(NodeId(8));
        assert!(stats.rows.is_empty() && stats.pending.is_empty());
    }

    #[test]
    fn ack_delayed_by_pause_is_no_round_trip_time() {
        let mut stats = ProbeStats::default();
        probe(&mut stats, 1);
        stats.handle_ack(after(1, 5_000), &ack(1), PERIOD);
        probe(&mut stats, 20);
        // This node was paused for seconds, so the result of the probe is unknown.
        probe(&mut stats, 60);

        let health = stats.rows[&NodeId(7)].health();

        assert_eq!((health.rtt, health.probes), (None, 1));
    }

    fn member() -> Identity {
        Identity {
            node: NodeId(7),
            addr: ([10, 0, 0, 7], 9338).into(),
            boot: Boot(1),
            rejoin: 0,
        }
    }

    fn after(number: u8, millis: u64) -> Instant {
        Instant::from_start(PERIOD * u32::from(number) + Duration::from_millis(millis))
    }

    fn probe(stats: &mut ProbeStats, number: u8) {
        stats.begin(after(number, 0), (member(), number), PERIOD);
    }

    fn ack(number: u8) -> Header<Identity> {
        header(Message::Ack(number))
    }

    fn forwarded(probe_number: u8) -> Header<Identity> {
        header(Message::ForwardedAck {
            origin: member(),
            probe_number,
        })
    }

    fn header(message: Message<Identity>) -> Header<Identity> {
        Header {
            src: member(),
            src_incarnation: 0,
            dst: member(),
            message,
        }
    }
}
