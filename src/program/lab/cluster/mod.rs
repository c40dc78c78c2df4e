//! The cluster under test: daemons that this process has started, or the containers of a Compose project.

mod clock_step;
pub(crate) mod recovery;

use std::{
    fs,
    net::Ipv4Addr,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, anyhow, bail, ensure};
use nix::{sys::signal::Signal, unistd::geteuid};
use tempfile::TempDir;
use tokio::{sync::RwLock, time::timeout};
use weft_api::http::cluster::StartAllocator;
use weft_api::{
    client::{Client, ClientError},
    http::types::Code,
};
use weft_core::model::{NetworkId, NodeId};
use weft_dataplane::VirtualHost;
use weft_transport::clock;

use self::recovery::until;
use crate::{
    compose::containers::{NodeContainer, docker, log_since},
    error::ToolFailure,
    local::{LocalCluster, StartMode, check_neighbour_limit, settings::NodeSettings},
    memory::ClusterSize,
    nat::NatLayout,
};

/// Time limit for a daemon to start, to stop, or to be removed.
const CHANGE_WITHIN: Duration = Duration::from_secs(120);
/// Time limit for the engine to pause or resume a container.
const FROZEN_WITHIN: Duration = Duration::from_secs(15);
/// Time limit of a call: longer than a node searches for a leader.
const CALL_MAX: Duration = Duration::from_secs(13);

/// Marks an error that a node has caused, and not the tool.
#[derive(Debug, thiserror::Error)]
#[error("a node has failed")]
pub(crate) struct NodeFailure;

/// A node as its clients see it.
#[derive(Clone, Debug)]
pub(crate) struct NodeSlot {
    /// Index of the node.
    pub(crate) node: usize,
    pub(crate) name: String,
    pub(crate) client: Client,
    /// Number of times that the node was lost with its disk. While the lock is held for writing, no call is in progress.
    pub(crate) life: Arc<RwLock<u64>>,
    /// Whether its cluster has one.
    pub(crate) has_allocator: bool,
    /// Whether its cluster has light nodes.
    pub(crate) has_light_nodes: bool,
}

impl NodeSlot {
    /// Returns the network for tables: this one, or the built-in one if a node cannot have it.
    pub(crate) fn network<'a>(&self, with_allocator: &'a str) -> &'a str {
        if self.has_allocator && !self.has_light_nodes {
            with_allocator
        } else {
            NetworkId::BUILT_IN_NAME
        }
    }
}

pub(crate) struct LabCluster {
    pub(crate) slots: Vec<NodeSlot>,
    /// Number of light nodes. They are the last ones.
    light_nodes: usize,
    backend: ClusterBackend,
}

enum ClusterBackend {
    Local(LocalCluster),
    Compose(ComposeNodes),
}

struct ComposeNodes {
    containers: Vec<NodeContainer>,
    /// A link to the socket of each node. Its target changes with each start of the container.
    links: TempDir,
    /// Start of the run, in seconds since 1970.
    since: u64,
}

impl LabCluster {
    /// Creates the namespaces and disks of a cluster. [`Self::start_all`] starts its nodes with `program`. `this` is the program of this process.
    pub(crate) async fn local(
        this: &Path,
        program: PathBuf,
        count: usize,
        settings: Option<&NodeSettings>,
        nat: &NatLayout,
    ) -> anyhow::Result<Self> {
        check_neighbour_limit(count)?;
        ClusterSize::of_daemons(count).check_memory()?;
        let local = LocalCluster::new(program, count, "lan", false);
        let mut local = local.context("cannot create a temporary directory")?;
        if let Some(settings) = settings {
            local
                .configure(settings)
                .context("cannot write the settings")?;
            if settings.has_secret {
                local.use_secret()?;
            }
        }
        local.connect().await?;
        local.put_behind_nat(nat).await?;
        local.start_watchdog(this)?;
        local
            .mount_disks()
            .context("cannot mount the disks of the nodes")?;
        let slots = (0..count).map(|node| {
            slot(
                node,
                &local.get(node).name,
                local.get(node).client.socket(),
                !local.has_secret(),
            )
        });
        Ok(Self {
            slots: slots.collect(),
            light_nodes: 0,
            backend: ClusterBackend::Local(local),
        })
    }

