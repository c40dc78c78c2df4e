//! The daemon. Its parts are started in the order of their dependencies, and stopped in reverse.
//!
//! ```text
//! store ─► event loop (UDP) ─► Raft ─► drivers ─► controller ─► streams (TCP) ─► control API, Docker, DNS
//! ```

use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::Context;
use futures_util::FutureExt;
use tokio::{
    net::{TcpListener, UdpSocket},
    sync::{mpsc, oneshot, watch},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use weft_agent::{
    address::{self, AddressMonitor, Advertised, HostPort},
    search::{self, MemberSearch, SeedSearch},
    threads::{CallDispatcher, ProtocolThread, ProtocolThreads, run_on},
};
use weft_api::http::{
    self, LocalApi,
    types::{Code, Failure},
};
use weft_containers::docker::{
    engine::{self, ChangeNotifier, StartingContainers},
    plugin as docker,
};
use weft_controller::{Controller, DaemonListeners, Dependencies, Lifetimes, RaftStreams};
use weft_core::{
    membership::{MemberStatus, MemberUpdate},
    model::{Boot, Generation, Hlc},
    netdb, node,
    tables::NODES,
    wire::{renewal::CertificateStatus, signature::ChecksumSigner},
};
use weft_dataplane::Kernel;
use weft_dns as dns;
use weft_dns::Upstream;
use weft_drivers::Overlay;
use weft_raft::{ClusterLogUpdate, Raft, RaftConfig, RaftTimings};
use weft_store::Store;
use weft_transport as runtime;
use weft_transport::{
    Handle, Sockets,
    clock::{self, Clock},
    streams::{self, Dialer, Limits, Tls},
};

use super::{
    DaemonError, StartOptions, StartedNode, api_tls,
    control::{ControlServer, StartProgress},
    disk_space, drivers,
    duplicate_id::{self, PendingCheck},
    engine_cleanup,
    entry_journal::EntryJournal,
    founding::{self, VOTERS},
    host::{DaemonHost, address_settings, host_ports},
    known_members::{self, StoredMembers},
    last_error,
    listeners::{Listeners, PluginListener},
    member::LocalMember,
    node_names,
    paths::{self, PathKeeper, first_contact, public_addresses},
    recent_boot, recovery, stale, token_file,
};
use crate::config::{Config, ContainerDns, HostDefaults, Profile, is_docker_expected};

/// Time that a node which has left continues to gossip, so that all members receive its departure.
const LEAVE_GRACE: Duration = Duration::from_secs(1);
/// How long a stopping node waits for its disk before it hands over its leadership.
const STORED_WITHIN: Duration = Duration::from_secs(1);
/// Maximum duration of the shutdown.
const STOP_MAX: Duration = Duration::from_secs(15);
/// Maximum time for a node with an expired certificate to load its Raft state, which shows whether it is a voter.
const LOADED_WITHIN: Duration = Duration::from_secs(2);
/// How long a node with an expired certificate waits for the time of the other members, and the interval of the check.
const COMPARED_WITHIN: Duration = Duration::from_secs(10);
const COMPARE_EVERY: Duration = Duration::from_millis(100);

/// Reason for the end of the daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitReason {
    /// A signal stopped it; the node is still a member.
    Signal,
    /// The node has left the cluster.
    Left,
    /// The node was removed from the cluster.
    Removed,
    /// The node must start again with this address: other nodes reach the host there, or they know a later start of the node.
    Moved(IpAddr),
    /// The node is the only voter, and lacks decisions up to this time: it must recover its state and start again.
    RolledBack(Hlc),
}

impl ExitReason {
    /// Returns whether the node is no longer a member.
    fn is_permanent(self) -> bool {
        match self {
            Self::Signal | Self::Moved(_) | Self::RolledBack(_) => false,
            Self::Left | Self::Removed => true,
        }
    }
}

/// A running node.
pub struct Daemon {
    member: LocalMember,
    advertised: Advertised,
    /// Receives the next address, when it must change.
    moved: oneshot::Receiver<IpAddr>,
    /// Cancelled when the node needs a greater boot number, or another id.
    outdated_boot: CancellationToken,
    /// Receives the error of a check of the identity after the start.
    refused: oneshot::Receiver<DaemonError>,
    socket: PathBuf,
    dns: Option<SocketAddr>,
    store: Store,
    handle: Handle,
    raft: Raft,
    controller: Controller,
    overlay: Arc<Overlay>,
    /// If the Docker integration is active: the engine, and the token that stops the synchronisation with it before all other
    /// services.
    engine: Option<(engine::EngineConfig, CancellationToken)>,
    /// Servers and background services. One that ends before the shutdown has failed.
    services: JoinSet<&'static str>,
    tasks: TaskTracker,
    stop_services: CancellationToken,
    stop_loop: CancellationToken,
    tls: Tls,
    threads: Arc<ProtocolThreads>,
    /// `None` in a cluster with tokens.
    pub(super) seed_search: Option<Arc<SeedSearch>>,
}

