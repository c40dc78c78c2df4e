//! The WireGuard keys of a node.
//!
//! WireGuard ends all sessions when the key of an interface changes, but not when a preshared key changes. So a node has two X25519
//! keys: one for the lifetime of its interface, and one that rotates. Two nodes derive their preshared key from their rotating keys.
//! A handshake needs both, so stolen keys are useless after a rotation.

use std::{fmt, net::SocketAddr};

use aws_lc_rs::{
    agreement::{self, PrivateKey, UnparsedPublicKey, X25519},
    hmac::{self, HMAC_SHA256},
};
use bincode::{Decode, Encode};
use rand::{CryptoRng, RngExt};
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize, ZeroizeOnDrop};

/// The salt for the derivation of preshared keys (HKDF-Extract, RFC 5869).
const SALT: &[u8] = b"weft wireguard preshared key 1";

/// A public X25519 key.
pub type WireguardPublicKey = [u8; 32];

/// A private or preshared key. Never printed, zeroized when dropped.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize, Zeroize, ZeroizeOnDrop)]
pub struct WireguardSecret(pub [u8; 32]);

impl fmt::Debug for WireguardSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WireguardSecret(…)")
    }
}

impl WireguardSecret {
    /// Generates a private key.
    pub fn random(rng: &mut impl CryptoRng) -> Self {
        Self(rng.random())
    }

    /// Returns the public key of a private key.
    pub fn public(&self) -> WireguardPublicKey {
        let public = self.private().compute_public_key().ok();
        let public = public.and_then(|public| public.as_ref().try_into().ok());
        public.expect("every X25519 key has a public key of 32 bytes")
    }

    fn private(&self) -> PrivateKey {
        PrivateKey::from_private_key(&X25519, &self.0).expect("any 32 bytes are an X25519 key")
    }
}

/// The private keys of this node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WireguardKeys {
    /// The key of the interface.
    pub interface: WireguardSecret,
    /// The source of the preshared keys.
    pub rotating: WireguardSecret,
}

/// The public keys of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct WireguardRecord {
    /// Its address and port on the underlay.
    pub endpoint: SocketAddr,
    /// The key of its interface.
    pub interface: WireguardPublicKey,
    /// Its rotating key.
    pub rotating: WireguardPublicKey,
}

impl WireguardKeys {
    /// Generates both keys.
    pub fn random(rng: &mut impl CryptoRng) -> Self {
        Self {
            interface: WireguardSecret::random(rng),
            rotating: WireguardSecret::random(rng),
        }
    }

    /// Returns the record to publish.
    pub fn record(&self, endpoint: SocketAddr) -> WireguardRecord {
        WireguardRecord {
            endpoint,
            interface: self.interface.public(),
            rotating: self.rotating.public(),
        }
    }

    /// Returns the preshared key for another node. `None` if its key is invalid.
    pub(crate) fn preshared(&self, peer: &WireguardRecord) -> Option<WireguardSecret> {
        let public = UnparsedPublicKey::new(&X25519, peer.rotating);
        let derive = |shared: &[u8]| Ok(hmac::sign(&hmac::Key::new(HMAC_SHA256, SALT), shared));
        let derived = agreement::agree(&self.rotating.private(), public, (), derive).ok()?;
        derived.as_ref().try_into().ok().map(WireguardSecret)
    }
}
