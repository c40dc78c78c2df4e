//! Mutual TLS of the control API on TCP.
//!
//! The cluster's CA is not used: its certificates would give each member control of all other hosts.

use std::{
    fmt::Display,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls::{
    RootCertStore, ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    server::{Acceptor, WebPkiClientVerifier},
};
use tokio::{net::TcpStream, task::spawn_blocking};
use tokio_rustls::{LazyConfigAcceptor, server::TlsStream};
use zeroize::Zeroizing;

use crate::config::{TlsApi, read_text};

/// Maximum size of a PEM file, in bytes; a longer one is rejected.
const FILE_MAX: u64 = 1024 * 1024;

/// Error in a file with certificates or a key.
#[derive(Debug, thiserror::Error)]
#[error("cannot use {path} for --api: {reason}")]
pub(super) struct PemFileError {
    path: PathBuf,
    reason: String,
}

/// Performs the handshake with a client. The files are read each time, so that new certificates need no restart.
pub(super) async fn accept(api: TlsApi, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
    let hello = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
    let config = spawn_blocking(move || load(&api)).await?.map_err(|error| {
        tracing::warn!(%error, "invalid TLS files, connection to the control API rejected");
        io::Error::other(error)
    })?;
    hello.into_stream(Arc::new(config)).await
}

/// Reads and validates the files.
pub(super) fn load(api: &TlsApi) -> Result<ServerConfig, PemFileError> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut roots = RootCertStore::empty();
    for authority in certificates(&api.client_ca)? {
        roots
            .add(authority)
            .map_err(|error| invalid(&api.client_ca, error))?;
    }
    let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone())
        .build()
        .map_err(|error| invalid(&api.client_ca, error))?;
    let key = PrivateKeyDer::from_pem_slice(read(&api.key)?.as_bytes());
    // The parser's error may contain a line of the key.
    let key = key.map_err(|_secret| {
        invalid(
            &api.key,
            "expected a private key in PEM format, without a password",
        )
    })?;
    let chain = certificates(&api.cert)?;
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .and_then(|builder| {
            builder
                .with_client_cert_verifier(clients)
                .with_single_cert(chain, key)
        })
        .map_err(|error| {
            let key = api.key.display();
            invalid(
                &api.cert,
                format!("expected an X.509 v3 certificate for the key {key}: {error}"),
            )
        })?;
    // Each connection has its own configuration, so sessions cannot be resumed.
    config.send_tls13_tickets = 0;
    Ok(config)
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, PemFileError> {
    let text = read(path)?;
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let all = all.ok().filter(|all| !all.is_empty());
    all.ok_or_else(|| invalid(path, "expected certificates in PEM format"))
}

fn read(path: &Path) -> Result<Zeroizing<String>, PemFileError> {
    let file = fs::metadata(path).map_err(|error| invalid(path, error))?;
    if !file.is_file() || file.len() > FILE_MAX {
        return Err(invalid(
            path,
            format!("expected a regular file of at most {FILE_MAX} bytes"),
        ));
    }
    match read_text(path) {
        Ok(text) => Ok(Zeroizing::new(text)),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(invalid(
            path,
            "the file is binary: convert it to PEM format",
        )),
        Err(error) => Err(invalid(path, error)),
    }
}

fn invalid(path: &Path, reason: impl Display) -> PemFileError {
    PemFileError {
        path: path.to_owned(),
        reason: reason.to_string(),
    }
}
