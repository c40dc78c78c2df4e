//! The time at which certificates are verified. A wrong clock must not disconnect a node.
//!
//! If a majority of the nodes shows another time than this host, certificates are verified at that time. The start of
//! their validity is ignored: the authority issues no certificates for later use, so a certificate that is not valid yet
//! only shows that a clock was or is wrong.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::Duration,
};

use rustls::{
    DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};

use crate::{
    clock,
    core::{model::UnixMillis, node::ClockComparison},
    trust::validity,
};

/// The time on which the cluster agrees. All clones share it.
#[derive(Clone, Debug, Default)]
pub struct ClusterTime {
    /// That time minus the wall clock, in milliseconds.
    offset: Arc<AtomicI64>,
    is_confirmed: Arc<AtomicBool>,
}

impl ClusterTime {
    /// Uses the result of a comparison with other members.
    pub(crate) fn set(&self, clocks: &ClockComparison) {
        self.offset.store(clocks.correction(), Ordering::Relaxed);
        self.is_confirmed
            .store(clocks.offset.is_some(), Ordering::Relaxed);
    }

    /// Returns the current time.
    pub fn now(&self) -> UnixMillis {
        self.correct(clock::wall())
    }

    /// Returns whether a majority of the compared nodes shows this time.
    pub fn is_confirmed(&self) -> bool {
        self.is_confirmed.load(Ordering::Relaxed)
    }

    fn correct(&self, wall: UnixMillis) -> UnixMillis {
        UnixMillis(
            wall.0
                .saturating_add_signed(self.offset.load(Ordering::Relaxed)),
        )
    }

    /// Returns the time at which to verify a certificate.
    fn for_certificate(&self, cert: &CertificateDer<'_>, now: UnixTime) -> UnixTime {
        let now = self.correct(UnixMillis(now.as_secs().saturating_mul(1_000)));
        not_before_start(cert, now)
    }
}

/// Returns the later one of a time and the start of a certificate's validity.
pub(super) fn not_before_start(cert: &CertificateDer<'_>, at: UnixMillis) -> UnixTime {
    let start = validity(cert).map_or(at, |valid| valid.from);
    UnixTime::since_unix_epoch(Duration::from_millis(at.max(start).0))
}

/// Verifies the certificates of callers at the cluster's time.
#[derive(Debug)]
pub(super) struct CallerVerifier {
    pub(super) inner: Arc<dyn ClientCertVerifier>,
    pub(super) time: ClusterTime,
}

impl ClientCertVerifier for CallerVerifier {
    fn offer_client_auth(&self) -> bool {
        self.inner.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let now = self.time.for_certificate(end_entity, now);
        self.inner
            .verify_client_cert(end_entity, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, cert, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// Verifies the certificates of called nodes at the cluster's time.
#[derive(Debug)]
pub(super) struct CalledVerifier {
    pub(super) inner: Arc<WebPkiServerVerifier>,
    pub(super) time: ClusterTime,
}

impl ServerCertVerifier for CalledVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let now = self.time.for_certificate(end_entity, now);
        self.inner
            .verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, cert, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}
