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
use tokio_rustls::TlsConnector;

use super::{Connection, StreamError, Tls, segments::connect};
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
        let connector = (Arc::new(client).into(), 0);
        Ok(self.open_to_any(addr, connector, deadline, &|| ()).await?.0)
    }

    /// As [`Self::node_at`], with the certificate of this node. So requests can follow on the connection.
    pub(super) async fn connect_to_any(
        &self,
        addr: SocketAddr,
        deadline: Duration,
        on_connected: &(dyn Fn() + Sync),
    ) -> Result<(NodeId, Connection), StreamError> {
        let (connector, epoch) = self.connector();
        let mut client = ClientConfig::clone(connector.config());
        (client.dangerous()).set_certificate_verifier(Arc::new(AnyNode(self.called())));
        client.resumption = Resumption::disabled();
        let (node, connection) = self
            .open_to_any(
                addr,
                (Arc::new(client).into(), epoch),
                deadline,
                on_connected,
            )
            .await?;
        Ok((node, connection.of_member(self)))
    }

    async fn open_to_any(
        &self,
        addr: SocketAddr,
        connector: (TlsConnector, u64),
        deadline: Duration,
        on_connected: &(dyn Fn() + Sync),
    ) -> Result<(NodeId, Connection), StreamError> {
        let opened = async {
            let stream = connect(addr).await;
            let stream = stream.map_err(|source| StreamError::Unreachable { addr, source })?;
            on_connected();
            // The verifier accepts any node, so the requested name does not matter.
            let name = self.server_name(self.node());
            Connection::over(stream, addr, connector, name, self.counters()).await
        };
        let connection = timeout(deadline, opened)
            .await
            .map_err(|_late| StreamError::NotSent { addr, deadline })??;
        let node = connection.certificate().and_then(|it| self.caller(it).ok());
        Ok((
            node.ok_or(StreamError::ForeignCluster { addr })?,
            connection,
        ))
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
