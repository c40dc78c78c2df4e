//! Connects the [paths](crate::paths) with membership and with the encryption of datagrams.

use std::{collections::BTreeSet, net::SocketAddr};

use bytes::Bytes;

use super::{DatagramError, Node, Transmit};
use crate::{
    model::{Instant, NodeId, Now},
    paths::WireguardRecord,
    paths::{
        BIND_PREFIX, PROBE_PREFIX, PathCall, PathCallResult, PathEvent, PathHistory, PathInput,
        PathMessage, PathPlan, PathSettings, PathVia, Paths,
    },
    wire::{
        codec,
        record::{Batch, RecordKind, records},
    },
};

/// A datagram to send from the port of a pair.
#[derive(Clone, PartialEq, Eq, Debug)]
#[doc(hidden)]
pub struct PortTransmit {
    /// The local port.
    pub port: u16,
    /// The hop limit, unless it is the usual one.
    pub hops: Option<u8>,
    /// The receiver and the datagram.
    pub transmit: Transmit,
}

#[doc(hidden)]
impl Node {
    /// Continues with what earlier runs have learnt about the pairs.
    pub fn restore_path_history(&mut self, history: &PathHistory) {
        self.paths.restore_history(history);
    }

    /// Lets this node use tunnels. `earlier` is what its previous run has left.
    pub fn enable_paths(&mut self, now: Now, settings: PathSettings, earlier: PathPlan) {
        (self.paths).enable(now.instant, &self.membership, settings, earlier);
        self.process_outputs(now);
    }

    /// Replaces the public keys that this node sends to the members with a tunnel.
    pub fn set_wireguard_keys(&mut self, now: Now, keys: WireguardRecord) {
        self.paths.set_keys(now.instant, &self.membership, keys);
        self.process_outputs(now);
    }

    /// Adds an address at which a member was reached, although it advertises another one.
    pub fn add_member_address(&mut self, now: Now, node: NodeId, address: SocketAddr) {
        self.inform_paths(now.instant, PathInput::Address(node, address));
        self.process_outputs(now);
    }

    /// Replaces the public addresses that a member lists.
    pub fn set_listed_addresses(&mut self, now: Now, node: NodeId, addresses: Vec<SocketAddr>) {
        (self.paths).set_listed(now.instant, &self.membership, node, addresses);
        self.process_outputs(now);
    }

    /// Handles a member whose connections to this node a firewall refuses.
    pub fn handle_firewall(&mut self, now: Now, node: NodeId) {
        (self.paths).handle_firewall(now.instant, &self.membership, node);
        self.process_outputs(now);
    }

    /// Finds a path to a member that does not reach this node.
    pub fn check_path(&mut self, now: Now, node: NodeId) {
        self.inform_paths(now.instant, PathInput::Check(node));
        self.process_outputs(now);
    }

    /// Handles a connection to a member that has failed outside this state machine.
    pub fn handle_unreachable(&mut self, now: Now, node: NodeId) {
        self.inform_paths(now.instant, PathInput::Failure(node));
        self.process_outputs(now);
    }

    /// As [`Self::receive_datagram`], with the source address.
    pub fn receive_datagram_from(
        &mut self,
        now: Now,
        source: SocketAddr,
        datagram: &[u8],
    ) -> Result<(), DatagramError> {
        if self.paths.is_enabled()
            && matches!(datagram.first(), Some(&(BIND_PREFIX | PROBE_PREFIX)))
        {
            return self.receive_path_datagram(now, None, source, datagram);
        }
        let opened = self.opener.open(datagram)?;
        self.udp_paths.record_datagram(now.instant, opened.from);
        self.handle_opened(now, &opened)?;
        self.inform_paths(now.instant, PathInput::Source(opened.from, source));
        self.process_path_events(now.instant);
        Ok(())
    }

    /// Handles a datagram from the port of a pair, or to such a local `port`. It is no sign of life for membership, because it does
    /// not take the path of gossip.
    pub fn receive_path_datagram(
        &mut self,
        now: Now,
        port: Option<u16>,
        source: SocketAddr,
        datagram: &[u8],
    ) -> Result<(), DatagramError> {
        let prefix = port.map_or(BIND_PREFIX, |_| PROBE_PREFIX);
        let Some(datagram) = datagram.strip_prefix(&[prefix]) else {
            // The kernel has no rule for this pair yet.
            return Ok(());
        };
        let opened = self.opener.open(datagram)?;
        let from = opened.from;
        if self.membership.is_removed(from) {
            self.stats.from_removed += 1;
            return Err(DatagramError::Removed { from });
        }
        // After a rollback, this may be the first datagram that shows the version of the member.
        self.versions
            .handle_sealed(from, opened.boot, opened.version);
        for record in records(&opened.payload) {
            let (kind, body) = record.map_err(|_truncated| DatagramError::Truncated { from })?;
            if kind == RecordKind::PATH {
                self.handle_path_record(now.instant, from, Some(source), port, body);
            }
        }
        self.process_outputs(now);
        Ok(())
    }

