//! The nodes of the demo: `weft up` processes, each with its data, socket and log in a temporary directory.

use std::{
    fs::File,
    io,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::Context;
use ipnet::IpNet;
use tempfile::TempDir;
use tokio::{
    process::{Child, Command},
    time::timeout,
};

use super::{StepError, isolation, traffic::DNS};
use crate::{
    api::client::Client,
    core::model::Prefix,
    dataplane::{DataplaneError, VirtualHost},
};

/// Time limit of an orderly shutdown; then the node is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// Lines of each log that are printed after a failure.
const TAIL_LINES: usize = 15;
/// Bytes of a log that are read for them.
const TAIL_BYTES: u64 = 16 * 1024;

/// Addresses of nodes in the network namespace of the demo.
const LOOPBACK: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 0);
/// Addresses of nodes in network namespaces of their own (reserved for tests of networks, RFC 2544).
const UNDERLAY: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);
/// The directory of network namespaces.
const NAMESPACES: &str = "netns";

/// How a node starts.
pub(super) enum StartMode {
    /// It initialises the cluster.
    Init,
    /// It joins through this member, with a token.
    Join(SocketAddr, String),
    /// It restarts with its data.
    Restart,
}

/// One node.
pub(super) struct DemoNode {
    /// `n1`, `n2` …
    pub(super) name: String,
    /// Client of its control API.
    pub(super) client: Client,
    directory: PathBuf,
    child: Option<Child>,
}

/// All nodes, and the directory with their files.
pub(super) struct DemoCluster {
    nodes: Vec<DemoNode>,
    temporary: Option<TempDir>,
    directory: PathBuf,
    program: PathBuf,
    keep: bool,
    /// The network namespace of each node; empty if the nodes run in that of the demo.
    hosts: Vec<VirtualHost>,
}

impl DemoCluster {
    /// Creates the directory. Starts no node.
    pub(super) fn new(program: PathBuf, count: usize, keep: bool) -> io::Result<Self> {
        let temporary = short_directory()?;
        let directory = temporary.path().to_owned();
        let node = |number: usize| {
            let name = format!("n{number}");
            let directory = directory.join(&name);
            std::fs::create_dir(&directory)?;
            let client = Client::new(directory.join("sock")).with_deadline(Duration::from_secs(10));
            Ok(DemoNode {
                name,
                client,
                directory,
                child: None,
            })
        };
        Ok(Self {
            nodes: (1..=count).map(node).collect::<io::Result<_>>()?,
            temporary: Some(temporary),
            directory: directory.clone(),
            program,
            keep,
            hosts: Vec::new(),
        })
    }

    /// Creates a network namespace for each node, connected to the others. Without this call, the nodes run in the namespace
    /// of the demo, and containers have no traffic.
    pub(super) async fn connect(&mut self) -> anyhow::Result<()> {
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

    /// Returns the network namespace of a node; `None` if containers have no traffic.
    pub(super) fn host(&self, index: usize) -> Option<&VirtualHost> {
        self.hosts.get(index)
    }

    /// Creates the network namespace of a container.
    pub(super) async fn create_container(&self, name: &str) -> Result<VirtualHost, DataplaneError> {
        VirtualHost::create(self.directory.join(NAMESPACES).join(name)).await
    }

    /// Returns a node; the index of `n1` is 0.
    pub(super) fn get(&self, index: usize) -> &DemoNode {
        &self.nodes[index]
    }

    /// Returns the number of nodes, including stopped ones.
    pub(super) fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the indices of the running nodes.
    pub(super) fn running(&self) -> Vec<usize> {
        let is_running = |index: &usize| self.nodes[*index].child.is_some();
        (0..self.nodes.len()).filter(is_running).collect()
    }

    /// Starts a node.
    pub(super) async fn start(&mut self, index: usize, start: &StartMode) -> Result<(), StepError> {
        let host = self.hosts.get(index);
        let (network, dataplane) = match host {
            Some(_) => (UNDERLAY, "kernel"),
            None => (LOOPBACK, "none"),
        };
        let node = &mut self.nodes[index];
        let failed = |source| StepError::System {
            operation: format!("cannot start {}", node.name),
            source,
        };
        let log = File::options()
            .create(true)
            .append(true)
            .open(node.directory.join("log"))
            .map_err(failed)?;
        let mut command = Command::new(&self.program);
        command
            .args([
                "up",
                "--name",
                &node.name,
                "--listen",
                &format!("{}:0", address(network, index)),
                "--profile",
                "local",
                "--docker",
                "off",
                "--dataplane",
                dataplane,
            ])
            .arg("--data-dir")
            .arg(node.directory.join("data"))
            .arg("--socket")
            .arg(node.client.socket())
            .stdin(Stdio::null())
            .stdout(log.try_clone().map_err(failed)?)
            .stderr(log)
            // Ctrl-C in the terminal reaches only the demo, which then stops the nodes.
            .process_group(0)
            .kill_on_drop(!self.keep);
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("WEFT_") && name != "WEFT_LOG" {
                command.env_remove(name);
            }
        }
        match start {
            StartMode::Init => drop(command.arg("--init")),
            StartMode::Join(seed, token) => {
                // The list of processes would show a token on the command line.
                command
                    .args(["--join", &seed.to_string()])
                    .env("WEFT_TOKEN", token);
            }
            StartMode::Restart => {}
        }
        let child = match host {
            Some(host) => {
                command.args(["--dns", &DNS.to_string()]);
                host.run(move || command.spawn()).await
            }
            None => command.spawn(),
        };
        node.child = Some(child.map_err(failed)?);
        Ok(())
    }

