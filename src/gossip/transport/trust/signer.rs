//! Signatures in the network database. A node signs its own log with its own key. A voter also signs the cluster's log,
//! with the key of the certificate authority (CA).
//!
//! The signer is identified by its certificate, as on streams. The validity period is not checked, because a log is
//! used longer than the certificate that signed it.

use std::{
    fmt,
    sync::{
        Arc, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use aws_lc_rs::{
    rand::SystemRandom,
    signature::{
        ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, UnparsedPublicKey,
    },
};
use tracing_mutex::stdsync::RwLock;
use x509_parser::parse_x509_certificate;

use super::{Ca, CertifiedName, Credentials, PrivateKey, TrustError, ca::has_signed};
use crate::core::{
    model::NodeId,
    wire::signature::{PublicKey, Signature, Signer},
};

static CHECKS: AtomicU64 = AtomicU64::new(0);

/// Returns how many signatures of log heads, and of the certificates in logs, this process has verified.
pub fn signature_checks() -> u64 {
    CHECKS.load(Ordering::Relaxed)
}

/// Signs for one node with its current credentials.
pub struct NodeSigner {
    keys: RwLock<Arc<SigningKeys>>,
}

#[derive(Clone)]
struct SigningKeys {
    ours: Arc<EcdsaKeyPair>,
    certificate: Arc<[u8]>,
    name: CertifiedName,
    /// The certificates of the trusted CAs.
    trusted: Vec<Vec<u8>>,
    /// The CA's certificate and key. Only voters have them.
    authority: Option<(Vec<u8>, Arc<EcdsaKeyPair>)>,
}

impl NodeSigner {
    /// Creates the signer of a node.
    pub fn new(credentials: &Credentials) -> Result<Self, TrustError> {
        Ok(Self {
            keys: RwLock::new(Arc::new(SigningKeys::of(credentials, None)?)),
        })
    }

    /// Uses other credentials and trusted CAs from now on.
    pub fn replace(&self, credentials: &Credentials) -> Result<(), TrustError> {
        let authority = self.keys().authority.clone();
        self.set(SigningKeys::of(credentials, authority)?);
        Ok(())
    }

    /// Sets the CA that signs the cluster's log, or `None` if this node is not a voter.
    pub fn hold_authority(&self, authority: Option<&Ca>) -> Result<(), TrustError> {
        let keys = self.keys();
        let stored = keys.authority.as_ref().map(|(cert_der, _)| cert_der);
        if stored == authority.map(|authority| &authority.cert_der) {
            return Ok(());
        }
        let authority = authority.map(|ca| Ok((ca.cert_der.clone(), key_pair(&ca.key_der)?)));
        self.set(SigningKeys {
            authority: authority.transpose()?,
            ..(*keys).clone()
        });
        Ok(())
    }

    /// No code panics while it holds this lock, so a poisoned lock is valid.
    fn keys(&self) -> Arc<SigningKeys> {
        let keys = self.keys.read().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(&keys)
    }

    fn set(&self, keys: SigningKeys) {
        *self.keys.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(keys);
    }
}

impl SigningKeys {
    fn of(
        credentials: &Credentials,
        authority: Option<(Vec<u8>, Arc<EcdsaKeyPair>)>,
    ) -> Result<Self, TrustError> {
        Ok(Self {
            ours: key_pair(&credentials.key_der)?,
            certificate: credentials.cert_der.as_slice().into(),
            name: CertifiedName {
                node: credentials.node,
                cluster: credentials.cluster,
            },
            trusted: credentials.trusted().into_iter().map(Vec::from).collect(),
            authority,
        })
    }
}

impl fmt::Debug for NodeSigner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let node = self.keys().name.node;
        f.debug_tuple("NodeSigner").field(&node).finish()
    }
}

impl Signer for NodeSigner {
    fn identity(&self) -> Option<Arc<[u8]>> {
        Some(self.keys().certificate.clone())
    }

    fn sign(&self, signer: NodeId, message: &[u8]) -> Option<Signature> {
        let keys = self.keys();
        let key = match signer {
            NodeId::CLUSTER => &keys.authority.as_ref()?.1,
            node if node == keys.name.node => &keys.ours,
            _ => return None,
        };
        let signature = key.sign(&SystemRandom::new(), message).ok()?;
        signature.as_ref().try_into().ok()
    }