    /// Answers the [`PathCall`] of a member. `None` if the request is none, or if this node cannot use tunnels.
    pub fn answer_path_call(
        &mut self,
        now: Now,
        from: NodeId,
        source: SocketAddr,
        request: &[u8],
    ) -> Option<Vec<u8>> {
        let mut reply = None;
        self.inform_paths(
            now.instant,
            PathInput::Call {
                from,
                source,
                request,
                reply: &mut reply,
            },
        );
        self.process_outputs(now);
        reply
    }

    /// Handles the result of a [`PathCall`].
    pub fn handle_path_call_result(
        &mut self,
        now: Now,
        node: NodeId,
        address: SocketAddr,
        result: PathCallResult,
    ) {
        self.inform_paths(now.instant, PathInput::CallResult(node, address, result));
        self.process_outputs(now);
    }

    /// Handles a port of a [`PortTransmit`] that another program uses.
    pub fn handle_port_in_use(&mut self, now: Now, port: u16) {
        self.inform_paths(now.instant, PathInput::PortInUse(port));
        self.process_outputs(now);
    }

    /// Returns the next call.
    pub fn poll_path_call(&mut self) -> Option<PathCall> {
        self.paths.poll_call()
    }

    /// Returns the next datagram for the port of a pair.
    pub fn poll_port_transmit(&mut self) -> Option<PortTransmit> {
        self.encrypt_path_messages();
        self.port_transmits.pop_front()
    }

    /// Returns the paths for queries.
    pub fn paths(&self) -> &Paths {
        &self.paths
    }
}

impl Node {
    pub(super) fn inform_paths(&mut self, now: Instant, input: PathInput<'_>) {
        self.paths.handle(now, &self.membership, input);
    }

    pub(super) fn handle_path_record(
        &mut self,
        now: Instant,
        from: NodeId,
        source: Option<SocketAddr>,
        port: Option<u16>,
        body: &[u8],
    ) {
        match codec::decode::<PathMessage>(body) {
            Ok(message) => {
                self.inform_paths(
                    now,
                    PathInput::Message {
                        from,
                        source,
                        port,
                        message,
                    },
                );
            }
            Err(_newer) => self.stats.unknown_records += 1,
        }
    }

    /// Passes the doubts of the failure detector to the paths.
    pub(super) fn follow_membership(&mut self, now: Instant, unresponsive: &BTreeSet<NodeId>) {
        let pinger = self.membership.poll_indirect_pinger();
        self.inform_paths(now, PathInput::Unresponsive(unresponsive, pinger));
    }

    pub(super) fn process_path_events(&mut self, now: Instant) {
        while let Some(event) = self.paths.poll_event() {
            match event {
                PathEvent::Connected(node) => {
                    self.udp_paths.forget(node);
                    self.membership.contact(now, node);
                }
                PathEvent::Distant(node, is_distant) => {
                    self.membership.set_distant(node, is_distant);
                }
            }
        }
    }

    /// Encrypts each message in a datagram of its own.
    pub(super) fn encrypt_path_messages(&mut self) {
        while let Some((node, via, message)) = self.paths.poll_message() {
            let to = match via {
                PathVia::Gossip => self.datagram_address(node),
                PathVia::Address(to) | PathVia::Port(_, to, _) => Some(to),
            };
            let to = to.filter(|to| !self.paths.is_foreign(node, *to));
            let Some((to, datagram)) = to.zip(self.encrypt_path_message(node, &message)) else {
                continue;
            };
            self.paths.record_sent(datagram.len());
            self.stats.datagrams_sent += 1;
            self.stats.datagram_bytes_sent += datagram.len() as u64;
            let transmit = Transmit { to, datagram };
            if let PathVia::Port(port, _, hops) = via {
                self.port_transmits.push_back(PortTransmit {
                    port,
                    hops,
                    transmit,
                });
            } else {
                self.ready.push_back(transmit);
            }
        }
    }

    fn encrypt_path_message(&mut self, to: NodeId, message: &PathMessage) -> Option<Bytes> {
        let mut batch = Batch::new();
        if let Err(error) = batch.push(RecordKind::PATH, &codec::encode(message)) {
            self.oversized_records += 1;
            tracing::warn!(%error, "path message too large for a datagram, dropped");
            return None;
        }
        let version = self.versions.common_with(to);
        let datagram = self.sealer.seal_in(version, to, batch.as_bytes()).ok()?;
        Some(match message.prefix() {
            Some(prefix) => [&[prefix], &datagram[..]].concat().into(),
            None => datagram,
        })
    }

    /// Returns the address to which the datagrams for a member go.
    pub(super) fn datagram_address(&self, node: NodeId) -> Option<SocketAddr> {
        let tunnel = self.paths.datagram_address(node);
        tunnel.or_else(|| self.membership.address(node))
    }
}
