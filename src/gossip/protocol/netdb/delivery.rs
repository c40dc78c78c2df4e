//! Records by which mechanism the entries of one network arrive, for benchmarks.

use std::collections::BTreeMap;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::{EntryChange, EntryChangeKind, LogId};
use crate::model::{Key, NetworkId, NodeId, TableName};

/// Limit of recorded entries. The mechanism of further ones is unknown.
const RECORDED_MAX: usize = 16_384;

/// The kind of message that made an entry visible on a node.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, Encode, Decode,
)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Delivery {
    /// A push of its owner.
    Direct,
    /// A push of another node.
    Forwarded,
    /// The response to a pull, which the node has sent after an announcement or a gap.
    Pulled,
    /// The response to a sync on a stream.
    AntiEntropy,
}

impl Delivery {
    /// Returns the value in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Forwarded => "forwarded",
            Self::Pulled => "pulled",
            Self::AntiEntropy => "anti-entropy",
        }
    }
}

/// The first delivery of each entry of a table.
#[derive(Debug)]
pub(super) struct DeliveryLog {
    network: NetworkId,
    table: TableName,
    deliveries: BTreeMap<Key, Delivery>,
    /// The last number that was requested from a node. Its response may arrive after the gap was left to anti-entropy.
    pulls: BTreeMap<(NodeId, LogId), u64>,
}

impl DeliveryLog {
    pub(super) fn new(network: NetworkId, table: TableName) -> Self {
        Self {
            network,
            table,
            deliveries: BTreeMap::new(),
            pulls: BTreeMap::new(),
        }
    }

    pub(super) fn network(&self) -> NetworkId {
        self.network
    }

    pub(super) fn deliveries(&self) -> &BTreeMap<Key, Delivery> {
        &self.deliveries
    }

    pub(super) fn record_pull(&mut self, to: NodeId, log: LogId, up_to: u64) {
        if log.network == self.network {
            self.pulls.insert((to, log), up_to);
        }
    }

    pub(super) fn pulled_up_to(&self, from: NodeId, log: LogId) -> Option<u64> {
        self.pulls.get(&(from, log)).copied()
    }

    /// Records the changes that one message has caused. `delivery` gets the owner of an entry.
    pub(super) fn record<'a>(
        &mut self,
        changes: impl Iterator<Item = &'a EntryChange>,
        delivery: impl Fn(NodeId) -> Delivery,
    ) {
        for change in changes {
            let is_recorded = change.network == self.network && change.table == self.table;
            if is_recorded
                && change.kind == EntryChangeKind::Created
                && self.deliveries.len() < RECORDED_MAX
            {
                let first = self.deliveries.entry(change.key.clone());
                first.or_insert_with(|| delivery(change.owner));
            }
        }
    }
}
