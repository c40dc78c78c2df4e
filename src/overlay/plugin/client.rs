//! Calls to plugins: HTTP/1.1 over a Unix or TCP socket, with one connection for each call. Each call has a deadline
//! and a size limit.

use std::{
    fmt, io,
    os::unix::fs::MetadataExt,
    path::PathBuf,
    pin::Pin,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Method, Request, StatusCode, header};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;
use tokio::{
    net::UnixStream,
    time::{Instant, timeout},
};
use weft_lookup::connect;

use super::{
    breaker::Breaker,
    go_json,
    response::{ReadError, ResponseStream},
    tls::{self, TlsFiles},
};

/// Maximum size of a plugin's response in bytes.
pub(super) const ANSWER_MAX: usize = 4 * 1024 * 1024;
/// Maximum size of a document or an event of the engine. Those of a container have all its labels, which the engine does not limit.
pub(super) const DOCUMENT_MAX: usize = 32 * 1024 * 1024;

/// The media type of plugin calls, as in Docker.
const MEDIA_TYPE: &str = "application/vnd.docker.plugins.v1.2+json";

/// How long the response to a call is awaited after its deadline.
const LATE_WITHIN: Duration = Duration::from_mins(10);

/// Ends when a plugin has answered a call that has timed out, or has closed its connection.
pub type LateResponse = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The address of a plugin.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PluginAddress {
    /// A Unix socket.
    Unix(PathBuf),
    /// A host and port, without encryption.
    Tcp(String),
    /// A host and port, with TLS.
    Tls(String, Box<TlsFiles>),
}

impl fmt::Display for PluginAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix://{}", path.display()),
            Self::Tcp(authority) => write!(f, "tcp://{authority}"),
            Self::Tls(authority, _) => write!(f, "https://{authority}"),
        }
    }
}

/// Error of a call. Unless the description says otherwise, the plugin may have executed it.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// No program listens at the address, so the plugin did not receive the call. It must be started.
    #[error("cannot connect to {address}: {source}")]
    Unreachable {
        /// The address.
        address: PluginAddress,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The call timed out.
    #[error("{address} did not respond to {method} within {deadline:?}")]
    Deadline {
        /// The address.
        address: PluginAddress,
        /// The called method.
        method: String,
        /// The time limit.
        deadline: Duration,
    },
    /// The plugin does not support the method (status 404).
    #[error("{address} does not implement {method}")]
    NotImplemented {
        /// The address.
        address: PluginAddress,
        /// The called method.
        method: String,
    },
    /// The plugin returned an error.
    #[error("{method}: {message}")]
    Failed {
        /// The called method.
        method: String,
        /// The error message of the plugin.
        message: String,
    },
    /// The response is longer than 4 MiB, or a document longer than 32 MiB.
    #[error(
        "the response of {address} to {method} is longer than {} bytes",
        answer_max(method)
    )]
    TooLarge {
        /// The address.
        address: PluginAddress,
        /// The called method.
        method: String,
    },
    /// The response violates the protocol.
    #[error("invalid response of {address} to {method}: {source}")]
    Malformed {
        /// The address.
        address: PluginAddress,
        /// The called method.
        method: String,
        /// The parser's error.
        source: serde_json::Error,
    },
    /// The connection broke.
    #[error("the connection to {address} broke during {method}: {reason}")]
    Broken {
        /// The address.
        address: PluginAddress,
        /// The called method.
        method: String,
        /// The reason.
        reason: String,
    },
    /// The plugin's certificate was rejected, or a certificate file is invalid. The plugin did not receive the call.
    /// The operator must act.
    #[error("TLS error with {address}: {reason}")]
    Untrusted {
        /// The address.
        address: PluginAddress,
        /// The reason.
        reason: String,
    },
    /// The last calls timed out, so the circuit breaker rejected this one. The plugin did not receive it.
    #[error(
        "{method} was not sent to {address}: too many consecutive calls timed out; retry in {wait:?}"
    )]
    LeftAlone {
        /// The address.
        address: PluginAddress,
        /// The method.
        method: String,
        /// The time until the next call is permitted.
        wait: Duration,
    },
}

impl CallError {
    /// Returns whether the connection failed. The plugin has not received the call, so it may be repeated.
    pub fn is_unreachable(&self) -> bool {
        matches!(self, Self::Unreachable { .. })
    }

    /// Returns whether no program listens at the address: the plugin's process has ended.
    pub fn is_gone(&self) -> bool {
        let gone = [io::ErrorKind::ConnectionRefused, io::ErrorKind::NotFound];
        matches!(self, Self::Unreachable { source, .. } if gone.contains(&source.kind()))
    }

