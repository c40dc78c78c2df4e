//! TLS 1.3 with certificates of the cluster's certificate authority (CA), and verification of seeds by the digest in
//! the join token.
//!
//! A node's certificate can be replaced at runtime. Open connections continue. New ones use the new certificate and do
//! not resume earlier sessions, because a resumed session does not present the certificate again.
//!
//! The frame version is negotiated in the handshake with ALPN (RFC 7301): the highest that both sides support. If a
//! side offers none, because it is a joining node or a program from before version 2, the oldest version is used.

use std::{
    fmt,
    net::SocketAddr,
    sync::{Arc, PoisonError},
    time::Duration,
};

use rustls::{
    AlertDescription, CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName,
    RootCertStore, ServerConfig, SignatureScheme,
    client::{
        Resumption, WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor,
    },
    crypto::{CryptoProvider, aws_lc_rs, verify_tls13_signature},
    pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime},
    server::{
        ParsedCertificate, ServerSessionMemoryCache, WebPkiClientVerifier,
        danger::ClientCertVerifier,
    },
    version::TLS13,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tracing_mutex::stdsync::RwLock;

use super::{
    AllocatorGuard, CloseReason, ClusterTime, Counters, StreamError, StreamStats,
    cluster_time::{CalledVerifier, CallerVerifier, not_before_start},
};
use crate::{
    core::{
        model::{ClusterId, NodeId, UnixMillis},
        wire::{
            founding::Founding,
            renewal::{CertificateStatus, Validity},
            versions::{NEWEST, OLDEST},
        },
    },
    trust::{CertifiedName, Credentials, NodeSigner, TrustError, digest, validity},
};

/// Number of TLS sessions that each side caches. A resumed session needs no certificate and half the bytes.
const SESSIONS: usize = 256;

/// A node's TLS configuration for both directions, and the stream counters. Cheap to clone; all clones share later
/// changes.
#[derive(Clone)]
pub struct Tls {
    cluster: ClusterId,
    node: NodeId,
    newest: u8,
    sides: Arc<RwLock<TlsConfigs>>,
    signer: Arc<NodeSigner>,
    counters: Arc<Counters>,
    time: ClusterTime,
    /// `None` in a cluster with tokens.
    guard: Option<AllocatorGuard>,
}

/// The configuration that is derived from one set of credentials.
#[derive(Clone)]
struct TlsConfigs {
    acceptor: TlsAcceptor,
    connector: TlsConnector,
    callers: Arc<dyn ClientCertVerifier>,
    called: Arc<dyn ServerCertVerifier>,
    validity: Validity,
    ca_digest: [u8; 32],
    /// The digests of the trusted CAs.
    trusted: Vec<[u8; 32]>,
    /// Number of replacements of the credentials.
    epoch: u64,
    /// Number of changes that removed a trusted CA.
    drops: u64,
}

impl Tls {
    /// Creates the configuration for both directions. Fails if the credentials do not match each other.
    pub fn new(credentials: &Credentials) -> Result<Self, TrustError> {
        Self::with_version(NEWEST, credentials)
    }

    /// Like [`Self::new`], with `newest` as the newest supported version.
    pub fn with_version(newest: u8, credentials: &Credentials) -> Result<Self, TrustError> {
        let time = ClusterTime::default();
        let sides = TlsConfigs::new(credentials, (0, newest), &time)?;
        Ok(Self {
            time,
            cluster: credentials.cluster,
            node: credentials.node,
            newest,
            sides: Arc::new(RwLock::new(sides)),
            signer: Arc::new(NodeSigner::new(credentials)?),
            counters: Arc::default(),
            guard: None,
        })
    }

    /// States that the credentials were derived from a secret that all nodes have.
    #[doc(hidden)]
    #[must_use]
    pub fn with_shared_secret(mut self, founding: &Founding) -> Self {
        self.guard = Some(AllocatorGuard::new(founding.clone()));
        self
    }

    /// See [`Self::with_shared_secret`].
    #[doc(hidden)]
    pub fn has_shared_secret(&self) -> bool {
        self.guard.is_some()
    }