    fn key_of(&self, node: NodeId, identity: Option<&[u8]>) -> Option<PublicKey> {
        if node == NodeId::CLUSTER {
            // The cluster's log is verified with the keys of all trusted CAs, because the CA can be replaced.
            return Some(Arc::default());
        }
        let keys = self.keys();
        let identity = identity?;
        let name = CertifiedName::of(identity).ok()?;
        let (_, certificate) = parse_x509_certificate(identity).ok()?;
        let signed = certificate.tbs_certificate.as_ref();
        let signature = &certificate.signature_value.data;
        CHECKS.fetch_add(1, Ordering::Relaxed);
        let mut trusted = keys.trusted.iter();
        let is_certified = trusted.any(|authority| has_signed(authority, signed, signature));
        let is_its = name.node == node && name.cluster == keys.name.cluster;
        let key = &certificate.public_key().subject_public_key.data;
        (is_certified && is_its).then(|| key.as_ref().into())
    }

    fn has_signed(&self, by: (NodeId, &PublicKey), message: &[u8], signature: &Signature) -> bool {
        CHECKS.fetch_add(1, Ordering::Relaxed);
        let is_of = |key: &[u8]| {
            let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, key);
            key.verify(message, signature).is_ok()
        };
        if by.0 != NodeId::CLUSTER {
            return is_of(by.1);
        }
        let keys = self.keys();
        let mut trusted = keys.trusted.iter();
        trusted.any(|authority| {
            let Ok((_, authority)) = parse_x509_certificate(authority) else {
                return false;
            };
            is_of(&authority.public_key().subject_public_key.data)
        })
    }
}

fn key_pair(der: &PrivateKey) -> Result<Arc<EcdsaKeyPair>, TrustError> {
    let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, der);
    let refused = |error: aws_lc_rs::error::KeyRejected| error.to_string();
    pair.map(Arc::new)
        .map_err(|error| TrustError::BadCredentials(refused(error)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        core::model::{ClusterId, UnixMillis},
        trust::{NodeKey, VALID_FOR},
    };

    fn credentials(ca: &Ca, node: u64) -> Credentials {
        let key = NodeKey::generate().unwrap();
        let name = CertifiedName {
            node: NodeId(node),
            cluster: ClusterId(1),
        };
        let csr = key.csr(name.node).unwrap();
        let cert = ca.sign(&csr, name, (UnixMillis(0), VALID_FOR)).unwrap();
        key.certified(ca.cert_der.clone(), cert).unwrap()
    }

    #[test]
    fn signature_is_valid_only_for_its_signer() {
        let ca = Ca::create(ClusterId(1)).unwrap();
        let [one, other] = [1, 2].map(|node| NodeSigner::new(&credentials(&ca, node)).unwrap());
        let (identity, others) = (one.identity().unwrap(), other.identity().unwrap());

        let signature = one.sign(NodeId(1), b"said").unwrap();

        let key = other.key_of(NodeId(1), Some(&identity)).unwrap();
        assert!(other.has_signed((NodeId(1), &key), b"said", &signature));
        assert!(!other.has_signed((NodeId(1), &key), b"else", &signature));
        let of_other = one.key_of(NodeId(2), Some(&others)).unwrap();
        assert!(!other.has_signed((NodeId(2), &of_other), b"said", &signature));
        assert_eq!(one.sign(NodeId(2), b"said"), None);
        assert_eq!(one.key_of(NodeId(1), Some(&others)), None);
        assert_eq!(one.key_of(NodeId(1), Some(b"nonsense")), None);
        let foreign = Ca::create(ClusterId(1)).unwrap();
        let foreign = credentials(&foreign, 1);
        assert_eq!(other.key_of(NodeId(1), Some(&foreign.cert_der)), None);
    }

    #[test]
    fn only_a_node_with_the_ca_key_signs_the_cluster_log() {
        let ca = Ca::create(ClusterId(1)).unwrap();
        let voter = NodeSigner::new(&credentials(&ca, 1)).unwrap();
        let member = NodeSigner::new(&credentials(&ca, 2)).unwrap();
        voter.hold_authority(Some(&ca)).unwrap();

        let signature = voter.sign(NodeId::CLUSTER, b"agreed").unwrap();

        let key = member.key_of(NodeId::CLUSTER, None).unwrap();
        let by = (NodeId::CLUSTER, &key);
        assert!(member.has_signed(by, b"agreed", &signature));
        assert_eq!(member.sign(NodeId::CLUSTER, b"agreed"), None);
        let own = member.sign(NodeId(2), b"agreed").unwrap();
        assert!(!voter.has_signed(by, b"agreed", &own));
        voter.hold_authority(None).unwrap();
        assert_eq!(voter.sign(NodeId::CLUSTER, b"agreed"), None);
    }
}
