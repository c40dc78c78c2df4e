//! Signatures of nodes and of the cluster.

use std::{fmt::Debug, sync::Arc};

use aws_lc_rs::digest::{SHA256, digest};

use crate::model::NodeId;

/// The first half of a SHA-256 hash. Collisions are feasible only for an author who chooses both inputs.
pub type Hash = [u8; 16];

/// An ECDSA signature with P-256 and SHA-256, r then s (FIPS 186-5): 64 bytes, verified in about 40 µs.
pub type Signature = [u8; 64];

/// The signature of [`EmptySigner`]. It is not transmitted.
pub(crate) const EMPTY_SIGNATURE: Signature = [0; 64];

/// The public key of a node: an uncompressed point of P-256 (SEC 1, 2.3.3).
pub type PublicKey = Arc<[u8]>;

/// Returns the hash of some bytes.
pub fn hash(bytes: &[u8]) -> Hash {
    let digest = digest(&SHA256, bytes);
    *digest
        .as_ref()
        .first_chunk()
        .expect("a SHA-256 hash is longer")
}

/// Creates this node's signatures and verifies those of other nodes.
pub trait Signer: Debug + Send + Sync {
    /// Returns the certificate that proves this node's public key to others; `None` if they know the key already.
    fn identity(&self) -> Option<Arc<[u8]>>;

    /// Signs as this node or as the [cluster](NodeId::CLUSTER). Returns `None` if this node may not.
    fn sign(&self, signer: NodeId, message: &[u8]) -> Option<Signature>;

    /// Returns the public key of a node if `identity` is its valid [identity](Self::identity).
    fn key_of(&self, node: NodeId, identity: Option<&[u8]>) -> Option<PublicKey>;

    /// Verifies a signature of the node with this key, or of the cluster.
    fn has_signed(&self, by: (NodeId, &PublicKey), message: &[u8], signature: &Signature) -> bool;
}

/// Accepts every signer, for benchmarks and tests with correct nodes. Its signatures have the size of real ones but
/// are only checksums.
#[derive(Clone, Copy, Debug)]
pub struct Unsigned;

impl Signer for Unsigned {
    fn identity(&self) -> Option<Arc<[u8]>> {
        None
    }

    fn sign(&self, _: NodeId, message: &[u8]) -> Option<Signature> {
        let mut signature = [0; 64];
        signature[..16].copy_from_slice(&hash(message));
        Some(signature)
    }

    fn key_of(&self, _: NodeId, _: Option<&[u8]>) -> Option<PublicKey> {
        Some(Arc::default())
    }

    fn has_signed(&self, by: (NodeId, &PublicKey), message: &[u8], signature: &Signature) -> bool {
        self.sign(by.0, message).as_ref() == Some(signature)
    }
}

/// The signer of a cluster with a shared secret. Each member could sign as any other one there, so its signatures are empty.
///
/// It signs only for its own node and for the cluster. Otherwise a node would vouch for a log of another owner of which it has
/// only a part.
#[derive(Clone, Copy, Debug)]
#[doc(hidden)]
pub struct EmptySigner(NodeId);

impl EmptySigner {
    pub fn new(node: NodeId) -> Self {
        Self(node)
    }
}

impl Signer for EmptySigner {
    fn identity(&self) -> Option<Arc<[u8]>> {
        None
    }

    fn sign(&self, signer: NodeId, _: &[u8]) -> Option<Signature> {
        [self.0, NodeId::CLUSTER]
            .contains(&signer)
            .then_some(EMPTY_SIGNATURE)
    }

    fn key_of(&self, node: NodeId, identity: Option<&[u8]>) -> Option<PublicKey> {
        Unsigned.key_of(node, identity)
    }

    fn has_signed(&self, _: (NodeId, &PublicKey), _: &[u8], signature: &Signature) -> bool {
        *signature == EMPTY_SIGNATURE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_signer_signs_only_for_its_own_node_and_the_cluster() {
        let own = EmptySigner::new(NodeId(1));
        let other = EmptySigner::new(NodeId(2));
        let by = (NodeId(1), &other.key_of(NodeId(1), None).unwrap());

        let signature = own.sign(NodeId(1), b"head").unwrap();

        assert!(other.has_signed(by, b"head", &signature));
        assert_eq!(own.sign(NodeId(2), b"head"), None);
        assert!(own.sign(NodeId::CLUSTER, b"head").is_some());
    }
}
