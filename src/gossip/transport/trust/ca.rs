//! The cluster's certificate authority (CA): created by `weft init`, stored in the Raft state, used by the leader.

use std::{fmt, time::Duration};

use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType, SerialNumber, SignatureAlgorithm, SigningKey,
    date_time_ymd,
};
use rustls::pki_types::{CertificateDer, CertificateSigningRequestDer};
use x509_parser::parse_x509_certificate;

use super::{CertifiedName, PrivateKey, TrustError, digest};
use crate::core::model::{ClusterId, UnixMillis};

/// Default lifetime of a node's certificate. It is short, but long enough for a node that is off from Thursday evening
/// to Tuesday morning: more than a quarter of the lifetime always remains.
pub const VALID_FOR: Duration = Duration::from_secs(21 * 24 * 3600);

/// How long before the signing time a certificate becomes valid, for nodes whose clock is behind the leader's. At most
/// a tenth of its lifetime.
const BACKDATED: Duration = Duration::from_secs(5 * 60);

/// 9999-01-01. X.509 has no year after 9999 (RFC 5280 §4.1.2.5).
pub(super) const NEVER: Duration = Duration::from_secs(253_370_764_800);

/// The CA that signs the certificates of the cluster: an ECDSA P-256 key and its certificate.
///
/// The certificate does not expire, because the CA is used longer than any node. The `Debug` output does not contain
/// the key.
#[derive(Clone)]
pub struct Ca {
    /// The CA certificate.
    pub cert_der: Vec<u8>,
    /// The CA's private key as PKCS #8.
    pub key_der: PrivateKey,
}

impl Ca {
    /// Creates the CA of a new cluster.
    pub fn create(cluster: ClusterId) -> Result<Self, TrustError> {
        Self::named(format!("weft {cluster}"))
    }

    /// Creates the next CA, and a certificate for it that this CA signs.
    ///
    /// Its name is unique, so that verifiers can distinguish the issuers of certificates.
    pub fn successor(&self, cluster: ClusterId) -> Result<(Self, Vec<u8>), TrustError> {
        let bad_ca = |error: rcgen::Error| TrustError::BadCa(error.to_string());
        let name = format!("weft {cluster} {}", hex(&serial()?));
        let next = Self::named(name.clone())?;
        let key = KeyPair::try_from(&*next.key_der).map_err(bad_ca)?;
        let cross = ca_params(name)?;
        let cross = cross.signed_by(&key, &self.issuer()?).map_err(bad_ca)?;
        Ok((next, cross.der().to_vec()))
    }

    fn named(name: String) -> Result<Self, TrustError> {
        let make = |error: rcgen::Error| TrustError::Make {
            what: "certificate authority",
            reason: error.to_string(),
        };
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(make)?;
        let certificate = ca_params(name)?.self_signed(&key).map_err(make)?;
        Ok(Self {
            cert_der: certificate.der().to_vec(),
            key_der: key.serialize_der().into(),
        })
    }

    /// Creates the CA with a key that all nodes derive from a secret. Its certificate is the same on each of them.
    pub(super) fn derived(cluster: ClusterId, key_der: PrivateKey) -> Result<Self, TrustError> {
        let make = |error: rcgen::Error| TrustError::Make {
            what: "certificate authority",
            reason: error.to_string(),
        };
        let key = KeyPair::try_from(&*key_der).map_err(make)?;
        let fingerprint = SerialNumber::from_slice(&digest(key.der_bytes()));
        let mut params = ca_params(format!("weft {cluster} {}", hex(&fingerprint)))?;
        params.serial_number = Some(SerialNumber::from_slice(&[1]));
        let certificate = params.self_signed(&ConstantSignature(&key)).map_err(make)?;
        Ok(Self {
            cert_der: certificate.der().to_vec(),
            key_der,
        })
    }

    fn issuer(&self) -> Result<Issuer<'static, KeyPair>, TrustError> {
        let bad_ca = |error: rcgen::Error| TrustError::BadCa(error.to_string());
        let key = KeyPair::try_from(&*self.key_der).map_err(bad_ca)?;
        Issuer::from_ca_cert_der(&CertificateDer::from(&*self.cert_der), key).map_err(bad_ca)
    }

    /// Signs the certificate request of a node. Only the public key is copied from the request.
    ///
    /// Verifying the request's signature proves that the node has the private key. The certificate is valid from a
    /// little before `signed.0` until `signed.1` after it.
    pub fn sign(
        &self,
        csr_der: &[u8],
        name: CertifiedName,
        signed: (UnixMillis, Duration),
    ) -> Result<Vec<u8>, TrustError> {
        let bad_ca = |error: rcgen::Error| TrustError::BadCa(error.to_string());

        let issuer = self.issuer()?;
        let request = read(csr_der)?;
        if *request.public_key.algorithm() != PKCS_ECDSA_P256_SHA256 {
            return Err(TrustError::BadRequest(
                "its key does not use the curve P-256".to_owned(),
            ));
        }
        let request = CertificateSigningRequestParams {
            params: node_params(name, signed)?,
            public_key: request.public_key,
        };
        let certificate = request.signed_by(&issuer).map_err(bad_ca)?;
        Ok(certificate.der().to_vec())
    }

    /// Returns the SHA-256 of the CA certificate, which join tokens contain.
    pub fn digest(&self) -> [u8; 32] {
        digest(&self.cert_der)
    }
}