impl Daemon {
    /// Starts all parts of the daemon.
    pub(super) async fn start(
        member: LocalMember,
        is_new: bool,
        store: Store,
        sockets: Sockets,
        listeners: Listeners,
        config: &Config,
        options: StartOptions<'_>,
        progress: &StartProgress,
    ) -> Result<Self, DaemonError> {
        let tls = Tls::with_version(config.wire_version, &member.credentials);
        let has_secret = store.has_shared_secret()?;
        let mut tls = tls.map_err(anyhow::Error::from)?;
        if has_secret {
            tls = tls.with_shared_secret(store.founding());
        }
        let StartOptions {
            publish_ports,
            gossip,
            relay,
            threads,
            embedding,
        } = options;
        // An embedded node leaves no state in the kernel, and no files next to a socket.
        let own_socket = embedding.is_none().then_some(config.socket.as_path());
        let dialer = threads
            .streams
            .adopt(|| Dialer::new(tls.clone(), &Limits::default()));
        let tasks = TaskTracker::new();
        let stop_loop = CancellationToken::new();
        let clock = Clock::start();
        let remembered = known_members::remembered(&store)?;
        let known = (member.identity.node, &*remembered);
        let search_start = Instant::now();
        progress.begin_wait("selecting its address");
        let advertised = address::choose(&address_settings(config), sockets.addr, known).await;

        // The id of a new node has just been admitted.
        let others = remembered
            .iter()
            .filter(|other| !is_new && other.identity.node != member.identity.node);
        let has_others = others
            .clone()
            .any(|other| other.state != MemberStatus::Left);
        let earlier = paths::earlier_plan(own_socket, store.directory(), &remembered);
        dialer.set_own_address(advertised.address.ip());
        dialer.set_routes(&earlier);
        let mut history = store.path_history()?;
        history.retain(|node| paths::is_remembered(&remembered, *node));
        dialer.set_foreign(&history);
        let others = others.map(|other| {
            let known = earlier.known_addresses.get(&other.identity.node);
            (other.identity.node, *known.unwrap_or(&other.identity.addr))
        });
        let others: Vec<_> = others.collect();
        progress.begin("asking the other members whether its id is in use");
        let checked = tokio::select! {
            biased;
            checked = duplicate_id::reject(&dialer, &advertised, &others) => checked,
            never = known_members::close_connections(&sockets.tcp) => match never {},
        };
        let searched = search_start.elapsed();
        let known = checked.as_ref().ok().and_then(Option::as_ref);
        let is_settled = !has_others || known.is_some();
        let known_boot = known.and_then(|known| known.boot);
        let was_removed = store.removed_nodes()?.contains(&member.identity.node);
        if let Some(error) = checked
            .err()
            .or_else(|| was_removed.then(known_members::removed))
        {
            drivers::clear_if_removed(config, &store, &error, listeners.docker).await;
            return Err(error);
        }
        if let Some(data) = store.directory() {
            engine_cleanup::cancel(data);
        }
        let unchecked = PendingCheck::begin(&dialer, &advertised, store.directory(), is_settled);
        let boot_file = own_socket.or(store.directory().map(|_| store.path()));
        let (generation, boot) = count_start(&store, known_boot, boot_file, progress).await?;
        let node = node_config(
            (&member, advertised.address),
            &tls,
            generation,
            boot,
            config,
            &gossip,
        );
        if store.is_copy()? {
            recovery::recover_only_voter(&store, member.identity.node, Hlc::default())?;
        }
        store.mark_as_original()?;
        let started = threads.gossip.adopt(|| {
            let udp = UdpSocket::from_std(sockets.udp.into_std()?)?;
            anyhow::Ok(runtime::start(
                node,
                udp,
                dialer.clone(),
                &tasks,
                stop_loop.clone(),
            ))
        });
        let (handle, _ended) = started?;
        let direct = handle.set_direct_up_to(gossip.direct_up_to()).await;
        direct.map_err(anyhow::Error::from)?;
        let begun = handle.begin_start(searched).await;
        begun.map_err(anyhow::Error::from)?;
        let tcp = threads
            .streams
            .adopt(|| TcpListener::from_std(sockets.tcp.into_std()?));
        let tcp = tcp.map_err(anyhow::Error::from)?;
        if has_secret {
            handle
                .start_without_admission()
                .await
                .map_err(anyhow::Error::from)?;
        } else if is_new && remembered.is_empty() {
            handle.mark_founded().await.map_err(anyhow::Error::from)?;
        }
        let restored = handle.restore_path_history(history).await;
        restored.map_err(anyhow::Error::from)?;
        // With a shared secret, most members of the last run may be gone for good. The search asks their addresses.
        let last_others = if has_secret {
            if store.founding().id().is_some() {
                // These are registered, and may have containers although their daemon is away.
                let with_disk = remembered
                    .iter()
                    .filter(|member| !member.identity.node.is_ephemeral());
                known_members::restore(&handle, with_disk.copied().collect()).await?;
            }
            Some(Vec::from_iter(
                remembered
                    .into_iter()
                    .filter(|other| other.identity.node != member.identity.node),
            ))
        } else {
            known_members::restore(&handle, remembered).await?;
            None
        };
        let streams = RaftStreams::new(handle.clone(), dialer.clone());
        let removed = streams.removed();
        let (raft, cluster_log) = start_raft(
            &threads.streams,
            &member,
            &store,
            streams,
            timings(config.profile),
        )
        .await?;
        progress.begin("preparing the data plane");
        let overlay = Arc::new(match embedding {
            Some(_) => drivers::overlay_in_memory(advertised.address, Vec::new()),
            None => drivers::overlay(config, &store, member.identity.node, &advertised).await?,
        });
        let paths = PathKeeper::start(config, relay, &advertised, earlier, &handle, &overlay);
        let paths = paths.await.map_err(anyhow::Error::from)?;
        let registry = if let Some(embedding) = embedding {
            embedding.registry(overlay.clone())?
        } else {
            let own = config.plugin_dir.as_deref();
            let plugins = drivers::plugins(&HostDefaults::here(), own, config.docker.as_ref());
            drivers::registry(overlay.clone(), plugins)
        };
        let controller = Controller::new(Dependencies {
            node: member.identity.node,
            name: member.identity.name.clone(),
            labels: config.labels.clone(),
            capabilities: drivers::capabilities(config, &overlay),
            cluster: member.identity.cluster,
            handle: handle.clone(),
            raft: raft.clone(),
            store: store.clone(),
            registry: Arc::new(registry),
            dialer: dialer.clone(),
            tls: tls.clone(),
            lifetimes: lifetimes(config),
            clock,
        });
        if config.replace {
            controller.restores.replace_namesake();
        }
        controller.set_listeners(DaemonListeners {
            port: sockets.addr.port(),
            dns: listeners.dns.as_ref().map(|sockets| sockets.addr),
        });
        let plugin = listeners
            .docker
            .iter()
            .map(|docker| docker.unix_server.path());
        let sockets_of_runtimes = plugin.chain(listeners.control.as_ref().map(ControlServer::path));
        controller.set_socket_files(sockets_of_runtimes.map(Path::to_owned).collect());
        let policy = listeners.port_policy(publish_ports, sockets.addr, config.wireguard_port);
        controller.services.set_port_policy(policy);
        progress.begin("checking its certificate against the time of the other members");
        if let Err(expired) = reject_expired_certificate(&tls, &controller, &raft).await
            && !super::rejoin::may_succeed(&controller, &store, config, advertised.address).await
        {
            return Err(expired);
        }
        progress.begin("restoring its endpoints");
        let dataplane = overlay.shared_dataplane();
        let checked = controller.attachments.check_sandboxes_in(&*dataplane).await;
        checked.map_err(anyhow::Error::from)?;
        let clients = dns::DnsClients::default();
        if overlay.carries() {
            controller.sandbox_dns.configure(dns::SandboxSettings {
                is_enabled: config.container_dns == ContainerDns::Auto,
                process: dns::ProcessConfig {
                    control_socket: config.socket.clone(),
                    ttl: dns_ttl(config),
                    keep_stale_for: config.keep_stale_for,
                },
                clients: clients.clone(),
            });
            controller.services.configure(dataplane, dns_ttl(config));
            controller.services.set_control_socket(&config.socket);
            let restored = controller.endpoints.restore_sandboxes().await;
            restored.map_err(anyhow::Error::from)?;
            stale::start(config, member.identity.node, &store, &handle, &overlay).await?;
        }
        let (moves, moved) = oneshot::channel();
        let (refusals, refused) = oneshot::channel();
        let mut daemon = Self {
            member,
            advertised,
            moved,
            outdated_boot: CancellationToken::new(),
            refused,
            socket: config.socket.clone(),
            dns: listeners.dns.as_ref().map(|sockets| sockets.addr),
            store,
            handle,
            raft,
            controller,
            overlay,
            engine: None,
            services: JoinSet::new(),
            tasks,
            stop_services: CancellationToken::new(),
            stop_loop,
            tls: tls.clone(),
            threads,
            seed_search: None,
        };
        daemon.serve_streams(tcp, tls.clone(), paths);
        if is_new && daemon.overlay.encryption().is_some() {
            // Before any client can create a network.
            progress.begin("asking a member to connect to it");
            let asked = first_contact::until_path_is_known(
                &daemon.handle,
                &daemon.controller,
                &config.join,
            );
            asked.await.map_err(anyhow::Error::from)?;
        }
        let seeds = embedding.map_or_else(
            || watch::Sender::new(host_ports(&config.join)),
            |embedding| embedding.seeds.clone(),
        );
        daemon.search_members(seeds, dialer.clone(), unchecked, refusals);
        daemon.open(listeners, tls, clients, config);
        daemon.spawn_background_tasks(cluster_log, removed, last_others);
        if embedding.is_none() {
            daemon.spawn_tasks_of_process();
        }
        if !is_settled {
            daemon.check_boot(dialer.clone(), boot);
        }
        if !dialer.tls().has_shared_secret() {
            daemon.spawn(super::rejoin::when_expired(
                daemon.controller.clone(),
                daemon.store.clone(),
                config.clone(),
                daemon.advertised.address,
            ));
        }
        daemon.follow_address(config, moves);
        Ok(daemon)
    }