    /// Returns whether the plugin may or may not have executed the call.
    pub fn may_have_succeeded(&self) -> bool {
        match self {
            Self::Deadline { .. }
            | Self::TooLarge { .. }
            | Self::Malformed { .. }
            | Self::Broken { .. } => true,
            Self::Unreachable { .. }
            | Self::NotImplemented { .. }
            | Self::Failed { .. }
            | Self::Untrusted { .. }
            | Self::LeftAlone { .. } => false,
        }
    }
}

/// Identifies a Unix socket, to detect that a restarted plugin has replaced it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SocketIdentity {
    device: u64,
    inode: u64,
    /// The creation time, because inode numbers are reused.
    made: Option<SystemTime>,
}

/// A client for one plugin.
#[derive(Clone, Debug)]
pub struct Client {
    address: PluginAddress,
    deadline: Duration,
    breaker: Breaker,
}

impl Client {
    /// Creates a client with a time limit for each call. Does not connect yet.
    pub fn new(address: PluginAddress, deadline: Duration) -> Self {
        Self {
            address,
            deadline,
            breaker: Breaker::default(),
        }
    }

    /// Former name of [`Self::socket_identity`].
    #[deprecated(note = "renamed to `socket_identity`")]
    pub async fn mark(&self) -> Option<SocketIdentity> {
        self.socket_identity().await
    }

    /// Returns the identity of the socket, or `None` for TCP and missing sockets.
    pub async fn socket_identity(&self) -> Option<SocketIdentity> {
        let PluginAddress::Unix(path) = &self.address else {
            return None;
        };
        let found = tokio::fs::metadata(path).await.ok()?;
        Some(SocketIdentity {
            device: found.dev(),
            inode: found.ino(),
            made: found.modified().ok(),
        })
    }

    /// Returns the same client with another time limit.
    pub fn within(&self, deadline: Duration) -> Self {
        Self {
            address: self.address.clone(),
            deadline,
            breaker: self.breaker.clone(),
        }
    }

    /// Returns the address of the plugin.
    pub fn address(&self) -> &PluginAddress {
        &self.address
    }

    /// Calls a method, for example `NetworkDriver.CreateNetwork`.
    pub async fn call<T: DeserializeOwned>(
        &self,
        method: &str,
        request: &impl Serialize,
    ) -> Result<T, CallError> {
        self.call_within(method, request, self.deadline).await
    }

    /// Calls a method with another time limit. A request of `null` is sent as an empty body.
    pub async fn call_within<T: DeserializeOwned>(
        &self,
        method: &str,
        request: &impl Serialize,
        deadline: Duration,
    ) -> Result<T, CallError> {
        let request = self.plugin_request(method, request)?;
        let response = self.exchange(request, method, deadline).await?;
        self.decode(method, response)
    }

    /// Like [`Self::call`]. After a timeout, the connection stays open for as long as the second result exists.
    pub async fn call_with_late_response<T: DeserializeOwned>(
        &self,
        method: &str,
        request: &impl Serialize,
    ) -> (Result<T, CallError>, Option<LateResponse>) {
        let request = match self.plugin_request(method, request) {
            Ok(request) => request,
            Err(error) => return (Err(error), None),
        };
        let (client, name) = (self.clone(), method.to_owned());
        let mut exchange = Box::pin(async move {
            client
                .exchange(request, &name, client.deadline + LATE_WITHIN)
                .await
        });
        let Ok(response) = timeout(self.deadline, &mut exchange).await else {
            self.breaker.record(Instant::now(), true);
            let late = Box::pin(async { drop(exchange.await) });
            return (Err(self.timeout_error(method)), Some(late));
        };
        (
            response.and_then(|response| self.decode(method, response)),
            None,
        )
    }

    fn plugin_request(
        &self,
        method: &str,
        request: &impl Serialize,
    ) -> Result<Request<Full<Bytes>>, CallError> {
        let body = serde_json::to_vec(request).map_err(|source| self.malformed(method, source))?;
        let body = if body == b"null" {
            Bytes::new()
        } else {
            Bytes::from(body)
        };
        let request = Request::builder()
            .method(Method::POST)
            .uri(format!("/{method}"))
            .header(header::HOST, "plugin.moby.localhost")
            .header(header::ACCEPT, MEDIA_TYPE)
            .body(Full::new(body));
        request.map_err(|error| self.broken(method, &error))
    }

