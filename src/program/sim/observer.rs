//! Callbacks for tests and measurements.

use weft_core::{
    membership::MembershipEvent,
    model::{Instant, Key, NetworkId, TableName, Value},
    netdb::{BarrierId, BarrierResult, SyncState, WriteId},
    node::Node,
};

/// Address of an entry: network, table and key.
pub type EntryAddress = (NetworkId, TableName, Key);

/// Receives the events of a simulation. The default methods ignore them.
pub trait Observer {
    /// A program has started. This is called before its first output.
    fn started(&mut self, at: usize, node: &Node) {
        let _ = (at, node);
    }

    /// A program has stopped.
    fn crashed(&mut self, at: usize) {
        let _ = at;
    }

    /// A program has handled an input: a datagram, a request, a timeout or a write.
    fn touched(&mut self, at: usize, now: Instant, node: &Node) {
        let _ = (at, now, node);
    }

    /// A program has written or deleted an entry that it owns, or has written it again after a start.
    fn wrote(&mut self, at: usize, version: WriteId, wrote: (&EntryAddress, Option<&Value>)) {
        let _ = (at, version, wrote);
    }

    /// A machine has sent a datagram. It may still be lost.
    fn datagram_sent(&mut self, from: usize, datagram: &[u8]) {
        let _ = (from, datagram);
    }

    /// The members as seen by a machine have changed.
    fn member(&mut self, at: usize, now: Instant, event: &MembershipEvent) {
        let _ = (at, now, event);
    }

    /// The visible entries of a machine have changed. The changes are in the history of its node.
    fn changed(&mut self, at: usize, now: Instant, node: &Node) {
        let _ = (at, now, node);
    }

    /// A network has reached a new sync state on a machine.
    fn synced(&mut self, at: usize, now: Instant, reached: (NetworkId, SyncState), node: &Node) {
        let _ = (at, now, reached, node);
    }

    /// A barrier of a machine's program was reached or timed out.
    fn barrier(&mut self, at: usize, now: Instant, ended: (BarrierId, &BarrierResult)) {
        let _ = (at, now, ended);
    }
}

/// Observer that ignores all events.
#[derive(Clone, Copy, Default, Debug)]
pub struct NoObserver;

impl Observer for NoObserver {}