    /// Returns `None` in a cluster with tokens.
    #[doc(hidden)]
    pub fn allocator_guard(&self) -> Option<&AllocatorGuard> {
        self.guard.as_ref()
    }

    /// Uses other credentials of the same node for all new connections. On an error, the current ones stay in use.
    pub fn replace(&self, credentials: &Credentials) -> Result<(), TrustError> {
        if (credentials.node, credentials.cluster) != (self.node, self.cluster) {
            return Err(TrustError::BadCredentials(
                "they belong to another node".to_owned(),
            ));
        }
        let former = self.sides();
        let mut sides = TlsConfigs::new(credentials, (former.epoch + 1, self.newest), &self.time)?;
        let is_dropped = |digest: &[u8; 32]| !sides.trusted.contains(digest);
        let drops = former.trusted.iter().any(is_dropped);
        sides.drops = former.drops + u64::from(drops);
        self.signer.replace(credentials)?;
        *self.sides.write().unwrap_or_else(PoisonError::into_inner) = sides;
        Ok(())
    }

    /// Returns the signer that signs this node's entries with the same credentials.
    pub fn signer(&self) -> &Arc<NodeSigner> {
        &self.signer
    }

    /// Returns the time at which certificates are verified.
    pub fn time(&self) -> &ClusterTime {
        &self.time
    }

    /// Returns the validity period of the node's certificate.
    pub fn validity(&self) -> Validity {
        self.sides().validity
    }

    /// Returns the digest of the CA that signed the node's certificate.
    pub fn ca_digest(&self) -> [u8; 32] {
        self.sides().ca_digest
    }

    /// Returns how often a trusted CA was removed. Connections that were accepted before must authenticate again.
    pub(super) fn ca_removals(&self) -> u64 {
        self.sides().drops
    }

    /// No code panics while it holds this lock, so a poisoned lock is valid.
    fn sides(&self) -> TlsConfigs {
        let sides = self.sides.read().unwrap_or_else(PoisonError::into_inner);
        sides.clone()
    }

    /// Returns the id of this node.
    pub fn node(&self) -> NodeId {
        self.node
    }

    #[doc(hidden)]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the counters of all streams of this node.
    pub fn stats(&self) -> StreamStats {
        self.counters.stats()
    }

    /// Returns the nodes that this one has recently failed to call, because a certificate has expired for one side.
    #[doc(hidden)]
    pub fn expired_calls(&self) -> Vec<NodeId> {
        self.counters.expired_calls()
    }

    pub(super) fn counters(&self) -> &Arc<Counters> {
        &self.counters
    }

    pub(super) fn acceptor(&self) -> TlsAcceptor {
        self.sides().acceptor
    }

    /// Returns the client configuration and the number of replacements of the credentials.
    pub(super) fn connector(&self) -> (TlsConnector, u64) {
        let sides = self.sides();
        (sides.connector, sides.epoch)
    }

    /// Returns the verifier for server certificates.
    pub(super) fn called(&self) -> Arc<dyn ServerCertVerifier> {
        self.sides().called
    }

    /// Returns the number of replacements of the credentials.
    pub(super) fn epoch(&self) -> u64 {
        self.sides().epoch
    }