    fn decode<T: DeserializeOwned>(
        &self,
        method: &str,
        (status, body): (StatusCode, Bytes),
    ) -> Result<T, CallError> {
        let malformed = |source| self.malformed(method, source);
        let failed = |message: String| CallError::Failed {
            method: method.to_owned(),
            message,
        };
        match status {
            StatusCode::OK => {}
            StatusCode::NOT_FOUND => {
                return Err(CallError::NotImplemented {
                    address: self.address.clone(),
                    method: method.to_owned(),
                });
            }
            other => {
                return Err(failed(
                    error_text(&body).unwrap_or_else(|| format!("status {other}")),
                ));
            }
        }
        let mut answer = if body.iter().all(u8::is_ascii_whitespace) {
            Value::Null
        } else {
            serde_json::from_slice(&body).map_err(malformed)?
        };
        if answer.is_null() {
            answer = Value::Object(serde_json::Map::new());
        }
        // The response may contain an error even if the status is 200.
        if let Some(message) = error_field(&answer) {
            return Err(failed(message.to_owned()));
        }
        go_json::decode(answer).map_err(malformed)
    }

    /// Returns the time limit of a call.
    pub(super) fn deadline(&self) -> Duration {
        self.deadline
    }

    pub(super) fn malformed(&self, method: &str, source: serde_json::Error) -> CallError {
        CallError::Malformed {
            address: self.address.clone(),
            method: method.to_owned(),
            source,
        }
    }

    pub(super) fn timeout_error(&self, method: &str) -> CallError {
        CallError::Deadline {
            address: self.address.clone(),
            method: method.to_owned(),
            deadline: self.deadline,
        }
    }

    pub(super) async fn exchange(
        &self,
        request: Request<Full<Bytes>>,
        method: &str,
        deadline: Duration,
    ) -> Result<(StatusCode, Bytes), CallError> {
        let unreachable = |source| CallError::Unreachable {
            address: self.address.clone(),
            source,
        };
        let admitted = self.breaker.admit(Instant::now());
        admitted.map_err(|wait| CallError::LeftAlone {
            address: self.address.clone(),
            method: method.to_owned(),
            wait,
        })?;
        let broken = |error: hyper::Error| self.broken(method, &error);
        let answer = async {
            let response = match &self.address {
                PluginAddress::Unix(path) => {
                    let stream = UnixStream::connect(path).await.map_err(unreachable)?;
                    ResponseStream::request(stream, request).await
                }
                PluginAddress::Tcp(authority) => {
                    let stream = connect(authority).await.map_err(unreachable)?;
                    ResponseStream::request(stream, request).await
                }
                PluginAddress::Tls(authority, files) => {
                    let stream = connect(authority).await.map_err(unreachable)?;
                    let stream = tls::connect(stream, authority, files).await;
                    let stream = stream.map_err(|error| CallError::Untrusted {
                        address: self.address.clone(),
                        reason: error.to_string(),
                    })?;
                    ResponseStream::request(stream, request).await
                }
            };
            let response = response.map_err(broken)?;
            let status = response.status();
            match response.read(answer_max(method)).await {
                Ok(body) => Ok((status, body)),
                Err(ReadError::TooLarge(_)) => Err(CallError::TooLarge {
                    address: self.address.clone(),
                    method: method.to_owned(),
                }),
                Err(ReadError::Broken(error)) => Err(broken(error)),
            }
        };
        let answered = timeout(deadline, answer).await;
        self.breaker.record(Instant::now(), answered.is_err());
        answered.map_err(|_elapsed| CallError::Deadline {
            address: self.address.clone(),
            method: method.to_owned(),
            deadline,
        })?
    }

    pub(super) fn broken(
        &self,
        method: &str,
        error: &(dyn std::error::Error + 'static),
    ) -> CallError {
        let reasons: Vec<String> = std::iter::successors(Some(error), |error| error.source())
            .map(ToString::to_string)
            .collect();
        CallError::Broken {
            address: self.address.clone(),
            method: method.to_owned(),
            reason: reasons.join(": "),
        }
    }
}

/// Returns the maximum size of the response to a plugin's method, or to the path of a document.
fn answer_max(method: &str) -> usize {
    if method.starts_with('/') {
        DOCUMENT_MAX
    } else {
        ANSWER_MAX
    }
}

/// Returns the error in a response. Network drivers use the field `Err`, IPAM drivers `Error`.
fn error_field(answer: &Value) -> Option<&str> {
    let is_error =
        |name: &str| name.eq_ignore_ascii_case("Err") || name.eq_ignore_ascii_case("Error");
    let fields = answer.as_object()?.iter();
    fields
        .filter_map(|(name, value)| value.as_str().filter(|_| is_error(name)))
        .find(|text| !text.is_empty())
}

/// Returns the error message in a response: the value of the error field (`message` for the engine's API), or the
/// complete body.
pub(super) fn error_text(body: &[u8]) -> Option<String> {
    let json: Option<Value> = serde_json::from_slice(body).ok();
    let field = json
        .as_ref()
        .and_then(|json| error_field(json).or_else(|| json.get("message")?.as_str()));
    let text = field.map_or_else(
        || String::from_utf8_lossy(body).trim().to_owned(),
        str::to_owned,
    );
    (!text.is_empty()).then_some(text)
}
