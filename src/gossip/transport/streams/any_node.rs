//! Finds out which node has an address, for a node that knows the address of a member but not its current id.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, SignatureScheme,
    client::{
        Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, ServerName, UnixTime},
    version::TLS13,
};
use tokio::time::timeout;

use super::{Connection, StreamError, Tls};
use crate::{core::model::NodeId, trust::CertifiedName};

impl Tls {
    /// Returns the id of the cluster node at `addr`. Only reads its certificate and sends no request.
    pub async fn node_at(
        &self,
        addr: SocketAddr,
        deadline: Duration,
    ) -> Result<NodeId, StreamError> {
        let verifier = AnyNode(self.called());
        let mut client =
            ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
                .with_protocol_versions(&[&TLS13])
                .expect("the provider has TLS 1.3")
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(verifier))
                .with_no_client_auth();
        client.resumption = Resumption::disabled();
        // The verifier accepts any node, so the requested name does not matter.
        let (connector, name) = (Arc::new(client).into(), self.server_name(self.node()));
        let opened = Connection::open(addr, (connector, 0), name, self.counters());
        let connection = timeout(deadline, opened)
            .await
            .map_err(|_late| StreamError::NotSent { addr, deadline })??;
        let node = connection.certificate().and_then(|it| self.caller(it).ok());
        node.ok_or(StreamError::ForeignCluster { addr })
    }
}

/// Accepts every certificate that a trusted CA has signed, regardless of the node in it.
#[derive(Debug)]
struct AnyNode(Arc<dyn ServerCertVerifier>);

impl ServerCertVerifier for AnyNode {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let named = CertifiedName::of(end_entity)
            .map_err(|_names_no_node| CertificateError::ApplicationVerificationFailure)?;
        let name = ServerName::try_from(named.to_string())
            .map_err(|_no_name| CertificateError::ApplicationVerificationFailure)?;
        self.0
            .verify_server_cert(end_entity, intermediates, &name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, cert, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
