//! Synchronises the Docker engine of this host with Weft: creates and removes its networks, and publishes the names of its containers.
//!
//! ```text
//! networks of Weft ────┐                            ┌─► POST, DELETE /networks
//! events of the engine ├─► one loop ─► reconcile ───┼─► names of endpoints (controller)
//! calls of the plugin ─┘                            └─► release of unused addresses
//! ```
//!
//! The loop compares the engine's lists with the desired state after most events, after each start of the engine, and every 30 s. The end
//! of a container is handled at once, by the reader of the events. The engine creates endpoints through the plugin socket
//! ([`docker::plugin`](crate::runtimes::docker::plugin)), which does not wait for this loop.
//!
//! **Invariants:** a network of the engine is changed only if its driver is Weft's and its options name a network of Weft. It is removed
//! only if that network was removed, not if its record is missing in the database. An address is released only if the engine's lists do
//! not contain it for some seconds.

mod addresses;
mod dns_probe;
mod engine_checks;
mod events;
mod follow;
mod listing;
mod names;
mod reconcile;
mod starting;
mod unused_addresses;
mod withdraw;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub(crate) use self::starting::ASKED_MAX;
use self::{
    addresses::ContainerAddresses, dns_probe::DnsProbe, events::Place, follow::EngineFollower,
    names::ContainerCache,
};
pub use self::{starting::StartingContainers, withdraw::withdraw};
use crate::{
    controller::{Controller, ControllerError, EngineView},
    core::model::{EndpointId, IdError, NetworkId},
    dns::DnsClients,
    plugin::{CallError, Client, PluginAddress},
    runtime::Backoff,
};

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
    /// The controller failed.
    #[error(transparent)]
    Controller(#[from] ControllerError),
}

/// Notifies the loop of endpoints that the engine has created or joined.
#[derive(Clone, Debug, Default)]
pub struct ChangeNotifier {
    /// The changed endpoint by the engine's id of its network; `None` for several endpoints.
    networks: Arc<watch::Sender<BTreeMap<String, Option<Place>>>>,
}

impl ChangeNotifier {
    /// Marks an endpoint as changed. `network` is the engine's id.
    pub fn notify(&self, network: String, endpoint: (NetworkId, EndpointId)) {
        self.networks.send_modify(|changed| {
            let only = changed.entry(network).or_insert(Some(endpoint));
            only.take_if(|other| *other != endpoint);
        });
    }

    /// Waits for changes and takes them.
    async fn changed(&self) -> BTreeMap<String, Option<Place>> {
        let mut networks = self.networks.subscribe();
        // The channel cannot close: `self` has the sender.
        let _ = networks.wait_for(|changed| !changed.is_empty()).await;
        self.networks.send_replace(BTreeMap::new())
    }
}

/// Returns the id of an endpoint from the engine's id, which is twice as long: its first half.
pub fn endpoint_id(engines: &str) -> Result<EndpointId, IdError> {
    engines.get(..32).unwrap_or(engines).parse()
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
    let mut follower = EngineFollower {
        client: Client::new(PluginAddress::Unix(config.socket), CALL_MAX),
        driver: config.driver,
        controller,
        changes,
        addresses: ContainerAddresses::new(clients),
        dns_probe: DnsProbe::new(dns),
        containers: ContainerCache::default(),
        old_names: Default::default(),
        places: Default::default(),
        named: BTreeMap::new(),
        unused: Default::default(),
        seen: BTreeSet::new(),
        warnings: Default::default(),
        view: EngineView::default(),
        swarm_checked: None,
    };
    // The integration is active, although the version of the engine is not known yet.
    follower.controller.engine.set_state(EngineView::default());
    let followed = async {
        let mut backoff = Backoff::new(RETRY);
        let mut is_logged = false;
        loop {
            let followed = follower.follow().await;
            follower.report_stopped();
            match followed {
                Ok(()) => {
                    tracing::info!(socket, "Docker engine stopped, waiting for its start");
                    backoff.reset();
                    is_logged = true;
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
