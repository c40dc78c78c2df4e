//! The credentials of a node: its private key, its certificate, and the certificate authorities (CAs) that it trusts.

use std::{fmt, ops::Deref};

use bincode::{Decode, Encode};
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, PKCS_ECDSA_P256_SHA256};
use zeroize::{Zeroize, ZeroizeOnDrop};

use super::{CertifiedName, TrustError, ca::is_cross_signed, digest};
use crate::core::{
    model::{ClusterId, NodeId},
    wire::{
        ca_rotation::{CommittedAuthorities, OtherAuthority},
        codec::{self, CodecError},
    },
};

/// Maximum number of former CAs to remember, to distinguish their tokens from those of other clusters. At the limit,
/// the oldest is forgotten.
const FORMER_MAX: usize = 8;

/// A private key: PKCS #8 in DER. It is zeroized when dropped and never printed.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Zeroize, ZeroizeOnDrop)]
pub struct PrivateKey(Vec<u8>);

impl From<Vec<u8>> for PrivateKey {
    fn from(der: Vec<u8>) -> Self {
        Self(der)
    }
}

impl Deref for PrivateKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PrivateKey(…)")
    }
}

/// The private key of a node without a certificate. It never leaves the node.
#[derive(Clone, Debug)]
pub struct NodeKey {
    der: PrivateKey,
}

impl NodeKey {
    /// Generates an ECDSA P-256 key.
    pub fn generate() -> Result<Self, TrustError> {
        let make = |error: rcgen::Error| TrustError::Make {
            what: "key",
            reason: error.to_string(),
        };
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(make)?;
        Ok(Self {
            der: key.serialize_der().into(),
        })
    }

    /// Returns a certificate signing request. Its name is only informative: the CA sets the name in the certificate.
    pub fn csr(&self, node: NodeId) -> Result<Vec<u8>, TrustError> {
        let make = |error: rcgen::Error| TrustError::Make {
            what: "certificate request",
            reason: error.to_string(),
        };
        let key = KeyPair::try_from(&*self.der).map_err(make)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params
            .distinguished_name
            .push(DnType::CommonName, node.to_string());
        let request = params.serialize_request(&key).map_err(make)?;
        Ok(request.der().to_vec())
    }

    /// Combines the key with its certificate. The ids of the node and the cluster are read from the certificate.
    pub fn certified(
        self,
        ca_cert_der: Vec<u8>,
        cert_der: Vec<u8>,
    ) -> Result<Credentials, TrustError> {
        let name = CertifiedName::of(&cert_der)?;
        Ok(Credentials {
            cluster: name.cluster,
            node: name.node,
            ca_cert_der,
            cert_der,
            key_der: self.der,
            anchors: Anchors::default(),
        })
    }

    /// Returns the key for storage on disk while it has no certificate.
    pub fn der(&self) -> &PrivateKey {
        &self.der
    }
}

impl From<PrivateKey> for NodeKey {
    fn from(der: PrivateKey) -> Self {
        Self { der }
    }
}

/// The data with which a node authenticates itself and verifies others. Stored on disk. The `Debug` output contains no
/// secret.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Credentials {
    /// The cluster.
    pub cluster: ClusterId,
    /// The node.
    pub node: NodeId,
    /// The certificate of the CA that signed the node's certificate.
    pub ca_cert_der: Vec<u8>,
    /// The node's certificate.
    pub cert_der: Vec<u8>,
    /// The node's private key.
    pub key_der: PrivateKey,
    /// The trusted CAs.
    pub anchors: Anchors,
}

/// The trusted and the formerly trusted CAs of a node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Anchors {
    /// The trusted CAs, as committed by Raft. `None` if the CA was never replaced: then the CA that signed the node's
    /// certificate is trusted.
    pub agreed: Option<CommittedAuthorities>,
    /// The digests of formerly trusted CAs, to recognise join tokens that pin them.
    pub former: Vec<[u8; 32]>,
}

impl Credentials {
    /// Returns the credentials with another certificate for the same key.
    pub fn renewed(&self, ca_cert_der: Vec<u8>, cert_der: Vec<u8>) -> Result<Self, TrustError> {
        if !self.trusted().contains(&&*ca_cert_der) {
            return Err(TrustError::BadCertificate(
                "this node does not trust its certificate authority".to_owned(),
            ));
        }
        let key = NodeKey::from(self.key_der.clone());
        let mut renewed = key.certified(ca_cert_der, cert_der)?;
        if (renewed.node, renewed.cluster) != (self.node, self.cluster) {
            return Err(TrustError::BadCertificate(
                "it belongs to another node".to_owned(),
            ));
        }
        renewed.anchors = self.anchors.clone();
        Ok(renewed)
    }

