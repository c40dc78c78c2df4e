//! Checks of received packets and of the claims in them, before the state changes.
//!
//! A partitioned or overloaded node sees all others as down. So a claim that a live member is down first becomes a suspicion.
//!
//! **Invariant:** before a member is marked down or left because of such a claim, this node suspects it for a while and notifies it,
//! and the member does not refute. After a real crash, the suspicion arrives long before the claim.

use super::{MembershipTimer, Swim, changes::UpdateContext};
use crate::membership::{
    Identity, MemberStatus, MemberUpdate, MembershipError,
    direct_confirmation::is_confirmable_only_by_member,
    history::{TransitionCause, TransitionKind},
    packet::Packet,
    suspicions::refutable_until,
};
use crate::model::{Instant, Mutation, NodeId};

impl Swim {
    /// Filters and applies updates. With `from` set they are forwarded; updates from a list are already known
    /// elsewhere.
    pub(super) fn apply_updates(
        &mut self,
        now: Instant,
        from: Option<NodeId>,
        updates: Vec<MemberUpdate>,
    ) {
        let accepted = self.filter_updates(now, from, updates);
        self.apply(now, from, accepted);
    }

    /// Returns whether a packet comes from the current or a newer identity of its sender, and is addressed to the
    /// current identity of this node. Otherwise the sender gets a correction.
    pub(super) fn accept(
        &mut self,
        now: Instant,
        packet: &Packet,
    ) -> Result<bool, MembershipError> {
        let src = packet.header.src;
        self.table.check_room(src.node)?;
        if let Some(row) = self.table.get(src.node) {
            let (known, update) = (row.member.identity, row.to_update());
            let cloned = known.boot == src.boot && known.addr != src.addr;
            if cloned || (known.boot, known.rejoin) > (src.boot, src.rejoin) {
                if self.send_correction(now, src, update) && cloned {
                    self.report_duplicate_id(known.node, known.addr, src.addr);
                }
                return Ok(false);
            }
        }
        if self.needs_direct_confirmation(now, Some(src.node), &packet.sender()) {
            return Ok(false);
        }
        let dst = packet.header.dst;
        let own = self.own;
        if dst != own.identity && packet.header.message != foca::Message::Announce {
            self.send_correction(now, src, own.to_update());
            return Ok(false);
        }
        Ok(true)
    }

    /// Removes updates that foca must not see and replies to them. Claims that need confirmation become suspicions.
    pub(super) fn filter_updates(
        &mut self,
        now: Instant,
        from: Option<NodeId>,
        mut updates: Vec<MemberUpdate>,
    ) -> Vec<MemberUpdate> {
        updates.retain_mut(|claim| {
            let node = claim.identity.node;
            if node == self.own.identity.node {
                self.handle_update_about_us(now, from, *claim);
                return false;
            }
            let is_removed = self.table.is_removed(node) && claim.state.is_alive();
            let is_accepted = !is_removed
                && self.table.check_room(node).is_ok()
                && self.is_plausible(now, claim)
                && !self.needs_direct_confirmation(now, from, claim);
            if is_accepted {
                *claim = self.downgrade_to_suspect(now, from, *claim);
            }
            is_accepted
        });
        updates
    }

    /// Returns whether an update about another member is plausible. If it is not, the claimed member gets a
    /// correction.
    fn is_plausible(&mut self, now: Instant, claim: &MemberUpdate) -> bool {
        let Some(row) = self.table.get(claim.identity.node) else {
            return true;
        };
        let (known, update) = (row.member, row.to_update());
        let boot = claim.identity.boot;
        if boot < known.identity.boot && self.table.is_unconfirmed(claim.identity.node) {
            // foca has forgotten this member, and would accept an earlier start, whose datagrams and logs are rejected.
            return false;
        }
        if known.identity.boot == boot && known.identity.addr != claim.identity.addr {
            if claim.state.is_alive() && self.send_correction(now, claim.identity, update) {
                let Identity { node, addr, .. } = known.identity;
                self.report_duplicate_id(node, addr, claim.identity.addr);
            }
            return false;
        }
        let is_down = known.state == MemberStatus::Down && known.identity == claim.identity;
        if is_down && !claim.state.is_alive() {
            // Another node has confirmed the failure.
            self.table.mark_confirmed(claim.identity.node);
        }
        if is_down && !self.table.is_unconfirmed(claim.identity.node) && claim.state.is_alive() {
            // Another node still sees the member alive. If it is running, it must rejoin with a new identity.
            self.send_correction(now, claim.identity, update);
            return false;
        }
        true
    }

