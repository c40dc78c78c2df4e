//! A cluster on this machine, for `weft demo`, `weft chaos` and benches: `weft up` processes, each with its data, socket and log in a
//! temporary directory.

mod disks;
mod isolation;
pub mod launcher;
#[doc(hidden)]
pub mod light;
mod routers;
pub(crate) mod secret;
pub(crate) mod settings;
pub mod watchdog;

use std::{
    fs::File,
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::Context;
use ipnet::IpNet;
use nix::sys::signal::Signal;
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};

pub use isolation::{Isolation, IsolationError, isolate};
pub use launcher::StartMode;

pub(crate) use weft_core::diagnosis::quote;

use weft_api::client::Client;
use weft_core::model::Prefix;
use weft_daemon::config::DataplaneMode;
use weft_dataplane::{DataplaneError, VirtualHost};

use self::{
    launcher::{NodeFiles, NodeProcess, UpArguments},
    settings::NodeSettings,
    watchdog::Watchdog,
};
use crate::nat::NatLayout;

/// Where each node answers DNS queries, in its own network namespace.
pub(crate) const DNS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 53);
/// Time limit of an orderly shutdown; then the node is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between requests for the status of a node that starts.
const STATUS_INTERVAL: Duration = Duration::from_millis(20);
/// Lines of each log that are printed after a failure.
const TAIL_LINES: usize = 15;
/// Bytes of a log that are read for them.
const TAIL_BYTES: u64 = 16 * 1024;

/// Addresses of nodes in the network namespace of this process.
const LOOPBACK: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 0);
/// Addresses of nodes in network namespaces of their own (reserved for tests of networks, RFC 2544).
const UNDERLAY: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);
/// Start of the name of a cluster's directory.
const DIRECTORY_PREFIX: &str = "weft-demo-";
/// The directory of network namespaces.
const NAMESPACES: &str = "netns";

/// The limit of the ARP table, which all network namespaces share.
const NEIGHBOUR_LIMIT: &str = "net.ipv4.neigh.default.gc_thresh3";

/// Error of a node's process.
#[derive(Debug, thiserror::Error)]
pub enum LocalError {
    /// A node exited without a request to do so.
    #[error("node {node} exited unexpectedly: {status}")]
    Exited {
        /// Its name.
        node: String,
        /// Its exit status.
        status: String,
    },
    /// An operation of the operating system failed.
    #[error("{operation}: {source}")]
    System {
        /// The operation.
        operation: String,
        /// The cause.
        source: io::Error,
    },
}

/// Returns an error if the ARP table of this machine is too small for nodes that all exchange packets.
pub(crate) fn check_neighbour_limit(nodes: usize) -> anyhow::Result<()> {
    // The setting is not visible inside a container.
    let limit = isolation::sysctl(NEIGHBOUR_LIMIT).and_then(|limit| limit.parse().ok());
    let (limit, needed) = (limit.unwrap_or(usize::MAX), nodes * nodes);
    anyhow::ensure!(
        needed <= limit,
        "{nodes} nodes on one machine need {needed} ARP entries, but the kernel allows {limit}: run `sudo sysctl {NEIGHBOUR_LIMIT}=65536`"
    );
    Ok(())
}

/// One node.
pub struct LocalNode {
    /// `n1`, `n2` …
    pub name: String,
    /// Client of its control API.
    pub client: Client,
    pub(crate) files: NodeFiles,
    /// The program of its next start.
    program: PathBuf,
    /// Whether it runs the light library instead of a daemon.
    is_light: bool,
    child: Option<NodeProcess>,
}

/// All nodes, and the directory with their files.
pub struct LocalCluster {
    nodes: Vec<LocalNode>,
    temporary: Option<TempDir>,
    directory: PathBuf,
    /// The value of `--profile`.
    profile: String,
    /// The configuration file of all nodes.
    config: Option<PathBuf>,
    has_dataplane: bool,
    keep: bool,
    /// The network namespace of each node; empty if the nodes run in that of this process.
    hosts: Vec<VirtualHost>,
    nat: NatLayout,
    watchdog: Option<Watchdog>,
    /// `None` in a cluster with tokens.
    secrets: Option<Box<secret::ClusterSecrets>>,
}

