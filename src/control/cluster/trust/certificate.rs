//! Certificates of the nodes. Each node renews its own before it expires. The leader signs, or another voter if the node
//! does not reach the leader.
//!
//! The request is sent over the node's own stream, so the current certificate authenticates the next one. It is signed with the
//! private key of the join, which never leaves the node. The new certificate is stored on disk before it is used, so there is a
//! valid one after a crash at any point. Removed nodes get none.
//!
//! An expired certificate is not accepted: its node must join again with a token and keeps its identity, see
//! [`Action::AdmitNode`]. Only a voter signs its own certificate, because it has the authority's key. Otherwise a cluster that was
//! switched off until its certificates expired could never start again.

use std::{sync::Arc, time::Duration};

use bincode::{Decode, Encode};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use weft_raft::Raft;
use weft_state::{
    allocator::{Action, Allocator},
    model::{NodeId, Now, UnixMillis},
    tables::LEADER,
    wire::renewal::{CertificateStatus, Renewal, RenewalAction, Validity},
};
use weft_transport::{
    Handle, Stopped, clock,
    streams::Tls,
    trust::{Ca, CertifiedName, Credentials, NodeKey, TrustError, VALID_FOR, key_digest},
};

use super::client::TrustClient;
use crate::{
    Context, ControllerError, Dependencies,
    calls::{AskError, requests::MemberRequest},
    context::{entropy, propose},
};

/// Validity periods of credentials.
#[derive(Clone, Copy, Debug)]
pub struct Lifetimes {
    /// Validity of a certificate that this node signs as the leader.
    pub certificate: Duration,
    /// How long a datagram key encrypts new datagrams while this node leads.
    pub datagram_key: Duration,
}

impl Default for Lifetimes {
    fn default() -> Self {
        Self {
            certificate: VALID_FOR,
            datagram_key: Duration::from_hours(12),
        }
    }
}

/// A node's certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Certificate {
    /// Expiry time in seconds since 1970. The node renews the certificate after two thirds of its lifetime.
    pub expires: u64,
    /// Remaining lifetime in seconds by the clock of that node; negative if the certificate has expired.
    pub left_s: i64,
    /// SHA-256 of the certificate of the CA that issued it. Join tokens contain it.
    pub authority: String,
}

/// Answer of the leader to a member that renews its certificate.
#[derive(Encode, Decode)]
pub enum CertifyReply {
    /// The new certificate.
    Certified(IssuedCertificate),
    /// The node is not the leader: retry later.
    NotLeader,
    /// Rejected for this reason. A retry would be rejected, too.
    Refused(String),
}

/// A certificate, and the certificate of the authority that signed it.
#[derive(Encode, Decode)]
pub struct IssuedCertificate {
    pub(crate) ca_cert_der: Vec<u8>,
    /// The certificate of the node.
    pub cert_der: Vec<u8>,
}

