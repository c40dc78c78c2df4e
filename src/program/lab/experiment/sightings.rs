//! What the nodes of a simulated experiment have seen, and when.

use std::collections::BTreeMap;

use weft_core::{
    membership::{MemberStatus, MembershipEvent},
    model::{Instant, Key, NetworkId, NodeId},
    node::Node,
    watch::WatchFilter,
};
use weft_sim::Observer;

/// The network of all nodes.
pub(super) const NETWORK: NetworkId = NetworkId(1);

/// Records when each node first has an entry, and its changes of the members.
#[derive(Default)]
pub(super) struct FirstSightings {
    /// The revision up to which the history of each node was read.
    read: BTreeMap<usize, u64>,
    pub(super) entries: BTreeMap<(Key, usize), Instant>,
    /// The first time since the last `clear` that a node saw a member come up (`true`) or go down.
    pub(super) members: BTreeMap<(NodeId, bool, usize), Instant>,
    /// How often each member was marked as down, by all nodes together.
    pub(super) downs: BTreeMap<NodeId, u64>,
    /// A node that has crashed, and when any other one has first suspected it.
    pub(super) crashed: Option<(NodeId, Option<Instant>)>,
    /// The number of sent datagrams.
    pub(super) datagrams: u64,
}

impl Observer for FirstSightings {
    fn member(&mut self, at: usize, now: Instant, event: &MembershipEvent) {
        if let MembershipEvent::Up(node) | MembershipEvent::Down(node) = event {
            let is_up = matches!(event, MembershipEvent::Up(_));
            self.members.entry((*node, is_up, at)).or_insert(now);
            *self.downs.entry(*node).or_default() += u64::from(!is_up);
        }
    }

    fn touched(&mut self, _at: usize, now: Instant, node: &Node) {
        if let Some((crashed, suspected @ None)) = &mut self.crashed
            && let Some(member) = node.membership().member(*crashed)
            && member.state != MemberStatus::Alive
        {
            *suspected = Some(now);
        }
    }

    fn datagram_sent(&mut self, _from: usize, _datagram: &[u8]) {
        self.datagrams += 1;
    }

    fn changed(&mut self, at: usize, now: Instant, node: &Node) {
        let read = self
            .read
            .insert(at, node.history().revision())
            .unwrap_or_default();
        let filter = WatchFilter {
            network: Some(NETWORK),
            ..WatchFilter::default()
        };
        let keys = match node.history().since(read, &filter, usize::MAX) {
            Ok(batch) => {
                Vec::from_iter(batch.changes.into_iter().map(|revised| revised.change.key))
            }
            Err(_lagged) => node
                .list(&filter)
                .0
                .into_iter()
                .map(|entry| entry.key)
                .collect(),
        };
        for key in keys {
            self.entries.entry((key, at)).or_insert(now);
        }
    }
}
