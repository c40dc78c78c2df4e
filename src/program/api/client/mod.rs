//! Client of the control API, over its Unix socket. The command line and the tests use it.

mod bench;
mod cluster;
mod diagnosis;
mod members;
mod policy;
mod services;
mod trust;
mod uri;
mod waiting;
mod watch;

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Method, Request, StatusCode};
use serde::{Serialize, de::DeserializeOwned};
use tokio::net::UnixStream;

pub use watch::WatchStream;

use weft_plugin::ResponseStream;

use self::uri::{
    driver_uri, endpoint_uri, entry_uri, join_uri, network_uri, plugin_uri, table_uri, watch_uri,
    with_query, with_wait,
};
use super::http::types::{
    Applied, Blob, Code, CreateEndpoint, CreateNetwork, Driver, Endpoint, EndpointDetail, Entry,
    ErrorBody, Failure, JoinQuery, Leave, Left, LeftEndpoint, ListedNetwork, Network,
    NetworkDetail, PluginInfo, PutEntries, PutEntry, PutMode, RotateToken, Status, Table, Token,
    UpdateNetwork, UpdatedNetwork, WatchQuery,
};
use super::http::{dataplane::NetworkDataplane, ipam::Pool};

/// Maximum length of a response, in bytes.
const ANSWER_MAX: usize = 256 * 1024 * 1024;
/// Maximum length of a URI, in bytes: more than the longest key.
const URI_MAX: usize = 16 * 1024;
/// Default timeout of a call: longer than the election of a leader.
const DEADLINE: Duration = Duration::from_secs(30);
/// Maximum time for a leave, which can include several elections.
const LEAVE_TIMEOUT: Duration = Duration::from_mins(2);