/// Error of a renewal. The current certificate remains in use.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RenewError {
    #[error("no leader can be reached")]
    NoLeader,
    #[error("the leader rejected the request: {0}")]
    Refused(String),
    #[error(
        "the new certificate is not valid at this time: correct the clocks of this node and of the leader"
    )]
    Clocks,
    #[error(transparent)]
    Trust(#[from] TrustError),
    #[error(transparent)]
    Controller(#[from] ControllerError),
}

/// Renews the certificate of this node, and signs those of others.
#[derive(Clone)]
pub struct Certificates {
    context: Context,
    handle: Handle,
    raft: Raft,
    tls: Tls,
    trust: Arc<TrustClient>,
    /// Validity of the certificates that this node signs.
    lifetime: Duration,
    /// Only one renewal at a time.
    renewing: Arc<tokio::sync::Mutex<()>>,
}

impl Certificates {
    pub(super) fn new(parts: &Dependencies, context: &Context, trust: &TrustClient) -> Self {
        Self {
            context: context.clone(),
            handle: parts.handle.clone(),
            raft: parts.raft.clone(),
            tls: parts.tls.clone(),
            trust: Arc::new(trust.clone()),
            lifetime: parts.lifetimes.certificate,
            renewing: Arc::default(),
        }
    }

    /// Returns this node's certificate.
    pub fn current(&self) -> Certificate {
        let tls = &self.tls;
        let (until, now) = (tls.validity().until.0 / 1000, clock::wall().0 / 1000);
        Certificate {
            expires: until,
            left_s: until.cast_signed() - now.cast_signed(),
            authority: hex(&tls.ca_digest()),
        }
    }

    /// Returns the time until the certificate expires for the other members.
    #[doc(hidden)]
    pub fn time_left(&self) -> Duration {
        let until = self.tls.validity().until;
        Duration::from_millis(until.0.saturating_sub(self.certificate_time().0))
    }

    /// Stores and uses the certificate that this node has received for its key in another join.
    #[doc(hidden)]
    pub async fn replace(
        &self,
        joined: &Credentials,
    ) -> Result<(), impl std::error::Error + use<>> {
        let _one = self.renewing.lock().await;
        let certified = IssuedCertificate {
            ca_cert_der: joined.ca_cert_der.clone(),
            cert_der: joined.cert_der.clone(),
        };
        self.use_certificate(certified).await.map(drop)
    }

    /// Returns whether this node can sign its own certificate: a voter has the authority's key.
    pub fn holds_authority(&self) -> bool {
        let raft = &self.raft;
        raft.status().voters.contains(&self.context.node())
            && raft.read(|state| state.ca().is_some())
    }

    /// Returns the time for issuing and renewing certificates. Unless other members confirm it, it is at least the start of this
    /// node's certificate: if this host's clock is behind, a certificate from that time would already have expired for others.
    fn certificate_time(&self) -> UnixMillis {
        let (tls, time) = (&self.tls, self.tls.time());
        let now = time.now();
        if !time.is_confirmed() || now < clock::EARLIEST {
            return now.max(tls.validity().from);
        }
        now
    }

    /// Renews the certificate when it is due.
    pub(crate) async fn renew_when_due(self) -> Result<(), Stopped> {
        let mut rng = entropy();
        let mut renewal = Renewal::new(self.tls.validity(), &mut rng);
        let mut superseded = self.trust.follow_superseded().await;
        loop {
            if renewal.validity() != self.tls.validity() {
                renewal = Renewal::new(self.tls.validity(), &mut rng);
            }
            if *superseded.borrow_and_update() {
                renewal.handle_superseded();
            }
            let now = Now {
                wall: self.certificate_time(),
                ..self.context.time()
            };
            match renewal.due(now) {
                RenewalAction::After(pause) => {
                    // Check again after a notification or a timeout.
                    let _ = timeout(pause, superseded.changed()).await;
                }
                RenewalAction::Now => match self.renew().await {
                    Ok(()) => renewal = Renewal::new(self.tls.validity(), &mut rng),
                    Err(error) => {
                        log_failure(&error, renewal.validity(), self.certificate_time());
                        renewal.handle_failed(self.context.now());
                    }
                },
            }
        }
    }

    pub(super) async fn renew(&self) -> Result<(), RenewError> {
        let was_superseded = self.trust.is_superseded();
        let _one = self.renewing.lock().await;
        if was_superseded && !self.trust.is_superseded() {
            return Ok(()); // Renewed by a concurrent call.
        }
        let credentials = self.trust.own_credentials().await?;
        let key = NodeKey::from(credentials.key_der.clone());
        let certified = self.ask_certificate(key.csr(self.context.node())?).await?;
        let validity = self.use_certificate(certified).await?;
        let days = validity.life().as_secs() / (24 * 3600);
        tracing::info!(days, until = validity.until.0 / 1000, "certificate renewed");
        Ok(())
    }

    async fn ask_certificate(&self, csr_der: Vec<u8>) -> Result<IssuedCertificate, RenewError> {
        let validity = self.tls.validity();
        let is_valid = validity.status(self.certificate_time()) == CertificateStatus::Valid;
        match self.ask_to_certify(csr_der.clone()).await {
            // There may be a leader that rejects the certificate.
            Err(RenewError::NoLeader) if !is_valid && self.holds_authority() => {
                Ok(self.sign(&csr_der, self.context.node())?)
            }
            answered => answered,
        }
    }

    async fn ask_to_certify(&self, csr_der: Vec<u8>) -> Result<IssuedCertificate, RenewError> {
        let leader = self.raft.leader().ok_or(RenewError::NoLeader)?;
        let mut answer = self.ask_to_sign(leader, &csr_der).await;
        if answer.is_none() {
            // Only the link to the leader may have failed.
            let record = self.handle.record(LEADER, leader).await;
            let record = record.map_err(ControllerError::from)?.unwrap_or_default();
            let mut others = record.voters.into_iter().filter(|voter| *voter != leader);
            while let (None | Some(CertifyReply::NotLeader), Some(voter)) = (&answer, others.next())
            {
                answer = self.ask_to_sign(voter, &csr_der).await;
            }
        }
        match answer.ok_or(RenewError::NoLeader)? {
            CertifyReply::Certified(certified) => Ok(certified),
            CertifyReply::NotLeader => Err(RenewError::NoLeader),
            CertifyReply::Refused(why) => Err(RenewError::Refused(why)),
        }
    }

    /// Returns `None` if the voter does not answer.
    async fn ask_to_sign(&self, voter: NodeId, csr_der: &[u8]) -> Option<CertifyReply> {
        if voter == self.context.node() {
            return Some(self.certify_member(voter, csr_der).await);
        }
        let peer = (voter, self.handle.address(voter).await.ok()??);
        let request = MemberRequest::Certify(csr_der.to_vec());
        match self.trust.ask(peer, &request).await {
            Ok(reply) => Some(reply),
            Err(AskError::Invalid(error)) => Some(CertifyReply::Refused(error.to_string())),
            Err(_unanswered) => None,
        }
    }

    /// Checks a certificate, stores it, then uses it.
    async fn use_certificate(&self, certified: IssuedCertificate) -> Result<Validity, RenewError> {
        let this = self.clone();
        let change = async move { this.use_certificate_now(certified).await };
        self.trust.run_change(Box::pin(change)).await?
    }

    async fn use_certificate_now(
        &self,
        certified: IssuedCertificate,
    ) -> Result<Validity, RenewError> {
        let IssuedCertificate {
            ca_cert_der,
            cert_der,
        } = certified;
        let renewed = self
            .trust
            .own_credentials()
            .await?
            .renewed(ca_cert_der, cert_der)?;
        let validity = Tls::new(&renewed)?.validity();
        if validity.status(self.certificate_time()) != CertificateStatus::Valid {
            return Err(RenewError::Clocks);
        }
        self.trust.replace_credentials(renewed).await?;
        Ok(validity)
    }

    /// Answers a member's request for a new certificate.
    #[doc(hidden)]
    pub async fn certify_member(&self, from: NodeId, csr_der: &[u8]) -> CertifyReply {
        let is_leader = self.raft.leader() == Some(self.context.node());
        if !is_leader && !self.is_up_to_date().await {
            return CertifyReply::NotLeader;
        }
        let key = match key_digest(csr_der) {
            Ok(key) => key,
            Err(error) => return CertifyReply::Refused(error.to_string()),
        };
        let record = Action::RecordKey { node: from, key };
        let recorded = self.raft.read(|state| state.member_key(from).copied());
        // Usually the key is recorded already. The cluster rejects unknown and removed nodes.
        if recorded != Some(key)
            && let Err(error) = propose(&self.raft, record).await
        {
            if let ControllerError::Refused(why) = error {
                return CertifyReply::Refused(why.to_string());
            }
            return CertifyReply::NotLeader;
        }
        match self.sign(csr_der, from) {
            Ok(certified) => {
                tracing::debug!(node = %from, "renewed a member's certificate");
                CertifyReply::Certified(certified)
            }
            Err(error @ TrustError::BadRequest(_)) => CertifyReply::Refused(error.to_string()),
            Err(error) => {
                tracing::error!(%error, node = %from, "cannot renew a member's certificate");
                CertifyReply::NotLeader
            }
        }
    }

    /// Returns whether this node is a voter that has applied all committed changes.
    async fn is_up_to_date(&self) -> bool {
        let applied = || self.raft.read(Allocator::last_entry_seq);
        self.holds_authority()
            && (self.raft.confirmed().await).is_some_and(|it| applied() >= it.last_entry_seq)
    }

    /// The authority that signs, as this node has applied it; `None` if the node is no voter.
    pub(crate) fn authority(&self) -> Option<Ca> {
        self.raft.read(|state| {
            let (cert_der, key_der) = state.ca()?;
            Some(Ca {
                cert_der: cert_der.to_vec(),
                key_der: key_der.0.clone().into(),
            })
        })
    }

    /// Signs a certificate with the cluster's authority.
    pub(crate) fn sign(
        &self,
        csr_der: &[u8],
        node: NodeId,
    ) -> Result<IssuedCertificate, TrustError> {
        let ca = self.authority();
        let ca = ca.ok_or_else(|| TrustError::BadCa("this node has none".to_owned()))?;
        let name = CertifiedName {
            node,
            cluster: self.context.cluster(),
        };
        let cert_der = ca.sign(csr_der, name, (self.certificate_time(), self.lifetime))?;
        Ok(IssuedCertificate {
            ca_cert_der: ca.cert_der,
            cert_der,
        })
    }
}

/// Logs a failed renewal, with the remaining time.
fn log_failure(error: &RenewError, validity: Validity, now: UnixMillis) {
    match validity.status(now) {
        CertificateStatus::Expired => tracing::warn!(
            %error,
            "this node's certificate has expired and other nodes reject its connections: check the clock; unless the node joins again by itself, start it with --join HOST:PORT --token TOKEN"
        ),
        CertificateStatus::Valid | CertificateStatus::NotYetValid => tracing::warn!(
            %error,
            days_left = validity.until.0.saturating_sub(now.0) / (24 * 3600 * 1000),
            "certificate renewal failed, retrying"
        ),
    }
}

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