impl LocalCluster {
    /// Creates the directory. Starts no node.
    pub fn new(program: PathBuf, count: usize, profile: &str, keep: bool) -> io::Result<Self> {
        let temporary = short_directory()?;
        let directory = temporary.path().to_owned();
        let node = |number: usize| {
            let name = format!("n{number}");
            let files = NodeFiles::new(directory.join(&name));
            std::fs::create_dir_all(files.plugins())?;
            let client = Client::new(files.socket()).with_deadline(Duration::from_secs(10));
            Ok(LocalNode {
                name,
                client,
                files,
                program: program.clone(),
                is_light: false,
                child: None,
            })
        };
        Ok(Self {
            nodes: (1..=count).map(node).collect::<io::Result<_>>()?,
            temporary: Some(temporary),
            directory: directory.clone(),
            config: None,
            has_dataplane: true,
            profile: profile.to_owned(),
            keep,
            hosts: Vec::new(),
            nat: NatLayout::default(),
            watchdog: None,
            secrets: None,
        })
    }

    /// Creates a network namespace for each node, connected to the others. Without this call, the nodes run in the namespace
    /// of this process, and containers have no traffic.
    pub async fn connect(&mut self) -> anyhow::Result<()> {
        isolation::mount_on_itself(&self.directory).context("cannot mount a directory")?;
        let addresses = (0..self.nodes.len()).map(|index| {
            let net = IpNet::new(address(UNDERLAY, index).into(), 24);
            Prefix(net.expect("24 is a valid prefix length"))
        });
        let addresses: Vec<Prefix> = addresses.collect();
        let directory = self.directory.join(NAMESPACES);
        self.hosts = VirtualHost::create_connected(&directory, &addresses).await?;
        Ok(())
    }

    /// Has the nodes and their files removed if this process is killed. Call it after [`Self::connect`]. `this` is the program of this process.
    pub(crate) fn start_watchdog(&mut self, this: &Path) -> anyhow::Result<()> {
        let watchdog = Watchdog::start(this, &self.directory);
        self.watchdog = Some(watchdog.context("cannot start the watchdog of the nodes")?);
        Ok(())
    }

    /// Sets the settings with which the nodes start.
    pub(crate) fn configure(&mut self, settings: &NodeSettings) -> io::Result<()> {
        let file = self.directory.join("weft.toml");
        std::fs::write(&file, settings.to_toml())?;
        self.config = Some(file);
        settings
            .config
            .profile
            .as_str()
            .clone_into(&mut self.profile);
        self.has_dataplane = settings.config.dataplane != Some(DataplaneMode::None);
        Ok(())
    }

    /// Lets a node run the light library from its next start on. The cluster needs a secret.
    pub(crate) fn set_light(&mut self, index: usize) {
        self.nodes[index].is_light = true;
    }

    /// Returns the program of a node.
    pub(crate) fn program(&self, index: usize) -> &Path {
        &self.nodes[index].program
    }

    /// Sets the program with which a node starts from now on.
    pub(crate) fn set_program(&mut self, index: usize, program: &Path) {
        program.clone_into(&mut self.nodes[index].program);
    }

    /// Returns the network namespace of a node; `None` if containers have no traffic.
    pub(crate) fn host(&self, index: usize) -> Option<&VirtualHost> {
        self.hosts.get(index)
    }

    /// Creates the network namespace of a container.
    pub(crate) async fn create_container(&self, name: &str) -> Result<VirtualHost, DataplaneError> {
        VirtualHost::create(self.directory.join(NAMESPACES).join(name)).await
    }

    /// Returns a node; the index of `n1` is 0.
    pub fn get(&self, index: usize) -> &LocalNode {
        &self.nodes[index]
    }

    /// Returns the number of nodes, including stopped ones.
    pub(crate) fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the indices of the running nodes.
    pub fn running(&self) -> Vec<usize> {
        let is_running = |index: &usize| self.nodes[*index].child.is_some();
        (0..self.nodes.len()).filter(is_running).collect()
    }

    /// Starts a node.
    pub async fn start(&mut self, index: usize, start: &StartMode) -> Result<(), LocalError> {
        let host = self.hosts.get(index);
        let (own, port, dataplane) = match host {
            Some(_) if self.has_dataplane => (self.own_address(index), 9338, "kernel"),
            Some(_) => (self.own_address(index), 9338, "none"),
            None => (address(LOOPBACK, index), 0, "none"),
        };
        let node = &self.nodes[index];
        let failed = |source| LocalError::System {
            operation: format!("cannot start {}", node.name),
            source,
        };
        let mut command = Command::new(&node.program);
        launcher::remove_inherited_settings(&mut command, &["WEFT_LOG", "WEFT_DEFECTS"]);
        launcher::log_to(&mut command, &node.files.log()).map_err(failed)?;
        let listen = (own, port).into();
        if node.is_light {
            light::add_arguments(
                &mut command,
                &node.name,
                listen,
                &self.profile,
                node.client.socket(),
            );
        } else {
            let arguments = UpArguments {
                name: &node.name,
                files: &node.files,
                profile: &self.profile,
                dataplane,
                listen: Some(listen),
            };
            arguments.add_to(&mut command);
            command.args(["--docker", "off"]);
            command.arg("--socket").arg(node.client.socket());
            command.arg("--plugin-dir").arg(node.files.plugins());
            if let Some(file) = &self.config {
                command.arg("--config").arg(file);
            }
            if host.is_some() {
                command.args(["--dns", &DNS.to_string()]);
            }
            start.add_to(&mut command);
        }
        self.add_secret(index, &mut command);
        // Ctrl-C in the terminal reaches only this process, which then stops the nodes.
        command.process_group(0);
        let child = match host {
            Some(host) => host.run(move || NodeProcess::spawn(&mut command)).await,
            None => NodeProcess::spawn(&mut command),
        };
        let mut child = child.map_err(failed)?;
        if self.keep {
            child.detach();
        }
        self.nodes[index].child = Some(child);
        Ok(())
    }

