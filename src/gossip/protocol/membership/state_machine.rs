//! The membership state machine. Inputs are records and deadlines; outputs are records, events and the next deadline.
//!
//! This file decodes records and drops their duplicates; `swim` runs the protocol.

use std::{collections::BTreeSet, net::SocketAddr};

use super::{
    ClusterSizeTuning, Identity, MemberHealth, MemberHistory, MemberUpdate, MembershipConfig,
    MembershipError, MembershipEvent, MembershipStats, OutgoingRecord, PacketError, SwimMember,
    duplicates::DuplicateFilter,
    packet::{self, PREAMBLE_LEN, Packet},
    swim::Swim,
};
use crate::{
    model::{Instant, Mutation, NodeId},
    wire::record::BODY_MAX,
};

/// Number of acks in a row with a different hash before the member list is requested. While an update spreads, hashes
/// differ for a moment.
const REPAIR_AFTER_ACKS: u32 = 2;
/// Limit of the members that are gone in a list, in a cluster with a shared secret. The most recent ones are sent.
const DEPARTED_LISTED_MAX: usize = 64;

/// The members of the cluster, as this node sees them.
///
/// After each `handle_*`, `apply` or `leave`, call the `poll_*` methods until they return `None`. Events are never dropped, so
/// their queue grows by what one call adds.
pub struct Membership {
    pub(super) swim: Swim,
    duplicates: DuplicateFilter,
    copies_dropped: u64,
    /// Number of acks in a row whose hash of members differs from ours.
    differences: u32,
    scratch: Vec<u8>,
}

impl Membership {
    /// Creates the state machine of a node that knows no other member. The same seed and inputs give the same
    /// outputs.
    pub fn new(config: MembershipConfig, identity: Identity, seed: u64, now: Instant) -> Self {
        let identity = Identity {
            // The IPv6 flow label and scope id are not transmitted.
            addr: SocketAddr::new(identity.addr.ip(), identity.addr.port()),
            ..identity
        };
        Self {
            duplicates: DuplicateFilter::new(config.copy_gap.end * 3),
            swim: Swim::new(config, identity, seed, now),
            copies_dropped: 0,
            differences: 0,
            scratch: Vec::with_capacity(PREAMBLE_LEN + BODY_MAX),
        }
    }

    /// Handles a SWIM packet. `from` is its authenticated sender.
    pub fn handle_datagram(
        &mut self,
        now: Instant,
        from: NodeId,
        body: &[u8],
    ) -> Result<(), MembershipError> {
        if self.swim.notify_left(now, from) {
            return Ok(());
        }
        let (is_ping, is_ack) = (packet::is_ping(body), packet::is_ack(body));
        let is_duplicate = self.duplicates.is_duplicate(now, from, body);
        if is_duplicate && !is_ping && !is_ack {
            self.copies_dropped += 1;
            return Ok(());
        }
        let (body, hash) = packet::split_hash(body)?;
        let packet = self.read_packet(from, body)?;
        if is_duplicate && is_ack {
            self.copies_dropped += 1;
            self.swim.handle_repeated_ack(&packet);
            return Ok(());
        }
        let is_accepted = self.swim.handle_packet(now, packet, &mut self.scratch)?;
        if is_accepted && let Some(hash) = hash {
            self.compare_hash(now, from, hash);
        }
        Ok(())
    }

    /// Handles pushed updates. `from` is their authenticated sender. Updates that are new to this node are forwarded.
    pub fn handle_update(
        &mut self,
        now: Instant,
        from: NodeId,
        body: &[u8],
    ) -> Result<(), MembershipError> {
        if self.swim.notify_left(now, from) {
            return Ok(());
        }
        if self.duplicates.is_duplicate(now, from, body) {
            self.copies_dropped += 1;
            return Ok(());
        }
        let updates = packet::read_members(body)?;
        self.swim.handle_updates(now, from, updates);
        Ok(())
    }

    /// Handles the answer to a stream ping. TLS has authenticated the member.
    ///
    /// An answer before the end of the probe period counts as the ack. A late or missing answer has no effect, so a crash is
    /// detected as fast as without stream pings.
    pub fn handle_stream_pong(&mut self, now: Instant, member: MemberUpdate) {
        self.swim.handle_stream_pong(now, member);
    }

    /// Records that an authenticated datagram of any type arrived from `node`.
    pub fn record_datagram(&mut self, now: Instant, node: NodeId) {
        self.swim.record_datagram(now, node);
    }

