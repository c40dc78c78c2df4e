//! What the addresses in the messages of a pair show about the network between its nodes.

use std::net::SocketAddr;

use super::{PairContext, PairState};
use crate::paths::{history::PairHistory, is_public, selector::PathSelector};

/// The evidence of NAT. A stateful firewall counts as a NAT that keeps the address.
#[derive(Debug, Default)]
pub(super) struct NatEvidence {
    /// The packets of the member come from another address than its advertised one.
    pub(super) is_member_translated: bool,
    /// The member reports the same of this node.
    pub(super) is_own_translated: bool,
    pub(super) is_member_behind_nat: bool,
    pub(super) is_own_behind_nat: bool,
    /// A call to or from the advertised address of the member has succeeded since its start.
    pub(super) is_advertised_routed: bool,
    /// The source of its last call. The 1:1 NAT of a cloud, or a forwarded port, leads from there back to the member.
    pub(super) call_source: Option<SocketAddr>,
    /// Where another member has called it.
    pub(super) called_at: Option<SocketAddr>,
    /// The current advertised addresses have connected the pair, so only a fault makes it need a tunnel.
    pub(super) was_direct: bool,
}

impl PairState {
    pub(super) fn has_nat(&self) -> bool {
        let nat = &self.nat;
        nat.is_member_translated
            || nat.is_own_translated
            || nat.is_member_behind_nat
            || self.known_address().is_some()
    }

    /// Also counts a NAT that this node has found earlier, or with other members.
    pub(super) fn may_have_nat(&self) -> bool {
        self.has_nat() || self.history.is_separated || self.nat.is_own_behind_nat
    }

    /// Returns whether the need for a tunnel would last.
    pub(super) fn has_lasting_obstacle(&self) -> bool {
        self.may_have_nat() && !self.nat.was_direct
    }

    /// Returns whether a NAT translates the calls of this node. A call to the public address of a direct member has another source
    /// without one.
    pub(super) fn is_own_nat_between(&self) -> bool {
        let is_fallback = self.nat.was_direct && self.known_address().is_some();
        self.nat.is_own_translated && !is_fallback
    }

    pub(in crate::paths) fn history(&self) -> PairHistory {
        self.history
    }

    pub(in crate::paths) fn restore_history(&mut self, history: PairHistory) {
        self.history = history;
    }

    /// Updates the lasting results. `advertised` is the newest address of the member.
    pub(super) fn update_history(&mut self, own: SocketAddr, advertised: SocketAddr) {
        self.nat.was_direct = self.history.direct == Some([own, advertised]);
        self.history.is_separated = (self.history.is_separated || self.has_tunnel())
            && self.has_lasting_obstacle()
            && !self.is_unsupported;
        let other_site = self.selector.as_ref().and_then(PathSelector::other_site);
        let known = self.known_address().map(|known| known.ip());
        let is_elsewhere = self.nat.is_member_translated
            || known.or(other_site).is_some_and(|ip| ip != advertised.ip());
        let is_foreign = (self.history.foreign == Some(advertised) || self.is_used && is_elsewhere)
            && self.history.is_separated
            && !self.nat.is_advertised_routed
            && !is_public(advertised.ip());
        self.history.foreign = is_foreign.then_some(advertised);
    }

    /// Returns the further addresses to call. Nodes of a cluster without NAT list none, so a fault does not send their traffic to
    /// other interfaces.
    pub(super) fn candidates(&self, context: &PairContext<'_>) -> Vec<SocketAddr> {
        let is_needed = self.may_have_nat() || self.calls.has_failed();
        if !is_needed || (self.check.is_none() && !self.has_tunnel()) {
            return Vec::new();
        }
        let observed = [self.nat.call_source, self.nat.called_at];
        let listed = context.listed_by(self.node).iter().copied();
        listed.chain(observed.into_iter().flatten()).collect()
    }
}
