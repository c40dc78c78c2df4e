//! The reasons for a missing answer of a node.

use weft_agent::members::removed::REMOVED_ANSWER;
use weft_state::wire::codec::CodecError;
use weft_transport::streams::{CallRejection, StreamError};

/// Why a node has not given the expected answer. The text continues a sentence about the node.
#[derive(Debug, thiserror::Error)]
pub enum AskError {
    /// The failure detector considers the node down.
    #[error("it is down")]
    Down,
    /// The release of the node does not know the request.
    #[error("{0}")]
    TooOld(String),
    /// No answer has arrived in time. The node may have executed the request.
    #[error("{0}")]
    TimedOut(String),
    /// The call has failed for another reason.
    #[error(transparent)]
    Call(StreamError),
    /// The answer cannot be decoded.
    #[error(transparent)]
    Invalid(#[from] CodecError),
    /// The node could not execute the request.
    #[error("{0}")]
    Failed(String),
}

impl AskError {
    /// Returns whether the request or its answer may have been lost on the way.
    pub fn is_of_network(&self) -> bool {
        matches!(
            self,
            Self::TimedOut(_)
                | Self::Call(StreamError::Unreachable { .. } | StreamError::Lost { .. })
        )
    }
}

impl From<StreamError> for AskError {
    fn from(error: StreamError) -> Self {
        use StreamError::{Late, NotSent, Overdue, Refused};
        if matches!(error, NotSent { .. } | Late { .. } | Overdue { .. }) {
            Self::TimedOut(error.to_string())
        } else if matches!(&error, Refused(CallRejection(why)) if CodecError::matches_text(why)) {
            Self::TooOld(error.to_string())
        } else {
            Self::Call(error)
        }
    }
}

/// Returns whether a node rejected the request because this node was removed from the cluster.
pub fn is_removal_error(error: &StreamError) -> bool {
    matches!(error, StreamError::Refused(CallRejection(why)) if why == REMOVED_ANSWER)
}