    /// Applies a member list from a stream or from disk. Its entries are not forwarded. If no node has answered yet,
    /// this node then announces itself to the members.
    pub fn apply(&mut self, now: Instant, members: Vec<MemberUpdate>) {
        self.swim.apply_list(now, members);
    }

    /// Applies the member list of a node that may belong to another group of the cluster.
    pub(crate) fn merge(&mut self, now: Instant, from: NodeId, members: Vec<MemberUpdate>) {
        self.swim.merge_list(now, from, members);
    }

    /// Hides the members that have been gone for long, and accepts leaves without a confirmation.
    pub(crate) fn use_shared_secret(&mut self) {
        self.swim.use_shared_secret();
    }

    pub(crate) fn keep_listed(&mut self, member: NodeId, is_kept: bool) {
        self.swim.keep_listed(member, is_kept);
    }

    pub(crate) fn has_shared_secret(&self) -> bool {
        self.swim.members().has_shared_secret()
    }

    /// Returns the next member that is no longer listed, in a cluster with a shared secret.
    pub(crate) fn poll_forgotten(&mut self) -> Option<NodeId> {
        self.swim.poll_forgotten()
    }

    /// Removes a node from the cluster for good. Later claims that it is alive are ignored.
    pub fn remove(&mut self, now: Instant, node: NodeId) {
        self.swim.remove(now, node);
    }

    /// Leaves the cluster and notifies all live members. After that, this node stops probing and ignores updates. A
    /// node that still sends to it is notified again.
    pub fn leave(&mut self, now: Instant) {
        self.swim.leave(now);
    }