/// Error of a call.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No process serves the socket.
    #[error(
        "no weft daemon answers at {socket}: start one with `weft up`, or name its socket with --socket ({source})"
    )]
    NoDaemon {
        /// The socket.
        socket: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The user may not use the socket.
    #[error("no permission to use {socket}: become a member of group weft, or root ({source})")]
    Denied {
        /// The socket.
        socket: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The daemon returned an error.
    #[error(transparent)]
    Refused(#[from] Failure),
    /// The daemon did not respond in time.
    #[error("the daemon at {socket} did not respond within {}", DisplaySeconds(*.after))]
    TimedOut {
        /// The socket.
        socket: PathBuf,
        /// The timeout.
        after: Duration,
    },
    /// The connection failed.
    #[error("the daemon at {socket} closed the connection: {source}")]
    Broken {
        /// The socket.
        socket: PathBuf,
        /// The cause.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The response is not from a weft daemon, or from an incompatible version.
    #[error("unexpected response at {socket}: {what}")]
    Foreign {
        /// The socket.
        socket: PathBuf,
        /// The unexpected part.
        what: String,
    },
}

struct DisplaySeconds(Duration);

impl std::fmt::Display for DisplaySeconds {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} s", self.0.as_secs_f64())
    }
}

/// A client. Each call opens its own connection, so it continues to work after a restart of the daemon.
#[derive(Debug, Clone)]
pub struct Client {
    socket: PathBuf,
    deadline: Duration,
    /// Whether the caller has chosen the timeout. The default one is extended while the daemon answers other requests.
    is_deadline_fixed: bool,
    wait_notice: Option<fn(&str)>,
}

impl Client {
    /// Creates a client for the daemon at `socket`. Opens no connection.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self {
            socket: socket.into(),
            deadline: DEADLINE,
            is_deadline_fixed: false,
            wait_notice: None,
        }
    }

    /// Sets the timeout of each call.
    pub fn with_deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self.is_deadline_fixed = true;
        self
    }

    /// Returns the socket.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Requests the status of the node.
    pub async fn status(&self) -> Result<Status, ClientError> {
        self.get("/v1/status").await
    }

    /// Like [`Self::status`], but waits for a daemon that is starting, as all other requests do.
    #[doc(hidden)]
    pub async fn status_after_start(&self) -> Result<Status, ClientError> {
        match self.status().await {
            Err(ClientError::Refused(failure)) if failure.code == Code::NotReady => {
                self.membership().await?;
                self.status().await
            }
            status => status,
        }
    }

    /// Like [`Self::status`], after the node has asked the leader and probed its tunnels.
    pub async fn checked_status(&self) -> Result<Status, ClientError> {
        self.get("/v1/status?check=true").await
    }

    /// Requests all networks.
    pub async fn networks(&self) -> Result<Vec<Network>, ClientError> {
        self.get("/v1/networks").await
    }

    /// Requests all networks with their state on this node.
    pub async fn network_states(&self) -> Result<Vec<ListedNetwork>, ClientError> {
        self.get("/v1/networks").await
    }

    /// Requests for each subnet how many addresses are leased and in use.
    pub async fn ipam(&self) -> Result<Vec<Pool>, ClientError> {
        self.get("/v1/ipam").await
    }

    /// Requests one network, by name or id.
    pub async fn network(&self, network: &str) -> Result<NetworkDetail, ClientError> {
        self.get(&network_uri(network, "")).await
    }

    /// Requests one network. Waits up to `wait` until it is set up and synced on this node.
    pub async fn network_until_synced(
        &self,
        network: &str,
        wait: Duration,
    ) -> Result<NetworkDetail, ClientError> {
        let uri = with_wait(network_uri(network, ""), wait);
        self.with_longer_deadline(wait).get(&uri).await
    }

    /// Waits up to `wait` until all live members of a network have applied the changes of this node.
    pub async fn applied(&self, network: &str, wait: Duration) -> Result<Applied, ClientError> {
        let uri = with_wait(network_uri(network, "/applied"), wait);
        self.with_longer_deadline(wait)
            .send(Method::POST, &uri, NO_BODY)
            .await
    }

    /// Creates a network through the leader.
    pub async fn network_create(&self, requested: &CreateNetwork) -> Result<Network, ClientError> {
        self.send(Method::POST, "/v1/networks", Some(requested))
            .await
    }

    /// Changes options of a network, and waits for the live nodes. The result names those that have not applied the change.
    pub async fn network_update(
        &self,
        network: &str,
        requested: &UpdateNetwork,
    ) -> Result<UpdatedNetwork, ClientError> {
        self.send(Method::PATCH, &network_uri(network, ""), Some(requested))
            .await
    }

    /// Removes a network that has no endpoints.
    pub async fn network_remove(&self, network: &str) -> Result<(), ClientError> {
        self.send_without_reply(Method::DELETE, &network_uri(network, ""), NO_BODY)
            .await
    }

    /// Turns on the encryption of a network.
    pub async fn network_encrypt(&self, network: &str) -> Result<Network, ClientError> {
        self.send(Method::POST, &network_uri(network, "/encrypt"), NO_BODY)
            .await
    }

    /// Requests the endpoints of one network, or of all.
    pub async fn endpoints(&self, network: Option<&str>) -> Result<Vec<Endpoint>, ClientError> {
        match network {
            Some(network) => self.get(&network_uri(network, "/endpoints")).await,
            None => self.get("/v1/endpoints").await,
        }
    }

    /// Requests one endpoint with its table entries and the members that may lack them.
    pub async fn endpoint(
        &self,
        network: &str,
        endpoint: &str,
    ) -> Result<EndpointDetail, ClientError> {
        self.get(&endpoint_uri(network, endpoint, "")).await
    }

    /// Requests the desired and the actual kernel state of one network, or of all.
    pub async fn dataplane(
        &self,
        network: Option<&str>,
    ) -> Result<Vec<NetworkDataplane>, ClientError> {
        match network {
            Some(network) => self.get(&network_uri(network, "/dataplane")).await,
            None => self.get("/v1/dataplane").await,
        }
    }

    /// Requests the drivers of the node.
    pub async fn drivers(&self) -> Result<Vec<Driver>, ClientError> {
        self.get("/v1/drivers").await
    }

    /// Requests the drivers of a name, one for each kind. Activates the plugin if it is not active yet.
    pub async fn driver(&self, driver: &str) -> Result<Vec<Driver>, ClientError> {
        self.get(&driver_uri(driver)).await
    }

    /// Requests the plugins of the node's host.
    pub async fn plugins(&self) -> Result<Vec<PluginInfo>, ClientError> {
        self.get("/v1/plugins").await
    }

    /// Requests one plugin of the node's host.
    pub async fn plugin(&self, plugin: &str) -> Result<PluginInfo, ClientError> {
        self.get(&plugin_uri(plugin)).await
    }

    /// Creates an endpoint on this node.
    pub async fn endpoint_create(
        &self,
        network: &str,
        requested: &CreateEndpoint,
    ) -> Result<Endpoint, ClientError> {
        self.send(
            Method::POST,
            &network_uri(network, "/endpoints"),
            Some(requested),
        )
        .await
    }

    /// Joins an endpoint of this node to its network.
    pub async fn endpoint_join(
        &self,
        network: &str,
        endpoint: &str,
    ) -> Result<Endpoint, ClientError> {
        self.send(
            Method::POST,
            &endpoint_uri(network, endpoint, "/join"),
            NO_BODY,
        )
        .await
    }

    /// Joins an endpoint of this node to its network. If `sandbox` names a network namespace, the daemon moves the interface there.
    pub async fn endpoint_enter(
        &self,
        network: &str,
        endpoint: &str,
        sandbox: &JoinQuery,
    ) -> Result<Endpoint, ClientError> {
        let uri = join_uri(network, endpoint, sandbox);
        self.send(Method::POST, &uri, NO_BODY).await
    }

    /// Removes an endpoint of this node from its network.
    pub async fn endpoint_leave(
        &self,
        network: &str,
        endpoint: &str,
    ) -> Result<Endpoint, ClientError> {
        self.send(
            Method::POST,
            &endpoint_uri(network, endpoint, "/leave"),
            NO_BODY,
        )
        .await
    }

    /// Configures the interface of an endpoint of this node again.
    pub async fn endpoint_repair(
        &self,
        network: &str,
        endpoint: &str,
    ) -> Result<Endpoint, ClientError> {
        let uri = endpoint_uri(network, endpoint, "/repair");
        self.send(Method::POST, &uri, NO_BODY).await
    }

    /// Removes an endpoint of this node from its network. Waits up to `wait` until all live members of the network have applied
    /// that.
    pub async fn endpoint_leave_applied(
        &self,
        network: &str,
        endpoint: &str,
        wait: Duration,
    ) -> Result<LeftEndpoint, ClientError> {
        let uri = with_wait(endpoint_uri(network, endpoint, "/leave"), wait);
        self.with_longer_deadline(wait)
            .send(Method::POST, &uri, NO_BODY)
            .await
    }

    /// Deletes an endpoint of this node; it leaves its network first.
    pub async fn endpoint_remove(&self, network: &str, endpoint: &str) -> Result<(), ClientError> {
        self.send_without_reply(
            Method::DELETE,
            &endpoint_uri(network, endpoint, ""),
            NO_BODY,
        )
        .await
    }

    /// Requests the tables of a network.
    pub async fn tables(&self, network: &str) -> Result<Vec<Table>, ClientError> {
        self.get(&network_uri(network, "/tables")).await
    }

    /// Requests the entries of a table.
    pub async fn entries(&self, network: &str, table: &str) -> Result<Vec<Entry>, ClientError> {
        self.get(&table_uri(network, table)).await
    }

    /// Requests at most `limit` entries with a key prefix, after the key `after`. Both may be empty.
    pub async fn entries_page(
        &self,
        network: &str,
        table: &str,
        prefix: &Blob,
        after: &Blob,
        limit: Option<usize>,
    ) -> Result<Vec<Entry>, ClientError> {
        let uri = with_query(
            table_uri(network, table),
            &[
                ("encoding", Some("base64")),
                ("prefix", Some(&prefix.to_base64())),
                ("after", Some(&after.to_base64())),
                ("limit", limit.map(|limit| limit.to_string()).as_deref()),
            ],
        );
        let mut entries: Vec<Entry> = self.get(&uri).await?;
        // Releases before 0.5.0 ignore the parameters.
        entries.retain(|entry| entry.key > *after && entry.key.0.starts_with(&prefix.0));
        entries.truncate(limit.unwrap_or(usize::MAX));
        Ok(entries)
    }

    /// Requests one entry.
    pub async fn entry(
        &self,
        network: &str,
        table: &str,
        key: &Blob,
    ) -> Result<Entry, ClientError> {
        self.get(&entry_uri(network, table, key)).await
    }

    /// Writes an entry of this node, whether it exists or not.
    pub async fn put(
        &self,
        network: &str,
        table: &str,
        key: &Blob,
        value: Blob,
    ) -> Result<(), ClientError> {
        let mode = PutMode::Upsert;
        self.put_with(network, table, key, &PutEntry { value, mode })
            .await
    }

    /// Writes an entry of this node.
    pub async fn put_with(
        &self,
        network: &str,
        table: &str,
        key: &Blob,
        entry: &PutEntry,
    ) -> Result<(), ClientError> {
        self.send_without_reply(Method::PUT, &entry_uri(network, table, key), Some(entry))
            .await
    }

    /// Writes several entries of this node, claims, or entries that expire or end with an endpoint.
    pub async fn put_all(
        &self,
        network: &str,
        table: &str,
        entries: &PutEntries,
    ) -> Result<(), ClientError> {
        let uri = table_uri(network, table) + "/entries";
        match self
            .send_without_reply(Method::POST, &uri, Some(entries))
            .await
        {
            Err(ClientError::Refused(failure)) if failure.code == Code::MethodNotAllowed => Err(
                needs_release(failure.code, if entries.claim { "0.6.0" } else { "0.5.0" }),
            ),
            Err(ClientError::Refused(failure))
                if failure.code == Code::BadRequest
                    && entries.claim
                    && self
                        .status()
                        .await
                        .is_ok_and(|status| status.version.starts_with("0.5.")) =>
            {
                Err(needs_release(failure.code, "0.6.0"))
            }
            result => result,
        }
    }

    /// Removes an entry of this node.
    pub async fn remove(&self, network: &str, table: &str, key: &Blob) -> Result<(), ClientError> {
        self.send_without_reply(Method::DELETE, &entry_uri(network, table, key), NO_BODY)
            .await
    }

    /// Watches entries: first sends the existing ones, then each change.
    pub async fn watch(&self, query: &WatchQuery) -> Result<WatchStream, ClientError> {
        self.follow(&watch_uri(query)).await
    }

    async fn follow<E: DeserializeOwned>(&self, uri: &str) -> Result<WatchStream<E>, ClientError> {
        let opened = self.open(request(Method::GET, uri, NO_BODY)?);
        let response = self.with_timeout("the daemon", opened).await?;
        if !response.status().is_success() {
            let status = response.status();
            let body = self.with_timeout("the daemon", self.read(response)).await?;
            return Err(self.error_from_response(status, &body));
        }
        Ok(WatchStream::new(&self.socket, response))
    }

    /// Requests the join token.
    pub async fn token(&self) -> Result<Token, ClientError> {
        self.get("/v1/token").await
    }

    /// Replaces the join token. The old one is rejected from then on.
    pub async fn token_rotate(&self) -> Result<Token, ClientError> {
        let requested = RotateToken { rotate: true };
        self.send(Method::POST, "/v1/token", Some(&requested)).await
    }

    /// Leaves the cluster. The daemon deletes its state and stops.
    pub async fn leave(&self, force: bool) -> Result<Left, ClientError> {
        self.with_longer_deadline(LEAVE_TIMEOUT)
            .send(Method::POST, "/v1/leave", Some(&Leave { force }))
            .await
    }

    /// Returns the process id of the daemon; `None` if there is no daemon, or if it runs in another PID namespace.
    pub async fn daemon_pid(&self) -> Option<i32> {
        let stream = UnixStream::connect(&self.socket).await.ok()?;
        let pid = stream.peer_cred().ok()?.pid()?;
        (pid != 0).then_some(pid)
    }

    /// Requests the metrics in the text format of Prometheus.
    pub async fn metrics(&self) -> Result<String, ClientError> {
        let text = self
            .exchange(request(Method::GET, "/v1/metrics", NO_BODY)?)
            .await?;
        Ok(String::from_utf8_lossy(&text).into_owned())
    }

    /// Returns an error unless the node is ready.
    pub async fn healthy(&self) -> Result<(), ClientError> {
        self.send_without_reply(Method::GET, "/v1/healthz", NO_BODY)
            .await
    }

    /// Returns a client whose timeout is longer by the time that the daemon may wait.
    fn with_longer_deadline(&self, wait: Duration) -> Self {
        Self {
            deadline: self.deadline + wait,
            ..self.clone()
        }
    }

    async fn get<T: DeserializeOwned>(&self, uri: &str) -> Result<T, ClientError> {
        self.send(Method::GET, uri, NO_BODY).await
    }

    async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        uri: &str,
        body: Option<&impl Serialize>,
    ) -> Result<T, ClientError> {
        let answer = self.exchange(request(method, uri, body)?).await?;
        serde_json::from_slice(&answer).map_err(|error| self.unexpected_response(&error))
    }

    async fn send_without_reply(
        &self,
        method: Method,
        uri: &str,
        body: Option<&impl Serialize>,
    ) -> Result<(), ClientError> {
        self.exchange(request(method, uri, body)?).await?;
        Ok(())
    }

    async fn exchange(&self, request: Request<Full<Bytes>>) -> Result<Bytes, ClientError> {
        let usual = waiting::usual_wait(request.method(), &request.uri().to_string());
        self.with_timeout(usual, self.round_trip(request)).await
    }

    async fn round_trip(&self, request: Request<Full<Bytes>>) -> Result<Bytes, ClientError> {
        let response = self.open(request).await?;
        let status = response.status();
        let body = self.read(response).await?;
        match status.is_success() {
            true => Ok(body),
            false => Err(self.error_from_response(status, &body)),
        }
    }

    async fn open(&self, request: Request<Full<Bytes>>) -> Result<ResponseStream, ClientError> {
        let stream = UnixStream::connect(&self.socket).await;
        let stream = stream.map_err(|source| self.unreachable(source))?;
        let response = ResponseStream::request(stream, request).await;
        response.map_err(|error| connection_error(&self.socket, error))
    }

    async fn read(&self, response: ResponseStream) -> Result<Bytes, ClientError> {
        let body = response.read(ANSWER_MAX).await;
        body.map_err(|error| connection_error(&self.socket, error))
    }

    fn unreachable(&self, source: io::Error) -> ClientError {
        let socket = self.socket.clone();
        if source.kind() == io::ErrorKind::PermissionDenied {
            ClientError::Denied { socket, source }
        } else {
            ClientError::NoDaemon { socket, source }
        }
    }

    fn error_from_response(&self, status: StatusCode, body: &[u8]) -> ClientError {
        match serde_json::from_slice::<ErrorBody>(body) {
            Ok(body) => ClientError::Refused(body.error),
            Err(_other_shape) => ClientError::Foreign {
                socket: self.socket.clone(),
                what: format!("status {status} without an error message"),
            },
        }
    }

    fn unexpected_response(&self, error: &serde_json::Error) -> ClientError {
        ClientError::Foreign {
            socket: self.socket.clone(),
            what: error.to_string(),
        }
    }
}

