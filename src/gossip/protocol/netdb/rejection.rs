//! Counts rejected messages by reason and by sender.
//!
//! The senders of most protocol violations are found in bounded memory with the space-saving sketch (Metwally et al.,
//! 2005): a new sender replaces the one with the lowest count and continues from that count.

use std::{collections::BTreeMap, time::Duration};

use serde::Serialize;

use crate::model::{Instant, NodeId};

/// Limit of senders whose protocol violations are counted.
const FAULTY_MAX: usize = 16;
/// Shortest interval between log lines about protocol violations.
const WARN_EVERY: Duration = Duration::from_secs(10);

/// The reason to reject a message or a part of it. The cause may be a fault of the sender, or outdated state of the
/// sender or of this node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum RejectReason {
    /// Cannot be decoded, or exceeds a limit.
    Malformed,
    /// This node does not carry the network.
    NotCarried,
    /// Speaks for another node, or for the cluster outside the cluster's log.
    Forged,
    /// Speaks for the cluster, but is not signed by a trusted authority: it is forged, or the authority has changed.
    NotCaSigned,
    /// Belongs to a former generation or attachment.
    Over,
    /// The clock of the author is more than a minute ahead. Only release 0.1.0 rejects such data.
    AheadOfTime,
    /// A limit of this node is reached.
    NoRoom,
    /// Contradicts itself, the request, or this node's own logs.
    Inconsistent,
    /// Repeatedly promises more data but contains none.
    Endless,
}

impl RejectReason {
    /// All reasons.
    pub const ALL: [Self; 9] = [
        Self::Malformed,
        Self::NotCarried,
        Self::Forged,
        Self::NotCaSigned,
        Self::Over,
        Self::AheadOfTime,
        Self::NoRoom,
        Self::Inconsistent,
        Self::Endless,
    ];

    /// Returns the name of the reason as used in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Malformed => "malformed",
            Self::NotCarried => "not_carried",
            Self::Forged => "forged",
            Self::NotCaSigned => "unvouched",
            Self::Over => "over",
            Self::AheadOfTime => "ahead_of_time",
            Self::NoRoom => "no_room",
            Self::Inconsistent => "inconsistent",
            Self::Endless => "endless",
        }
    }

    /// Returns whether this is a protocol violation: a correct node with a correct clock never sends such a message,
    /// not even late.
    pub fn is_fault(self) -> bool {
        match self {
            Self::Malformed
            | Self::Forged
            | Self::AheadOfTime
            | Self::Inconsistent
            | Self::Endless => true,
            Self::NotCaSigned | Self::NotCarried | Self::Over | Self::NoRoom => false,
        }
    }
}

/// Counters of rejected messages.
#[derive(Default, Debug)]
pub(super) struct RejectCounters {
    counts: BTreeMap<RejectReason, u64>,
    /// The sender of the last rejected message of each reason.
    last: BTreeMap<RejectReason, NodeId>,
    /// Protocol violations by sender; at most [`FAULTY_MAX`] senders, those with the most.
    faulty: BTreeMap<NodeId, u64>,
    /// The sender of the current message.
    peer: Option<NodeId>,
    now: Instant,
    quiet_until: Instant,
}

impl RejectCounters {
    /// Returns the number of messages that were rejected for one reason.
    pub(super) fn count_of(&self, reason: RejectReason) -> u64 {
        self.counts.get(&reason).copied().unwrap_or(0)
    }

    /// Sets the sender of the messages that are handled next.
    pub(super) fn set_peer(&mut self, now: Instant, peer: NodeId) {
        self.peer = Some(peer);
        self.now = self.now.max(now);
    }

    /// Counts a rejected message of the current sender.
    pub(super) fn count(&mut self, refusal: RejectReason) {
        let count = self.counts.entry(refusal).or_default();
        *count += 1;
        let Some(node) = self.peer else {
            return;
        };
        self.last.insert(refusal, node);
        if refusal.is_fault() {
            let faults = self.count_violation(node);
            if self.quiet_until <= self.now {
                self.quiet_until = self.now + WARN_EVERY;
                tracing::warn!(
                    %node, faults, reason = refusal.as_str(),
                    "protocol violation by a peer, message rejected"
                );
            }
        }
    }

    /// Counts a protocol violation of a node. Returns its total.
    fn count_violation(&mut self, node: NodeId) -> u64 {
        let mut before = 0;
        if self.faulty.len() >= FAULTY_MAX && !self.faulty.contains_key(&node) {
            let least = self.faulty.iter().min_by_key(|(_, count)| **count);
            if let Some((least, count)) = least.map(|(least, count)| (*least, *count)) {
                self.faulty.remove(&least);
                before = count;
            }
        }
        let faults = self.faulty.entry(node).or_insert(before);
        *faults += 1;
        *faults
    }

    pub(super) fn counts(&self) -> BTreeMap<RejectReason, u64> {
        self.counts.clone()
    }

    pub(super) fn last(&self) -> BTreeMap<RejectReason, NodeId> {
        self.last.clone()
    }

    pub(super) fn faulty(&self) -> BTreeMap<NodeId, u64> {
        self.faulty.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_frequent_violator_is_found_among_many_senders() {
        let mut refusals = RejectCounters::default();

        for other in 0..10_000 {
            refusals.set_peer(Instant::default(), NodeId(1_000 + other));
            refusals.count(RejectReason::Malformed);
            if other % 4 == 0 {
                refusals.set_peer(Instant::default(), NodeId(7));
                refusals.count(RejectReason::Forged);
            }
        }

        let faulty = refusals.faulty();
        assert_eq!(faulty.len(), FAULTY_MAX);
        assert!(faulty[&NodeId(7)] >= 2_500);
        assert_eq!(refusals.last()[&RejectReason::Forged], NodeId(7));
        assert_eq!(refusals.counts()[&RejectReason::Malformed], 10_000);
    }

    #[test]
    fn outdated_messages_are_not_protocol_violations() {
        let mut refusals = RejectCounters::default();
        refusals.set_peer(Instant::default(), NodeId(7));

        refusals.count(RejectReason::Over);
        refusals.count(RejectReason::NoRoom);

        assert!(refusals.faulty().is_empty());
        assert_eq!(refusals.last()[&RejectReason::Over], NodeId(7));
    }

    #[test]
    fn reason_names_are_unique() {
        let names: std::collections::BTreeSet<_> = RejectReason::ALL
            .into_iter()
            .map(RejectReason::as_str)
            .collect();

        assert_eq!(names.len(), RejectReason::ALL.len());
    }
}