    fn serve_streams(&mut self, listener: TcpListener, tls: Tls, paths: Option<PathKeeper>) {
        let handler = Arc::new(CallDispatcher {
            handler: Arc::new(self.controller.clone()),
            main: tokio::runtime::Handle::current(),
        });
        let stop = self.stop_loop.clone();
        let serve = move |listener| streams::serve(listener, tls, handler, stop);
        let streams = serve.clone()(listener)
            .map(|()| "the stream server")
            .boxed();
        let thread = self.threads.streams.handle().clone();
        self.services.spawn_on(streams, &thread);
        if let Some(paths) = paths {
            let tasks = self.tasks.clone();
            let in_tunnels = move |listener: std::net::TcpListener| {
                let _entered = thread.enter();
                tasks.spawn(serve(TcpListener::from_std(listener)?));
                Ok(())
            };
            self.spawn(paths.run(self.controller.reachability.clone(), in_tunnels));
            let node = self.member.identity.node;
            self.spawn(public_addresses::exchange(
                self.handle.clone(),
                node,
                self.advertised,
            ));
        }
    }

    fn open(&mut self, listeners: Listeners, tls: Tls, clients: dns::DnsClients, config: &Config) {
        let stop = self.stop_services.clone();
        if let Some(server) = listeners.metrics {
            tracing::info!(url = %format_args!("http://{}/metrics", server.address()), "serving metrics");
            let routes = http::metrics_routes(self.controller.clone(), tls.clone());
            self.serve(
                "the metrics server",
                server.serve_public(routes, stop.clone()),
            );
        }
        let routes = http::routes(self.controller.clone(), tls, self.dns, stop.clone());
        if let Some((server, api)) = listeners.api {
            tracing::info!(url = %format_args!("https://{}", server.address()), "serving the control API");
            let handshake = move |stream| api_tls::accept(api.clone(), stream);
            let served = server.serve_tls(routes.clone(), handshake, stop.clone());
            self.serve("the control API on TCP", served);
        }
        if let Some(control) = listeners.control {
            self.serve("the control API", control.serve(routes, stop.clone()));
        }
        if let Some(PluginListener {
            unix_server,
            engine,
        }) = listeners.docker
        {
            let (changes, controller) = (ChangeNotifier::default(), self.controller.clone());
            let containers = (changes.clone(), StartingContainers::new(&engine));
            let served = docker::serve(unix_server, controller.clone(), containers, stop.clone());
            self.serve("the Docker plugin", served);
            let stop = stop.child_token();
            self.engine = Some((engine.clone(), stop.clone()));
            let dns = (clients.clone(), listeners.dns.as_ref().map(|dns| dns.addr));
            if is_docker_expected(&engine.socket) {
                // The version of the engine is not known yet.
                controller.engine.set_state(Default::default());
            }
            // Boxed: an unoptimised build would copy this large future several times on the stack.
            let followed = Box::pin(engine::run(engine, controller, changes, dns, stop));
            self.serve("the Docker integration", followed);
        }
        let server = listeners.dns.map(|sockets| dns::HostServer {
            upstream: match &config.dns_upstream {
                Some(servers) => Upstream::fixed(servers.clone(), sockets.addr),
                None => Upstream::of_host(sockets.addr),
            },
            sockets,
            clients,
            ttl: dns_ttl(config),
            allowed: config.dns_allow.clone(),
            has_engine: self.engine.is_some(),
        });
        let answered = dns::run_all(
            self.handle.clone(),
            server,
            self.controller.sandbox_dns.clone(),
            self.controller.attachments.feed_positions(),
            stop,
        );
        self.serve("the DNS server", answered);
    }

