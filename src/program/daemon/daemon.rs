//! The daemon: a member of the cluster, with the container network and the servers.

use std::{
    fs::File,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use weft_controller::{Controller, DaemonListeners};
use weft_core::paths::PathPlan;
use weft_dataplane::PathRules;
use weft_dns as dns;
use weft_driver::Overlay;
use weft_lifecycle::{DaemonError, ExitReason, MemberStart, RunningMember, StartingMember};

use crate::{
    StartOptions, StartedNode, clock_step,
    config::{Config, ContainerDns},
    control::ControlServer,
    drivers::{self, Drivers, namespaces},
    engine_cleanup,
    entry_journal::EntryJournal,
    listeners::Listeners,
    node_names, panics,
    paths::{PathKeeper, public_addresses},
    servers::{self, dns_ttl},
    stale,
    stop::HostCleanup,
    token_file,
};

/// A running daemon.
pub struct Daemon {
    pub(crate) member: RunningMember,
    pub(crate) controller: Controller,
    has_wireguard: bool,
    socket: PathBuf,
    dns: Option<SocketAddr>,
    _directory_lock: Option<File>,
}

impl Daemon {
    /// Starts the member, and adds the container network between its steps.
    pub(super) async fn start(
        start: MemberStart,
        mut listeners: Listeners,
        config: &Config,
        options: StartOptions<'_>,
    ) -> Result<Self, DaemonError> {
        let listen = start.sockets.addr;
        let mut node = join_gossip(start, &mut listeners, config, &options).await?;

        node.progress.begin("preparing the data plane");
        let Drivers {
            overlay,
            registry,
            directory_lock,
        } = drivers::open(config, &node, options.embedding).await?;
        let paths = PathKeeper::start(config, options.relay, &mut node, &overlay).await?;
        let controller =
            Controller::new(node.dependencies(registry, &drivers::capabilities(config, &overlay)));
        describe_sockets(&controller, &listeners, listen, config, &options);
        node.prepare(&controller.cluster).await?;

        node.progress.begin("restoring its endpoints");
        let clients = restore_endpoints(&node, &controller, &overlay, config).await?;
        serve_members(&mut node, &controller, paths).await?;

        let mut member = run_container_network(node, &controller, &overlay);
        let dns = listeners.dns.as_ref().map(|sockets| sockets.addr);
        let engine = servers::serve(&mut member.tasks, listeners, &controller, clients, config);
        if options.embedding.is_none() {
            run_tasks_of_process(&member, config);
        }
        let has_wireguard = overlay.encryption().is_some();
        member.stop_steps = Some(Box::new(HostCleanup {
            overlay,
            engine,
            store: controller.cluster.parts.store.clone(),
            socket: config.socket.clone(),
        }));
        Ok(Self {
            member,
            controller,
            has_wireguard,
            socket: config.socket.clone(),
            dns,
            _directory_lock: directory_lock,
        })
    }

    /// See [`RunningMember::until_up`].
    pub(crate) async fn until_up(self, has_joined: bool) -> Result<Self, DaemonError> {
        let member = self.member.until_up(has_joined, self.has_wireguard).await?;
        Ok(Self { member, ..self })
    }

    /// Returns the values that are printed once the node is up.
    pub fn up(&self) -> StartedNode<'_> {
        let parts = &self.member.cluster.parts;
        StartedNode {
            node: parts.node,
            name: &parts.name,
            cluster: parts.cluster,
            address: self.member.advertised.address,
            socket: self.socket.clone(),
            dns: self.dns,
        }
    }

    /// Keeps the current join token in a file.
    pub fn offer_token(&self, path: &Path) {
        let kept = token_file::keep_current(self.controller.clone(), path.to_owned());
        self.member.tasks.spawn(kept);
    }

    /// See [`RunningMember::until_ended`].
    pub async fn until_ended(&mut self) -> Result<ExitReason, DaemonError> {
        self.member.until_ended().await
    }

    /// See [`RunningMember::stop`].
    pub async fn stop(self, ended: ExitReason) -> Result<(), DaemonError> {
        self.member.stop(ended).await
    }
}

