//! Synchronises the Docker engine of this host with Weft: creates and removes its networks, and publishes the names of its containers.
//!
//! ```text
//!                                                   ┌─► new networks of Weft (controller)
//! networks of Weft ────┐                            ├─► POST, DELETE /networks
//! events of the engine ├─► one loop ─► reconcile ───┼─► names of endpoints (controller)
//! calls of the plugin ─┘                            └─► release of unused addresses
//! ```
//!
//! The loop compares the engine's lists with the desired state after each change of a network, after each start of the engine, and every
//! 30 s. The start of a container needs no list. Its end is handled at once, by the reader of the events. The engine creates endpoints
//! through the plugin socket ([`docker::plugin`](crate::plugin)), which waits for this loop only in a new network.
//!
//! **Invariants:** a network of the engine is changed only if its driver is Weft's. Once it belongs to a network of Weft, it is removed
//! only if that network was removed, not if its record is missing in the database. An address is released only if the engine's lists do
//! not contain it for some seconds.

mod access;
mod addresses;
mod adoption;
mod bridge_pools;
mod container_files;
mod container_list;
mod copies;
mod copy_decision;
mod copy_faults;
mod copy_requests;
mod descriptions;
mod disconnected;
mod dns_probe;
mod engine_checks;
mod events;
mod failed_starts;
mod follow;
mod gateway_bridge;
mod inspection;
mod listing;
mod names;
mod naming;
mod network_lists;
mod new_endpoints;
mod other_pools;
mod outside_labels;
mod ownership;
mod process;
mod projects;
mod readiness;
mod reconcile;
mod reconnection;
mod records;
mod removals;
mod report;
mod requests;
mod starting;
mod stopped_containers;
mod unused_addresses;
mod uplinks;
mod user_stops;
mod withdraw;

use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use tokio_util::sync::CancellationToken;

use self::{
    access::EngineAccess, addresses::ContainerAddresses, container_list::ContainerLister,
    follow::EngineFollower, new_endpoints::NewEndpoints, process::EngineProcess,
};
pub(super) use self::{
    bridge_pools::overlap, container_files::ContainerFiles, failed_starts::ADDRESS_WAIT,
    gateway_bridge::lacks_gateway_bridge, requests::FollowerRequest, starting::StartingContainer,
    uplinks::prepare_gateway,
};
#[doc(hidden)]
pub use self::{
    ownership::COPIES_RECORD,
    withdraw::{WithdrawError, count_networks, try_withdraw, until_withdrawn, withdraw_now},
};
pub use self::{starting::StartingContainers, withdraw::withdraw};
use weft_controller::{Controller, ControllerError, EngineView};
use weft_core::model::{EndpointId, IdError, NetworkId};
use weft_dns::DnsClients;
use weft_plugin::{CallError, Client, PluginAddress};
use weft_transport::{Backoff, clock::wall};

use super::creations::Creations;

/// Maximum time for an answer of the engine, which may call the plugin before it answers.
const CALL_MAX: Duration = Duration::from_secs(30);
/// Shortest and longest pause between attempts to connect to the engine.
const RETRY: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));

/// The engine to follow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EngineConfig {
    /// The engine's socket.
    pub socket: PathBuf,
    /// The name of Weft's plugin in the engine, which is the name of its socket.
    pub driver: String,
}