    fn search_members(
        &mut self,
        seeds: watch::Sender<Vec<HostPort>>,
        dialer: Dialer,
        unchecked: Option<PendingCheck>,
        refusals: oneshot::Sender<DaemonError>,
    ) {
        let search = MemberSearch {
            reachability: self.controller.reachability.clone(),
            host: Arc::new(DaemonHost),
            handle: self.handle.clone(),
            dialer,
            seeds,
            advertised: self.advertised,
        };
        let has_tokens = !self.tls.has_shared_secret();
        if !has_tokens {
            let seed_search = Arc::new(SeedSearch::new(
                search.clone(),
                Arc::new(StoredMembers(self.store.clone())),
                self.outdated_boot.clone(),
            ));
            self.seed_search = Some(seed_search.clone());
            let check = Arc::downgrade(&seed_search);
            self.controller.allocator_start.set_seed_check(check);
            self.spawn(async move { seed_search.run().await });
        }
        self.spawn(async move {
            if let Some(check) = unchecked
                && let Err(error) = check.complete(&search).await
            {
                // The receiver is dropped only when the daemon stops.
                let _ = refusals.send(error);
            } else if has_tokens && let Err(stopped) = search.run().await {
                tracing::debug!(%stopped, "stopped the search for members");
            }
        });
    }

