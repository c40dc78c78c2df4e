//! The shared secret of a cluster, from which each node derives the datagram key and the CA (HKDF-SHA256, RFC 5869).
//!
//! A node signs its own certificate. While the secret is replaced, it has two: the first signs and encrypts, and both are trusted.
//!
//! **Invariant:** no error and no `Debug` output contains a part of the text, because it may be a mistyped secret.

use std::{collections::BTreeSet, fmt};

use aws_lc_rs::{
    agreement::{self, ECDH_P256},
    hkdf::{HKDF_SHA256, Salt},
    signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair},
};
use base64::{Engine, engine::general_purpose::STANDARD_NO_PAD};
use zeroize::Zeroizing;

use super::{Ca, CertifiedName, Credentials, NodeKey, PrivateKey, TrustError, ca::NEVER, digest};
use crate::core::{
    model::{ClusterId, NodeId, UnixMillis},
    wire::{
        ca_rotation::{CommittedAuthorities, OtherAuthority},
        keyring::{ClusterKey, KeyId, Keyring},
    },
};

/// The name of a cluster without the setting `cluster`.
#[doc(hidden)]
pub const DEFAULT_CLUSTER: &str = "default";

const SECRET_LEN: usize = 32;
/// Random bytes have about 30 different values. Fewer than this have a probability below 2⁻⁵⁰.
const DISTINCT_BYTES_MIN: usize = 14;

type SecretBytes = Zeroizing<[u8; SECRET_LEN]>;

/// One secret or two, for a cluster with a name.
#[derive(Clone)]
#[doc(hidden)]
pub struct SharedSecrets {
    cluster: ClusterId,
    first: SecretBytes,
    second: Option<SecretBytes>,
}

/// Why a text is no list of secrets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[doc(hidden)]
pub enum SecretError {
    #[error("the secret is empty: create one with `weft secret` or `openssl rand -hex 32`")]
    Empty,
    #[error(
        "a secret must be 32 random bytes in hexadecimal digits or base64, not a password or a join token: create one with `weft secret` or `openssl rand -hex 32`"
    )]
    Malformed,
    #[error(
        "the secret is not random, so any host that reaches a node could guess it: create one with `weft secret` or `openssl rand -hex 32`"
    )]
    NotRandom,
    #[error("at most two secrets are allowed: remove the oldest")]
    TooMany,
    #[error(
        "the two secrets have the same key id, as one pair in 256 has: create another new secret with `weft secret` or `openssl rand -hex 32`"
    )]
    SameKeyId,
}

impl SharedSecrets {
    /// Returns the text of a new secret.
    pub fn generate() -> Result<String, TrustError> {
        let mut bytes = SecretBytes::default();
        aws_lc_rs::rand::fill(&mut *bytes).map_err(|error| failed("secret", &error))?;
        Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
    }

    /// Reads secrets that are separated by commas or white space. A repeated one counts once.
    pub fn parse(text: &str, cluster_name: &str) -> Result<Self, SecretError> {
        let is_separator =
            |letter: char| letter.is_whitespace() || [',', '\u{feff}'].contains(&letter);
        let words = text.split(is_separator).filter(|word| !word.is_empty());
        let mut all = words.map(decode).collect::<Result<Vec<_>, _>>()?;
        all.dedup();
        let mut all = all.into_iter();
        let name = digest(format!("weft cluster {cluster_name}").as_bytes());
        let secrets = Self {
            cluster: ClusterId(
                name.iter()
                    .take(16)
                    .fold(0, |id, byte| id << 8 | u128::from(*byte)),
            ),
            first: all.next().ok_or(SecretError::Empty)?,
            second: all.next(),
        };
        if all.next().is_some() {
            return Err(SecretError::TooMany);
        }
        let second_id = secrets.second.as_ref().map(|second| secrets.key_id(second));
        if second_id == Some(secrets.key_id(&secrets.first)) {
            return Err(SecretError::SameKeyId);
        }
        Ok(secrets)
    }

