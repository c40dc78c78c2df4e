//! Suspects that can still refute (SWIM §4.2).
//!
//! Unlike in Lifeguard (Dadgar et al., 2018), confirmations by other nodes do not change the duration of a suspicion. In simulations
//! with up to 30 % packet loss, waiting for them prevented no false detection, and delayed real detections by up to 1.3 s. Shortening a
//! confirmed suspicion would leave a stalled member less time to refute.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{Identity, MemberStatus, MembershipConfig, SwimMember};
use crate::model::{Instant, NodeId};

/// Part of `suspect_for` that a member gets to refute a claim of another node: enough for several notifications and an answer
/// to any node.
const REFUTE_TIME_DIVISOR: u32 = 3;

/// A suspect, and the incarnation that it must exceed to refute.
pub(super) type Suspect = (Identity, u16);

/// A claim about a suspect: the node that sent it, `None` if it was in a member list; and the claimed state, down or left.
pub(super) type UnconfirmedClaim = (Option<NodeId>, MemberStatus);

/// The suspects that this node notifies, and those that other nodes claim to be down or gone.
#[derive(Debug, Default)]
pub(super) struct Suspicions {
    notified: BTreeSet<Suspect>,
    claimed: BTreeMap<Suspect, UnconfirmedClaim>,
}

impl Suspicions {
    /// Records that a suspect is notified. Returns whether it was not notified before.
    pub(super) fn start_notifying(&mut self, suspect: Suspect) -> bool {
        self.notified.insert(suspect)
    }

    /// Records that a suspect is not notified any more.
    pub(super) fn stop_notifying(&mut self, suspect: Suspect) {
        self.notified.remove(&suspect);
    }

    /// Stores a claim. Returns whether there was none about this suspect.
    pub(super) fn add_claim(&mut self, suspect: Suspect, claim: UnconfirmedClaim) -> bool {
        self.claimed.insert(suspect, claim).is_none()
    }

    /// Returns the claim about a suspect.
    pub(super) fn claim(&self, suspect: Suspect) -> Option<UnconfirmedClaim> {
        self.claimed.get(&suspect).copied()
    }

    /// Removes the claim about a suspect.
    pub(super) fn remove_claim(&mut self, suspect: Suspect) -> Option<UnconfirmedClaim> {
        self.claimed.remove(&suspect)
    }

    #[cfg(test)]
    pub(super) fn is_notifying(&self) -> bool {
        !self.notified.is_empty()
    }
}

/// Returns until when a member can refute a claim of another node that it is down or has left.
pub(super) fn refutable_until(
    now: Instant,
    config: &MembershipConfig,
    known: &SwimMember,
    claimed: Identity,
) -> Instant {
    let time_to_refute: Duration = config.suspect_for / REFUTE_TIME_DIVISOR;
    // foca does not end suspicions that it only received. A suspicion older than the detection time of a crash comes from an
    // earlier, resolved problem.
    let is_recent = now <= known.since + config.crash_detection_time();
    let is_suspected =
        known.identity == claimed && known.state == MemberStatus::Suspect && is_recent;
    if is_suspected {
        known.since + time_to_refute
    } else {
        now + time_to_refute
    }
}
