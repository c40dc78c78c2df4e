//! Errors of operations on tables and members.

use std::{error::Error, fmt};

use weft_protocol::{
    model::{LabelError, LimitError, Name, NetworkId, NodeId},
    netdb::WriteError,
};
use weft_transport::{PutError, Stopped};

/// Error of an operation. Its changes were undone, so the caller may retry.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    #[error("there is no network {0}; `weft network ls` shows the networks")]
    NoSuchNetwork(String),
    #[error("this node has not attached to network {0} yet: try again")]
    NotAttached(NetworkId),
    #[error("it belongs to node {owner}: run the command there")]
    NotOwner { owner: OwnerNode },
    #[error("the entry exists already and belongs to node {owner}")]
    EntryExists { owner: OwnerNode },
    #[error("the table has no entry with this key")]
    NoSuchEntry,
    #[error("table {0} is written by Weft or by the network's driver; choose another table")]
    ReservedTable(String),
    #[error(transparent)]
    Limit(#[from] LimitError),
    #[error(transparent)]
    Labels(#[from] LabelError),
    #[error(
        "the limit of tables or entries in this network is reached: delete some, then try again"
    )]
    Backpressure,
    /// A task has panicked; see the log.
    #[error("{0}")]
    Broken(&'static str),
    /// Another error, with a more exact text.
    #[error("{text}")]
    Named { text: String, error: Box<Self> },
    /// The error of a trait that a package above implements. That package gets it back unchanged.
    #[error(transparent)]
    Extension(Box<dyn Error + Send + Sync>),
    #[error("the node is stopping")]
    Stopped,
}

/// The node that owns an object. Only this node can change the object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OwnerNode {
    /// The node.
    pub node: NodeId,
    /// Its name, if known.
    pub name: Option<Name>,
}

impl From<NodeId> for OwnerNode {
    fn from(node: NodeId) -> Self {
        Self { node, name: None }
    }
}

impl fmt::Display for OwnerNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) => write!(f, "{name}"),
            None => write!(f, "{}", self.node),
        }
    }
}

impl From<Stopped> for AgentError {
    fn from(Stopped: Stopped) -> Self {
        Self::Stopped
    }
}

impl From<PutError> for AgentError {
    fn from(error: PutError) -> Self {
        match error {
            PutError::Write(error) => error.into(),
            PutError::Stopped(stopped) => stopped.into(),
        }
    }
}

impl From<WriteError> for AgentError {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::AlreadyExists { owner } => Self::EntryExists {
                owner: owner.into(),
            },
            WriteError::NotFound => Self::NoSuchEntry,
            WriteError::NotAttached(network) => Self::NotAttached(network),
            WriteError::NotOwner { owner } => Self::NotOwner {
                owner: owner.into(),
            },
            WriteError::Limit(limit) => Self::Limit(limit),
            WriteError::Backpressure => Self::Backpressure,
        }
    }
}
