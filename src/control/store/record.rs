//! Records in the data file.

use std::fmt;

use bincode::{Decode, Encode};

use crate::core::{
    model::{ClusterId, EndpointRecord, Name, NodeId, TableEntry},
    wire::keyring::CommittedKeyring,
};

/// The identity of a node that belongs to a cluster.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub struct NodeIdentity {
    /// Its id.
    pub node: NodeId,
    /// Its name.
    pub name: Name,
    /// Its cluster.
    pub cluster: ClusterId,
    /// Its certificate and private key, in the encoding of the caller. Never printed.
    pub credentials: Vec<u8>,
    /// The keys that encrypt datagrams.
    pub ring: CommittedKeyring,
}

impl fmt::Debug for NodeIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeIdentity")
            .field("node", &self.node)
            .field("name", &self.name)
            .field("cluster", &self.cluster)
            .finish_non_exhaustive()
    }
}

/// An endpoint of this node, with the table entries that exist as long as it does.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct StoredEndpoint {
    /// The endpoint.
    pub record: EndpointRecord,
    /// Whether it has joined its network. Only then are its entries published.
    pub joined: bool,
    /// The entries that its driver added; empty before the join.
    pub entries: Vec<TableEntry>,
}
