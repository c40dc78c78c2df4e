//! Rotation of the datagram keys: add, promote, retire. Nodes see the new version in the cluster log and request the keyring
//! from a voter.

use bincode::{Decode, Encode};

use super::{
    Action, ActionResult, AllocatorError, Secret, TokenSecret, ca_rotation::CaRotation,
    log::LogWriter,
};
use crate::{
    model::{ClusterId, Hlc, Name, NodeId},
    tables::{KEYS, KeyMaterial},
    wire::{
        founding::FoundingId,
        keyring::{ClusterKey, CommittedKeyring, KeyId, Keyring},
    },
};

/// The state that the first node created.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct ClusterCredentials {
    /// The cluster.
    pub cluster: ClusterId,
    /// The certificate of the active CA.
    pub ca_cert_der: Vec<u8>,
    /// The private key of the active CA.
    pub ca_key_der: Secret,
    /// The keys that encrypt datagrams.
    pub keyring: Keyring,
    /// The secret of the join token.
    pub token_secret: TokenSecret,
}

/// The keys and certificates of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct ClusterTrust {
    /// `None` before the cluster is initialised.
    pub(super) credentials: Option<ClusterCredentials>,
    /// Version of the datagram keyring, and time of the last new key; `None` before the first rotation.
    pub(super) ring_version: u64,
    pub(super) rotated: Option<Hlc>,
    /// The CA rotation: version, and the second trusted CA.
    pub(super) authorities: CaRotation,
}

impl Action {
    /// Returns the first command of an allocator in a cluster with a shared secret. Its keys are empty: each node derives them.
    #[doc(hidden)]
    pub fn genesis_without_keys(id: FoundingId, founder: NodeId, name: Name) -> Self {
        Self::Genesis {
            cluster: id.state_id(),
            ca_cert_der: Vec::new(),
            ca_key_der: Secret(Vec::new()),
            keyring: Keyring::new(KeyId(0), ClusterKey::from_bytes([0; 32])),
            token_secret: TokenSecret(Default::default()),
            founder,
            name,
        }
    }
}

impl ClusterTrust {
    /// Returns the credentials, unless they are the empty ones of [`Action::genesis_without_keys`].
    pub(super) fn keys(&self) -> Option<&ClusterCredentials> {
        self.credentials
            .as_ref()
            .filter(|credentials| !credentials.ca_cert_der.is_empty())
    }

    /// Stores the credentials that the first node created.
    pub(super) fn initialise(&mut self, genesis: &Action) -> Result<(), AllocatorError> {
        if self.credentials.is_some() {
            return Err(AllocatorError::AlreadyInitialised);
        }
        let Action::Genesis {
            cluster,
            ca_cert_der,
            ca_key_der,
            keyring,
            token_secret,
            ..
        } = genesis
        else {
            return Err(AllocatorError::NotInitialised);
        };
        self.credentials = Some(ClusterCredentials {
            cluster: *cluster,
            ca_cert_der: ca_cert_der.clone(),
            ca_key_der: ca_key_der.clone(),
            keyring: keyring.clone(),
            token_secret: token_secret.clone(),
        });
        Ok(())
    }

    pub(super) fn rotate_token(
        &mut self,
        secret: &TokenSecret,
    ) -> Result<ActionResult, AllocatorError> {
        let credentials = self.credentials.as_mut();
        let credentials = credentials.ok_or(AllocatorError::NotInitialised)?;
        credentials.token_secret = secret.clone();
        Ok(ActionResult::Done)
    }

    /// Returns the keyring; `None` before the cluster is initialised.
    pub(super) fn ring(&self) -> Option<CommittedKeyring> {
        let credentials = self.keys()?;
        Some(CommittedKeyring {
            version: self.ring_version,
            keys: credentials.keyring.clone(),
        })
    }

    pub(super) fn add_key(
        &mut self,
        log: &mut LogWriter<'_>,
        key: &ClusterKey,
    ) -> Result<ActionResult, AllocatorError> {
        self.rotated = Some(log.at);
        self.change_ring(log, |ring| {
            let id = ring.free_id();
            ring.add(id, key.clone());
            Ok(ActionResult::Key(id))
        })
    }

    pub(super) fn promote_key(
        &mut self,
        log: &mut LogWriter<'_>,
        id: KeyId,
    ) -> Result<ActionResult, AllocatorError> {
        self.change_ring(log, |ring| {
            // Reject an older key, which a concurrent rotation has already replaced.
            if !ring.primary().0.is_after(id) && ring.promote(id) {
                Ok(ActionResult::Done)
            } else {
                Err(AllocatorError::NoSuchKey(id.0))
            }
        })
    }

    pub(super) fn retire_keys(
        &mut self,
        log: &mut LogWriter<'_>,
    ) -> Result<ActionResult, AllocatorError> {
        self.change_ring(log, |ring| {
            ring.retire();
            Ok(ActionResult::Done)
        })
    }

    fn change_ring(
        &mut self,
        log: &mut LogWriter<'_>,
        change: impl FnOnce(&mut Keyring) -> Result<ActionResult, AllocatorError>,
    ) -> Result<ActionResult, AllocatorError> {
        let credentials = self
            .credentials
            .as_mut()
            .ok_or(AllocatorError::NotInitialised)?;
        let before = credentials.keyring.clone();
        let outcome = change(&mut credentials.keyring)?;
        if credentials.keyring != before {
            self.renumber_ring(log, 1);
        }
        Ok(outcome)
    }

    /// Increases the version of the keyring and publishes it.
    pub(super) fn renumber_ring(&mut self, log: &mut LogWriter<'_>, by: u64) {
        self.ring_version += by;
        log.put(KEYS.entry(&KeyMaterial::Ring, &self.ring_version.to_be_bytes()));
    }
}
