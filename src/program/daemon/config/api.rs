//! Settings of the control API on TCP.

use std::{net::SocketAddr, path::PathBuf};

use super::{ConfigError, Layer};

/// The control API on TCP. It always requires client certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsApi {
    /// Address to listen on.
    pub listen: SocketAddr,
    /// PEM file with the server's certificate, followed by intermediate ones.
    pub cert: PathBuf,
    /// PEM file with the server's private key.
    pub key: PathBuf,
    /// PEM file with the CAs of the clients.
    pub client_ca: PathBuf,
}

impl TlsApi {
    /// Returns `None` if no address is set.
    pub(super) fn resolve(layer: &Layer) -> Result<Option<Self>, ConfigError> {
        let Some(listen) = layer.api else {
            return Ok(None);
        };
        let required =
            |file: &Option<PathBuf>, option| file.clone().ok_or(ConfigError::ApiWithoutTls(option));
        Ok(Some(Self {
            listen: listen.0,
            cert: required(&layer.api_cert, "--api-cert")?,
            key: required(&layer.api_key, "--api-key")?,
            client_ca: required(&layer.api_client_ca, "--api-client-ca")?,
        }))
    }
}