    /// Returns the id of the cluster. It depends only on the name, so it outlasts a secret.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the keys of datagrams.
    pub fn keyring(&self) -> Keyring {
        let key = |secret| ClusterKey::from_bytes(*self.derive(secret, b"datagram key"));
        let mut keyring = Keyring::new(self.key_id(&self.first), key(&self.first));
        if let Some(second) = &self.second {
            keyring.add(self.key_id(second), key(second));
        }
        keyring
    }

    /// Creates a key and a certificate for a node. The certificate is valid at any time, so no clock can keep a node out.
    pub fn credentials(&self, node: NodeId) -> Result<Credentials, TrustError> {
        let authority = self.authority(&self.first)?;
        let key = NodeKey::generate()?;
        let name = CertifiedName {
            node,
            cluster: self.cluster,
        };
        let certificate = authority.sign(&key.csr(node)?, name, (UnixMillis(0), NEVER))?;
        let mut credentials = key.certified(authority.cert_der.clone(), certificate)?;
        if let Some(second) = &self.second {
            credentials.anchors.agreed = Some(CommittedAuthorities {
                version: 0,
                signs: authority.cert_der,
                other: Some(OtherAuthority::Next {
                    cert_der: self.authority(second)?.cert_der,
                    cross_der: Vec::new(),
                }),
                skips_unreachable: false,
            });
        }
        Ok(credentials)
    }

    fn authority(&self, secret: &SecretBytes) -> Result<Ca, TrustError> {
        // One number in 2³² is no key of P-256. The error then asks for another secret.
        let key = key_pair(&*self.derive(secret, b"certificate authority"));
        Ca::derived(
            self.cluster,
            key.ok_or_else(|| failed("key from this secret", &"create another one"))?,
        )
    }

    fn key_id(&self, secret: &SecretBytes) -> KeyId {
        KeyId(self.derive(secret, b"datagram key id")[0])
    }

    fn derive(&self, secret: &SecretBytes, purpose: &[u8]) -> SecretBytes {
        let mut derived = SecretBytes::default();
        let key = Salt::new(HKDF_SHA256, &self.cluster.0.to_be_bytes()).extract(&**secret);
        key.expand(&[purpose], HKDF_SHA256)
            .and_then(|output| output.fill(&mut *derived))
            .expect("HKDF-SHA256 gives 32 bytes");
        derived
    }
}

impl fmt::Debug for SharedSecrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedSecrets")
            .field("cluster", &self.cluster)
            .finish_non_exhaustive()
    }
}

fn decode(word: &str) -> Result<SecretBytes, SecretError> {
    let digits: Option<Vec<u8>> = word
        .chars()
        .map(|digit| Some(digit.to_digit(16)? as u8))
        .collect();
    let bytes = Zeroizing::new(match digits {
        Some(digits) if digits.len() == 2 * SECRET_LEN => digits
            .chunks(2)
            .map(|pair| pair[0] << 4 | pair[1])
            .collect(),
        Some(_) | None => {
            let standard = word
                .trim_end_matches('=')
                .replace('-', "+")
                .replace('_', "/");
            STANDARD_NO_PAD.decode(standard).unwrap_or_default()
        }
    });
    let secret =
        <[u8; SECRET_LEN]>::try_from(bytes.as_slice()).map_err(|_length| SecretError::Malformed)?;
    let is_text = secret.is_ascii();
    if is_text || BTreeSet::from(secret).len() < DISTINCT_BYTES_MIN {
        return Err(SecretError::NotRandom);
    }
    Ok(Zeroizing::new(secret))
}