/// Error of a reconciliation, which is repeated.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReconcileError {
    /// A call of the engine's API failed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The socket belongs to Podman.
    #[error("the socket belongs to Podman")]
    Podman,
    /// The controller failed.
    #[error(transparent)]
    Controller(#[from] ControllerError),
    /// A [record](records) is damaged.
    #[error("a stored record about the Docker engine is damaged: {0}")]
    Record(#[from] serde_json::Error),
}

/// Notifies the loop of networks and endpoints that the engine creates.
#[derive(Clone, Debug, Default)]
pub struct ChangeNotifier {
    endpoints: NewEndpoints,
    creations: Creations,
    requests: requests::FollowerRequests,
    start_signals: failed_starts::StartSignals,
}

impl ChangeNotifier {
    /// Notes an endpoint that was created or joined. `network` is the engine's id.
    pub fn notify(&self, network: String, endpoint: (NetworkId, EndpointId)) {
        self.endpoints.insert(network, endpoint.1, wall());
    }

    /// Notes that the plugin has refused a call.
    pub(super) fn notify_failure(&self) {
        self.start_signals.failure.notify_one();
    }

    /// Notes that the plugin has refused a fixed address that will be free later.
    pub(super) fn notify_address_wait(&self) {
        self.start_signals.notify_address_wait();
    }

    pub(super) fn requests(&self) -> &requests::FollowerRequests {
        &self.requests
    }

    pub(super) fn creations(&self) -> &Creations {
        &self.creations
    }
}

/// Returns the id of an endpoint from the engine's id, which is twice as long: its first half.
pub fn endpoint_id(engines: &str) -> Result<EndpointId, IdError> {
    engines.get(..32).unwrap_or(engines).parse()
}

/// Checks an engine for a host without a daemon. Returns `None` if the socket belongs to Podman.
#[doc(hidden)]
pub async fn inspect(socket: PathBuf, limit: Duration) -> Option<EngineView> {
    let client = Client::new(PluginAddress::Unix(socket), limit);
    let asked = tokio::join!(
        client.get::<engine_checks::EngineVersion>("/version"),
        client.get::<engine_checks::EngineInfo>("/info"),
        client.get::<Vec<listing::EngineNetwork>>("/networks"),
    );
    let (Ok(version), info, networks) = asked else {
        return Some(EngineView::default());
    };
    let swarm = info.ok().zip(networks.ok());
    (!version.is_podman()).then(|| EngineView {
        untested: version.untested(),
        version: Some(version.version),
        swarm_conflict: swarm.and_then(|(info, networks)| info.swarm_conflict(&networks, &[])),
        ..EngineView::default()
    })
}

/// Synchronises the engine until `stop`, and across its restarts.
///
/// `clients` is for the DNS server, which listens on `dns`.
pub async fn run(
    config: EngineConfig,
    controller: Controller,
    changes: ChangeNotifier,
    (clients, dns): (DnsClients, Option<SocketAddr>),
    stop: CancellationToken,
) {
    let socket = config.socket.display().to_string();
    let client = Client::new(PluginAddress::Unix(config.socket.clone()), CALL_MAX);
    let process = EngineProcess::new(&config.socket);
    let lister = ContainerLister {
        client: client.clone(),
        process: process.clone(),
    };
    controller
        .unused_networks
        .set_engine_containers(Arc::new(lister));
    let engine = EngineAccess::new(client, config.driver, controller.clone());
    let addresses = ContainerAddresses::new(clients);
    let mut follower = EngineFollower::new(engine, &process, changes, addresses, dns);
    let followed = async {
        let mut backoff = Backoff::new(RETRY);
        let mut is_logged = false;
        loop {
            process.until_accepting().await;
            match follower.follow().await {
                Ok(()) => {
                    tracing::info!(socket, "Docker engine stopped, waiting for its start");
                    backoff.reset();
                    is_logged = true;
                }
                Err(ReconcileError::Podman) => {
                    tracing::info!(
                        socket,
                        "the socket belongs to Podman, not to Docker: ignored"
                    );
                    controller.engine.clear_state();
                    process.until_other_socket().await;
                }
                Err(error) if !is_logged => {
                    tracing::info!(socket, %error, "Docker engine not running, waiting for its start");
                    is_logged = true;
                }
                Err(error) => tracing::debug!(socket, %error, "Docker engine not running"),
            }
            backoff.wait().await;
        }
    };
    stop.run_until_cancelled(followed).await;
}
