//! Rotation of the cluster's certificate authority (CA).
//!
//! 1. The next CA is announced, and all live members trust it in addition to the active one.
//! 2. The next CA becomes active, and every member gets a new certificate.
//! 3. When no member depends on a certificate of the former CA any more, the former CA is removed.
//!
//! The next step is derived from the state that Raft has committed, not remembered. If the leader fails, its
//! successor continues.
//!
//! A member that was down during the announcement can return until the former CA is removed: its certificate is still
//! accepted, and the other members present a certificate of the next CA that the former one has signed.
//!
//! **Invariants:** the next CA signs no certificate before every live member trusts it. The former CA is not removed
//! while a member may have no other certificate. [`CommittedAuthorities::skips_unreachable`] disables both.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bincode::{Decode, Encode};

use crate::model::{Instant, NodeId, Now, UnixMillis};

/// How long a step waits for members that do not answer if the rotation is forced, and in the last step always.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay before members are asked again.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The trusted CAs, as committed by Raft. Contains no secrets.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct CommittedAuthorities {
    /// Number of changes.
    pub version: u64,
    /// The certificate of the active CA.
    pub signs: Vec<u8>,
    /// The second trusted CA during a rotation.
    pub other: Option<OtherAuthority>,
    /// Whether the rotation is forced: it continues without members that do not answer.
    pub skips_unreachable: bool,
}

/// A CA that is trusted but does not sign certificates.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum OtherAuthority {
    /// The CA that becomes active next.
    Next {
        /// Its certificate.
        cert_der: Vec<u8>,
        /// Its certificate signed by the active CA, so that only the cluster can introduce a CA.
        cross_der: Vec<u8>,
    },
    /// The CA that was active before.
    Former {
        /// Its certificate.
        cert_der: Vec<u8>,
        /// The certificate of the active CA signed by the former one, for members that trust only the former one.
        cross_der: Vec<u8>,
        /// When it was replaced.
        since: UnixMillis,
    },
}

impl CommittedAuthorities {
    /// Returns the certificates of all trusted CAs, starting with the active one.
    pub fn trusted(&self) -> Vec<&[u8]> {
        let other = self.other.as_ref().map(|other| match other {
            OtherAuthority::Next { cert_der, .. } | OtherAuthority::Former { cert_der, .. } => {
                cert_der
            }
        });
        let all = std::iter::once(&self.signs).chain(other);
        all.map(Vec::as_slice).collect()
    }

    /// Returns the cross-signed certificate that members present to nodes that trust only the former CA.
    pub fn cross(&self) -> Option<&[u8]> {
        match self.other.as_ref()? {
            OtherAuthority::Next { .. } => None,
            OtherAuthority::Former { cross_der, .. } => Some(cross_der),
        }
    }
}

/// The members of the cluster by state.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MembersByState {
    /// Live members, including the leader.
    pub live: BTreeSet<NodeId>,
    /// Members that are not alive.
    pub away: BTreeSet<NodeId>,
}

/// The trust state of a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct MemberTrust {
    /// The version of the CA list that it uses.
    pub version: u64,
    /// Whether its certificate is signed by the active CA of that version.
    pub certified: bool,
}

/// The next step of a CA rotation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CaRotationStep {
    /// Ask these members to trust the current CA list and to get a certificate of the active CA. Pass their responses
    /// to [`CaRotationPlanner::handle_trust`].
    Distribute(BTreeSet<NodeId>),
    /// Make the next CA active.
    Promote,
    /// Remove the former CA.
    Retire,
    /// Check again after this time. These members are not ready.
    Wait(Duration, BTreeSet<NodeId>),
    /// Finished: only one CA is trusted.
    Done,
}

/// One CA rotation, on the leader.
#[derive(Clone, Debug)]
pub struct CaRotationPlanner {
    /// The lifetime of certificates. After this time no certificate of the former CA is valid.
    life: Duration,
    has: BTreeMap<NodeId, MemberTrust>,
    /// The version that is being distributed, since when, and when to ask members again.
    distribution: Option<(u64, Instant, Instant)>,
}

impl CaRotationPlanner {
    /// Starts a rotation, or continues an interrupted one.
    pub fn new(life: Duration) -> Self {
        Self {
            life,
            has: BTreeMap::new(),
            distribution: None,
        }
    }

    /// Records the trust state of a member.
    pub fn handle_trust(&mut self, node: NodeId, has: MemberTrust) {
        self.has.insert(node, has);
    }

    /// Returns the next step.
    pub fn step(
        &mut self,
        agreed: &CommittedAuthorities,
        present: &MembersByState,
        now: Now,
    ) -> CaRotationStep {
        let (since, distribute_at) = self.distribution(agreed.version, now.instant);
        let pending_members: BTreeSet<NodeId> = self.without_trust(agreed, &present.live);
        let was_time = now.instant >= since + STEP_TIMEOUT;
        let is_timed_out = was_time && (agreed.skips_unreachable || agreed.other.is_none());
        if !pending_members.is_empty() && !is_timed_out {
            if now.instant < distribute_at {
                return CaRotationStep::Wait(
                    distribute_at.saturating_duration_since(now.instant),
                    pending_members,
                );
            }
            self.distribution = Some((agreed.version, since, now.instant + RETRY_AFTER));
            return CaRotationStep::Distribute(pending_members);
        }
        match &agreed.other {
            None => CaRotationStep::Done,
            Some(OtherAuthority::Next { .. }) => CaRotationStep::Promote,
            Some(OtherAuthority::Former { since, .. }) => {
                let away = self.without_trust(agreed, &present.away);
                let none_is_valid = elapsed(*since, now.wall) > self.life;
                if away.is_empty() || none_is_valid || agreed.skips_unreachable {
                    CaRotationStep::Retire
                } else {
                    CaRotationStep::Wait(RETRY_AFTER, away)
                }
            }
        }
    }

    /// Returns since when a version has been distributed, and when to ask members again.
    fn distribution(&mut self, version: u64, now: Instant) -> (Instant, Instant) {
        let known = self.distribution.filter(|(known, ..)| *known == version);
        let (_, since, distribute_at) = *self
            .distribution
            .insert(known.unwrap_or((version, now, now)));
        (since, distribute_at)
    }

    fn without_trust(
        &self,
        agreed: &CommittedAuthorities,
        nodes: &BTreeSet<NodeId>,
    ) -> BTreeSet<NodeId> {
        let lacks = |node: &&NodeId| {
            let has = self.has.get(node).copied().unwrap_or_default();
            has.version < agreed.version || !has.certified
        };
        nodes.iter().filter(lacks).copied().collect()
    }
}

/// Returns the elapsed wall-clock time. Setting the clock back only delays the rotation.
fn elapsed(since: UnixMillis, now: UnixMillis) -> Duration {
    Duration::from_millis(now.0.saturating_sub(since.0))
}

#[cfg(test)]
mod tests;
