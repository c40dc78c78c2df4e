//! Anti-entropy: finds and fetches the log entries that were lost or written before this node attached.
//!
//! Members compare the root hashes of shared networks in digests (`digest.rs`). Lasting differences (`differences.rs`)
//! are fetched on streams (`client.rs`, `server.rs`). After an attachment the complete network is fetched (`initial.rs`). Small gaps in a log
//! are pulled by datagram (`gaps.rs`). If all this fails, `lag.rs` notices it. While many nodes start, `start_burst.rs` decides
//! which nodes sync with each other.

mod client;
mod differences;
mod digest;
mod gaps;
mod initial;
mod lag;
mod pages;
mod server;
pub(super) mod start_burst;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

#[cfg(test)]
pub(super) use self::client::SyncStep;
use self::{
    client::SyncClient, differences::Differences, digest::DigestRounds, initial::InitialSync,
    lag::LagDetector, start_burst::StartBurst,
};
pub use self::{
    client::{CallId, STREAM_RETRIED_AFTER, StreamCall},
    initial::ACCEPT_UNSYNCED_AFTER,
    lag::{ReplicaLag, SyncFailure},
};
pub(super) use self::{gaps::Gaps, server::answer};
use super::{
    NetDbConfig, RejectReason, SyncState,
    gossip::Gossip,
    logs::{LogStore, PendingLogs, Ring},
    message::LogId,
};
use crate::model::{Instant, NetworkId, Now};

/// How often an exchange of datagrams waits for a processor if both nodes are overloaded.
pub(super) const DELAYS_PER_RESPONSE: u32 = 3;

/// Returns how long it may take until all nodes of a large ring have handled a push, or a member has sent all their logs.
fn time_for_all(ring: &Ring) -> Duration {
    Duration::from_millis(ring.len().min(250) as u64)
}

/// The parts of the database that anti-entropy reads and changes.
#[derive(Debug)]
pub(crate) struct SyncContext<'a> {
    pub(crate) store: &'a mut LogStore,
    pub(crate) pending: &'a mut PendingLogs,
    pub(crate) gossip: &'a mut Gossip,
}

/// Compares the networks of this node with those of other members, and fetches what is missing.
#[derive(Debug)]
pub(crate) struct AntiEntropy {
    config: Arc<NetDbConfig>,
    states: BTreeMap<NetworkId, SyncState>,
    /// State changes that have not been polled yet.
    changed: VecDeque<(NetworkId, SyncState)>,
    initial: BTreeMap<NetworkId, InitialSync>,
    /// The networks that were synced with a peer at least once.
    compared: BTreeSet<NetworkId>,
    /// Whether the node still searches its seeds for a synced member.
    is_searching: bool,
    client: SyncClient,
    differences: Differences,
    pub(super) lag: LagDetector,
    pub(super) burst: StartBurst,
    rounds: DigestRounds,
    next_digest: Instant,
}

impl AntiEntropy {
    pub(crate) fn new(config: Arc<NetDbConfig>, now: Instant) -> Self {
        Self {
            states: BTreeMap::new(),
            changed: VecDeque::new(),
            initial: BTreeMap::new(),
            compared: BTreeSet::new(),
            is_searching: false,
            client: SyncClient::default(),
            differences: Differences::default(),
            lag: LagDetector::default(),
            burst: StartBurst::default(),
            rounds: DigestRounds::default(),
            next_digest: now + config.digest_every,
            config,
        }
    }

    /// Returns the sync state of each network that this node carries.
    pub(crate) fn states(&self) -> impl Iterator<Item = (NetworkId, SyncState)> {
        self.states
            .iter()
            .map(|(network, state)| (*network, *state))
    }

    pub(crate) fn is_synced(&self, network: NetworkId) -> bool {
        self.states.get(&network) == Some(&SyncState::Synced)
    }

    pub(crate) fn is_searching(&self) -> bool {
        self.is_searching
    }

    pub(crate) fn is_compared(&self, network: NetworkId) -> bool {
        self.compared.contains(&network)
    }

    /// Returns the next network whose state has changed, and its new state.
    pub(crate) fn poll_changed(&mut self) -> Option<(NetworkId, SyncState)> {
        self.changed.pop_front()
    }

    pub(crate) fn set_state(&mut self, network: NetworkId, state: SyncState) {
        if state == SyncState::Synced {
            self.initial.remove(&network);
        }
        let Some(known) = self.states.get_mut(&network) else {
            return;
        };
        if *known != state {
            *known = state;
            self.changed.push_back((network, state));
        }
    }

    /// Ends all syncs of a network from which this node has detached.
    pub(crate) fn forget_network(&mut self, network: NetworkId) {
        self.states.remove(&network);
        self.compared.remove(&network);
        self.initial.remove(&network);
        self.client.forget_network(network);
        self.differences.forget(network);
    }

    /// Returns the number of sync requests so far, and of their bytes.
    pub(crate) fn counts(&self) -> (u64, u64) {
        (self.client.count, self.client.bytes)
    }

    pub(crate) fn client(&mut self) -> &mut SyncClient {
        &mut self.client
    }

    /// Returns when [`Self::handle_timeout`] must be called next.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        [
            Some(self.next_digest),
            self.hedge_at(),
            self.burst.poll_timeout(),
            self.differences.poll_timeout(),
            self.client.poll_timeout(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Cancels requests that timed out, starts the next ones, and sends digests that are due.
    pub(crate) fn handle_timeout(&mut self, parts: &mut SyncContext<'_>, now: Now) {
        self.schedule_lasting_differences(parts, now.instant);
        self.retry_syncs(parts, now.instant);
        if self.next_digest <= now.instant {
            self.run_digest_round(parts, now, None);
        }
        self.hedge(parts, now.instant);
        self.run_burst_round(parts, now.instant);
    }
}