/// Signs the certificate of a trust anchor, whose signature no node verifies. An ECDSA signature would differ each time.
struct ConstantSignature<'a>(&'a KeyPair);

impl PublicKeyData for ConstantSignature<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0.der_bytes()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.0.algorithm()
    }
}

impl SigningKey for ConstantSignature<'_> {
    fn sign(&self, _: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        // The DER sequence of the integers 1 and 1.
        Ok(vec![0x30, 6, 2, 1, 1, 2, 1, 1])
    }
}

impl fmt::Debug for Ca {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Ca").finish_non_exhaustive()
    }
}

/// Returns the SHA-256 of the public key in a certificate request. It identifies the node that was admitted with this
/// key.
pub fn key_digest(csr_der: &[u8]) -> Result<[u8; 32], TrustError> {
    Ok(digest(read(csr_der)?.public_key.der_bytes()))
}

/// Returns whether one of `authorities` has signed `cross_der` as a CA certificate for the public key in `cert_der`. It
/// must be a CA certificate, because members have signed certificates too.
pub(super) fn is_cross_signed(authorities: &[&[u8]], cert_der: &[u8], cross_der: &[u8]) -> bool {
    let (Ok((_, cert)), Ok((_, cross))) = (
        parse_x509_certificate(cert_der),
        parse_x509_certificate(cross_der),
    ) else {
        return false;
    };
    let (signed, signature) = (cross.tbs_certificate.as_ref(), &cross.signature_value.data);
    let mut authorities = authorities.iter();
    cross.is_ca()
        && cross.public_key().raw == cert.public_key().raw
        && authorities.any(|authority| has_signed(authority, signed, signature))
}

/// Returns whether the CA with this certificate has made the signature.
pub(super) fn has_signed(authority: &[u8], signed: &[u8], signature: &[u8]) -> bool {
    let Ok((_, authority)) = parse_x509_certificate(authority) else {
        return false;
    };
    let key = &authority.public_key().subject_public_key.data;
    let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, key);
    key.verify(signed, signature).is_ok()
}

fn read(csr_der: &[u8]) -> Result<CertificateSigningRequestParams, TrustError> {
    CertificateSigningRequestParams::from_der(&CertificateSigningRequestDer::from(csr_der))
        .map_err(|error| TrustError::BadRequest(error.to_string()))
}

fn ca_params(name: String) -> Result<CertificateParams, TrustError> {
    let mut params = CertificateParams::default();
    // Without an end in practice. The default of rcgen is the same today, and may change.
    params.not_before = date_time_ymd(1975, 1, 1);
    params.not_after = date_time_ymd(4096, 1, 1);
    params.distinguished_name = named(name);
    // The CA signs only node certificates. It also signs the certificate of its successor, for nodes that trust only
    // this CA. No certificate path is longer, so the path length is 0.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.serial_number = Some(serial()?);
    Ok(params)
}

fn node_params(
    name: CertifiedName,
    (now, life): (UnixMillis, Duration),
) -> Result<CertificateParams, TrustError> {
    let text = name.to_string();
    let dns = text
        .clone()
        .try_into()
        .map_err(|error: rcgen::Error| TrustError::Make {
            what: "certificate",
            reason: error.to_string(),
        })?;
    let mut params = CertificateParams::default();
    params.distinguished_name = named(name.node.to_string());
    params.subject_alt_names = vec![SanType::DnsName(dns)];
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    params.use_authority_key_identifier_extension = true;
    params.serial_number = Some(serial()?);
    let epoch = date_time_ymd(1970, 1, 1);
    let signed = Duration::from_millis(now.0).min(NEVER - life);
    params.not_before = epoch + signed.saturating_sub(BACKDATED.min(life / 10));
    params.not_after = epoch + (signed + life);
    Ok(params)
}

fn named(common_name: String) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common_name);
    name
}