    fn check_boot(&self, dialer: Dialer, boot: Boot) {
        let handle = self.handle.clone();
        let store = self.store.clone();
        let removal = self.controller.trust.removal.clone();
        let outdated = self.outdated_boot.clone();
        self.spawn(async move {
            // The check fails only when the daemon stops.
            if let Ok(true) = super::boot_check::needs_restart(&handle, &dialer, &store, boot).await
                && let Some(_guard) = removal.until_not_leaving().await
            {
                outdated.cancel();
            }
        });
    }

    fn follow_address(&self, config: &Config, moves: oneshot::Sender<IpAddr>) {
        let controller = &self.controller;
        let follower = AddressMonitor::new(
            controller.context.agent(),
            &controller.reachability,
            self.advertised,
            address_settings(config),
            &config.membership,
        );
        let stop = self.stop_services.clone();
        let removal = self.controller.trust.removal.clone();
        self.tasks.spawn(async move {
            // A restart would interrupt a leave, and the node could neither complete it nor return.
            if let Some(Ok(next)) = stop.run_until_cancelled(follower.run()).await
                && let Some(_guard) = removal.until_not_leaving().await
            {
                // The receiver is dropped only when the daemon stops.
                let _ = moves.send(next);
            }
        });
    }

    fn serve(&mut self, name: &'static str, service: impl Future<Output = ()> + Send + 'static) {
        self.services.spawn(service.map(move |()| name).boxed());
    }

    /// Runs a task until it ends or the services stop.
    fn spawn(&self, task: impl Future + Send + 'static) {
        let task = task.map(drop).boxed();
        self.tasks
            .spawn(self.stop_services.clone().run_until_cancelled_owned(task));
    }