    /// Starts all nodes as a new cluster, and waits until each sees all others and a leader.
    pub async fn start_all(&mut self, limit: Duration) -> anyhow::Result<()> {
        let deadline = Instant::now() + limit;
        self.start(0, &StartMode::Init).await?;
        let seed = self.until_ready(0, 1, deadline).await?;
        let join = StartMode::Join(seed, self.nodes[0].client.token().await?.token);
        for index in 1..self.len() {
            self.start(index, &join).await?;
        }
        for index in 0..self.len() {
            self.until_ready(index, self.len(), deadline).await?;
        }
        Ok(())
    }

    /// Waits until a node is ready, and sees a leader and `members` members. Returns its address.
    async fn until_ready(
        &self,
        index: usize,
        members: usize,
        deadline: Instant,
    ) -> anyhow::Result<SocketAddr> {
        let node = &self.nodes[index];
        loop {
            let seen = node.client.status().await;
            if let Ok(status) = &seen
                && status.ready
                && status.leader.is_some()
                && status.members.alive == members as u64
            {
                return Ok(status.address);
            }
            anyhow::ensure!(
                Instant::now() < deadline,
                "{} is not ready in time: {seen:?}\n{}",
                node.name,
                log_tail(node)
            );
            sleep(STATUS_INTERVAL).await;
        }
    }

    /// Kills a node with SIGKILL, and waits until it has exited.
    pub async fn kill(&mut self, index: usize) -> Result<(), LocalError> {
        let node = &mut self.nodes[index];
        let Some(mut child) = node.child.take() else {
            return Ok(());
        };
        child.kill().await.map_err(|source| LocalError::System {
            operation: format!("cannot kill {}", node.name),
            source,
        })
    }

    /// Sends a signal to a node, if it runs.
    pub fn signal(&self, index: usize, signal: Signal) {
        if let Some(child) = &self.nodes[index].child {
            // Fails only if the node has exited already.
            let _ = child.signal(signal);
        }
    }

    /// Waits until a node has exited after a signal. Returns an error unless it did so in time and with success.
    pub(crate) async fn until_stopped(
        &mut self,
        index: usize,
        limit: Duration,
    ) -> anyhow::Result<()> {
        let node = &mut self.nodes[index];
        if let Some(mut child) = node.child.take() {
            let status = timeout(limit, child.until_exited()).await;
            let status = status.with_context(|| format!("{} does not stop", node.name))??;
            anyhow::ensure!(status.success(), "{} stopped with {status}", node.name);
        }
        Ok(())
    }

    /// Returns the address of a node on the bridge. Behind NAT, it is that of its router.
    pub(crate) fn public_address(index: usize) -> Ipv4Addr {
        address(UNDERLAY, index)
    }

    /// Returns the process id of a node that runs.
    pub fn pid(&self, index: usize) -> Option<u32> {
        self.nodes[index].child.as_ref().map(NodeProcess::pid)
    }

    /// Returns the path of a node's log.
    pub fn log(&self, index: usize) -> PathBuf {
        self.nodes[index].files.log()
    }

    /// Returns an error if a node has exited unexpectedly.
    pub fn check(&mut self) -> Result<(), LocalError> {
        for node in &mut self.nodes {
            if let Some(child) = &mut node.child
                && let Ok(Some(status)) = child.exit_status()
            {
                node.child = None;
                return Err(LocalError::Exited {
                    node: node.name.clone(),
                    status: status.to_string(),
                });
            }
        }
        Ok(())
    }