    /// Returns the credentials with another list of trusted CAs. Each new CA must have a certificate that a trusted one
    /// has signed.
    ///
    /// A former CA that this node never trusted has no such certificate and is left out. This node joined after the
    /// replacement, so it hardly needs the former CA.
    pub fn trusting(&self, mut agreed: CommittedAuthorities) -> Result<Self, TrustError> {
        let is_known = |cert_der: &[u8]| self.trusted().contains(&cert_der);
        let sign_statement = |cert_der: &[u8], cross_der: &[u8]| {
            let ca_signed = is_cross_signed(&self.trusted(), cert_der, cross_der);
            is_known(cert_der) || ca_signed
        };
        let valid = match &agreed.other {
            None => is_known(&agreed.signs),
            Some(OtherAuthority::Next {
                cert_der,
                cross_der,
            }) => is_known(&agreed.signs) && sign_statement(cert_der, cross_der),
            Some(OtherAuthority::Former { cross_der, .. }) => {
                sign_statement(&agreed.signs, cross_der)
            }
        };
        if !valid {
            return Err(TrustError::BadCertificate(
                "no trusted certificate authority has signed the new one".to_owned(),
            ));
        }
        agreed.other = agreed.other.filter(|other| match other {
            OtherAuthority::Next { .. } => true,
            OtherAuthority::Former { cert_der, .. } => is_known(cert_der),
        });
        let mut changed = self.clone();
        let dropped = self.trusted().into_iter();
        let dropped = dropped.filter(|cert_der| !agreed.trusted().contains(cert_der));
        changed.anchors.former.extend(dropped.map(digest));
        let over = changed.anchors.former.len().saturating_sub(FORMER_MAX);
        changed.anchors.former.drain(..over);
        changed.anchors.agreed = Some(agreed);
        Ok(changed)
    }

    /// Returns the version of the list of trusted CAs.
    pub fn trusts_version(&self) -> u64 {
        let agreed = self.anchors.agreed.as_ref();
        agreed.map_or(0, |agreed| agreed.version)
    }

    /// Returns the certificates of the trusted CAs.
    pub fn trusted(&self) -> Vec<&[u8]> {
        match &self.anchors.agreed {
            Some(agreed) => agreed.trusted(),
            None => vec![&self.ca_cert_der],
        }
    }

    /// Returns whether the CA that signed the node's certificate is no longer the active one.
    pub fn is_superseded(&self) -> bool {
        let agreed = self.anchors.agreed.as_ref();
        agreed.is_some_and(|agreed| agreed.signs != self.ca_cert_der)
    }

    /// Returns the cross-signed certificate to present to nodes that trust only the former CA.
    pub fn cross(&self) -> Option<&[u8]> {
        let agreed = self.anchors.agreed.as_ref();
        agreed.filter(|_| !self.is_superseded())?.cross()
    }