    fn spawn_background_tasks(
        &mut self,
        cluster_log: mpsc::Receiver<ClusterLogUpdate>,
        removed: CancellationToken,
        last_others: Option<Vec<MemberUpdate>>,
    ) {
        let refusals = self
            .controller
            .trust
            .removal
            .clone()
            .follow_rejections(removed);
        self.spawn(refusals);
        let overlay = self.overlay.clone();
        self.spawn(async move { overlay.run_repairs().await });
        self.spawn(stale::send_echoes(
            self.handle.clone(),
            self.overlay.clone(),
        ));
        let guarded = self.controller.drivers.clone();
        self.spawn(guarded.guard_tunnels(self.overlay.shared_dataplane()));
        let exchange = self.controller.clone();
        let exchange = exchange.drivers.exchange_underlays(self.overlay.clone());
        self.spawn(exchange);
        let run = self
            .controller
            .clone()
            .run(cluster_log, self.stop_services.clone());
        let (drivers, overlay) = (self.controller.drivers.clone(), self.overlay.clone());
        self.serve("the controller", async move {
            drivers.restore_keys(&overlay).await;
            if let Err(error) = run.await {
                tracing::error!(%error, "the controller failed");
            }
        });
        self.tasks.spawn(search::remember(
            self.handle.clone(),
            Arc::new(StoredMembers(self.store.clone())),
            last_others,
            self.stop_services.clone(),
        ));
    }

    /// Starts the tasks that use signals, global state or the runtime directory.
    fn spawn_tasks_of_process(&self) {
        self.spawn(super::panics::report(self.controller.reachability.clone()));
        self.spawn(node_names::follow(
            self.handle.clone(),
            self.controller.context.has_tokens(),
        ));
        self.spawn(super::clock_step::follow(super::clock_step::file(
            &self.socket,
        )));
        let journal = EntryJournal::next_to(&self.socket);
        self.spawn(journal.run(self.handle.clone(), self.member.identity.node));
    }

    pub(super) fn local_api(&self) -> LocalApi {
        LocalApi::new(self.controller.clone(), self.tls.clone())
    }

