//! Certificates and join tokens: the cluster's certificate authority (CA), the nodes' credentials, and signatures.
//!
//! **Invariant:** a certificate names exactly one node of one cluster, as `<node>.node.<cluster>.weft` in its subject
//! alternative name, and only the CA can sign one. The private key of the certificate identifies the node. This module
//! reads no clock: the signing time is an argument.

mod ca;
mod ca_signed;
mod credentials;
mod secret;
mod signer;
mod token;

use std::{fmt, str::FromStr};

use rustls::pki_types::CertificateDer;

use crate::core::{
    model::{ClusterId, NodeId, UnixMillis},
    wire::renewal::Validity,
};

pub use ca::{Ca, VALID_FOR, key_digest};
pub use ca_signed::{CaSigned, Statement};
pub use credentials::{Anchors, Credentials, NodeKey, PrivateKey};
#[doc(hidden)]
pub use secret::{DEFAULT_CLUSTER, SecretError, SharedSecrets};
pub use signer::{NodeSigner, signature_checks};
pub use token::{JoinToken, TokenError, secrets_match};

/// Error of creating or verifying a key, certificate or signature. No data was written.
#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    /// This host could not create a key or a certificate.
    #[error("this host cannot create a {what}: {reason}")]
    Make {
        /// The object to create.
        what: &'static str,
        /// The error of the cryptography library.
        reason: String,
    },
    /// The CA in the cluster's state is damaged.
    #[error(
        "the cluster's certificate authority cannot be used: {0}; move the leader's data directory away, and let it join again"
    )]
    BadCa(String),
    /// The certificate request of a joining node is invalid.
    #[error("invalid certificate request of the joining node: {0}")]
    BadRequest(String),
    /// The certificate was not issued by a Weft CA for a node.
    #[error("invalid node certificate: {0}")]
    BadCertificate(String),
    /// The statement has no valid signature of the cluster's CA. The sender is not a voter, or the statement is forged.
    #[error("the {0} is not signed by the cluster's certificate authority: rejected")]
    NotCaSigned(&'static str),
    /// The stored credentials of this node do not match each other.
    #[error(
        "this node's certificate and key cannot be used: {0}; move the data directory away, and join again"
    )]
    BadCredentials(String),
}

/// The name in a node's certificate. Its text form is a DNS name, so that every TLS library can verify it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CertifiedName {
    /// The node.
    pub node: NodeId,
    /// The cluster.
    pub cluster: ClusterId,
}

impl CertifiedName {
    /// Returns the name in a certificate. The caller must verify the certificate's signature.
    pub fn of(cert_der: &[u8]) -> Result<Self, TrustError> {
        let der = CertificateDer::from(cert_der);
        let certificate = webpki::EndEntityCert::try_from(&der)
            .map_err(|error| TrustError::BadCertificate(error.to_string()))?;
        let mut names = certificate.valid_dns_names();
        let (Some(name), None) = (names.next(), names.next()) else {
            return Err(TrustError::BadCertificate(
                "it does not contain exactly one name".to_owned(),
            ));
        };
        name.parse()
            .map_err(|NotCertified| TrustError::BadCertificate(NotCertified.to_string()))
    }
}

impl fmt::Display for CertifiedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.node.{}.weft", self.node, self.cluster)
    }
}

/// The text is not the name of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("its name does not have the form <node>.node.<cluster>.weft")]
pub struct NotCertified;

impl FromStr for CertifiedName {
    type Err = NotCertified;

    fn from_str(text: &str) -> Result<Self, NotCertified> {
        let (node, cluster) = text
            .strip_suffix(".weft")
            .and_then(|rest| rest.split_once(".node."))
            .ok_or(NotCertified)?;
        Ok(Self {
            node: node.parse().map_err(|_not_hex| NotCertified)?,
            cluster: cluster.parse().map_err(|_not_hex| NotCertified)?,
        })
    }
}

/// Returns the SHA-256 of a certificate, as contained in join tokens.
pub fn digest(cert_der: &[u8]) -> [u8; 32] {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, cert_der);
    digest.as_ref().try_into().expect("a SHA-256 has 32 bytes")
}

/// Returns the validity period of a certificate. Times before 1970 are returned as 1970.
pub fn validity(cert_der: &[u8]) -> Result<Validity, TrustError> {
    let (_, certificate) = x509_parser::parse_x509_certificate(cert_der)
        .map_err(|error| TrustError::BadCertificate(error.to_string()))?;
    let valid = certificate.validity();
    let millis = |seconds: i64| UnixMillis(u64::try_from(seconds).unwrap_or(0) * 1000);
    Ok(Validity {
        from: millis(valid.not_before.timestamp()),
        until: millis(valid.not_after.timestamp()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certified_name_can_be_formatted_and_parsed() {
        let name = CertifiedName {
            node: NodeId(0xabc),
            cluster: ClusterId(7),
        };

        assert_eq!(
            name.to_string(),
            "0000000000000abc.node.00000000000000000000000000000007.weft"
        );
        assert_eq!(name.to_string().parse(), Ok(name));
    }

    #[test]
    fn invalid_node_names_are_rejected() {
        for text in [
            "",
            "weft",
            "a.node.b.weft",
            "example.org",
            "0000000000000abc.node..weft",
        ] {
            assert_eq!(text.parse::<CertifiedName>(), Err(NotCertified), "{text}");
        }
    }
}
