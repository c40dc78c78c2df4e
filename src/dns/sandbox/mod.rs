//! Names inside sandboxes: a DNS server in the network namespace of each container, before the servers that the container uses.
//!
//! The socket identifies the container, so its networks are known from its first query on. A task for each endpoint waits for the
//! namespace, and keeps the server of that namespace alive until the endpoint leaves or the namespace loses its path.
//!
//! **Invariant:** a server keeps its namespace alive, so none exists without a joined endpoint whose path leads to it.

mod server;
mod status;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock, PoisonError, Weak},
    time::Duration,
};

use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tracing_mutex::stdsync::{Mutex, MutexGuard};

use self::server::{SandboxNames, SandboxServer};
pub use self::status::{NameMethod, NamesStatus};
use super::{DnsClients, NameTable, Rotation};
use crate::{
    core::model::{EndpointId, NetworkId},
    dataplane::{DnsServers, MountChanges, OpenSandbox, SandboxId},
    runtime::{Backoff, RetryLog},
};

/// Maximum time that a join waits for its server.
const READY_WITHIN: Duration = Duration::from_secs(5);
/// Interval between checks of a path that may change without a notification, such as `/proc/PID/ns/net`.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The same for the other paths.
const CHECK_INTERVAL_LONG: Duration = Duration::from_secs(60);
/// Time after which a missing namespace is reported: if its directory is missing too, and otherwise. A busy engine is slow.
const MISSING_MAX: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(120));
/// First and longest pause after a server could not start.
const RETRY: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(60));
/// Number of failures that are not reported: the rules of the namespace's previous server are deleted in the background.
const SILENT_FAILURES: u32 = 4;

/// The servers in the sandboxes of this node. All clones share them.
#[derive(Clone, Default)]
pub(crate) struct SandboxDns(Arc<Sandboxes>);

/// The configuration of the servers.
pub(crate) struct SandboxSettings {
    /// `false`: containers use the server on the host's address.
    pub(crate) is_enabled: bool,
    pub(crate) ttl: Duration,
    /// The containers that the server on the host's address knows.
    pub(crate) clients: DnsClients,
}

#[derive(Default)]
struct Sandboxes {
    /// `None` on a node without a data plane.
    settings: OnceLock<SandboxSettings>,
    names: watch::Sender<NameTable>,
    /// Whether `names` is complete. It is followed only after the first sandbox has asked for it.
    is_loaded: watch::Sender<bool>,
    is_needed: watch::Sender<bool>,
    rotation: Arc<Rotation>,
    mounts: watch::Sender<()>,
    endpoints: Mutex<BTreeMap<EndpointId, SandboxedEndpoint>>,
    servers: Mutex<BTreeMap<SandboxId, Weak<SandboxServer>>>,
}

struct SandboxedEndpoint {
    place: Arc<SandboxedPlace>,
    state: watch::Receiver<ServerState>,
    _task: JoinSet<()>,
}

/// Where an endpoint is.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct SandboxedPlace {
    pub(crate) endpoint: EndpointId,
    pub(crate) network: NetworkId,
    /// The path of the namespace. An engine may create it after the join.
    pub(crate) path: PathBuf,
    pub(crate) servers: DnsServers,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum ServerState {
    Starting,
    /// The namespace does not exist yet, or no longer has its path, or needs no server.
    Idle,
    Serving(SandboxId),
    /// With the reason.
    Failed(String),
}

impl SandboxDns {
    /// Lets endpoints that join from now on have a server. [`Self::follow_mounts`] and a follower of [`Self::names`] must run.
    pub(crate) fn configure(&self, settings: SandboxSettings) {
        self.0.settings.get_or_init(|| settings);
    }

    /// Starts answering in the sandbox of an endpoint. Waits for that if the namespace exists.
    pub(crate) async fn enter(&self, place: SandboxedPlace) {
        if let Some(mut state) = self.add(place) {
            let started = state.wait_for(|state| *state != ServerState::Starting);
            // A failure is in the status.
            let _ = timeout(READY_WITHIN, started).await;
        }
    }

    /// As [`Self::enter`], but does not wait.
    pub(crate) fn restore(&self, place: SandboxedPlace) {
        self.add(place);
    }

    /// Stops answering for an endpoint.
    pub(crate) fn leave(&self, endpoint: EndpointId) {
        lock(&self.0.endpoints).remove(&endpoint);
    }

    fn add(&self, place: SandboxedPlace) -> Option<watch::Receiver<ServerState>> {
        let settings = self.0.settings.get()?;
        if place.servers == DnsServers::Engine {
            settings.clients.forget_if_stale();
        }
        let mut endpoints = lock(&self.0.endpoints);
        let known = endpoints.get(&place.endpoint);
        if let Some(known) = known.filter(|known| *known.place == place) {
            return Some(known.state.clone());
        }
        let place = Arc::new(place);
        let (sender, state) = watch::channel(ServerState::Starting);
        let mut task = JoinSet::new();
        if settings.is_enabled {
            self.0.is_needed.send_replace(true);
            task.spawn(self.0.clone().serve(place.clone(), settings.ttl, sender));
        }
        let added = SandboxedEndpoint {
            place: place.clone(),
            state: state.clone(),
            _task: task,
        };
        endpoints.insert(place.endpoint, added);
        Some(state)
    }