    /// Stops all running nodes with SIGTERM, and kills those that do not exit in time. Then ends their DNS processes.
    pub async fn stop(&mut self) {
        for index in 0..self.nodes.len() {
            self.signal(index, Signal::SIGTERM);
        }
        let mut children: Vec<NodeProcess> = self
            .nodes
            .iter_mut()
            .filter_map(|node| node.child.take())
            .collect();
        for child in &mut children {
            if timeout(STOP_TIMEOUT, child.until_exited()).await.is_err() {
                let _ = child.kill().await;
            }
        }
        for node in &self.nodes {
            weft_dns::process::stop(node.client.socket()).await;
            weft_ports::ProcessPlace::next_to(node.client.socket())
                .stop_all()
                .await;
        }
    }

    /// Returns whether the nodes continue to run after the demo.
    pub(crate) fn keeps_running(&self) -> bool {
        self.keep
    }

    /// Keeps the files when this value is dropped.
    pub(crate) fn keep(&mut self) {
        if let Some(temporary) = self.temporary.take() {
            let _ = temporary.keep();
        }
    }

    /// Returns the commands that use the running nodes, and the one that stops them.
    pub(crate) fn usage(&self) -> String {
        let running: Vec<&LocalNode> = self
            .running()
            .into_iter()
            .map(|index| &self.nodes[index])
            .collect();
        let exports: String = running
            .iter()
            .map(|node| {
                let socket = quote(&node.client.socket().display().to_string());
                format!("  export WEFT_SOCKET={socket}   # {}\n", node.name)
            })
            .collect();
        let pids: Vec<String> = running
            .iter()
            .filter_map(|node| Some(node.child.as_ref()?.pid().to_string()))
            .collect();
        format!(
            "\nThe nodes are still running. Select one, then run commands such as `weft status`:\n{exports}\
             Stop them and remove their files:\n  kill -9 {} && sleep 1 && rm -r {}",
            pids.join(" "),
            quote(&self.directory.display().to_string())
        )
    }

    /// Returns the last lines of each log.
    pub fn log_tails(&self) -> Vec<(String, String)> {
        let tail = |node: &LocalNode| (node.name.clone(), log_tail(node));
        self.nodes.iter().map(tail).collect()
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        if self.temporary.is_some() {
            // Fails if nothing is mounted.
            let _ = isolation::unmount(&self.directory);
        }
    }
}

/// Returns the address of a node. Each has its own, because a node regards endpoints at its own address as local.
fn address(network: Ipv4Addr, index: usize) -> Ipv4Addr {
    let [a, b, c, _] = network.octets();
    let number = u8::try_from(index + 1).expect("the command line limits the number of nodes");
    Ipv4Addr::new(a, b, c, number)
}

fn log_tail(node: &LocalNode) -> String {
    last_lines(&node.files.log()).unwrap_or_else(|error| format!("(no log: {error})"))
}

fn last_lines(log: &Path) -> io::Result<String> {
    use std::io::{Read, Seek, SeekFrom};
    let mut file = File::open(log)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    Ok(lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n"))
}

/// Creates a temporary directory with a short path: the path of a socket has at most 108 bytes (`sun_path` of unix(7)).
///
/// In a container with a read-only root or another user than root, only `/dev/shm` may be writable.
fn short_directory() -> io::Result<TempDir> {
    let mut parent = std::env::temp_dir();
    if parent.as_os_str().len() >= 60 {
        parent = PathBuf::from("/tmp");
    }
    let create = |parent: PathBuf| TempDir::with_prefix_in(DIRECTORY_PREFIX, parent);
    create(parent).or_else(|error| create("/dev/shm".into()).or(Err(error)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_tail_is_the_end_of_the_log() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("log");
        let lines: Vec<String> = (0..5_000).map(|number| format!("line {number}")).collect();
        std::fs::write(&log, lines.join("\n")).unwrap();

        let tail = last_lines(&log).unwrap();

        assert_eq!(tail.lines().count(), TAIL_LINES);
        assert!(tail.ends_with("line 4999"));
    }

    #[test]
    fn files_are_removed_unless_they_are_kept() {
        let nodes = LocalCluster::new("weft".into(), 3, "local", false).unwrap();
        let directory = nodes.directory.clone();
        assert!(directory.join("n3").exists());

        drop(nodes);

        assert!(!directory.exists());
    }

    #[test]
    fn quoted_path_is_one_word_of_a_shell() {
        assert_eq!(
            quote("/tmp/weft-demo-a1/n1/sock"),
            "/tmp/weft-demo-a1/n1/sock"
        );
        assert_eq!(quote("/tmp/a b;c/sock"), "'/tmp/a b;c/sock'");
        assert_eq!(quote("/tmp/it's"), r"'/tmp/it'\''s'");
    }
}
