//! Rotation of the certificate authority (CA): announce the next one, promote it, retire the former one. Nodes see the new
//! version in the cluster log and request the certificates from a voter.

use bincode::{Decode, Encode};

use super::{
    Action, ActionResult, AllocatorError, Secret, TokenSecret, keys::ClusterTrust, log::LogWriter,
};
use crate::{
    model::Hlc,
    tables::{KEYS, KeyMaterial},
    wire::ca_rotation::{CommittedAuthorities, OtherAuthority},
};

/// State of the rotation, in addition to the [active CA](super::ClusterCredentials::ca_cert_der).
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub(super) struct CaRotation {
    version: u64,
    skips_unreachable: bool,
    stage: CaRotationStage,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
enum CaRotationStage {
    /// Only one CA is trusted.
    #[default]
    Settled,
    Announced(NextCa),
    Promoted(FormerCa),
}

/// The next CA, trusted and not yet active.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
struct NextCa {
    cert_der: Vec<u8>,
    key_der: Secret,
    cross_der: Vec<u8>,
}

/// The former CA, still trusted. Its private key is deleted.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
struct FormerCa {
    cert_der: Vec<u8>,
    cross_der: Vec<u8>,
    since: Hlc,
}

impl ClusterTrust {
    /// Returns the CAs that every member must trust; `None` before the cluster is initialised.
    pub(super) fn committed_authorities(&self) -> Option<CommittedAuthorities> {
        let credentials = self.keys()?;
        let other = match &self.authorities.stage {
            CaRotationStage::Settled => None,
            CaRotationStage::Announced(next) => Some(OtherAuthority::Next {
                cert_der: next.cert_der.clone(),
                cross_der: next.cross_der.clone(),
            }),
            CaRotationStage::Promoted(former) => Some(OtherAuthority::Former {
                cert_der: former.cert_der.clone(),
                cross_der: former.cross_der.clone(),
                since: former.since.wall(),
            }),
        };
        Some(CommittedAuthorities {
            version: self.authorities.version,
            signs: credentials.ca_cert_der.clone(),
            other,
            skips_unreachable: self.authorities.skips_unreachable,
        })
    }

    pub(super) fn announce_authority(
        &mut self,
        log: &mut LogWriter<'_>,
        action: &Action,
    ) -> Result<ActionResult, AllocatorError> {
        let Action::AnnounceAuthority {
            cert_der,
            key_der,
            cross_der,
            skips_unreachable,
        } = action
        else {
            return Err(AllocatorError::AuthoritiesChanged);
        };
        if self.authorities.stage != CaRotationStage::Settled {
            return Err(AllocatorError::AuthoritiesChanged);
        }
        self.authorities.skips_unreachable = *skips_unreachable;
        let next = NextCa {
            cert_der: cert_der.clone(),
            key_der: key_der.clone(),
            cross_der: cross_der.clone(),
        };
        self.set_stage(log, CaRotationStage::Announced(next));
        Ok(ActionResult::Done)
    }

    pub(super) fn promote_authority(
        &mut self,
        log: &mut LogWriter<'_>,
        version: u64,
        secret: &TokenSecret,
    ) -> Result<ActionResult, AllocatorError> {
        let credentials = self
            .credentials
            .as_mut()
            .ok_or(AllocatorError::NotInitialised)?;
        let CaRotationStage::Announced(next) = &self.authorities.stage else {
            return Err(AllocatorError::AuthoritiesChanged);
        };
        if version != self.authorities.version {
            return Err(AllocatorError::AuthoritiesChanged);
        }
        let former = FormerCa {
            cert_der: std::mem::replace(&mut credentials.ca_cert_der, next.cert_der.clone()),
            cross_der: next.cross_der.clone(),
            since: log.at,
        };
        credentials.ca_key_der = next.key_der.clone();
        credentials.token_secret = secret.clone();
        self.set_stage(log, CaRotationStage::Promoted(former));
        Ok(ActionResult::Done)
    }

    pub(super) fn retire_authority(
        &mut self,
        log: &mut LogWriter<'_>,
        version: u64,
    ) -> Result<ActionResult, AllocatorError> {
        let is_it = version == self.authorities.version;
        if !is_it || !matches!(self.authorities.stage, CaRotationStage::Promoted(_)) {
            return Err(AllocatorError::AuthoritiesChanged);
        }
        self.authorities.skips_unreachable = false;
        self.set_stage(log, CaRotationStage::Settled);
        Ok(ActionResult::Done)
    }

    pub(super) fn force_ca_rotation(
        &mut self,
        log: &mut LogWriter<'_>,
    ) -> Result<ActionResult, AllocatorError> {
        let stage = self.authorities.stage.clone();
        if stage == CaRotationStage::Settled {
            return Err(AllocatorError::AuthoritiesChanged);
        }
        if !std::mem::replace(&mut self.authorities.skips_unreachable, true) {
            self.set_stage(log, stage);
        }
        Ok(ActionResult::Done)
    }

    fn set_stage(&mut self, log: &mut LogWriter<'_>, stage: CaRotationStage) {
        self.authorities.stage = stage;
        self.renumber_authorities(log, 1);
    }

    /// Increases the version of the CA set and publishes it.
    pub(super) fn renumber_authorities(&mut self, log: &mut LogWriter<'_>, by: u64) {
        self.authorities.version += by;
        let version = self.authorities.version.to_be_bytes();
        log.put(KEYS.entry(&KeyMaterial::Authorities, &version));
    }
}
