//! The public address of a node behind NAT. It asks members outside for the source of its datagrams, as with STUN (RFC 8489).

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use super::{NatKind, PublicAddress, retry::RetryTimer};
use crate::model::{Instant, NodeId};

/// Two members show whether the port depends on the destination.
const SERVERS_MAX: usize = 2;
/// Interval of the queries. Probes notice a new address earlier.
const ASK_EVERY: Duration = Duration::from_mins(2);
/// Limits of the interval while no server answers.
const RETRY_MIN: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(20);
/// Time without an answer after which UDP counts as blocked.
const SILENT_AFTER: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct NatDiscovery {
    port: u16,
    servers: Vec<(NodeId, SocketAddr)>,
    observed: BTreeMap<NodeId, SocketAddr>,
    /// The server that has answered last.
    newest: Option<NodeId>,
    queries: RetryTimer,
}

impl NatDiscovery {
    pub(super) fn new(now: Instant, port: u16) -> Self {
        Self {
            port,
            servers: Vec::new(),
            observed: BTreeMap::new(),
            newest: None,
            queries: RetryTimer::new(now),
        }
    }

    pub(super) fn port(&self) -> u16 {
        self.port
    }

    /// Sets the members outside the NAT, the preferred ones first.
    pub(super) fn set_servers(&mut self, now: Instant, mut servers: Vec<(NodeId, SocketAddr)>) {
        servers.truncate(SERVERS_MAX);
        if servers != self.servers {
            self.observed
                .retain(|node, _| servers.iter().any(|(server, _)| server == node));
            self.servers = servers;
            self.queries.hurry(now);
        }
    }

    /// Makes the queries due now.
    pub(super) fn ask(&mut self, now: Instant) {
        self.queries.hurry(now);
    }

    /// Returns the servers to ask now.
    pub(super) fn poll_queries(&mut self, now: Instant) -> Vec<(NodeId, SocketAddr)> {
        if self.queries.poll(now, RETRY_MIN, RETRY_MAX) {
            return self.servers.clone();
        }
        Vec::new()
    }

    pub(super) fn poll_timeout(&self) -> Instant {
        self.queries.next()
    }

    /// Handles an answer. Returns whether the IP address has changed. The port may change because the mapping has expired.
    pub(super) fn handle_observed(
        &mut self,
        now: Instant,
        server: NodeId,
        observed: SocketAddr,
    ) -> bool {
        if self.servers.iter().all(|(node, _)| *node != server) {
            return false;
        }
        self.queries = RetryTimer::new(now + ASK_EVERY);
        self.newest = Some(server);
        let before = self.observed.insert(server, observed);
        before.is_some_and(|before| before.ip() != observed.ip())
    }

    pub(super) fn public_address(&self) -> Option<PublicAddress> {
        let newest = self.observed.get(&self.newest?)?;
        let nat = if self
            .observed
            .values()
            .any(|other| other.port() != newest.port())
        {
            NatKind::RandomPorts
        } else if newest.port() == self.port {
            NatKind::KeepsPorts
        } else if self.observed.len() > 1 {
            NatKind::OnePort
        } else {
            NatKind::ChangesPorts
        };
        let address = newest.ip();
        Some(PublicAddress { address, nat })
    }

    pub(super) fn is_silent(&self, now: Instant) -> bool {
        self.queries.waited(now) >= SILENT_AFTER
    }
}
