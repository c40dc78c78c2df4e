//! The last replies, so that a proposal that is repeated after a lost answer is applied only once.

use std::collections::{BTreeMap, VecDeque};

use bincode::{Decode, Encode};

use super::{ActionResult, Allocator, AllocatorError};
use crate::{
    model::{BlockRecord, NetworkId, NodeId},
    tables::BLOCKS,
    wire::keyring::KeyId,
};

/// Number of stored replies; the oldest is removed first. A proposer gives up long before that many other requests were
/// answered.
pub const REPLIES_MAX: usize = 1_024;

/// A stored reply. It contains ids instead of records that are in the state, because a network's record may be large.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub(super) enum StoredReply {
    Done,
    Network(NetworkId),
    Block(BlockRecord),
    Refused(AllocatorError),
    Leased(BlockRecord, u64),
    Leases(NetworkId, NodeId),
    Key(KeyId),
}

/// The last [`REPLIES_MAX`] replies.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct StoredReplies {
    by_request: BTreeMap<u128, StoredReply>,
    order: VecDeque<u128>,
}

impl StoredReplies {
    pub(super) fn get(&self, request: u128) -> Option<&StoredReply> {
        self.by_request.get(&request)
    }

    pub(super) fn keep(&mut self, request: u128, reply: &Result<ActionResult, AllocatorError>) {
        let reply = match reply {
            Ok(ActionResult::Done) => StoredReply::Done,
            Ok(ActionResult::Network(record)) => StoredReply::Network(record.id),
            Ok(ActionResult::Block(record)) => StoredReply::Block(record.clone()),
            Ok(ActionResult::Leased(record, lease)) => StoredReply::Leased(record.clone(), *lease),
            Ok(ActionResult::Leases { network, node, .. }) => StoredReply::Leases(*network, *node),
            Ok(ActionResult::Key(id)) => StoredReply::Key(*id),
            Err(refused) => StoredReply::Refused(refused.clone()),
        };
        self.restore(request, reply);
    }

    pub(super) fn restore(&mut self, request: u128, reply: StoredReply) {
        if self.by_request.insert(request, reply).is_none() {
            self.order.push_back(request);
        }
        while self.order.len() > REPLIES_MAX {
            if let Some(oldest) = self.order.pop_front() {
                self.by_request.remove(&oldest);
            }
        }
    }

    /// Returns the replies, the oldest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u128, &StoredReply)> {
        let with_reply = |request: &u128| Some((*request, self.by_request.get(request)?));
        self.order.iter().filter_map(with_reply)
    }
}

impl Allocator {
    /// Returns the stored reply. If the network was removed in the meantime, the reply is an error.
    pub(super) fn repeat_reply(&self, reply: StoredReply) -> Result<ActionResult, AllocatorError> {
        match reply {
            StoredReply::Done => Ok(ActionResult::Done),
            StoredReply::Network(id) => {
                let record = self.networks.get(id).cloned();
                record.map(ActionResult::Network)
            }
            StoredReply::Block(record) => Ok(ActionResult::Block(record)),
            StoredReply::Key(id) => Ok(ActionResult::Key(id)),
            StoredReply::Refused(refused) => Err(refused),
            StoredReply::Leased(record, lease) => Ok(ActionResult::Leased(record, lease)),
            StoredReply::Leases(network, node) => {
                let number = |key| self.log.number(BLOCKS.name(), key);
                Ok(self.leases.leases(number, network, node))
            }
        }
    }
}
