//! Statements that only a voter can make. They are signed with the key of the certificate authority (CA), which only
//! voters have.
//!
//! **Invariant:** a member that is not a voter cannot forge a statement. It can replay an old one, so the receiver must
//! check the version.

use bincode::{Decode, Encode};
use rcgen::{KeyPair, SigningKey};

use super::{Ca, TrustError, ca::has_signed};
use crate::core::{
    model::ClusterId,
    wire::{codec, keyring::CommittedKeyring},
};

/// Data that voters sign.
pub trait Statement: Encode {
    /// The type of the statement. It is signed too, so that a signature is not valid for another type.
    const TYPE_NAME: &'static str;
}

impl Statement for CommittedKeyring {
    const TYPE_NAME: &'static str = "ring of datagram keys";
}

/// A statement with the CA's signature.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct CaSigned<T> {
    statement: T,
    signature: Vec<u8>,
}

impl<T: Statement> CaSigned<T> {
    /// Signs a statement.
    pub fn sign(ca: &Ca, cluster: ClusterId, statement: T) -> Result<Self, TrustError> {
        let bad_ca = |error: rcgen::Error| TrustError::BadCa(error.to_string());
        let key = KeyPair::try_from(&*ca.key_der).map_err(bad_ca)?;
        let signature = key.sign(&signed(cluster, &statement)).map_err(bad_ca)?;
        Ok(Self {
            statement,
            signature,
        })
    }

    /// Returns the statement without verifying it, to find out which CA must have signed it.
    pub fn claimed(&self) -> &T {
        &self.statement
    }

    /// Returns the statement if one of these CAs has signed it for this cluster.
    pub fn check(self, cluster: ClusterId, authorities: &[&[u8]]) -> Result<T, TrustError> {
        let signed = signed(cluster, &self.statement);
        let signed_by = |authority: &&[u8]| has_signed(authority, &signed, &self.signature);
        match authorities.iter().any(signed_by) {
            true => Ok(self.statement),
            false => Err(TrustError::NotCaSigned(T::TYPE_NAME)),
        }
    }
}

fn signed<T: Statement>(cluster: ClusterId, statement: &T) -> Vec<u8> {
    let mut bytes = codec::encode(&("weft", T::TYPE_NAME, cluster));
    codec::encode_into(statement, &mut bytes);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::wire::keyring::{ClusterKey, KeyId, Keyring};

    const CLUSTER: ClusterId = ClusterId(1);

    struct Other(CommittedKeyring);

    impl Encode for Other {
        fn encode<E: bincode::enc::Encoder>(
            &self,
            encoder: &mut E,
        ) -> Result<(), bincode::error::EncodeError> {
            self.0.encode(encoder)
        }
    }

    impl Statement for Other {
        const TYPE_NAME: &'static str = "something else";
    }

    fn ring(version: u64) -> CommittedKeyring {
        let mut rng: rand::rngs::StdRng = rand::SeedableRng::seed_from_u64(7);
        CommittedKeyring {
            version,
            keys: Keyring::new(KeyId(1), ClusterKey::random(&mut rng)),
        }
    }

    #[test]
    fn signed_statement_is_accepted_after_encoding_and_decoding() {
        let ca = Ca::create(CLUSTER).unwrap();
        let (next, _) = ca.successor(CLUSTER).unwrap();
        let ca_signed = CaSigned::sign(&next, CLUSTER, ring(3)).unwrap();

        let back: CaSigned<CommittedKeyring> = codec::decode(&codec::encode(&ca_signed)).unwrap();

        assert_eq!(back.claimed(), &ring(3));
        let trusted = [&*ca.cert_der, &*next.cert_der];
        assert_eq!(back.check(CLUSTER, &trusted).unwrap(), ring(3));
    }

    #[test]
    fn forged_modified_and_foreign_statements_are_rejected() {
        let ca = Ca::create(CLUSTER).unwrap();
        let foreign = Ca::create(CLUSTER).unwrap();
        let valid = CaSigned::sign(&ca, CLUSTER, ring(3)).unwrap();
        let newer = CaSigned {
            statement: ring(4),
            signature: valid.signature.clone(),
        };
        let unsigned = CaSigned {
            statement: ring(3),
            signature: Vec::new(),
        };
        let elsewhere = CaSigned::sign(&ca, ClusterId(2), ring(3)).unwrap();
        let forged = CaSigned::sign(&foreign, CLUSTER, ring(3)).unwrap();
        let otherwise = CaSigned::sign(&ca, CLUSTER, Other(ring(3))).unwrap();
        let otherwise = CaSigned {
            statement: ring(3),
            signature: otherwise.signature,
        };

        for bad in [newer, unsigned, elsewhere, forged, otherwise] {
            let refused = bad.check(CLUSTER, &[&ca.cert_der]);
            assert!(
                matches!(refused, Err(TrustError::NotCaSigned(_))),
                "{refused:?}"
            );
        }
        assert!(valid.clone().check(CLUSTER, &[]).is_err());
        assert!(valid.check(CLUSTER, &[&ca.cert_der]).is_ok());
    }
}
