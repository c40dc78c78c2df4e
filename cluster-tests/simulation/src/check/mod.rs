//! The properties that each run must have, one file for each.

mod barriers;
mod bounded;
mod connected;
mod converged;
mod hidden;
mod history;
mod logs;
mod members;
mod mirrored;
mod nonces;
mod renewed;
mod resurrected;
mod synced;
mod visible;
mod well_formed;
mod written;

use std::{collections::BTreeMap, fmt};

use weft_core::{
    membership::MembershipEvent,
    model::{Instant, NetworkId, Value},
    netdb::{BarrierId, BarrierResult, SyncState, WriteId},
    node::Node,
    watch::WatchFilter,
};
use weft_sim::{EntryAddress, Observer, world::machine_of};

use super::clock;
pub use barriers::Barriers;
pub use bounded::{no_stale_state_is_stored, queues_are_short};
pub use connected::Connections;
pub use converged::converged;
pub use hidden::{hidden_within, is_hidden};
pub use history::Histories;
pub use logs::logs_are_valid;
pub use members::{members_agree, no_member_is_suspected};
pub use mirrored::{Mirror, mirrored};
pub use nonces::Nonces;
pub use renewed::Renewals;
pub use resurrected::no_entry_reappears;
pub use synced::SyncClaims;
pub use visible::only_live_owners_are_visible;
pub use well_formed::no_message_is_malformed;
pub use written::WriteHistory;

/// A violated property.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub struct Violation {
    /// The property.
    pub property: &'static str,
    /// The machine and the observed state.
    pub seen: String,
}

impl Violation {
    /// Returns an error with the observation, or `Ok` if there is none.
    fn fail_if_some(property: &'static str, seen: Option<&String>) -> Result<(), Self> {
        let violation = |seen: &String| Self {
            property,
            seen: seen.clone(),
        };
        seen.map_or(Ok(()), |seen| Err(violation(seen)))
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.property, self.seen)
    }
}

/// State of the checkers during a run. Events are also sent to `tracing`, to debug a run.
#[derive(Default, Debug)]
pub struct Checkers {
    mirrors: BTreeMap<usize, Mirror>,
    /// Nonces of all sent datagrams.
    pub nonces: Nonces,
    /// All writes of the owners.
    pub written: WriteHistory,
    /// All requested barriers.
    pub barriers: Barriers,
    /// Reports that a network is synced.
    pub claims: SyncClaims,
    /// Connection times of all pairs of nodes.
    pub connections: Connections,
    /// Nodes that were marked as down, and nodes that rejoined.
    pub renewals: Renewals,
    /// Recorded member transitions of every machine.
    pub histories: Histories,
}

impl Checkers {
    /// Returns the entries that a watcher without a filter has received on a machine.
    fn mirror(&self, at: usize) -> &Mirror {
        self.mirrors.get(&at).expect("every machine has started")
    }
}

impl Observer for Checkers {
    fn started(&mut self, at: usize, node: &Node) {
        tracing::info!(at, "started");
        self.histories.begin(at, node);
        self.mirrors.insert(at, Mirror::default());
    }

    fn crashed(&mut self, at: usize) {
        tracing::info!(at, "crashed");
        self.barriers.forget(at);
        self.claims.forget(at, None);
    }

    fn touched(&mut self, at: usize, now: Instant, node: &Node) {
        clock::set(now);
        self.histories.follow(at, now, node);
    }

    fn wrote(&mut self, at: usize, version: WriteId, wrote: (&EntryAddress, Option<&Value>)) {
        let (address, value) = wrote;
        tracing::info!(at, log = ?version.log, seq = version.seq, ?address, ?value, "wrote");
        self.written.note(version, address, value);
    }

    fn datagram_sent(&mut self, _from: usize, datagram: &[u8]) {
        self.nonces.note(datagram);
    }

    fn member(&mut self, at: usize, now: Instant, event: &MembershipEvent) {
        tracing::info!(at, ?event, "member");
        self.connections.note_event(at, now, event);
        self.renewals.note(at, event);
        if let MembershipEvent::Down(node) | MembershipEvent::Left(node) = event {
            self.barriers.forget_dead(at, machine_of(*node));
        }
    }

    fn changed(&mut self, at: usize, _now: Instant, node: &Node) {
        let mirror = self.mirrors.entry(at).or_default();
        if tracing::enabled!(tracing::Level::INFO) {
            let received =
                node.history()
                    .since(mirror.revision(), &WatchFilter::default(), usize::MAX);
            for revised in received.into_iter().flat_map(|received| received.changes) {
                tracing::info!(at, change = ?revised.change, "visible");
            }
        }
        mirror.follow(node);
    }

    fn synced(&mut self, at: usize, now: Instant, reached: (NetworkId, SyncState), node: &Node) {
        let (network, state) = reached;
        tracing::info!(at, %network, ?state, "sync");
        self.claims.note_state(at, node, now, network, state);
    }

    fn barrier(&mut self, at: usize, _now: Instant, ended: (BarrierId, &BarrierResult)) {
        tracing::info!(at, barrier = ?ended.0, applied = ?ended.1, "barrier ended");
        self.barriers.note_ended(at, ended.0, ended.1);
    }
}