    /// Returns the values that are printed once the node is up.
    pub fn up(&self) -> StartedNode<'_> {
        StartedNode {
            node: self.member.identity.node,
            name: &self.member.identity.name,
            cluster: self.member.identity.cluster,
            address: self.advertised.address,
            socket: self.socket.clone(),
            dns: self.dns,
        }
    }

    /// Waits until the node has restored its own entries from disk.
    pub(crate) async fn until_ready(&self) -> Result<(), DaemonError> {
        let published = self
            .handle
            .until_record(NODES, self.member.identity.node, |_, _| false);
        published.await.map_err(anyhow::Error::from)?;
        if let Some(search) = &self.seed_search {
            search.until_contacted().await;
        }
        Ok(())
    }

    /// Waits for the paths of a node that has just joined. If it cannot have any, it leaves the cluster, and the reason is returned.
    pub(crate) async fn until_connected(&self) -> Result<Option<Failure>, DaemonError> {
        let has_wireguard = self.overlay.encryption().is_some();
        let refused = first_contact::until_connected(&self.handle, &self.controller, has_wireguard);
        let refused = refused.await.map_err(anyhow::Error::from)?;
        if refused.is_some() {
            let left = self.controller.leave(true).await;
            left.map_err(anyhow::Error::from)?;
        }
        Ok(refused)
    }

    /// Keeps the current join token in a file.
    pub fn offer_token(&self, path: &Path) {
        self.spawn(token_file::keep_current(
            self.controller.clone(),
            path.to_owned(),
        ));
    }

    /// Waits until the node has left or was removed, or a service has failed.
    pub async fn until_ended(&mut self) -> Result<ExitReason, DaemonError> {
        tokio::select! {
            () = self.controller.left() => {
                tracing::info!("this node has left the cluster");
                Ok(ExitReason::Left)
            }
            () = self.controller.trust.removal.until_removed() => {
                tracing::info!("no longer a member: removing the networks of the cluster from this host");
                Ok(ExitReason::Removed)
            }
            Ok(next) = &mut self.moved => {
                let former = self.advertised.address.ip();
                tracing::warn!(%former, address = %next, "other nodes reach this host at another address, restarting the daemon with it");
                Ok(ExitReason::Moved(next))
            }
            () = self.outdated_boot.cancelled() => {
                tracing::warn!("this node may have used its boot number before, because its disk or its clock was set back; restarting the daemon");
                Ok(ExitReason::Moved(self.advertised.address.ip()))
            }
            Ok(error) = &mut self.refused, if !self.refused.is_terminated() => {
                last_error::record(self.store.directory(), &error);
                if matches!(&error, DaemonError::Refused(failure) if failure.code == Code::Removed) {
                    return Ok(ExitReason::Removed);
                }
                Err(error)
            }
            until = self.controller.restores.until_recovery_is_due() => Ok(ExitReason::RolledBack(until)),
            cause = self.raft.until_failed() => {
                let error = anyhow::anyhow!("Raft has stopped on this node: {cause}").into();
                last_error::record(self.store.directory(), &error);
                Err(error)
            }
            Some(ended) = self.services.join_next() => {
                let what = ended.unwrap_or("a service");
                Err(anyhow::anyhow!("{what} stopped unexpectedly; see the log").into())
            }
        }
    }

    /// Stops all parts: the servers first, the event loop last. A leader transfers its leadership, and a node without a data
    /// directory leaves.
    pub async fn stop(self, ended: ExitReason) -> Result<(), DaemonError> {
        let (store, node) = (self.store.clone(), self.member.identity.node);
        if ended == ExitReason::Signal
            && node.is_ephemeral()
            && let Err(error) = self.controller.leave_as_ephemeral().await
        {
            tracing::debug!(%error, "cannot leave the cluster: the other members remove this node");
        }
        if ended == ExitReason::Removed {
            last_error::record(self.store.directory(), &known_members::removed());
        } else if ended == ExitReason::Left && self.tls.has_shared_secret() {
            last_error::write(
                self.store.directory(),
                "this node has left its cluster: `weft up --secret-file FILE` makes it a member again; the settings of a file do so only after you delete the data directory",
            );
        } else if ended == ExitReason::Left {
            last_error::write(
                self.store.directory(),
                "this node has left its cluster: `weft init` or `weft up --join` makes it a member again; the setting `join` does so only after you delete the data directory",
            );
        }
        if timeout(STOP_MAX, self.stop_in_order(ended)).await.is_err() {
            tracing::warn!("the shutdown timed out; stored data is consistent");
        }
        if ended == ExitReason::Left {
            // A service that ended last may have written to the store.
            store.clear()?;
        }
        match ended {
            ExitReason::Signal | ExitReason::Left => Ok(()),
            ExitReason::Moved(next) => known_members::store_address(&store, node, next),
            ExitReason::RolledBack(until) => recovery::recover_only_voter(&store, node, until),
            ExitReason::Removed => {
                // A cluster that is restored from an earlier backup would accept this node.
                store.add_removed_nodes(&[node])?;
                Err(known_members::removed())
            }
        }
    }

    async fn stop_in_order(mut self, ended: ExitReason) {
        if ended.is_permanent() {
            self.leave_engine().await;
        } else {
            // An older position only detects fewer rollbacks.
            let _unstored = timeout(STORED_WITHIN, self.controller.restores.store_received()).await;
        }
        self.stop_services.cancel();
        match ended {
            ExitReason::Signal | ExitReason::Moved(_) | ExitReason::RolledBack(_) => {}
            ExitReason::Left => {
                // The drivers were notified before the data was removed.
                sleep(LEAVE_GRACE).await;
                self.overlay.clear().await;
            }
            ExitReason::Removed => {
                self.controller.attachments.withdraw_from_drivers().await;
                self.overlay.clear().await;
            }
        }
        if ended.is_permanent() && self.overlay.carries() {
            Kernel::disconnect_stale_taps().await;
            drivers::remove_stale_names(&self.socket).await;
        }
        self.raft.shutdown().await;
        self.stop_loop.cancel();
        while self.services.join_next().await.is_some() {}
        self.tasks.close();
        self.tasks.wait().await;
        if !ended.is_permanent()
            && let Err(error) = self.overlay.shared_dataplane().hand_over().await
        {
            tracing::warn!(%error, "cannot prepare the source filters for a rollback: an earlier release would write them again");
        }
    }

    /// Removes this node's networks from the engine. The engine calls the plugin for that, so the plugin must still be served.
    async fn leave_engine(&mut self) {
        if let Some((engine, stop_following)) = &self.engine {
            stop_following.cancel();
            engine_cleanup::withdraw(engine, &self.store).await;
        }
    }
}

fn dns_ttl(config: &Config) -> Duration {
    config.dns_ttl.map_or(dns::TTL, |ttl| ttl.0)
}

fn lifetimes(config: &Config) -> Lifetimes {
    let lifetimes = Lifetimes::default();
    let rotation = config.key_rotation.map(|rotation| rotation.0);
    Lifetimes {
        certificate: founding::certificate_lifetime(config),
        datagram_key: rotation.unwrap_or(lifetimes.datagram_key),
    }
}