    /// Returns the name that the certificate of `node` must contain.
    pub(super) fn server_name(&self, node: NodeId) -> ServerName<'static> {
        let cluster = self.cluster;
        CertifiedName { node, cluster }
            .to_string()
            .try_into()
            .expect("two hexadecimal ids make a DNS name")
    }

    /// Verifies the certificate chain of a caller like a handshake at the time `at`. The chain starts with the caller's
    /// certificate. Returns the node in it.
    pub fn check_caller(&self, shown: &[&[u8]], at: UnixMillis) -> Result<NodeId, CloseReason> {
        let chain = chain(shown);
        let (cert, others) = chain.split_first().ok_or(CloseReason::Certificate)?;
        let verified = self
            .sides()
            .callers
            .verify_client_cert(cert, others, unix_time(at));
        verified.map_err(|error| close_reason(Some(&error)))?;
        self.named_by(cert, at)
    }

    /// Verifies the certificate chain of the server `node` like a handshake at the time `at`.
    pub fn check_called(
        &self,
        node: NodeId,
        shown: &[&[u8]],
        at: UnixMillis,
    ) -> Result<(), TrustError> {
        let (name, called) = (self.server_name(node), self.sides().called);
        verified(&*called, shown, &name, at)
    }

    /// Returns the node in a verified certificate, unless the certificate has expired since.
    pub(super) fn caller(&self, cert: &CertificateDer<'_>) -> Result<NodeId, CloseReason> {
        // TLS does not verify the certificate again when a session is resumed.
        self.named_by(cert, self.time.now())
    }

    fn named_by(&self, cert: &CertificateDer<'_>, at: UnixMillis) -> Result<NodeId, CloseReason> {
        let name = CertifiedName::of(cert).map_err(|_names_no_node| CloseReason::Certificate)?;
        if name.cluster != self.cluster {
            return Err(CloseReason::ForeignCertificate);
        }
        let valid = validity(cert).map_err(|_unreadable| CloseReason::Certificate)?;
        match valid.status(at) {
            CertificateStatus::Expired => Err(CloseReason::CertificateNotValidNow),
            CertificateStatus::Valid | CertificateStatus::NotYetValid => Ok(name.node),
        }
    }
}

impl TlsConfigs {
    fn new(
        credentials: &Credentials,
        (epoch, newest): (u64, u8),
        time: &ClusterTime,
    ) -> Result<Self, TrustError> {
        let bad = |error: &dyn fmt::Display| TrustError::BadCredentials(error.to_string());
        let name = CertifiedName::of(&credentials.cert_der)?;
        if (name.node, name.cluster) != (credentials.node, credentials.cluster) {
            return Err(bad(&"the certificate belongs to another node"));
        }
        let provider = Arc::new(aws_lc_rs::default_provider());
        let trusted = credentials.trusted();
        let roots = Arc::new(roots(&trusted).map_err(|error| bad(&error))?);
        let cert = CertificateDer::from(credentials.cert_der.clone());
        let cross = credentials
            .cross()
            .map(|der| CertificateDer::from(der.to_vec()));
        let shown: Vec<_> = std::iter::once(cert).chain(cross).collect();
        // Joining nodes know only the digest of the CA certificate, so the server sends the certificate too.
        let ca = CertificateDer::from(credentials.ca_cert_der.clone());
        let with_ca = shown.iter().cloned().chain([ca]).collect();
        let key = || PrivatePkcs8KeyDer::from(credentials.key_der.to_vec());

        let callers =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
                .allow_unauthenticated()
                .clear_root_hint_subjects()
                .build()
                .map_err(|error| bad(&error))?;
        let callers: Arc<dyn ClientCertVerifier> = Arc::new(CallerVerifier {
            inner: callers,
            time: time.clone(),
        });
        let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])
            .map_err(|error| bad(&error))?
            .with_client_cert_verifier(Arc::clone(&callers))
            .with_single_cert(with_ca, key().into())
            .map_err(|error| bad(&error))?;
        server.alpn_protocols = protocols(newest);
        server.session_storage = ServerSessionMemoryCache::new(SESSIONS);

        let called = WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(&provider))
            .build()
            .map_err(|error| bad(&error))?;
        let called: Arc<dyn ServerCertVerifier> = Arc::new(CalledVerifier {
            inner: called,
            time: time.clone(),
        });
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .map_err(|error| bad(&error))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::clone(&called))
            .with_client_auth_cert(shown, key().into())
            .map_err(|error| bad(&error))?;
        client.alpn_protocols = protocols(newest);
        client.resumption = Resumption::in_memory_sessions(SESSIONS);

        Ok(Self {
            acceptor: Arc::new(server).into(),
            connector: Arc::new(client).into(),
            callers,
            called,
            validity: validity(&credentials.cert_der)?,
            ca_digest: digest(&credentials.ca_cert_der),
            trusted: trusted.into_iter().map(digest).collect(),
            epoch,
            drops: 0,
        })
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls")
            .field("cluster", &self.cluster)
            .field("node", &self.node)
            .finish_non_exhaustive()
    }
}

