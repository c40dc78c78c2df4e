//! Names inside sandboxes: a DNS server in the network namespace of each container, before the servers that the container uses.
//!
//! The socket identifies the container, so its networks are known from its first query on. The servers run in the
//! [DNS process](super::process). This module has the endpoints that need one, and keeps that process running.

mod description_files;
mod status;
mod supervisor;
mod watchdog;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::{Arc, OnceLock},
    time::Duration,
};

use tokio::{
    sync::{Notify, watch},
    time::timeout,
};
use tracing_mutex::stdsync::Mutex;

use self::description_files::DescriptionFiles;
pub use self::status::{NameMethod, NamesStatus};
use weft_core::model::{EndpointId, NetworkId};
use weft_dataplane::{DnsServers, OpenSandbox};

use super::{
    DnsClients, SearchedNetwork, lock,
    process::protocol::{ContainerDescription, ProcessConfig, SandboxedPlace, ServerState},
};

/// Maximum time that a join waits for its server.
const READY_WITHIN: Duration = Duration::from_secs(5);

/// The endpoints of this node that are in sandboxes. All clones share them.
#[derive(Clone, Default)]
pub struct SandboxDns(Arc<Sandboxes>);

/// The configuration of the servers.
#[doc(hidden)]
pub struct SandboxSettings {
    /// `false`: containers use the server on the host's address.
    pub is_enabled: bool,
    pub process: ProcessConfig,
    /// The containers that the server on the host's address knows.
    pub clients: DnsClients,
}

#[derive(Default)]
struct Sandboxes {
    /// `None` on a node without a data plane.
    settings: OnceLock<SandboxSettings>,
    endpoints: Mutex<SandboxedEndpoints>,
    /// Notified when `endpoints` has changes.
    changed: Notify,
    /// Notified when a sandbox has lost its path.
    path_lost: Notify,
}

#[derive(Default)]
struct SandboxedEndpoints {
    all: BTreeMap<EndpointId, SandboxedEndpoint>,
    /// Those that have entered or left since the last request to the process.
    changed: BTreeSet<EndpointId>,
    /// Those with a new description since then.
    described: BTreeSet<EndpointId>,
    /// The networks with a sandbox that has lost its path.
    with_lost_path: BTreeSet<NetworkId>,
}

struct SandboxedEndpoint {
    place: SandboxedPlace,
    /// `None` until the Docker engine has shown its container.
    description: Option<ContainerDescription>,
    state: watch::Sender<ServerState>,
}

impl SandboxDns {
    /// Lets endpoints that join from now on have a server. `supervise` must run.
    pub fn configure(&self, settings: SandboxSettings) {
        self.0.settings.get_or_init(|| settings);
    }

    /// Starts answering in the sandbox of an endpoint. Waits for that if the namespace exists.
    pub async fn enter(&self, place: SandboxedPlace) {
        if let Some(mut state) = self.add(place) {
            let started = state.wait_for(|state| *state != ServerState::Starting);
            // A failure is in the status.
            let _ = timeout(READY_WITHIN, started).await;
        }
    }

    /// As [`Self::enter`], but does not wait.
    pub fn restore(&self, place: SandboxedPlace) {
        let endpoint = place.endpoint;
        self.add(place);
        if let Some(networks) = self.files().and_then(|files| files.read(endpoint)) {
            self.describe(endpoint, &networks, true);
        }
    }

    /// Sets the networks of an endpoint's Docker container, in the order in which they are searched. A description that may lack
    /// names does not replace another one, and does not end the wait of the first query.
    pub fn describe(&self, endpoint: EndpointId, networks: &[SearchedNetwork], is_complete: bool) {
        let description = ContainerDescription {
            networks: networks.to_vec(),
            is_complete,
        };
        let mut endpoints = lock(&self.0.endpoints);
        if self.is_enabled()
            && let Some(known) = endpoints.all.get_mut(&endpoint)
            && known
                .description
                .as_ref()
                .is_none_or(|before| is_complete && *before != description)
            && let Some(files) = self.files()
        {
            files.write(endpoint, networks);
            known.description = Some(description);
            endpoints.described.insert(endpoint);
            self.0.changed.notify_one();
        }
    }