    /// Returns the networks of the sandbox that has an address on any of its interfaces. Enters every sandbox for that.
    pub(super) async fn networks_of(&self, address: IpAddr) -> BTreeSet<NetworkId> {
        let places: Vec<_> = (lock(&self.0.endpoints).values())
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

    /// Returns the table of names, which the caller keeps up to date, and the flag to set once it is complete.
    pub(super) fn names(&self) -> (&watch::Sender<NameTable>, &watch::Sender<bool>) {
        (&self.0.names, &self.0.is_loaded)
    }

    /// Waits until the first sandbox needs names.
    pub(super) async fn until_needed(&self) {
        // The channel cannot close: `self` has the sender.
        let _ = (self.0.is_needed.subscribe()).wait_for(|is| *is).await;
    }

    /// Lets the endpoints check their paths after each mount and unmount. It does not end.
    pub(super) async fn follow_mounts(&self) {
        self.until_needed().await;
        let followed = async {
            let changes = MountChanges::open()?;
            loop {
                changes.next().await?;
                self.0.mounts.send_replace(());
            }
        };
        let Err::<std::convert::Infallible, io::Error>(error) = followed.await;
        tracing::warn!(%error, "cannot follow the mounts: new containers may get their names a second late");
        std::future::pending::<()>().await;
    }

    /// Stops all servers.
    pub(super) fn clear(&self) {
        lock(&self.0.endpoints).clear();
    }
}

impl Sandboxes {
    /// Keeps a server in the sandbox of an endpoint. It does not end.
    async fn serve(
        self: Arc<Self>,
        place: Arc<SandboxedPlace>,
        ttl: Duration,
        state: watch::Sender<ServerState>,
    ) {
        // The channel cannot close: `self` has the sender.
        let _ = self.is_loaded.subscribe().wait_for(|is| *is).await;
        let mut mounts = self.mounts.subscribe();
        let (mut backoff, log, mut failures) = (Backoff::new(RETRY), RetryLog::default(), 0);
        let mut sandbox = until_exists(&place, &mut mounts, &state).await;
        loop {
            if sandbox.is_host() {
                // The programs of the host keep their resolvers.
                state.send_replace(ServerState::Idle);
                return;
            }
            let id = sandbox.id;
            let server = self.server(id, ttl);
            match Box::pin(server.add(&place, sandbox)).await {
                Ok(_membership) => {
                    state.send_replace(ServerState::Serving(id));
                    until_replaced(&place, id, &mut mounts).await;
                    state.send_replace(ServerState::Idle);
                }
                Err(error) => {
                    failures += 1;
                    if failures > SILENT_FAILURES {
                        let reason = format!(
                            "the kernel refuses the rules or sockets in {}, which need Linux 5.12: {error}",
                            place.path.display()
                        );
                        if log.is_new(&reason) {
                            tracing::warn!(endpoint = %place.endpoint, reason, "cannot answer DNS queries inside a container, retrying");
                        }
                        state.send_replace(ServerState::Failed(reason));
                    }
                    backoff.wait().await;
                }
            }
            drop(server);
            sandbox = until_exists(&place, &mut mounts, &state).await;
        }
    }

    /// Returns the server of a namespace, which all of its endpoints share.
    fn server(&self, id: SandboxId, ttl: Duration) -> Arc<SandboxServer> {
        let mut servers = lock(&self.servers);
        if let Some(server) = servers.get(&id).and_then(Weak::upgrade) {
            return server;
        }
        // The kernel reuses the numbers of deleted namespaces, so the map does not grow beyond their maximum number.
        let names = SandboxNames::new(id, self.names.subscribe(), self.rotation.clone(), ttl);
        let server = Arc::new(SandboxServer::new(names));
        servers.insert(id, Arc::downgrade(&server));
        server
    }
}

/// Waits for the namespace of an endpoint.
async fn until_exists(
    place: &SandboxedPlace,
    mounts: &mut watch::Receiver<()>,
    state: &watch::Sender<ServerState>,
) -> OpenSandbox {
    let since = Instant::now();
    loop {
        mounts.mark_unchanged();
        if let Ok(Some(sandbox)) = OpenSandbox::at(&place.path) {
            return sandbox;
        }
        let limit = match place.path.parent().is_some_and(Path::is_dir) {
            false => MISSING_MAX.0,
            true => MISSING_MAX.1,
        };
        state.send_replace(match since.elapsed() > limit {
            true => ServerState::Failed(format!(
                "the daemon does not see the network namespace {}",
                place.path.display()
            )),
            false => ServerState::Idle,
        });
        let _late = timeout(CHECK_INTERVAL, mounts.changed()).await;
    }
}

/// Waits until the path of an endpoint no longer leads to a namespace.
async fn until_replaced(place: &SandboxedPlace, id: SandboxId, mounts: &mut watch::Receiver<()>) {
    let interval = match place.path.starts_with("/proc") {
        true => CHECK_INTERVAL,
        false => CHECK_INTERVAL_LONG,
    };
    loop {
        match place.servers {
            // The engine lets the endpoint leave.
            DnsServers::Engine => sleep(interval).await,
            DnsServers::Any => drop(timeout(interval, mounts.changed()).await),
        }
        // After an error, such as a lack of descriptors, the namespace probably exists.
        if OpenSandbox::at(&place.path).is_ok_and(|now| now.is_none_or(|now| now.id != id)) {
            return;
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Each change is a single insert or remove.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