/// Starts gossip and Raft. A node that was removed deletes its networks from the engine and the kernel instead.
async fn join_gossip(
    start: MemberStart,
    listeners: &mut Listeners,
    config: &Config,
    options: &StartOptions<'_>,
) -> Result<StartingMember, DaemonError> {
    // An embedded node leaves no state in the kernel, and no files next to a socket.
    let socket = options
        .embedding
        .is_none()
        .then_some(config.socket.as_path());
    let paths = socket.map_or_else(PathPlan::default, |socket| {
        PathRules::stored(&namespaces(socket))
    });
    let store = start.store.clone();
    let started = Box::pin(start.join_gossip(paths, socket, engine_cleanup::cancel)).await;
    if let Err(error) = &started {
        drivers::clear_if_removed(config, &store, error, listeners.docker.take()).await;
    }
    started
}

/// Passes the daemon's own sockets to the diagnosis, and keeps services from publishing their ports.
fn describe_sockets(
    controller: &Controller,
    listeners: &Listeners,
    listen: SocketAddr,
    config: &Config,
    options: &StartOptions<'_>,
) {
    controller.diagnosis.host.set_listeners(DaemonListeners {
        port: listen.port(),
        dns: listeners.dns.as_ref().map(|sockets| sockets.addr),
    });
    let plugin = listeners
        .docker
        .iter()
        .map(|docker| docker.unix_server.path());
    let files = plugin.chain(listeners.control.as_ref().map(ControlServer::path));
    controller
        .diagnosis
        .doctor
        .set_socket_files(files.map(Path::to_owned).collect());
    let policy =
        listeners.port_policy(options.publish_ports.clone(), listen, config.wireguard_port);
    controller.services.set_port_policy(policy);
}

/// Finds the sandboxes of the previous run, and serves their names. Returns the clients of all DNS servers.
async fn restore_endpoints(
    node: &StartingMember,
    controller: &Controller,
    overlay: &Overlay,
    config: &Config,
) -> Result<dns::DnsClients, DaemonError> {
    let dataplane = overlay.shared_dataplane();
    let checked = controller.sandboxes.check(Some(&*dataplane)).await;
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
        controller
            .sandboxes
            .restore()
            .await
            .map_err(anyhow::Error::from)?;
        stale::start(
            config,
            node.member.identity.node,
            &node.store,
            &node.handle,
            overlay,
        )
        .await?;
    }
    Ok(clients)
}

/// Answers other members, also inside the tunnels through NAT.
async fn serve_members(
    node: &mut StartingMember,
    controller: &Controller,
    paths: Option<PathKeeper>,
) -> Result<(), DaemonError> {
    let in_tunnels = node.serve_streams(&controller.cluster);
    let Some(paths) = paths else {
        return Ok(());
    };
    node.tasks
        .spawn(paths.run(controller.reachability.clone(), in_tunnels));
    let id = node.member.identity.node;
    node.tasks.spawn(public_addresses::exchange(
        node.handle.clone(),
        id,
        node.advertised,
    ));
    if node.is_new {
        // Before any client can create a network.
        node.until_path_is_known(&controller.cluster).await?;
    }
    Ok(())
}

/// Starts the background tasks of the member, the controller and the overlay driver.
fn run_container_network(
    node: StartingMember,
    controller: &Controller,
    overlay: &Arc<Overlay>,
) -> RunningMember {
    let repaired = overlay.clone();
    node.tasks
        .spawn(async move { repaired.run_repairs().await });
    node.tasks
        .spawn(stale::send_echoes(node.handle.clone(), overlay.clone()));
    node.tasks.spawn(
        controller
            .drivers
            .clone()
            .guard_tunnels(overlay.shared_dataplane()),
    );
    node.tasks.spawn(
        controller
            .drivers
            .clone()
            .exchange_underlays(overlay.clone()),
    );
    let (running, overlay) = (controller.clone(), overlay.clone());
    node.run(&controller.cluster, async move |cluster_log, stop| {
        running.drivers.restore_keys(&overlay).await;
        running.run(cluster_log, stop).await
    })
}

/// Starts the tasks that use signals, global state or the runtime directory.
fn run_tasks_of_process(member: &RunningMember, config: &Config) {
    let RunningMember { cluster, tasks, .. } = member;
    let handle = &cluster.parts.handle;
    tasks.spawn(panics::report(cluster.reachability.clone()));
    tasks.spawn(node_names::follow(
        handle.clone(),
        cluster.context.has_tokens(),
    ));
    tasks.spawn(clock_step::follow(clock_step::file(&config.socket)));
    tasks.spawn(EntryJournal::next_to(&config.socket).run(handle.clone(), cluster.parts.node));
}
