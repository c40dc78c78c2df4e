//! Claims that need direct confirmation: that a member has left, or that its address has changed.
//!
//! Every member has the datagram keys and updates are forwarded, so any member could claim that another has left,
//! which deletes its logs, or has moved, which redirects its datagrams. This node therefore asks a known member on a
//! stream, at the claimed address, before it applies such a claim. **The TLS certificate of the member is the
//! proof.** Datagrams do not grow; each node that receives the claim makes one connection, with a handshake of some
//! hundred microseconds on either side.
//!
//! A member that does not answer whether it left may already have stopped. It is then suspected and notified, and
//! counts as left if it does not refute, like a member that is claimed to be down (see `swim::incoming`). A member that does
//! not answer at a claimed new address has not moved.
//!
//! **Not verified:** the first claim about an unknown member.

use std::{collections::BTreeMap, net::SocketAddr};

use super::{MemberStatus, MemberUpdate, MembershipConfig, SwimMember};
use crate::model::{Instant, NodeId};

/// Part of `suspect_for` that a member has to answer: several times the duration of a handshake and a reply.
const ANSWER_TIME_DIVISOR: u32 = 7;

/// A claim, and the node that sent it.
type ReceivedClaim = (Option<NodeId>, MemberUpdate);

/// The claims that members were asked to confirm, each with its deadline. There is at most one for each member.
#[derive(Debug, Default)]
pub(super) struct PendingConfirmations {
    pending: BTreeMap<NodeId, (ReceivedClaim, Instant)>,
}

impl PendingConfirmations {
    /// Adds a claim, and returns the deadline for the answer. Returns `None` if the member was asked already.
    pub(super) fn add(
        &mut self,
        now: Instant,
        claim: ReceivedClaim,
        config: &MembershipConfig,
    ) -> Option<Instant> {
        let node = claim.1.identity.node;
        if self.pending.contains_key(&node) {
            return None;
        }
        let until = now + config.suspect_for / ANSWER_TIME_DIVISOR;
        self.pending.insert(node, (claim, until));
        Some(until)
    }

    /// Returns the claimed address of a member.
    pub(super) fn claimed_address(&self, node: NodeId) -> Option<SocketAddr> {
        let ((_, claim), _) = self.pending.get(&node)?;
        Some(claim.identity.addr)
    }

    /// Removes the claim about a member that has answered. Returns whether there was one.
    pub(super) fn remove(&mut self, node: NodeId) -> bool {
        self.pending.remove(&node).is_some()
    }

    /// Removes the claim about a member that has not answered in time.
    pub(super) fn expire(&mut self, now: Instant, node: NodeId) -> Option<ReceivedClaim> {
        let (_, until) = self.pending.get(&node)?;
        if *until > now {
            return None;
        }
        self.pending.remove(&node).map(|(claim, _)| claim)
    }
}

/// Returns whether a claim about a known member needs its confirmation: a leave, or a new address.
pub(super) fn is_confirmable_only_by_member(known: &SwimMember, claim: &MemberUpdate) -> bool {
    let moves =
        claim.identity.addr != known.identity.addr && claim.identity.is_newer_than(&known.identity);
    moves || (claim.state == MemberStatus::Left && known.state.is_alive())
}