    /// Kills a node with SIGKILL, and waits until it has exited.
    pub(super) async fn kill(&mut self, index: usize) -> Result<(), StepError> {
        let node = &mut self.nodes[index];
        let Some(mut child) = node.child.take() else {
            return Ok(());
        };
        child.kill().await.map_err(|source| StepError::System {
            operation: format!("cannot kill {}", node.name),
            source,
        })
    }

    /// Returns an error if a node has exited unexpectedly.
    pub(super) fn check(&mut self) -> Result<(), StepError> {
        for node in &mut self.nodes {
            if let Some(child) = &mut node.child
                && let Ok(Some(status)) = child.try_wait()
            {
                node.child = None;
                return Err(StepError::Exited {
                    node: node.name.clone(),
                    status: status.to_string(),
                });
            }
        }
        Ok(())
    }

    /// Stops all running nodes with SIGTERM, and kills those that do not exit in time. Then ends their DNS processes.
    pub(super) async fn stop(&mut self) {
        let mut children: Vec<Child> = self
            .nodes
            .iter_mut()
            .filter_map(|node| node.child.take())
            .collect();
        for child in &children {
            if let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()) {
                // Fails only if the node has exited already.
                let _ = nix::sys::signal::kill(
                    nix::unistd::Pid::from_raw(pid),
                    nix::sys::signal::Signal::SIGTERM,
                );
            }
        }
        for child in &mut children {
            if timeout(STOP_TIMEOUT, child.wait()).await.is_err() {
                let _ = child.kill().await;
            }
        }
        for node in &self.nodes {
            crate::dns::process::stop(node.client.socket()).await;
        }
    }

    /// Returns whether the nodes continue to run after the demo.
    pub(super) fn keeps_running(&self) -> bool {
        self.keep
    }

    /// Keeps the files when this value is dropped.
    pub(super) fn keep(&mut self) {
        if let Some(temporary) = self.temporary.take() {
            let _ = temporary.keep();
        }
    }

    /// Returns the commands that use the running nodes, and the one that stops them.
    pub(super) fn usage(&self) -> String {
        let running: Vec<&DemoNode> = self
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
            .filter_map(|node| Some(node.child.as_ref()?.id()?.to_string()))
            .collect();
        format!(
            "\nThe nodes are still running. Select one, then run commands such as `weft status`:\n{exports}\
             Stop them and remove their files:\n  kill -9 {} && sleep 1 && rm -r {}",
            pids.join(" "),
            quote(&self.directory.display().to_string())
        )
    }

    /// Returns the last lines of each log.
    pub(super) fn log_tails(&self) -> Vec<(String, String)> {
        let tail = |node: &DemoNode| {
            let lines = last_lines(&node.directory.join("log"))
                .unwrap_or_else(|error| format!("(no log: {error})"));
            (node.name.clone(), lines)
        };
        self.nodes.iter().map(tail).collect()
    }
}

impl Drop for DemoCluster {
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
    let create = |parent: PathBuf| TempDir::with_prefix_in("weft-demo-", parent);
    create(parent).or_else(|error| create("/dev/shm".into()).or(Err(error)))
}

/// Quotes a path for a shell, if it needs that.
fn quote(path: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-".contains(c);
    if path.chars().all(is_plain) {
        return path.to_owned();
    }
    format!("'{}'", path.replace('\'', r"'\''"))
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
        let nodes = DemoCluster::new("weft".into(), 3, false).unwrap();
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
