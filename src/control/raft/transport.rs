//! Interface for requests to other nodes: one request, one answer, with a timeout.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use crate::core::model::NodeId;

/// The receiver of a request on the other node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RaftService {
    /// Raft messages, answered by [`super::Raft::handle_raft`].
    Raft,
    /// Proposals, answered by [`super::Raft::handle_propose`].
    Propose,
}

/// Error of a request. It is temporary, or the node has failed.
///
/// After [`Self::Broken`] and [`Self::TimedOut`] the request may have been executed; after the other errors it was not.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    /// No address is known for the node.
    #[error("the address of node {0} is unknown")]
    NoAddress(NodeId),
    /// No connection to the node: the request was not sent.
    #[error("cannot reach node {node}: {reason}")]
    Unreachable {
        /// The node.
        node: NodeId,
        /// What went wrong.
        reason: String,
    },
    /// The connection failed after the request was sent, or the answer was invalid.
    #[error("the connection to node {node} failed: {reason}")]
    Broken {
        /// The node.
        node: NodeId,
        /// What went wrong.
        reason: String,
    },
    /// No answer within the timeout. The node may have received the request.
    #[error("node {0} did not answer in time")]
    TimedOut(NodeId),
    /// The node rejected the request.
    #[error("node {node} rejected the request: {reason}")]
    Refused {
        /// The node.
        node: NodeId,
        /// The reason that it gave.
        reason: String,
    },
}

/// Sends requests to other nodes over mutually authenticated connections.
pub trait RaftTransport: Send + Sync + 'static {
    /// Sends a request and returns the answer. Fails after `deadline`.
    fn call(
        &self,
        to: NodeId,
        service: RaftService,
        request: Bytes,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Bytes, TransportError>>;
}
