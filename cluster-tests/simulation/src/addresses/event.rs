//! The events of a run.

use weft_core::{
    allocator::{Proposal, Transfer, TransferReply, WantedAddress},
    model::{NetworkId, NodeId},
};

use super::log::Applied;

/// A scheduled event.
#[derive(Clone, Debug)]
pub(super) enum Event {
    Act(NodeId),
    Tick(NodeId),
    Receive {
        to: NodeId,
        owner: NodeId,
    },
    Arrive {
        from: NodeId,
        command: Proposal,
    },
    Commit,
    Answer {
        to: NodeId,
        life: u64,
        request: u128,
        applied: Applied,
    },
    Ask {
        node: NodeId,
        life: u64,
        network: NetworkId,
        request: u128,
    },
    /// A request of another node for an address.
    Transfer {
        to: NodeId,
        network: NetworkId,
        transfer: Transfer,
    },
    /// The answer of the node `from`.
    Reply {
        to: NodeId,
        network: NetworkId,
        from: NodeId,
        wanted: WantedAddress,
        reply: TransferReply,
    },
    /// The search for an address continues if this step was not answered.
    Overdue {
        node: NodeId,
        network: NetworkId,
        step: u64,
    },
    Stop(NodeId),
    Disturb,
}