/// Returns the ALPN names of the supported frame versions, newest first.
fn protocols(newest: u8) -> Vec<Vec<u8>> {
    let versions = (OLDEST..=newest).rev();
    versions
        .map(|version| format!("weft/{version}").into_bytes())
        .collect()
}

/// Returns the frame version for a negotiated ALPN name.
pub(super) fn version(protocol: Option<&[u8]>) -> u8 {
    let mut versions = OLDEST..=NEWEST;
    let is_it = |version: &u8| Some(format!("weft/{version}").as_bytes()) == protocol;
    versions.find(is_it).unwrap_or(OLDEST)
}

fn roots(ca_certs: &[&[u8]]) -> Result<RootCertStore, rustls::Error> {
    let mut roots = RootCertStore::empty();
    for cert_der in ca_certs {
        roots.add(CertificateDer::from(cert_der.to_vec()))?;
    }
    Ok(roots)
}

/// Returns the client configuration of a joining node. It accepts every node whose certificate was signed by the CA
/// with this digest. If `cluster` is set, because the node is already a member, only nodes of that cluster are
/// accepted.
pub(crate) fn pinned(ca_digest: [u8; 32], cluster: Option<ClusterId>) -> TlsConnector {
    let verifier = PinnedCa::new(ca_digest, cluster);
    let mut client = ClientConfig::builder_with_provider(Arc::clone(&verifier.provider))
        .with_protocol_versions(&[&TLS13])
        .expect("the provider has TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    client.resumption = Resumption::disabled();
    Arc::new(client).into()
}

/// Verifies the certificate chain of a seed against the CA digest of a join token, like a handshake at the time `at`.
pub fn check_seed(
    (ca_digest, cluster): ([u8; 32], Option<ClusterId>),
    shown: &[&[u8]],
    at: UnixMillis,
) -> Result<(), TrustError> {
    verified(&PinnedCa::new(ca_digest, cluster), shown, &any_node(), at)
}

/// Returns the server name for a handshake of a joining node, which does not know the name of the seed.
fn any_node() -> ServerName<'static> {
    ServerName::try_from("any.node.weft").expect("it is a DNS name")
}

fn verified(
    verifier: &dyn ServerCertVerifier,
    shown: &[&[u8]],
    name: &ServerName<'_>,
    at: UnixMillis,
) -> Result<(), TrustError> {
    let bad = |reason: String| TrustError::BadCertificate(reason);
    let chain = chain(shown);
    let (cert, others) = chain
        .split_first()
        .ok_or_else(|| bad("the server sent none".to_owned()))?;
    let verified = verifier.verify_server_cert(cert, others, name, &[], unix_time(at));
    verified.map(|_| ()).map_err(|error| bad(error.to_string()))
}

fn chain<'a>(shown: &[&'a [u8]]) -> Vec<CertificateDer<'a>> {
    shown
        .iter()
        .copied()
        .map(CertificateDer::from_slice)
        .collect()
}

fn unix_time(at: UnixMillis) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(at.0))
}

/// Trusts only the CA whose certificate has the digest in the join token. The server must send that certificate.
#[derive(Debug)]
struct PinnedCa {
    ca_digest: [u8; 32],
    cluster: Option<ClusterId>,
    provider: Arc<CryptoProvider>,
}

impl PinnedCa {
    fn new(ca_digest: [u8; 32], cluster: Option<ClusterId>) -> Self {
        Self {
            ca_digest,
            cluster,
            provider: Arc::new(aws_lc_rs::default_provider()),
        }
    }
}