    /// Finds the nodes of a running Compose cluster.
    pub(crate) async fn compose(project: Option<&str>) -> anyhow::Result<Self> {
        ensure!(
            geteuid().is_root(),
            "--compose needs root to enter the namespaces of the containers: use sudo, or --nodes"
        );
        let compose = ComposeNodes {
            containers: NodeContainer::list(project).await?,
            links: tempfile::tempdir().context("cannot create a temporary directory")?,
            since: clock::wall().0 / 1_000,
        };
        let mut slots = Vec::new();
        for (node, container) in compose.containers.iter().enumerate() {
            let socket = compose.link(node)?;
            let status = Client::new(&socket).status().await.with_context(|| {
                format!(
                    "container {:.12} must run a ready node, on this machine",
                    container.id
                )
            })?;
            // With a remote engine, the process id may belong to another daemon.
            ensure!(
                status.address.ip() == container.address,
                "the node of container {:.12} does not use its address {}",
                container.id,
                container.address
            );
            slots.push(slot(
                node,
                status.name.as_str(),
                &socket,
                status.has_allocator(),
            ));
        }
        ensure!(
            slots.len() >= 3,
            "only {} nodes are running: start at least 3 with `weft compose up`",
            slots.len()
        );
        Ok(Self {
            slots,
            light_nodes: 0,
            backend: ClusterBackend::Compose(compose),
        })
    }

    /// Starts the nodes of a new local cluster.
    pub(crate) async fn start_all(&mut self) -> anyhow::Result<()> {
        let ClusterBackend::Local(local) = &mut self.backend else {
            return Ok(());
        };
        if local.has_secret() {
            self.start(&Vec::from_iter(0..self.slots.len())).await?;
            return self.start_allocator().await;
        }
        local.start(0, &StartMode::Init).await?;
        let join = until(CHANGE_WITHIN, async || {
            local.check()?;
            Ok(join_through(&self.slots[0].client).await)
        });
        let join = join.await.context("the first node does not start")?;
        for node in 1..self.slots.len() {
            local.start(node, &join).await?;
        }
        Ok(())
    }

    /// Lets [`Self::start_all`] start the allocator of a local cluster with a secret.
    pub(crate) fn use_allocator(&mut self) {
        for slot in &mut self.slots {
            slot.has_allocator = true;
        }
    }

    /// Lets [`Self::start_all`] start the last nodes of a local cluster with a secret as light nodes.
    pub(crate) fn use_light_nodes(&mut self, count: usize) -> anyhow::Result<()> {
        for node in self.slots.len() - count..self.slots.len() {
            self.as_local()?.set_light(node);
        }
        self.light_nodes = count;
        for slot in &mut self.slots {
            slot.has_light_nodes = count > 0;
        }
        Ok(())
    }

    /// Returns the nodes that are not light.
    pub(crate) fn daemons(&self) -> &[NodeSlot] {
        &self.slots[..self.slots.len() - self.light_nodes]
    }

    pub(crate) fn is_light(&self, node: usize) -> bool {
        node >= self.daemons().len()
    }

    async fn start_allocator(&mut self) -> anyhow::Result<()> {
        if !self.has_allocator() {
            return Ok(());
        }
        let client = self.slots[0].client.clone();
        let started = until(CHANGE_WITHIN, async || {
            self.check_running()?;
            Ok(client
                .start_allocator(&StartAllocator::default())
                .await
                .map_err(anyhow::Error::from))
        });
        started
            .await
            .map(drop)
            .context("cannot start the allocator")
    }

    pub(crate) fn has_allocator(&self) -> bool {
        self.slots[0].has_allocator
    }

    /// Gives each call this much more time, because the daemons wait for a plugin.
    pub(crate) fn extend_calls(&mut self, added: Duration) {
        for slot in &mut self.slots {
            slot.client = slot.client.clone().with_deadline(CALL_MAX + added);
        }
    }

    /// Returns the name of the Compose project.
    pub(crate) fn project(&self) -> Option<&str> {
        match &self.backend {
            ClusterBackend::Local(_) => None,
            ClusterBackend::Compose(compose) => Some(&compose.containers[0].project),
        }
    }

    /// Opens the network namespace of a node. A container gets a new one with each start.
    pub(crate) fn host(&self, node: usize) -> anyhow::Result<VirtualHost> {
        let path = match &self.backend {
            ClusterBackend::Local(local) => {
                local.host(node).context("no namespace")?.path().to_owned()
            }
            ClusterBackend::Compose(compose) => compose.process(node).join("ns/net"),
        };
        VirtualHost::open(path).with_context(|| {
            ToolFailure(format!(
                "cannot open the network namespace of {}",
                self.slots[node].name
            ))
        })
    }

    /// Returns the first of some nodes that is not behind NAT. A new node can join only through such a node.
    pub(crate) fn first_public(&self, nodes: impl IntoIterator<Item = usize>) -> Option<usize> {
        nodes.into_iter().find(|node| match &self.backend {
            ClusterBackend::Local(local) => local.nat().is_public(*node),
            ClusterBackend::Compose(_) => true,
        })
    }

