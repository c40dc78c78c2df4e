//! TLS connections to plugins on TCP. The plugin's certificate is verified with the certificate authority in its
//! `.json` file, or for an `https://` address without one with those of the host.
//!
//! The verification is only disabled if the file contains `InsecureSkipVerify`. There is no fallback to an unencrypted
//! connection.

use std::{io, path::PathBuf, sync::Arc};

use rustls::{
    ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject},
};
use serde::Deserialize;
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};

/// The TLS settings of a `.json` file. The certificate files are read for each connection, so that changed certificates
/// need no restart.
#[derive(Clone, PartialEq, Eq, Debug, Default, Deserialize)]
#[serde(default)]
pub struct TlsFiles {
    /// Disables the verification of the plugin's certificate.
    #[serde(rename = "InsecureSkipVerify")]
    pub skip_verify: bool,
    /// The file with the certificates of the trusted authorities.
    #[serde(rename = "CAFile")]
    pub ca: Option<PathBuf>,
    /// The client certificate, if the plugin requires one.
    #[serde(rename = "CertFile")]
    pub cert: Option<PathBuf>,
    /// The private key of the client certificate.
    #[serde(rename = "KeyFile")]
    pub key: Option<PathBuf>,
}

/// Performs the TLS handshake. The certificate must contain the host name in `authority`.
pub(super) async fn connect(
    stream: TcpStream,
    authority: &str,
    files: &TlsFiles,
) -> io::Result<TlsStream<TcpStream>> {
    let (host, _) = authority.rsplit_once(':').unwrap_or((authority, ""));
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let config = config(files).await?;
    TlsConnector::from(Arc::new(config))
        .connect(name, stream)
        .await
}

async fn config(files: &TlsFiles) -> io::Result<ClientConfig> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?;
    let builder = match &files.ca {
        _ if files.skip_verify => builder
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate(provider))),
        Some(path) => {
            let mut roots = RootCertStore::empty();
            for cert in certificates(path).await? {
                roots.add(cert).map_err(io::Error::other)?;
            }
            builder.with_root_certificates(roots)
        }
        None => builder.with_root_certificates(host_authorities().await?),
    };
    let (Some(cert), Some(key)) = (&files.cert, &files.key) else {
        return Ok(builder.with_no_client_auth());
    };
    let chain = certificates(cert).await?;
    let key = PrivateKeyDer::from_pem_slice(&read(key).await?).map_err(io::Error::other)?;
    builder
        .with_client_auth_cert(chain, key)
        .map_err(io::Error::other)
}

/// Returns the certificate authorities that the host trusts. `SSL_CERT_FILE` replaces them.
async fn host_authorities() -> io::Result<RootCertStore> {
    let found = tokio::task::spawn_blocking(rustls_native_certs::load_native_certs).await?;
    for error in &found.errors {
        tracing::warn!(%error, "cannot read a certificate authority of the host, ignored");
    }
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(found.certs);
    if roots.is_empty() {
        let missing = "the host has no certificate authorities: add TLSConfig with CAFile to the plugin's .json file";
        return Err(io::Error::other(missing));
    }
    Ok(roots)
}

async fn certificates(path: &PathBuf) -> io::Result<Vec<CertificateDer<'static>>> {
    let pem = read(path).await?;
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&pem).collect();
    let certificates =
        certificates.map_err(|error| io::Error::other(format!("{}: {error}", path.display())))?;
    if certificates.is_empty() {
        return Err(io::Error::other(format!(
            "{}: the file contains no certificate",
            path.display()
        )));
    }
    Ok(certificates)
}

/// Maximum size of a file with certificates or a key, in bytes.
const FILE_MAX: u64 = 4 << 20;

async fn read(path: &PathBuf) -> io::Result<Vec<u8>> {
    let read = async {
        let found = tokio::fs::metadata(path).await?;
        if !found.is_file() || found.len() > FILE_MAX {
            return Err(io::Error::other("not a regular file, or too large"));
        }
        tokio::fs::read(path).await
    };
    read.await
        .map_err(|error| io::Error::other(format!("{}: {error}", path.display())))
}