    /// Handles an update about this node.
    fn handle_update_about_us(&mut self, now: Instant, from: Option<NodeId>, claim: MemberUpdate) {
        let own = self.own;
        let (claimed, ours) = (claim.identity, own.identity);
        let context = UpdateContext {
            from,
            ..UpdateContext::default()
        };
        if own.is_declared_down(&claim) {
            self.mark_down_unconfirmed();
        }
        if claimed == ours {
            if claim.state == MemberStatus::Alive {
                return;
            }
            // foca refutes the suspicion. If this node was already declared down, it rejoins with a new identity.
            let output = self.foca.apply([claim], true);
            self.apply_output(now, output, context);
            let current = self.own;
            if current.identity == ours && current.incarnation != own.incarnation {
                self.record_own_transition(
                    now,
                    TransitionKind::Refuted,
                    TransitionCause::PeerReport(from),
                );
            }
            self.send_own_state(now, from);
        } else if !claimed.is_newer_than(&ours) {
            // The sender suspects a former identity of this node, or has it as down. It would do the same to the
            // current one until it learns of it.
            if claim.state != MemberStatus::Alive {
                self.send_own_state(now, from);
            }
        } else if (claimed.boot, claimed.addr) == (ours.boot, ours.addr) {
            // This node rejoined with that count before and does not remember it: use a higher count.
            let rejoin = claimed.rejoin.saturating_add(1);
            let output = self.foca.change_identity(Identity { rejoin, ..ours });
            self.apply_output(now, output, context);
        } else if claim.state.is_alive() && self.outbox.may_correct(now, ours.node) {
            self.report_duplicate_id(ours.node, claimed.addr, ours.addr);
        }
    }

    /// Starts to verify a claim on a stream if it needs direct confirmation. Returns whether it does; the claim must
    /// then not be applied yet.
    fn needs_direct_confirmation(
        &mut self,
        now: Instant,
        from: Option<NodeId>,
        claim: &MemberUpdate,
    ) -> bool {
        let node = claim.identity.node;
        let Some(known) = self.table.member(node).copied() else {
            return false;
        };
        let is_claimed = || {
            let suspicions = &self.suspicions;
            suspicions
                .claim((known.identity, known.incarnation))
                .is_some()
        };
        let needs_confirmation = is_confirmable_only_by_member(&known, claim)
            && !self.is_trusted_leave(claim)
            && !self.table.is_removed(node)
            && !is_claimed()
            && !self.config.mutated.has(Mutation::AcceptIndirectClaims);
        if needs_confirmation
            && let Some(until) = self.confirmations.add(now, (from, *claim), &self.config)
        {
            self.timers
                .add(until, MembershipTimer::ConfirmationTimeout(node));
            self.probe.request_stream_ping(node);
        }
        needs_confirmation
    }

    /// With a shared secret, a certificate proves no more than a datagram. So a node can stop as soon as it has sent its leave.
    fn is_trusted_leave(&self, claim: &MemberUpdate) -> bool {
        claim.state == MemberStatus::Left && self.table.has_shared_secret()
    }

    /// Applies the state that a member sent of itself on a stream, if it confirms a claim or is a leave or a new
    /// address itself. Returns whether it did.
    pub(super) fn handle_confirmation(&mut self, now: Instant, member: MemberUpdate) -> bool {
        let node = member.identity.node;
        let was_asked = self.confirmations.remove(node);
        let known = self.table.member(node);
        let is_answer =
            was_asked || known.is_some_and(|known| is_confirmable_only_by_member(known, &member));
        if is_answer && !self.table.is_removed(node) {
            self.apply(now, Some(node), vec![member]);
        }
        is_answer
    }

    /// Suspects a member that has not confirmed in time whether it left.
    pub(super) fn handle_confirmation_timeout(&mut self, now: Instant, node: NodeId) {
        if let Some((from, claim)) = self.confirmations.expire(now, node)
            && self.address(node) == Some(claim.identity.addr)
        {
            let downgraded = self.downgrade_to_suspect(now, from, claim);
            self.apply(now, from, vec![downgraded]);
        }
    }

    /// Returns the update to apply for a claim. A claim that a member is down or has left becomes a suspicion if the
    /// member had no chance yet to refute it here.
    fn downgrade_to_suspect(
        &mut self,
        now: Instant,
        from: Option<NodeId>,
        claim: MemberUpdate,
    ) -> MemberUpdate {
        let (identity, node) = (claim.identity, claim.identity.node);
        let Some(known) = self.table.member(node).copied().filter(|known| {
            known.state.is_alive() && !known.identity.is_newer_than(&claim.identity)
        }) else {
            return claim;
        };
        let is_indirect = match claim.state {
            MemberStatus::Alive | MemberStatus::Suspect => false,
            // A rejoining member itself announces the end of its former identity.
            MemberStatus::Down => from != Some(node),
            MemberStatus::Left => !self.table.is_removed(node) && !self.is_trusted_leave(&claim),
        };
        if !is_indirect || self.config.mutated.has(Mutation::AcceptIndirectClaims) {
            return claim;
        }
        let until = refutable_until(now, &self.config, &known, identity);
        if until + self.time_to_confirm_added(node, from, until) <= now {
            return claim;
        }
        let incarnation = if known.identity == identity {
            claim.incarnation.max(known.incarnation)
        } else {
            claim.incarnation
        };
        let suspect = (identity, incarnation);
        self.stats.unconfirmed_claims += 1;
        if self.suspicions.add_claim(suspect, (from, claim.state)) {
            let confirm = Box::new(MembershipTimer::ConfirmDown(suspect));
            self.timers
                .add(until.max(now), MembershipTimer::Extended(until, confirm));
        }
        self.start_notifying(now, suspect);
        MemberUpdate {
            identity,
            incarnation,
            state: MemberStatus::Suspect,
        }
    }
}