impl ServerCertVerifier for PinnedCa {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let now = not_before_start(end_entity, UnixMillis(now.as_secs().saturating_mul(1_000)));
        let ca = intermediates
            .iter()
            .find(|cert| digest(cert) == self.ca_digest)
            .ok_or(CertificateError::UnknownIssuer)?;
        // Any node is accepted, but the certificate must name a node.
        let name = CertifiedName::of(end_entity)
            .map_err(|_names_no_node| CertificateError::ApplicationVerificationFailure)?;
        if self.cluster.is_some_and(|cluster| name.cluster != cluster) {
            return Err(CertificateError::UnknownIssuer.into());
        }
        verify_server_cert_signed_by_trust_anchor(
            &ParsedCertificate::try_from(end_entity)?,
            &roots(&[&**ca])?,
            &[],
            now,
            self.provider.signature_verification_algorithms.all,
        )?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, cert, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }

    fn root_hint_subjects(&self) -> Option<&[DistinguishedName]> {
        None
    }
}

/// Returns the TLS error inside an IO error, if there is one.
pub(super) fn tls_error(error: &std::io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// Returns the reason for a failed handshake with a caller.
pub(super) fn handshake_reason(error: &std::io::Error) -> CloseReason {
    close_reason(tls_error(error))
}

fn close_reason(error: Option<&rustls::Error>) -> CloseReason {
    use CertificateError as E;
    match error {
        Some(rustls::Error::InvalidCertificate(invalid)) if is_validity_error(invalid) => {
            CloseReason::CertificateNotValidNow
        }
        Some(rustls::Error::InvalidCertificate(E::UnknownIssuer | E::BadSignature)) => {
            CloseReason::ForeignCertificate
        }
        Some(rustls::Error::InvalidCertificate(_)) => CloseReason::Certificate,
        // The alert for another name than the expected one. Members in different sites can have the same private address.
        Some(rustls::Error::AlertReceived(AlertDescription::BadCertificate)) => {
            CloseReason::Handshake
        }
        Some(rustls::Error::AlertReceived(alert)) if is_certificate_error(*alert) => {
            CloseReason::RefusedByCaller
        }
        Some(_) | None => CloseReason::Handshake,
    }
}

fn is_validity_error(invalid: &CertificateError) -> bool {
    use CertificateError as E;
    matches!(
        invalid,
        E::Expired | E::ExpiredContext { .. } | E::NotValidYet | E::NotValidYetContext { .. }
    )
}

/// Converts an error of an outgoing connection.
pub(super) fn call_error(addr: SocketAddr, error: &std::io::Error) -> StreamError {
    let Some(tls) = tls_error(error) else {
        return StreamError::Lost {
            addr,
            reason: error.to_string(),
        };
    };
    if let rustls::Error::InvalidCertificate(invalid) = tls {
        return certificate_error(addr, invalid);
    }
    if let rustls::Error::AlertReceived(alert) = tls
        && is_certificate_error(*alert)
    {
        return StreamError::CertificateRefused {
            addr,
            alert: format!("{alert:?}"),
        };
    }
    StreamError::NotWeft {
        addr,
        reason: tls.to_string(),
    }
}

/// Returns the text of [`StreamError::CertificateRefused`] for an expired certificate.
pub(super) fn expired_alert() -> String {
    format!("{:?}", AlertDescription::CertificateExpired)
}

fn is_certificate_error(alert: AlertDescription) -> bool {
    use AlertDescription as A;
    matches!(
        alert,
        A::BadCertificate
            | A::UnsupportedCertificate
            | A::CertificateRevoked
            | A::CertificateExpired
            | A::CertificateUnknown
            | A::CertificateRequired
            | A::UnknownCA
            | A::AccessDenied
            | A::DecryptError
    )
}

fn certificate_error(addr: SocketAddr, invalid: &CertificateError) -> StreamError {
    use CertificateError as E;
    if matches!(
        invalid,
        E::NotValidForName | E::NotValidForNameContext { .. }
    ) {
        return StreamError::WrongNode { addr };
    }
    if is_validity_error(invalid) {
        return StreamError::NotValidNow { addr };
    }
    if matches!(invalid, E::UnknownIssuer | E::BadSignature) {
        return StreamError::ForeignCluster { addr };
    }
    StreamError::NotWeft {
        addr,
        reason: rustls::Error::from(invalid.clone()).to_string(),
    }
}
