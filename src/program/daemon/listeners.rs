//! Sockets of the servers: control API, metrics, Docker plugin and DNS.

use std::{
    net::{Ipv6Addr, SocketAddr},
    time::Duration,
};

use tokio::time::{Instant, sleep};
use weft_api::http::{
    SocketPolicy, TcpServer, UnixServer,
    types::{Code, Failure},
};
use weft_containers::docker::{engine, plugin::request_handover};
use weft_core::{
    model::PortProtocol::{Tcp, Udp},
    services::ports::{PortPolicy, PortRanges},
};
use weft_transport::{BindError, Sockets};

use crate::{
    DaemonError, api_tls,
    config::{Config, DockerSockets, TlsApi},
    control::ControlServer,
};

/// How long another process may take to close the plugin socket, and the pause between two checks.
const HANDOVER_MAX: Duration = Duration::from_secs(5);
const HANDOVER_CHECK_EVERY: Duration = Duration::from_millis(20);

/// The listening plugin socket, and the engine that uses it.
pub(super) struct PluginListener {
    pub(super) unix_server: UnixServer,
    pub(super) engine: engine::EngineConfig,
}

impl PluginListener {
    /// Takes the socket from the [process of a former member](crate::engine_cleanup), if that has it.
    pub(super) async fn open(
        docker: &DockerSockets,
    ) -> Result<Self, weft_api::http::UnixServerError> {
        let open = || UnixServer::open_for(SocketPolicy::DOCKER, &docker.plugin);
        let mut opened = open().await;
        if opened.is_err() && request_handover(&docker.plugin).await {
            let begun = Instant::now();
            while opened.is_err() && begun.elapsed() < HANDOVER_MAX {
                sleep(HANDOVER_CHECK_EVERY).await;
                opened = open().await;
            }
        }
        Ok(Self {
            unix_server: opened?,
            engine: engine::EngineConfig {
                socket: docker.engine.clone(),
                driver: docker.driver(),
            },
        })
    }
}

/// Listening sockets that are not served yet.
pub(super) struct Listeners {
    /// The control API. An embedded node needs none.
    pub(super) control: Option<ControlServer>,
    /// The control API on TCP.
    pub(super) api: Option<(TcpServer, TlsApi)>,
    /// The metrics server.
    pub(super) metrics: Option<TcpServer>,
    /// The Docker engine's plugin socket.
    pub(super) docker: Option<PluginListener>,
    /// The DNS server, UDP and TCP.
    pub(super) dns: Option<Sockets>,
}

impl Listeners {
    /// Opens the other sockets. If one fails, the others are closed again.
    pub(super) async fn open(
        config: &Config,
        control: Option<ControlServer>,
    ) -> Result<Self, DaemonError> {
        let docker = match &config.docker {
            Some(docker) => plugin(docker).await?,
            None => None,
        };
        let dns = match config.dns {
            Some(listen) => {
                Some(Sockets::bind(listen).map_err(|error| bind_error(error, "--dns"))?)
            }
            None => None,
        };
        let metrics = config.metrics.map(TcpServer::open).transpose();
        Ok(Self {
            control,
            api: config.api.as_ref().map(tls_api).transpose()?,
            metrics: metrics.map_err(|error| bind_error(error, "--metrics"))?,
            docker,
            dns,
        })
    }

    /// Returns the rules for published ports, which exclude these sockets and those for other nodes.
    pub(super) fn port_policy(
        &self,
        allowed: PortRanges,
        listen: SocketAddr,
        wireguard_port: u16,
    ) -> PortPolicy {
        let dns = self.dns.as_ref().map(|sockets| sockets.addr);
        let api = self.api.as_ref().map(|(server, _)| server.address());
        let metrics = self.metrics.as_ref().map(TcpServer::address);
        let wireguard = SocketAddr::from((Ipv6Addr::UNSPECIFIED, wireguard_port));
        let mut policy = PortPolicy::new(allowed);
        for (protocol, address, setting) in [
            (Tcp, Some(listen), "listen"),
            (Udp, Some(listen), "listen"),
            (Udp, Some(wireguard), "wireguard-port"),
            (Tcp, dns, "dns"),
            (Udp, dns, "dns"),
            (Tcp, api, "api"),
            (Tcp, metrics, "metrics"),
        ] {
            if let Some(address) = address {
                policy.reserve(protocol, address, setting);
            }
        }
        policy
    }
}

/// Opens the plugin socket. If it is in use and the integration was not requested explicitly, the integration is disabled.
async fn plugin(docker: &DockerSockets) -> Result<Option<PluginListener>, DaemonError> {
    match PluginListener::open(docker).await {
        Ok(listener) => Ok(Some(listener)),
        Err(error) if !docker.is_chosen => {
            tracing::warn!(%error, "Docker integration disabled; --docker off suppresses this warning");
            Ok(None)
        }
        Err(error) => Err(error.into()),
    }
}

fn tls_api(api: &TlsApi) -> Result<(TcpServer, TlsApi), DaemonError> {
    api_tls::load(api).map_err(|error| DaemonError::Usage(error.to_string()))?;
    let server = TcpServer::open(api.listen).map_err(|error| bind_error(error, "--api"))?;
    Ok((server, api.clone()))
}

fn bind_error(error: BindError, option: &str) -> DaemonError {
    match error {
        BindError::InUse { addr, protocol } => {
            let message = format!(
                "{addr} ({protocol}) is in use: stop the program that uses it, or choose another address with {option}"
            );
            Failure::new(Code::InUse, message).into()
        }
        BindError::Refused { .. } => error.into(),
    }
}