    /// Returns the next deadline for [`handle_timeout`](Self::handle_timeout).
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.swim.poll_timeout()
    }

    /// Performs all actions that are due.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.swim.handle_timeout(now);
    }

    /// Returns the next record to send.
    pub fn poll_transmit(&mut self) -> Option<OutgoingRecord> {
        self.swim.poll_transmit()
    }

    /// Returns the next event.
    pub fn poll_event(&mut self) -> Option<MembershipEvent> {
        self.swim.poll_event()
    }

    /// Returns the target of a probe that has just started, once. It is a random member.
    pub fn poll_probe_target(&mut self) -> Option<NodeId> {
        self.swim.poll_probe_target()
    }

    /// Returns the next member to ask on a stream. Its answer is its own [`as_member`](Self::as_member).
    ///
    /// Like the TCP ping of memberlist, this distinguishes a node that is down from a network that drops UDP. It runs in parallel
    /// with the indirect probes.
    pub fn poll_stream_ping(&mut self) -> Option<NodeId> {
        self.swim.poll_stream_ping()
    }

    /// Returns the last member that has needed others to probe this node, once.
    pub(crate) fn poll_indirect_pinger(&mut self) -> Option<NodeId> {
        self.swim.poll_indirect_pinger()
    }

    /// Announces this node to a member that has just become reachable.
    pub(crate) fn contact(&mut self, now: Instant, node: NodeId) {
        self.swim.contact(now, node);
    }

    /// Sends a member the state of this node, because it needs that before gossip brings it.
    pub(crate) fn introduce(&mut self, node: NodeId) {
        self.swim.introduce(node);
    }

    /// Returns whether the sender of the last ack has seen the same live members.
    pub(crate) fn is_agreed(&self) -> bool {
        self.swim.is_agreed()
    }

    /// Sets whether a member has as long to refute a suspicion as with the profile `wan`.
    pub(crate) fn set_distant(&mut self, node: NodeId, is_distant: bool) {
        self.swim.set_distant(node, is_distant);
    }

    /// Keeps all deadlines, however slow this node or a member is.
    pub(crate) fn ignore_overload(&mut self) {
        self.swim.ignore_overload();
    }

    /// Returns the settings.
    pub fn config(&self) -> &MembershipConfig {
        self.swim.config()
    }

    /// Returns the settings for the current size of the cluster.
    pub fn size_tuning(&self) -> ClusterSizeTuning {
        self.swim.size_tuning()
    }

    /// Returns this node's own state, as other nodes should see it.
    pub fn as_member(&self) -> MemberUpdate {
        self.swim.as_member()
    }

    /// Returns the state of all members, this node included, for streams and for the data file.
    pub fn list(&self) -> Vec<MemberUpdate> {
        let others = self.members().map(SwimMember::to_update);
        others.chain([self.as_member()]).collect()
    }

    /// Returns the list for a node that has requested it. That node needs its own state even if it is hidden.
    pub(crate) fn list_for(&self, requester: NodeId) -> Vec<MemberUpdate> {
        let table = self.swim.members();
        if !table.has_shared_secret() {
            return self.list();
        }
        let mut others = table.departed_since(Instant::default(), DEPARTED_LISTED_MAX);
        others.extend(table.alive().map(SwimMember::to_update));
        others.retain(|member| member.identity.node != requester);
        others.extend(table.member(requester).map(SwimMember::to_update));
        others.push(self.as_member());
        others
    }

    /// Returns all other members, including those that are down or have left.
    pub fn members(&self) -> impl Iterator<Item = &SwimMember> {
        self.swim.members().listed_rows().map(|row| &row.member)
    }

    /// Returns another member, even if it is down or has left.
    pub fn member(&self, node: NodeId) -> Option<&SwimMember> {
        self.swim.members().member(node)
    }

    /// Returns the other members that count as alive.
    pub fn alive(&self) -> impl Iterator<Item = NodeId> {
        self.swim
            .members()
            .alive()
            .map(|member| member.identity.node)
    }

    /// Returns whether a node counts as alive. This node does until it leaves.
    pub fn is_alive(&self, node: NodeId) -> bool {
        let own = self.as_member();
        if node == own.identity.node {
            return own.state.is_alive();
        }
        self.member(node)
            .is_some_and(|member| member.state.is_alive())
    }

    /// Returns whether a member was marked down while this node may have been partitioned, so that it may be alive.
    pub fn is_unconfirmed(&self, node: NodeId) -> bool {
        self.swim.members().is_unconfirmed(node)
    }

    /// Returns whether a node was [removed](Self::remove).
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.swim.members().is_removed(node)
    }

    /// Returns the address of a known node.
    pub fn address(&self, node: NodeId) -> Option<SocketAddr> {
        self.swim.address(node)
    }

    /// Returns the address for a stream to a member: the claimed new address while a claim is being verified,
    /// otherwise the known one.
    pub fn stream_address(&self, node: NodeId) -> Option<SocketAddr> {
        self.swim.stream_address(node)
    }

    /// Returns the suspects and the neighbours that do not answer. Records sent to them may be lost.
    pub fn unresponsive(&self) -> BTreeSet<NodeId> {
        self.swim.unresponsive()
    }

    /// Returns whether datagrams to this node are lost, judged by repeated pings and their acks.
    pub fn is_lossy(&self) -> bool {
        self.swim.is_lossy()
    }

    /// Returns the factor by which the overload of this node slows its failure detection down; 1 without overload.
    pub fn slowdown(&self) -> u32 {
        self.swim.slowdown()
    }

    /// Returns the probe statistics of a member.
    pub fn health(&self, node: NodeId) -> MemberHealth {
        self.swim.health(node)
    }

    /// Returns the state changes of all members.
    pub fn history(&self) -> MemberHistory<'_> {
        self.swim.history()
    }

    /// Returns the counters.
    pub fn stats(&self) -> MembershipStats {
        MembershipStats {
            copies_dropped: self.copies_dropped,
            ..self.swim.stats()
        }
    }

    /// Decodes a packet. Its bytes and preamble are left in `scratch`, from which foca reads them.
    fn read_packet(&mut self, from: NodeId, body: &[u8]) -> Result<Packet, PacketError> {
        if body.len() > BODY_MAX {
            return Err(PacketError::Trailing(body.len() - BODY_MAX));
        }
        let own = self.as_member().identity;
        self.scratch.clear();
        packet::write_preamble(&mut self.scratch, from, own);
        self.scratch.extend_from_slice(body);
        let packet = Packet::read(&self.scratch)?;
        let about_us = packet
            .third_party()
            .is_some_and(|third| third.node == own.node);
        if from == own.node || about_us {
            return Err(PacketError::Circular);
        }
        Ok(packet)
    }

    /// Compares our member hash with that of a node that has answered. If they stay different, requests its member
    /// list: SWIM updates are gossiped a limited number of times, so this node may have missed one.
    fn compare_hash(&mut self, now: Instant, from: NodeId, hash: u32) {
        if self.swim.compare_hash(hash) || self.config().mutated.has(Mutation::SkipListRepair) {
            self.differences = 0;
            return;
        }
        self.differences += 1;
        let from = self.member(from).map(|member| member.identity);
        if let Some(from) = from.filter(|_| self.differences >= REPAIR_AFTER_ACKS) {
            self.differences = 0;
            self.swim.repair_from(now, from);
        }
    }
}