    /// Stops answering for an endpoint.
    pub fn leave(&self, endpoint: EndpointId) {
        let mut endpoints = lock(&self.0.endpoints);
        if let Some(left) = endpoints.all.remove(&endpoint) {
            if let Some(files) = self.files().filter(|_| left.description.is_some()) {
                files.remove(endpoint);
            }
            self.mark_changed(&mut endpoints, endpoint);
        }
    }

    /// Waits until the path of a served sandbox no longer leads to it. Returns the networks of such sandboxes.
    #[doc(hidden)]
    pub async fn lost_paths(&self) -> BTreeSet<NetworkId> {
        self.0.path_lost.notified().await;
        let mut endpoints = lock(&self.0.endpoints);
        std::mem::take(&mut endpoints.with_lost_path)
    }

    /// Returns an address at which this node answers in the sandbox of an endpoint; `None` if it does not.
    pub fn server(&self, endpoint: EndpointId, gateway: IpAddr) -> Option<SocketAddr> {
        let endpoints = lock(&self.0.endpoints);
        let found = endpoints.all.get(&endpoint)?;
        let is_serving = matches!(*found.state.borrow(), ServerState::Serving(_));
        is_serving.then(|| found.place.servers.address(gateway))
    }

    /// Returns `None` if the endpoint gets no server.
    fn add(&self, place: SandboxedPlace) -> Option<watch::Receiver<ServerState>> {
        let settings = self.0.settings.get()?;
        if place.servers == DnsServers::Engine {
            settings.clients.forget_if_stale();
        }
        let (mut endpoints, id) = (lock(&self.0.endpoints), place.endpoint);
        if (endpoints.all.get(&id)).is_none_or(|known| known.place != place) {
            let state = watch::Sender::new(ServerState::Starting);
            endpoints.all.insert(
                id,
                SandboxedEndpoint {
                    place,
                    description: None,
                    state,
                },
            );
            self.mark_changed(&mut endpoints, id);
        }
        let added = endpoints.all.get(&id).filter(|_| settings.is_enabled);
        added.map(|endpoint| endpoint.state.subscribe())
    }

    fn files(&self) -> Option<DescriptionFiles> {
        Some(DescriptionFiles::beside(
            &self.0.settings.get()?.process.control_socket,
        ))
    }

    /// Removes the descriptions of the endpoints that were not restored.
    fn remove_stale_files(&self) {
        let Some(files) = self.files() else { return };
        let endpoints = lock(&self.0.endpoints);
        for stale in files
            .endpoints()
            .into_iter()
            .filter(|id| !endpoints.all.contains_key(id))
        {
            files.remove(stale);
        }
    }

    fn is_enabled(&self) -> bool {
        self.0
            .settings
            .get()
            .is_some_and(|settings| settings.is_enabled)
    }

    fn mark_changed(&self, endpoints: &mut SandboxedEndpoints, endpoint: EndpointId) {
        if self.is_enabled() {
            endpoints.changed.insert(endpoint);
            self.0.changed.notify_one();
        }
    }

    /// Returns the networks of the sandbox that has an address on any of its interfaces. Enters every sandbox for that.
    pub(super) async fn networks_of(&self, address: IpAddr) -> BTreeSet<NetworkId> {
        let places: Vec<_> = (lock(&self.0.endpoints).all.values())
            .map(|endpoint| endpoint.place.clone())
            .collect();
        let mut networks = BTreeSet::new();
        for place in places {
            if let Ok(Some(sandbox)) = OpenSandbox::at(&place.path)
                && (sandbox.addresses().await).is_ok_and(|all| all.contains(&address))
            {
                networks.insert(place.network);
            }
        }
        networks
    }
}
