//! Pauses of this node. After one, unread answers may still be in its socket, so other members must not be suspected
//! at once.

use std::time::Duration;

use super::MembershipConfig;
use crate::model::{Instant, Mutation};

/// How many times in a row decisions about members are postponed. The limit lets a node that is always overloaded
/// detect failures too. It is the maximum health score of Lifeguard.
const POSTPONEMENTS_MAX: u8 = 8;

/// The deadlines to extend after a pause, and by how much.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Postponement {
    /// All deadlines.
    All(Duration),
    /// Only those that mark a member suspect, down or left.
    FailureDecisions(Duration),
}

/// Detects pauses of this node.
#[derive(Debug, Default)]
pub(super) struct PauseDetector {
    last: Option<Instant>,
    /// How many times in a row decisions about members were postponed.
    postponements: u8,
}

impl PauseDetector {
    /// Returns which deadlines to extend if this node has missed the earliest one.
    ///
    /// Within four probe periods, all deadlines are extended only once; otherwise an overloaded node would never
    /// probe. The deadlines that mark a suspect down are extended again.
    pub(super) fn check(
        &mut self,
        now: Instant,
        deadline: Instant,
        config: &MembershipConfig,
    ) -> Option<Postponement> {
        let late = now.saturating_duration_since(deadline);
        if late <= config.probe_timeout {
            self.postponements = 0;
            return None;
        }
        if config.mutated.has(Mutation::IgnoreStalls) {
            return None;
        }
        let is_recent = self
            .last
            .is_some_and(|last| now.saturating_duration_since(last) < config.probe_period * 4);
        let delay = late + config.probe_timeout;
        if !is_recent {
            self.last = Some(now);
            return Some(Postponement::All(delay));
        }
        if self.postponements >= POSTPONEMENTS_MAX {
            return None;
        }
        self.postponements += 1;
        Some(Postponement::FailureDecisions(delay))
    }
}