/// Returns the PKCS #8 form of a private key of P-256.
fn key_pair(scalar: &[u8]) -> Option<PrivateKey> {
    let private = agreement::PrivateKey::from_private_key(&ECDH_P256, scalar).ok()?;
    let public = private.compute_public_key().ok()?;
    let pair = EcdsaKeyPair::from_private_key_and_public_key(
        &ECDSA_P256_SHA256_ASN1_SIGNING,
        scalar,
        public.as_ref(),
    );
    Some(pair.ok()?.to_pkcs8v1().ok()?.as_ref().to_vec().into())
}

fn failed(what: &'static str, reason: &dyn fmt::Display) -> TrustError {
    TrustError::Make {
        what,
        reason: reason.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};

    use super::*;
    use crate::streams::Tls;

    const OLD: &str = "fbff3e1c9a47d2e05b86c3f1709ad4e82c6b15a3de08f47b9261c5ea3d70b8f4";
    const NEW: &str = "5d19c7e3a80b46f2d97e1c53b8a4602fe7d3914ac05b8e6f27a1d9c4e0836b75";

    #[test]
    fn each_encoding_of_a_secret_gives_the_same_keys() {
        let bytes = *decode(OLD).unwrap();
        let forms = [
            OLD.to_uppercase(),
            format!("\u{feff} {OLD}\r\n"),
            format!("{OLD},{OLD}"),
            STANDARD.encode(bytes),
            URL_SAFE_NO_PAD.encode(bytes),
        ];

        for form in forms {
            assert_eq!(parse(&form).keyring(), parse(OLD).keyring(), "{form}");
        }
    }

    #[test]
    fn passwords_and_other_texts_are_refused_without_being_quoted() {
        let third = SharedSecrets::generate().unwrap();
        let cases = [
            (" \n".to_owned(), SecretError::Empty),
            (
                "correct horse battery staple".to_owned(),
                SecretError::Malformed,
            ),
            (OLD[1..].to_owned(), SecretError::Malformed),
            ("é".repeat(32), SecretError::Malformed),
            ("ab".repeat(32), SecretError::NotRandom),
            (
                STANDARD.encode("The quick brown fox jumps over i"),
                SecretError::NotRandom,
            ),
            (format!("{OLD} {NEW} {third}"), SecretError::TooMany),
        ];

        for (text, expected) in cases {
            assert_eq!(
                SharedSecrets::parse(&text, "default").unwrap_err(),
                expected,
                "{text}"
            );
        }
        assert!(!format!("{:?}", parse(OLD)).contains("251"));
    }

    #[test]
    fn two_secrets_with_one_key_id_are_refused() {
        let mut pairs = (0..4096).map(|end| format!("{OLD} {}{end:04x}", &NEW[..60]));

        let error = pairs.find_map(|pair| SharedSecrets::parse(&pair, "default").err());

        assert_eq!(error, Some(SecretError::SameKeyId));
    }

    #[test]
    fn nodes_derive_one_authority_and_trust_only_the_listed_secrets() {
        let of = |text: &str, node| parse(text).credentials(NodeId(node)).unwrap();
        let accepts = |server: &Credentials, client: &Credentials| {
            let tls = Tls::new(server).unwrap();
            tls.check_caller(&[&client.cert_der], UnixMillis(1_000))
                .is_ok()
        };
        let steps =
            [OLD, &format!("{OLD} {NEW}"), &format!("{NEW} {OLD}"), NEW].map(|text| of(text, 1));
        let renamed = SharedSecrets::parse(OLD, "staging").unwrap();

        assert_eq!(of(OLD, 2).ca_cert_der, steps[0].ca_cert_der);
        for pair in steps.windows(2) {
            assert!(accepts(&pair[0], &pair[1]) && accepts(&pair[1], &pair[0]));
        }
        assert!(!accepts(&steps[3], &steps[0]));
        assert!(!accepts(
            &steps[0],
            &renamed.credentials(NodeId(2)).unwrap()
        ));
        assert_ne!(renamed.keyring(), parse(OLD).keyring());
    }

    fn parse(text: &str) -> SharedSecrets {
        SharedSecrets::parse(text, "default").unwrap()
    }
}