    /// Returns the source address of a node's packets, as the other nodes see it.
    pub(crate) fn address(&self, node: usize) -> Ipv4Addr {
        match &self.backend {
            ClusterBackend::Local(_) => LocalCluster::public_address(node),
            ClusterBackend::Compose(compose) => compose.containers[node].address,
        }
    }

    pub(crate) async fn kill(&mut self, nodes: &[usize]) -> anyhow::Result<()> {
        match &mut self.backend {
            ClusterBackend::Local(local) => {
                for node in nodes {
                    local.kill(*node).await?;
                }
            }
            ClusterBackend::Compose(compose) => {
                // A busy engine reports an error if the container does not end soon. A start before its end would have no effect.
                let killed = compose.docker(&["kill"], nodes).await;
                if let Err(error) = compose.wait(nodes).await {
                    killed?;
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    /// Stops nodes in order. They remain members.
    pub(crate) async fn stop(&mut self, nodes: &[usize]) -> anyhow::Result<()> {
        match &mut self.backend {
            ClusterBackend::Local(local) => {
                nodes
                    .iter()
                    .for_each(|node| local.signal(*node, Signal::SIGTERM));
                for node in nodes {
                    local
                        .until_stopped(*node, CHANGE_WITHIN)
                        .await
                        .context(NodeFailure)?;
                }
            }
            ClusterBackend::Compose(compose) => {
                // With SIGTERM, the copies of the service `node` would leave.
                compose.docker(&["kill", "--signal=INT"], nodes).await?;
                let codes = compose.wait(nodes).await?;
                for (node, code) in nodes.iter().zip(codes.lines()) {
                    if code != "0" {
                        let name = &self.slots[*node].name;
                        return Err(
                            anyhow!("{name} stopped with exit code {code}").context(NodeFailure)
                        );
                    }
                }
            }
        }
        Ok(())
    }

    /// Starts those of the nodes that do not run.
    pub(crate) async fn start(&mut self, nodes: &[usize]) -> anyhow::Result<()> {
        match &mut self.backend {
            ClusterBackend::Local(local) => {
                let running = local.running();
                for node in nodes.iter().filter(|node| !running.contains(node)) {
                    local.start(*node, &StartMode::Restart).await?;
                }
            }
            ClusterBackend::Compose(compose) => {
                compose.docker(&["start"], nodes).await?;
                let started = NodeContainer::inspect(&compose.ids(nodes)).await?;
                for (node, container) in nodes.iter().zip(started) {
                    compose.containers[*node] = container;
                    compose.link(*node)?;
                }
            }
        }
        Ok(())
    }

    pub(crate) async fn set_paused(&self, nodes: &[usize], is_paused: bool) -> anyhow::Result<()> {
        let (signal, command) = match is_paused {
            true => (Signal::SIGSTOP, "pause"),
            false => (Signal::SIGCONT, "unpause"),
        };
        match &self.backend {
            ClusterBackend::Local(local) => {
                nodes.iter().for_each(|node| local.signal(*node, signal));
            }
            ClusterBackend::Compose(compose) => {
                for node in nodes {
                    // On a busy machine, the freezer of cgroups may need several attempts.
                    let attempt = async || Ok(compose.docker(&[command], &[*node]).await);
                    until(FROZEN_WITHIN, attempt).await?;
                }
            }
        }
        Ok(())
    }

    pub(crate) fn set_disks_full(&mut self, nodes: &[usize], is_full: bool) -> anyhow::Result<()> {
        let local = self.as_local()?;
        for node in nodes {
            match is_full {
                true => local.fill_disk(*node).context("cannot fill a disk")?,
                false => local.free_disk(*node).context("cannot free a disk")?,
            }
        }
        Ok(())
    }

    /// Deletes the data of a killed node, and removes the node from the cluster through another one. Returns how a new node joins.
    pub(crate) async fn remove(
        &mut self,
        node: usize,
        id: NodeId,
        through: usize,
    ) -> anyhow::Result<StartMode> {
        let client = self.slots[through].client.clone();
        let local = self.as_local()?;
        local.erase_disk(node).context("cannot erase a disk")?;
        let has_secret = local.has_secret();
        if !self.has_allocator() {
            return Ok(StartMode::Restart);
        }
        let next_start = async || {
            if has_secret {
                Ok(StartMode::Restart)
            } else {
                join_through(&client).await
            }
        };
        let removed = until(CHANGE_WITHIN, async || {
            Ok(match client.member_remove(&id.to_string(), false).await {
                // An earlier attempt succeeded, but its response was lost.
                Err(ClientError::Refused(failure)) if failure.code == Code::NoSuchMember => {
                    next_start().await
                }
                Ok(_) => next_start().await,
                Err(error) => Err(error.into()),
            })
        });
        removed
            .await
            .context("cannot remove the lost node")
            .context(NodeFailure)
    }

    /// Starts a new node in the place of a removed one.
    pub(crate) async fn join(&mut self, node: usize, join: &StartMode) -> anyhow::Result<()> {
        Ok(self.as_local()?.start(node, join).await?)
    }

    /// Returns the nodes if they are processes, each with its own disk and program.
    pub(crate) fn as_local(&mut self) -> anyhow::Result<&mut LocalCluster> {
        match &mut self.backend {
            ClusterBackend::Local(local) => Ok(local),
            ClusterBackend::Compose(_) => {
                bail!("the containers have no disks and programs of their own")
            }
        }
    }

    /// Returns the process id of a node's daemon. For a container that has ended, it is outdated.
    pub(crate) fn pid(&self, node: usize) -> anyhow::Result<u32> {
        match &self.backend {
            ClusterBackend::Local(local) => local
                .pid(node)
                .with_context(|| format!("{} does not run", self.slots[node].name)),
            ClusterBackend::Compose(compose) => Ok(compose.containers[node].pid),
        }
    }

    /// Returns the directory in which a node looks for plugins. That of a container changes with each start.
    pub(crate) fn plugin_directory(&self, node: usize) -> PathBuf {
        match &self.backend {
            ClusterBackend::Local(local) => local.get(node).files.plugins(),
            ClusterBackend::Compose(compose) => {
                compose.process(node).join("root/run/docker/plugins")
            }
        }
    }

    /// Returns the control socket of a node, in its own directory.
    fn socket(&self, node: usize) -> PathBuf {
        match &self.backend {
            ClusterBackend::Local(local) => local.get(node).files.socket(),
            ClusterBackend::Compose(compose) => compose.socket(node),
        }
    }

    /// Returns an error if a daemon has exited. All nodes must have been started.
    pub(crate) fn check_running(&mut self) -> anyhow::Result<()> {
        match &mut self.backend {
            ClusterBackend::Local(local) => Ok(local.check()?),
            ClusterBackend::Compose(compose) => {
                let ended = self
                    .slots
                    .iter()
                    .find(|slot| !compose.process(slot.node).exists());
                ended.map_or(Ok(()), |slot| {
                    Err(anyhow!("node {} exited unexpectedly", slot.name))
                })
            }
        }
    }

    /// Returns what a node has logged during the run.
    pub(crate) async fn log(&self, node: usize) -> anyhow::Result<String> {
        match &self.backend {
            // A node that was never started has no log.
            ClusterBackend::Local(local) => {
                Ok(fs::read_to_string(local.log(node)).unwrap_or_default())
            }
            ClusterBackend::Compose(compose) => {
                log_since(&compose.containers[node].id, compose.since).await
            }
        }
    }

    /// Stops the nodes of a local cluster.
    pub(crate) async fn end(&mut self) {
        if let ClusterBackend::Local(local) = &mut self.backend {
            local.stop().await;
        }
    }
}

impl ComposeNodes {
    fn process(&self, node: usize) -> PathBuf {
        format!("/proc/{}", self.containers[node].pid).into()
    }

    fn socket(&self, node: usize) -> PathBuf {
        self.process(node).join("root/run/weft/weft.sock")
    }

    /// Points the link of a node to its current socket, and returns the link.
    fn link(&self, node: usize) -> anyhow::Result<PathBuf> {
        let [link, new] =
            [node.to_string(), "new".to_owned()].map(|name| self.links.path().join(name));
        symlink(self.socket(node), &new)?;
        fs::rename(new, &link)?;
        Ok(link)
    }

    fn ids(&self, nodes: &[usize]) -> Vec<&str> {
        nodes
            .iter()
            .map(|node| self.containers[*node].id.as_str())
            .collect()
    }

    /// Waits until containers have ended, and returns a line with the exit code of each.
    async fn wait(&self, nodes: &[usize]) -> anyhow::Result<String> {
        let codes = timeout(CHANGE_WITHIN, self.docker(&["wait"], nodes)).await;
        codes.context("a container does not stop")?
    }

    async fn docker(&self, command: &[&str], nodes: &[usize]) -> anyhow::Result<String> {
        docker(&[command, &self.ids(nodes)].concat()).await
    }
}

fn slot(node: usize, name: &str, socket: &Path, has_allocator: bool) -> NodeSlot {
    NodeSlot {
        has_allocator,
        has_light_nodes: false,
        node,
        name: name.to_owned(),
        client: Client::new(socket).with_deadline(CALL_MAX),
        life: Arc::default(),
    }
}

async fn join_through(member: &Client) -> anyhow::Result<StartMode> {
    Ok(StartMode::Join(
        member.status().await?.address,
        member.token().await?.token,
    ))
}