/// Returns an error if the certificate has expired: no other node accepts it. A voter can renew its own certificate.
async fn reject_expired_certificate(
    tls: &Tls,
    controller: &Controller,
    raft: &Raft,
) -> Result<(), DaemonError> {
    let (validity, now) = (tls.validity(), clock::wall());
    let has_expired = |at| validity.status(at) == CertificateStatus::Expired;
    if !has_expired(now) {
        return Ok(());
    }
    // Loading may block while the disk is full.
    let _late = timeout(LOADED_WITHIN, raft.until_loaded()).await;
    if controller.trust.certificates.holds_authority() {
        return Ok(());
    }
    // The clock of this host may be ahead. The other members then show the right time.
    let corrected = async {
        while has_expired(tls.time().now()) {
            sleep(COMPARE_EVERY).await;
        }
    };
    if timeout(COMPARED_WITHIN, corrected).await.is_ok() {
        return Ok(());
    }
    let since = Duration::from_secs((now.0 - validity.until.0) / 1000);
    let message = format!(
        "this node's certificate expired {since:?} ago; if the clock of this host is right, start the node with --join HOST:PORT --token TOKEN (`weft token` on a member shows the token); it keeps its identity"
    );
    Err(Failure::new(Code::CertificateExpired, message).into())
}

/// Returns the numbers of this start, and also stores them next to the file `beside`.
async fn count_start(
    store: &Store,
    known_boot: Option<Boot>,
    beside: Option<&Path>,
    progress: &StartProgress,
) -> Result<(Generation, Boot), DaemonError> {
    let counted = store.clone();
    let now = clock::wall().0 / 1_000;
    // After a rollback of the disk, the other members may know a later start than the file and the clock.
    let known_boot = known_boot.max(beside.and_then(|path| recent_boot::read(path, now)));
    let after_known = known_boot.map_or(0, |boot| u64::from(boot.0) + 1);
    let lowest_boot = after_known.max(now);
    let started = disk_space::wait_for(progress, move || counted.start(lowest_boot));
    let (generation, boot) = started.await?;
    if let Some(path) = beside {
        recent_boot::write(path, boot);
    }
    Ok((generation, boot))
}

fn node_config(
    (member, addr): (&LocalMember, SocketAddr),
    tls: &Tls,
    generation: Generation,
    boot: Boot,
    config: &Config,
    gossip: &netdb::GossipSettings,
) -> node::NodeConfig {
    let netdb = gossip.apply(netdb::NetDbConfig::of(config.profile));
    #[cfg(any(debug_assertions, feature = "mutations"))]
    let netdb = netdb::NetDbConfig {
        mutated: super::defects::of_netdb(),
        ..netdb
    };
    node::NodeConfig {
        cluster: member.identity.cluster,
        node: member.identity.node,
        addr,
        boot,
        generation,
        keyring: member.identity.ring.keys.clone(),
        signer: if tls.has_shared_secret() {
            Arc::new(ChecksumSigner::new(member.identity.node))
        } else {
            tls.signer().clone()
        },
        newest: config.wire_version,
        membership: config.membership.clone(),
        netdb,
        seed: clock::seed(),
    }
}

/// Returns the Raft timings of a profile. Slower failure detection requires a longer uptime before a node becomes a voter. A call
/// must complete within a third of the lease, and a new connection takes three round trips, so WAN links need more time.
fn timings(profile: Profile) -> RaftTimings {
    let timings = RaftTimings::default();
    match profile {
        Profile::Lan | Profile::Local => timings,
        Profile::Wan => RaftTimings {
            lease: Duration::from_secs(3),
            turn: Duration::from_millis(450),
            voter_min_uptime: Duration::from_secs(15),
            ..timings
        },
    }
}

async fn start_raft(
    thread: &ProtocolThread,
    member: &LocalMember,
    store: &Store,
    streams: RaftStreams,
    timings: RaftTimings,
) -> Result<(Raft, mpsc::Receiver<ClusterLogUpdate>), DaemonError> {
    let config = RaftConfig {
        node: member.identity.node,
        store: store.clone(),
        transport: Arc::new(streams),
        clock: Arc::new(clock::wall),
        seed: clock::seed(),
        timings,
        voters: VOTERS,
    };
    let started = run_on(thread.handle(), Raft::start(config)).await;
    let started = started.context("the thread of Raft has stopped")?;
    Ok(started.map_err(anyhow::Error::from)?)
}