fn needs_release(code: Code, release: &str) -> ClientError {
    let message =
        format!("this write needs a daemon of weft {release} or later: upgrade and restart it");
    Failure::new(code, message).into()
}

fn connection_error(
    socket: &Path,
    error: impl Into<Box<dyn std::error::Error + Send + Sync>>,
) -> ClientError {
    ClientError::Broken {
        socket: socket.to_owned(),
        source: error.into(),
    }
}

/// An empty body.
const NO_BODY: Option<&()> = None;

fn request(
    method: Method,
    uri: &str,
    body: Option<&impl Serialize>,
) -> Result<Request<Full<Bytes>>, Failure> {
    if uri.len() > URI_MAX {
        return Err(Failure::new(
            Code::TooLarge,
            "a name, key or path is too long",
        ));
    }
    let path = uri.split('?').next().unwrap_or_default();
    if path.split('/').skip(1).any(str::is_empty) {
        return Err(Failure::new(Code::Invalid, "a name must not be empty"));
    }
    let body = body.map(|body| {
        serde_json::to_vec(body).expect("these types have string keys and no failing fields")
    });
    Request::builder()
        .method(method)
        .uri(uri)
        .header("host", "weft")
        .header("content-type", "application/json")
        .body(Full::new(body.unwrap_or_default().into()))
        .map_err(|error| Failure::new(Code::BadRequest, error.to_string()))
}