fn hex(number: &SerialNumber) -> String {
    let bytes = number.to_bytes();
    bytes
        .iter()
        .take(4)
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

/// Returns a random serial number: unique for this CA and not predictable (RFC 5280 §4.1.2.2).
fn serial() -> Result<SerialNumber, TrustError> {
    let mut bytes = [0; 16];
    aws_lc_rs::rand::fill(&mut bytes).map_err(|unspecified| TrustError::Make {
        what: "random number",
        reason: unspecified.to_string(),
    })?;
    bytes[0] &= 0x7f; // The number must be positive.
    Ok(SerialNumber::from_slice(&bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        core::{model::NodeId, wire::renewal::CertificateStatus},
        trust::{NodeKey, validity},
    };

    const NOW: (UnixMillis, Duration) = (UnixMillis(1_800_000_000_000), VALID_FOR);

    fn node() -> CertifiedName {
        CertifiedName {
            node: NodeId(5),
            cluster: ClusterId(1),
        }
    }

    #[test]
    fn certificate_names_the_admitted_node_not_the_one_in_the_request() {
        let ca = Ca::create(ClusterId(1)).unwrap();
        let key = NodeKey::generate().unwrap();
        let csr = key.csr(NodeId(66)).unwrap();

        let cert = ca.sign(&csr, node(), NOW).unwrap();

        let name = CertifiedName::of(&cert).unwrap();
        assert_eq!((name.node, name.cluster), (NodeId(5), ClusterId(1)));
    }

    #[test]
    fn malformed_or_modified_request_is_rejected() {
        let ca = Ca::create(ClusterId(1)).unwrap();
        let csr = NodeKey::generate().unwrap().csr(NodeId(5)).unwrap();
        let mut altered = csr.clone();
        *altered.last_mut().unwrap() ^= 1;

        for bytes in [&[][..], &[0x30], &csr[..csr.len() / 2], &altered] {
            let refused = ca.sign(bytes, node(), NOW);

            assert!(
                matches!(refused, Err(TrustError::BadRequest(_))),
                "{refused:?}"
            );
        }
    }

    #[test]
    fn error_of_an_invalid_ca_key_contains_the_remedy() {
        let mut ca = Ca::create(ClusterId(1)).unwrap();
        ca.key_der = vec![1, 2, 3].into();
        let csr = NodeKey::generate().unwrap().csr(NodeId(5)).unwrap();

        let refused = ca.sign(&csr, node(), NOW).unwrap_err();

        assert!(
            refused
                .to_string()
                .contains("move the leader's data directory away, and let it join again")
        );
    }

    #[test]
    fn certificate_is_signed_with_extreme_clock_values() {
        let ca = Ca::create(ClusterId(1)).unwrap();
        let csr = NodeKey::generate().unwrap().csr(NodeId(5)).unwrap();

        for now in [0, u64::MAX] {
            assert!(ca.sign(&csr, node(), (UnixMillis(now), VALID_FOR)).is_ok());
        }
    }

    #[test]
    fn certificate_is_valid_for_its_lifetime_and_slightly_before() {
        let ca = Ca::create(ClusterId(1)).unwrap();
        let csr = NodeKey::generate().unwrap().csr(NodeId(5)).unwrap();
        let at = |seconds: u64| UnixMillis(NOW.0.0 + seconds * 1000);

        for (life, backdated) in [(10, 1), (3600, 300)] {
            let signed = (NOW.0, Duration::from_secs(life));
            let valid = validity(&ca.sign(&csr, node(), signed).unwrap()).unwrap();

            assert_eq!(valid.from, UnixMillis(NOW.0.0 - backdated * 1000));
            assert_eq!(valid.status(at(life)), CertificateStatus::Valid);
            assert_eq!(valid.status(at(life + 1)), CertificateStatus::Expired);
        }
    }

    #[test]
    fn key_digest_is_equal_in_all_requests_with_the_same_key() {
        let (one, other) = (NodeKey::generate().unwrap(), NodeKey::generate().unwrap());
        let of = |key: &NodeKey, node| key_digest(&key.csr(NodeId(node)).unwrap()).unwrap();

        assert_eq!(of(&one, 5), of(&one, 6));
        assert_ne!(of(&one, 5), of(&other, 5));
        assert!(matches!(
            key_digest(&[0x30]),
            Err(TrustError::BadRequest(_))
        ));
    }

    #[test]
    fn debug_output_of_a_ca_contains_no_key() {
        let ca = Ca::create(ClusterId(1)).unwrap();

        assert_eq!(format!("{ca:?}"), "Ca { .. }");
    }
}
