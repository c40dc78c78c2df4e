//! A task for each endpoint waits for its network namespace, and keeps the server of that namespace alive until the endpoint leaves or
//! the namespace loses its path.
//!
//! **Invariant:** a server keeps its namespace alive, so none exists without a joined endpoint with a path that leads to it.

use std::{
    collections::BTreeMap,
    io,
    path::Path,
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tracing_mutex::stdsync::Mutex;
use weft_core::model::EndpointId;
use weft_dataplane::{DnsProxy, DnsServers, InheritedProxy, MountChanges, OpenSandbox, SandboxId};
use weft_transport::Backoff;

use super::{
    admission::ProcessSlots,
    protocol::{ContainerDescription, ProcessReport, SandboxedPlace, ServerState},
    sandbox_names::{Descriptions, SandboxNames},
    server::{SandboxServer, ServerTasks},
};
use crate::{NameTable, Rotation, follower::NameChange, lock};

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

/// The endpoints of the process.
pub(super) struct ServedEndpoints {
    shared: Arc<SharedServers>,
    tasks: BTreeMap<EndpointId, (Arc<SandboxedPlace>, JoinSet<()>)>,
    background: JoinSet<()>,
}

struct SharedServers {
    names: watch::Sender<NameTable>,
    descriptions: watch::Sender<Descriptions>,
    is_started: watch::Sender<bool>,
    rotation: Arc<Rotation>,
    ttl: Duration,
    mounts: watch::Sender<()>,
    servers: Mutex<BTreeMap<SandboxId, Weak<SandboxServer>>>,
    /// Proxies of the previous process that no server has used yet.
    inherited: Mutex<BTreeMap<SandboxId, InheritedProxy>>,
    tasks: ServerTasks,
    slots: ProcessSlots,
    reports: mpsc::Sender<ProcessReport>,
}

impl ServedEndpoints {
    pub(super) fn new(ttl: Duration, reports: mpsc::Sender<ProcessReport>) -> Self {
        let shared = SharedServers {
            names: watch::Sender::default(),
            descriptions: watch::Sender::default(),
            is_started: watch::Sender::default(),
            rotation: Arc::default(),
            ttl,
            mounts: watch::Sender::default(),
            servers: Mutex::default(),
            inherited: Mutex::default(),
            tasks: ServerTasks::default(),
            slots: ProcessSlots::new(),
            reports,
        };
        Self {
            shared: Arc::new(shared),
            tasks: BTreeMap::new(),
            background: JoinSet::new(),
        }
    }

    /// Lets the endpoints start their servers.
    pub(super) fn start(&mut self, inherited: BTreeMap<SandboxId, InheritedProxy>) {
        *lock(&self.shared.inherited) = inherited;
        self.shared.is_started.send_replace(true);
        let shared = self.shared.clone();
        self.background.spawn(async move {
            // The others belong to endpoints that have left.
            sleep(CHECK_INTERVAL).await;
            lock(&shared.inherited).clear();
        });
        let shared = self.shared.clone();
        // Without notifications, the periodic checks find each change.
        self.background.spawn(async move {
            let Ok(changes) = MountChanges::open() else {
                return;
            };
            while changes.next().await.is_ok() {
                shared.mounts.send_replace(());
            }
        });
    }

    pub(super) fn change_names(&self, change: NameChange) {
        self.shared.names.send_modify(|names| change.apply(names));
    }

    pub(super) fn enter(&mut self, place: SandboxedPlace) {
        let (mut task, place) = (JoinSet::new(), Arc::new(place));
        task.spawn(self.shared.clone().serve(place.clone()));
        self.tasks.insert(place.endpoint, (place, task));
    }

    /// Opens the sandboxes of the Docker engine.
    pub(super) fn engine_sandboxes(&self) -> impl Iterator<Item = OpenSandbox> {
        let places = self.tasks.values().map(|(place, _)| place);
        let of_engine = places.filter(|place| place.servers == DnsServers::Engine);
        of_engine.filter_map(|place| OpenSandbox::at(&place.path).ok()?)
    }

    pub(super) fn describe(&self, endpoint: EndpointId, description: ContainerDescription) {
        let descriptions = &self.shared.descriptions;
        descriptions.send_modify(|all| drop(all.insert(endpoint, description)));
    }

    pub(super) fn leave(&mut self, endpoint: EndpointId) {
        self.tasks.remove(&endpoint);
        self.shared
            .descriptions
            .send_modify(|all| drop(all.remove(&endpoint)));
    }

    /// Returns whether no sandbox has a server.
    pub(super) fn is_empty(&self) -> bool {
        self.proxies().is_empty()
    }

    pub(super) fn proxies(&self) -> Vec<(SandboxId, Arc<DnsProxy>)> {
        let servers = lock(&self.shared.servers);
        let running =
            (servers.iter()).filter_map(|(id, server)| Some((*id, server.upgrade()?.proxy()?)));
        running.collect()
    }

    /// Stops receiving, and waits for the answers to the queries that have been received.
    pub(super) async fn finish(&self) {
        self.shared.tasks.finish().await;
    }
}

impl SharedServers {
    /// Keeps a server in the sandbox of an endpoint.
    async fn serve(self: Arc<Self>, place: Arc<SandboxedPlace>) {
        // The channel cannot close: `self` has the sender.
        let _ = self.is_started.subscribe().wait_for(|is| *is).await;
        let mut mounts = self.mounts.subscribe();
        let mut reported = ServerState::Starting;
        let mut report = |state: ServerState| {
            if std::mem::replace(&mut reported, state.clone()) != state {
                // The daemon may be away.
                let _ = self
                    .reports
                    .try_send(ProcessReport::State(place.endpoint, state));
            }
        };
        let (mut backoff, mut failures) = (Backoff::new(RETRY), 0);
        loop {
            let sandbox = until_exists(&place, &mut mounts, &mut report).await;
            if sandbox.is_host() {
                // The programs of the host keep their resolvers.
                return report(ServerState::Idle);
            }
            let id = sandbox.id;
            let (server, inherited) = (self.server(id), lock(&self.inherited).remove(&id));
            match Box::pin(server.add(&place, sandbox, inherited)).await {
                Ok(_membership) => {
                    report(ServerState::Serving(id));
                    until_replaced(&place, id, &mut mounts).await;
                    report(ServerState::Idle);
                }
                Err(error) => {
                    failures += 1;
                    if failures > SILENT_FAILURES {
                        report(ServerState::Failed(format!(
                            "the kernel refuses the rules or sockets in {}: {error}{}",
                            place.path.display(),
                            if is_unsupported(&error) {
                                "; they need Linux 5.12"
                            } else {
                                ""
                            }
                        )));
                    }
                    backoff.wait().await;
                }
            }
        }
    }

    /// Returns the server of a namespace, which all of its endpoints share.
    fn server(&self, id: SandboxId) -> Arc<SandboxServer> {
        let mut servers = lock(&self.servers);
        if let Some(server) = servers.get(&id).and_then(Weak::upgrade) {
            return server;
        }
        // The kernel reuses the numbers of deleted namespaces, so the map does not grow beyond their maximum number.
        let names = SandboxNames::new(
            id,
            self.names.subscribe(),
            self.descriptions.subscribe(),
            self.rotation.clone(),
            self.ttl,
            &self.slots,
        );
        let server = Arc::new(SandboxServer::new(names, self.tasks.clone()));
        servers.insert(id, Arc::downgrade(&server));
        server
    }
}

/// Returns whether an error is that of a kernel without owned tables.
fn is_unsupported(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported
    )
}

/// Waits for the namespace of an endpoint.
async fn until_exists(
    place: &SandboxedPlace,
    mounts: &mut watch::Receiver<()>,
    report: &mut impl FnMut(ServerState),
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
        report(match since.elapsed() > limit {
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