/// Accepts every certificate, for `InsecureSkipVerify`. The server must still prove that it has the private key.
#[derive(Debug)]
struct AcceptAnyCertificate(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(
            message,
            cert,
            dss,
            &self.0.signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(
            message,
            cert,
            dss,
            &self.0.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path, time::Duration};

    use rustls::{ServerConfig, pki_types::PrivatePkcs8KeyDer};
    use serde_json::{Value, json};
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
        task::JoinSet,
    };
    use tokio_rustls::TlsAcceptor;

    use super::*;
    use crate::{CallError, Client, Directories, discovery};

    /// Without `CAFile`, the verification is only disabled if the file requests it.
    #[tokio::test]
    async fn plugin_certificate_is_verified_unless_disabled() {
        let (place, foreign) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (port, _server) = serve(place.path()).await;
        let other = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        fs::write(foreign.path().join("ca.pem"), other.cert.pem()).unwrap();
        let ca = |directory: &Path| json!({"CAFile": directory.join("ca.pem")});

        let trusted = call(place.path(), port, &ca(place.path())).await;
        let strange = call(place.path(), port, &ca(foreign.path())).await;
        let skipped = call(place.path(), port, &json!({"InsecureSkipVerify": true})).await;
        let missing = call(place.path(), port, &json!({"CAFile": "/nowhere/ca.pem"})).await;

        assert_eq!(trusted.unwrap(), json!({"Scope": "local"}));
        assert_eq!(skipped.unwrap(), json!({"Scope": "local"}));
        for (refused, reported) in [(strange, "certificate"), (missing, "/nowhere/ca.pem")] {
            let refused = refused.unwrap_err();
            assert!(matches!(refused, CallError::Untrusted { .. }), "{refused}");
            assert!(refused.to_string().contains(reported), "{refused}");
        }
    }

    /// Docker's file format has `tcp://` and `https://` addresses. The latter use TLS without further settings.
    #[tokio::test]
    async fn https_address_uses_tls() {
        let place = tempfile::tempdir().unwrap();
        let (port, _server) = serve(place.path()).await;
        let find = async |file: &str, text: String| {
            fs::write(place.path().join(file), text).unwrap();
            let found = discovery::find(&directories(place.path()), "net").await;
            fs::remove_file(place.path().join(file)).unwrap();
            found.unwrap().unwrap()
        };
        let call = async |address| {
            let client = Client::new(address, Duration::from_secs(10));
            client.call("NetworkDriver.GetCapabilities", &()).await
        };
        let address = format!("https://localhost:{port}/");
        let tls = json!({"CAFile": place.path().join("ca.pem")});
        let json = json!({"Name": "net", "Addr": address, "TLSConfig": tls});

        let trusted: Result<Value, _> = call(find("net.json", json.to_string()).await).await;
        // The certificate of the test is signed by no authority of the host.
        let strange: Result<Value, _> = call(find("net.spec", address).await).await;
        let without_port = find("net.spec", "https://[::1]".to_owned()).await;

        assert_eq!(trusted.unwrap(), json!({"Scope": "local"}));
        assert!(matches!(strange, Err(CallError::Untrusted { .. })));
        assert_eq!(without_port.to_string(), "https://[::1]:443");
    }

    #[tokio::test]
    async fn invalid_tls_settings_are_rejected() {
        let place = tempfile::tempdir().unwrap();
        for (tls, addr, reported) in [
            (json!({}), "tcp://localhost:1", "CAFile"),
            (
                json!({"InsecureSkipVerify": true}),
                "unix:///p.sock",
                "tcp://",
            ),
            (json!({"CAFile": 7}), "tcp://localhost:1", "invalid type"),
        ] {
            let spec = json!({"Name": "net", "Addr": addr, "TLSConfig": tls});
            fs::write(place.path().join("net.json"), spec.to_string()).unwrap();

            let refused = discovery::find(&directories(place.path()), "net").await;

            let refused = refused.unwrap_err().to_string();
            assert!(refused.contains(reported), "{refused}");
        }
    }

    fn directories(place: &Path) -> Directories {
        Directories {
            sockets: place.join("run"),
            specs: vec![place.to_owned()],
        }
    }

    /// Calls the plugin with these TLS settings in its `.json` file.
    async fn call(place: &Path, port: u16, tls: &Value) -> Result<Value, CallError> {
        let spec =
            json!({"Name": "net", "Addr": format!("tcp://localhost:{port}"), "TLSConfig": tls});
        fs::write(place.join("net.json"), spec.to_string()).unwrap();
        let address = discovery::find(&directories(place), "net").await.unwrap();
        let client = Client::new(address.unwrap(), Duration::from_secs(10));
        client.call("NetworkDriver.GetCapabilities", &()).await
    }

    /// Runs a plugin with a self-signed certificate and writes the certificate to the directory.
    async fn serve(place: &Path) -> (u16, JoinSet<()>) {
        let own = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        fs::write(place.join("ca.pem"), own.cert.pem()).unwrap();
        let key = PrivatePkcs8KeyDer::from(own.signing_key.serialize_der());
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![own.cert.der().clone()], key.into())
            .unwrap();
        let listener = TcpListener::bind("localhost:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let mut server = JoinSet::new();
        server.spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let Ok(mut stream) = acceptor.accept(stream).await else {
                    continue;
                };
                let mut request = vec![0; 4096];
                let _ = stream.read(&mut request).await;
                let answer = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 17\r\n\r\n{\"Scope\":\"local\"}";
                let _ = stream.write_all(answer.as_bytes()).await;
                let _ = stream.shutdown().await;
            }
        });
        (port, server)
    }
}