    /// Encodes the credentials for storage on disk.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = codec::encode(&(self.cluster, self.node));
        codec::encode_into(&self.ca_cert_der, &mut bytes);
        codec::encode_into(&self.cert_der, &mut bytes);
        codec::encode_into(&self.key_der, &mut bytes);
        // Older versions do not support this field, so it is omitted when empty.
        if self.anchors != Anchors::default() {
            codec::encode_into(&self.anchors, &mut bytes);
        }
        bytes
    }

    /// Decodes the output of [`Self::to_bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, CodecError> {
        type StoredCredentials = (ClusterId, NodeId, Vec<u8>, Vec<u8>, PrivateKey);
        let (kept, used) = codec::decode_prefix::<StoredCredentials>(bytes)?;
        let (cluster, node, ca_cert_der, cert_der, key_der) = kept;
        let anchors = match &bytes[used..] {
            [] => Anchors::default(),
            rest => codec::decode(rest)?,
        };
        Ok(Self {
            cluster,
            node,
            ca_cert_der,
            cert_der,
            key_der,
            anchors,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        core::model::UnixMillis,
        trust::{Ca, VALID_FOR},
    };

    #[test]
    fn stored_credentials_are_restored_with_the_ids_of_the_certificate() {
        let credentials = credentials();

        let back = Credentials::from_bytes(&credentials.to_bytes()).unwrap();

        assert_eq!(back, credentials);
        assert_eq!((back.node, back.cluster), (NodeId(5), ClusterId(1)));
    }

    #[test]
    fn debug_output_of_credentials_contains_no_key() {
        let credentials = credentials();

        let text = format!("{credentials:?}");

        assert!(text.contains("PrivateKey(…)"));
        let numbers = format!("{:?}", &credentials.key_der[..]);
        assert!(!text.contains(numbers.trim_matches(['[', ']'])));
    }

    #[test]
    fn certificate_without_a_node_name_is_rejected() {
        let ca = Ca::create(ClusterId(1)).unwrap();
        let key = NodeKey::generate().unwrap();

        let refused = key.certified(ca.cert_der.clone(), ca.cert_der.clone());

        assert!(matches!(refused, Err(TrustError::BadCertificate(_))));
    }

    #[test]
    fn credentials_with_one_ca_keep_the_format_of_older_versions() {
        let credentials = credentials();
        let Credentials {
            cluster,
            node,
            ca_cert_der,
            cert_der,
            key_der,
            ..
        } = credentials.clone();
        let bytes = codec::encode(&(cluster, node, ca_cert_der, cert_der, key_der));

        assert_eq!(Credentials::from_bytes(&bytes).unwrap(), credentials);
        assert_eq!(credentials.to_bytes(), bytes);
        for len in 0..bytes.len() {
            assert!(Credentials::from_bytes(&bytes[..len]).is_err(), "{len}");
        }
    }

    #[test]
    fn removed_ca_is_remembered_and_its_certificates_are_superseded() {
        let before = credentials();
        let (next, cross_der) = authority().successor(ClusterId(1)).unwrap();
        let agreed = |version, other| CommittedAuthorities {
            version,
            signs: next.cert_der.clone(),
            other,
            skips_unreachable: false,
        };
        let former = OtherAuthority::Former {
            cert_der: before.ca_cert_der.clone(),
            cross_der,
            since: UnixMillis(0),
        };

        let promoted = before.trusting(agreed(2, Some(former))).unwrap();
        let retired = promoted.trusting(agreed(3, None)).unwrap();

        assert!(promoted.is_superseded() && promoted.cross().is_none());
        assert_eq!(promoted.trusted(), [&*next.cert_der, &*before.ca_cert_der]);
        assert!(promoted.anchors.former.is_empty());
        assert_eq!(retired.trusted(), [&*next.cert_der]);
        assert_eq!(retired.anchors.former, [digest(&before.ca_cert_der)]);
        let back = Credentials::from_bytes(&retired.to_bytes()).unwrap();
        assert_eq!(back, retired);
    }

    #[test]
    fn ca_without_signature_of_a_trusted_ca_is_rejected() {
        let member = credentials();
        let ours = authority();
        let (next, cross_der) = ours.successor(ClusterId(1)).unwrap();
        let foreign = Ca::create(ClusterId(1)).unwrap();
        let (of_foreign, foreign_cross) = foreign.successor(ClusterId(1)).unwrap();
        let agreed = |signs: &Ca, other| CommittedAuthorities {
            version: 1,
            signs: signs.cert_der.clone(),
            other,
            skips_unreachable: false,
        };
        let announced = |next: &Ca, cross_der: &[u8]| {
            Some(OtherAuthority::Next {
                cert_der: next.cert_der.clone(),
                cross_der: cross_der.to_vec(),
            })
        };
        let former = |former: &Ca, cross_der: &[u8]| {
            Some(OtherAuthority::Former {
                cert_der: former.cert_der.clone(),
                cross_der: cross_der.to_vec(),
                since: UnixMillis(0),
            })
        };

        // A member's certificate is signed by the CA too, but it must not make the member a CA.
        let mine = Ca {
            cert_der: member.cert_der.clone(),
            key_der: member.key_der.clone(),
        };

        for forged in [
            agreed(&mine, former(&ours, &mine.cert_der)),
            agreed(&ours, announced(&mine, &mine.cert_der)),
            agreed(&foreign, None),
            agreed(&next, None),
            agreed(&ours, announced(&foreign, &cross_der)),
            agreed(&ours, announced(&of_foreign, &foreign_cross)),
            agreed(&ours, announced(&next, &next.cert_der)),
            agreed(&ours, announced(&next, &[])),
            agreed(&foreign, former(&ours, &cross_der)),
            agreed(&of_foreign, former(&foreign, &foreign_cross)),
        ] {
            assert!(member.trusting(forged.clone()).is_err(), "{forged:?}");
        }
        assert!(
            member
                .trusting(agreed(&ours, announced(&next, &cross_der)))
                .is_ok()
        );
        let promoted = member.trusting(agreed(&next, former(&ours, &cross_der)));
        assert_eq!(promoted.unwrap().trusted().len(), 2);
        // A former CA is not accepted without proof.
        let claimed = member.trusting(agreed(&ours, former(&foreign, &foreign_cross)));
        assert_eq!(claimed.unwrap().trusted(), [&*ours.cert_der]);
    }

    /// Returns the CA of these tests. All tests share one, because keys are random.
    fn authority() -> Ca {
        static AUTHORITY: std::sync::LazyLock<Ca> =
            std::sync::LazyLock::new(|| Ca::create(ClusterId(1)).unwrap());
        AUTHORITY.clone()
    }

    fn credentials() -> Credentials {
        let ca = authority();
        let key = NodeKey::generate().unwrap();
        let csr = key.csr(NodeId(5)).unwrap();
        let name = CertifiedName {
            node: NodeId(5),
            cluster: ClusterId(1),
        };
        let cert = ca.sign(&csr, name, (UnixMillis(0), VALID_FOR)).unwrap();
        key.certified(ca.cert_der, cert).unwrap()
    }
}
