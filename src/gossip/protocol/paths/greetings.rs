//! The exchange of cards and relays between the nodes of a pair: in calls, and in offers that other members may forward.

use std::net::SocketAddr;

use super::{
    PAIRS_MAX, PathCallResult, PathMessage, PathVia, Paths, is_public, left_in,
    message::{CallMessage, Greeting, Offer, SignedCard},
    pair::PairState,
};
use crate::{
    membership::Membership,
    model::{Boot, Instant, NodeId, mix},
    wire::codec,
};

/// Limit of the relays in an offer, which must fit into a datagram.
const OFFERED_MAX: usize = 32;
/// Number of members that forward each offer, and of those that are called with it to find relays.
const FORWARDERS: usize = 2;
/// Limit of the addresses that a call passes on.
const SHARED_MAX: usize = 64;

impl Paths {
    pub(super) fn handle_offer(
        &mut self,
        now: Instant,
        members: &Membership,
        from: NodeId,
        offer: &Offer,
    ) {
        let signed = &offer.greeting.card;
        let node = signed.card.node;
        let known = self.pairs.get(&node).and_then(PairState::card);
        if known != Some(&signed.card) && !signed.is_authentic(&*self.signer) {
            tracing::debug!(%from, %node, "offer without a valid signature, dropped");
            return;
        }
        self.expect_return(members, node, Some(signed.card.boot));
        let handle = |pair: &mut PairState| pair.handle_offer(now, &offer.greeting);
        if self.change_pair(now, members, node, handle) == Some(true)
            && !offer.is_reply
            && let Some(reply) = self.offer(now, node, true)
        {
            let message = if from == node {
                PathMessage::Offer(reply)
            } else {
                PathMessage::Forward(node, reply)
            };
            self.send(from, PathVia::Gossip, message);
        }
    }

    /// Answers the call of a member. `None` if the request is invalid, or if this node cannot use tunnels.
    pub(crate) fn answer_call(
        &mut self,
        now: Instant,
        members: &Membership,
        from: NodeId,
        source: SocketAddr,
        request: &[u8],
    ) -> Option<Vec<u8>> {
        let call = CallMessage::read(from, request)?;
        let is_advertised = call.address == self.own?.advertised;
        self.expect_return(members, from, Some(call.greeting.card.card.boot));
        self.change_pair(now, members, from, |pair| {
            pair.handle_call(now, &call.greeting, is_advertised, source.ip());
        })?;
        if !is_advertised && is_public(call.address.ip()) {
            let of_family = &mut self.called_publicly[usize::from(call.address.is_ipv6())];
            self.version += u64::from(of_family.replace(call.address) != Some(call.address));
        }
        if !is_advertised && self.called_at.replace(call.address).is_none() {
            // The members that need a relay to this node may be able to call it too.
            self.change_pairs(now, members, PairState::uses_port, |pair| pair.check(now));
        }
        self.call_message(now, from, source)
    }

    /// Handles the result of a [`PathCall`].
    pub(crate) fn handle_call_result(
        &mut self,
        now: Instant,
        members: &Membership,
        node: NodeId,
        address: SocketAddr,
        result: PathCallResult,
    ) {
        let Some(own) = self.own.filter(|_| self.pairs.contains_key(&node)) else {
            return;
        };
        let reply = match &result {
            PathCallResult::Answered(reply) => CallMessage::read(node, reply),
            PathCallResult::Unsupported | PathCallResult::Failed => None,
        };
        let Some(reply) = reply else {
            let is_unsupported = result != PathCallResult::Failed;
            self.change_pair(now, members, node, |pair| {
                pair.handle_failed_call(is_unsupported);
            });
            return;
        };
        let is_translated = !self.is_address_own
            || self.closed_to.is_some()
            || reply.address.ip() != own.advertised.ip();
        self.change_pair(now, members, node, |pair| {
            pair.handle_reply(now, &reply.greeting, address, is_translated);
        });
    }

    /// Creates the pair of a member that has left, unless `boot` is the start in which it left. It can only rejoin through a path.
    pub(super) fn expect_return(&mut self, members: &Membership, node: NodeId, boot: Option<Boot>) {
        let is_back =
            left_in(members, node).is_some_and(|left| boot.is_none_or(|boot| left < boot));
        if is_back && self.own.is_some() && self.pairs.len() < PAIRS_MAX {
            (self.pairs.entry(node)).or_insert_with(|| PairState::new(node));
        }
    }

    /// Lets other members forward an offer. Which of them reach the node is not known, so each `turn` selects others.
    pub(super) fn offer_through_members(
        &mut self,
        now: Instant,
        members: &Membership,
        node: NodeId,
        turn: usize,
    ) {
        let Some(offer) = self.offer(now, node, false) else {
            return;
        };
        let relays = &offer.greeting.relays;
        let forwarders = relays
            .iter()
            .cycle()
            .skip(turn * FORWARDERS % relays.len().max(1));
        for forwarder in forwarders.take(FORWARDERS.min(relays.len())) {
            let message = PathMessage::Forward(node, offer.clone());
            self.send(*forwarder, PathVia::Gossip, message);
        }
        // In a cluster without NAT, this node has not called any relay yet.
        let unknown = members.alive().filter(|other| {
            let pair = self.pairs.get(other);
            !pair.is_some_and(PairState::was_called)
        });
        for other in self.ranked(node, unknown).into_iter().take(FORWARDERS) {
            self.check(now, members, other);
        }
    }

    pub(super) fn offer(&self, now: Instant, node: NodeId, is_reply: bool) -> Option<Box<Offer>> {
        let greeting = self.greeting(now, node)?;
        Some(Box::new(Offer { greeting, is_reply }))
    }

    pub(super) fn call_message(
        &self,
        now: Instant,
        node: NodeId,
        address: SocketAddr,
    ) -> Option<Vec<u8>> {
        Some(codec::encode(&CallMessage {
            greeting: self.greeting(now, node)?,
            address,
            known_addresses: self.known_addresses().take(SHARED_MAX).collect(),
        }))
    }

    fn greeting(&self, now: Instant, node: NodeId) -> Option<Greeting> {
        let mut relays = self.ranked(node, self.relays.keys().copied());
        relays.truncate(OFFERED_MAX);
        let pair = self.pairs.get(&node);
        Some(Greeting {
            card: SignedCard::new(self.own?, &*self.signer)?,
            is_behind_nat: self.is_behind_nat,
            called_at: self.called_at,
            needs_tunnel: pair.is_some_and(|pair| pair.needs_tunnel(now)),
            relays,
        })
    }

    /// Sorts other members in an order that both nodes of a pair compute alike (rendezvous hashing).
    fn ranked(&self, node: NodeId, others: impl Iterator<Item = NodeId>) -> Vec<NodeId> {
        let pair = self.own.map_or(0, |own| mix(own.node.0)) ^ mix(node.0);
        let mut others: Vec<NodeId> = others.filter(|other| *other != node).collect();
        others.sort_by_key(|other| mix(pair ^ other.0));
        others
    }
}
