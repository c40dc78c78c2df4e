//! A cluster of real `weft` processes on loopback, with separate data, sockets and logs in a temporary directory.
//!
//! **Invariant:** dropping the value stops all processes that it started, and no others.

use std::{
    fs::File,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tempfile::TempDir;
use tokio::{
    process::{Child, Command},
    time::{Instant, sleep, timeout},
};
use weft::{
    api::{client::Client, http::types::Status},
    core::model::Name,
};

/// Time limit until all nodes are ready.
const START_MAX: Duration = Duration::from_secs(30);
/// Interval of the status requests.
const ASK_EVERY: Duration = Duration::from_millis(20);
/// Time limit for a node to stop after SIGTERM.
const END_MAX: Duration = Duration::from_secs(3);

/// The environment variable with the listen address.
const LISTEN: &str = "WEFT_LISTEN";

/// Name of the directory for a node's driver plugins.
const PLUGINS: &str = "plugins";

/// One process.
#[derive(Debug)]
pub struct Member {
    /// A client of its API.
    pub client: Client,
    /// Its process id.
    pub process: u32,
    child: Child,
    command: Command,
}

/// The processes. The first one has initialised the cluster.
#[derive(Debug)]
pub struct Cluster {
    /// The nodes.
    pub members: Vec<Member>,
    directory: TempDir,
}

impl Cluster {
    /// Starts `count` nodes of `program`, and waits until each one sees all others and a leader.
    pub async fn start(program: &Path, count: usize, profile: &str) -> anyhow::Result<Self> {
        // The path of a unix socket is limited to 107 bytes (unix(7)), so the directory must have a short path.
        let directory = tempfile::Builder::new()
            .prefix("weft-bench-")
            .tempdir_in("/tmp")?;
        let mut cluster = Self {
            members: Vec::new(),
            directory,
        };
        cluster.add(program, profile, None)?;
        let founder = &cluster.members[0].client;
        let seed = cluster.until(0, |status| status.ready).await?.address;
        let token = founder.token().await?.token;
        for _ in 1..count {
            cluster.add(program, profile, Some((seed, &token)))?;
        }
        for place in 0..count {
            let whole = |status: &Status| {
                status.ready && status.leader.is_some() && status.members.alive == count as u64
            };
            let address = cluster.until(place, whole).await?.address;
            // Keep the port for restarts, because the other nodes look for the node there.
            let command = &mut cluster.members[place].command;
            command.env(LISTEN, address.to_string());
        }
        Ok(cluster)
    }

    fn add(
        &mut self,
        program: &Path,
        profile: &str,
        join: Option<(SocketAddr, &str)>,
    ) -> anyhow::Result<()> {
        let name = Name::new(&format!("n{}", self.members.len() + 1))?;
        let place = self.directory.path().join(name.as_str());
        std::fs::create_dir_all(place.join(PLUGINS))?;
        let log = File::create(place.join("log"))?;
        let client = Client::new(place.join("sock")).with_deadline(Duration::from_secs(10));
        let mut command = Command::new(program);
        command
            .args(["up", "--profile", profile])
            .env(LISTEN, "127.0.0.1:0")
            .args(["--name", name.as_str(), "--docker", "off"])
            .arg("--data-dir")
            .arg(place.join("data"))
            .arg("--plugin-dir")
            .arg(place.join(PLUGINS))
            .arg("--socket")
            .arg(client.socket())
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .kill_on_drop(true);
        match join {
            None => command.arg("--init"),
            Some((seed, token)) => command
                .args(["--join", &seed.to_string()])
                .env("WEFT_TOKEN", token),
        };
        let (child, process) = spawn(&mut command)?;
        self.members.push(Member {
            client,
            process,
            child,
            command,
        });
        Ok(())
    }

    /// Waits until there are `voters` voters and all nodes follow one leader. Returns its index.
    pub async fn until_leader(&self, voters: usize) -> anyhow::Result<usize> {
        let deadline = Instant::now() + START_MAX;
        let whole = |status: &Status| {
            let raft = &status.raft;
            raft.voters.len() == voters && raft.applied == raft.last_log
        };
        loop {
            let mut all = Vec::new();
            for place in 0..self.members.len() {
                let led = |status: &Status| whole(status) && status.leader.is_some();
                all.push(self.until(place, led).await?);
            }
            // The leader may have changed between the requests.
            let leader = all[0].leader;
            let found = all.iter().position(|status| Some(status.node) == leader);
            match found.filter(|_| all.iter().all(|status| status.leader == leader)) {
                Some(place) => return Ok(place),
                None if Instant::now() >= deadline => bail!("no common leader: {all:?}"),
                None => sleep(ASK_EVERY).await,
            }
        }
    }

    /// Sends a signal to a node.
    pub fn signal(&self, place: usize, signal: Signal) -> anyhow::Result<()> {
        let process = Pid::from_raw(i32::try_from(self.members[place].process)?);
        Ok(kill(process, signal)?)
    }

    /// Waits until a stopping node has exited, starts it again, and waits until it sees all others.
    pub async fn restart(&mut self, place: usize) -> anyhow::Result<()> {
        let count = self.members.len() as u64;
        let member = &mut self.members[place];
        timeout(START_MAX, member.child.wait()).await??;
        (member.child, member.process) = spawn(&mut member.command)?;
        for place in 0..self.members.len() {
            let whole = |status: &Status| status.ready && status.members.alive == count;
            self.until(place, whole).await?;
        }
        Ok(())
    }

    /// Stops all nodes and restarts them at once with the same addresses. Waits until each one sees all others and a
    /// leader.
    pub async fn restart_all(&mut self) -> anyhow::Result<()> {
        let count = self.members.len() as u64;
        for member in &mut self.members {
            let address = member.client.status().await?.address;
            member.command.env("WEFT_LISTEN", address.to_string());
        }
        for place in 0..self.members.len() {
            self.signal(place, Signal::SIGTERM)?;
        }
        for member in &mut self.members {
            timeout(START_MAX, member.child.wait()).await??;
        }
        for member in &mut self.members {
            (member.child, member.process) = spawn(&mut member.command)?;
        }
        let whole = |status: &Status| {
            status.ready && status.leader.is_some() && status.members.alive == count
        };
        for place in 0..self.members.len() {
            self.until(place, whole).await?;
        }
        Ok(())
    }

    /// Returns the parent directory of the nodes' directories.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    async fn until(&self, place: usize, done: impl Fn(&Status) -> bool) -> anyhow::Result<Status> {
        let deadline = Instant::now() + START_MAX;
        loop {
            let seen = self.members[place].client.status().await;
            match seen {
                Ok(status) if done(&status) => return Ok(status),
                seen if Instant::now() >= deadline => {
                    let log = std::fs::read_to_string(self.log(place)).unwrap_or_default();
                    bail!("timeout: unexpected state of node {place}: {seen:?}\n{log}");
                }
                Ok(_) | Err(_) => sleep(ASK_EVERY).await,
            }
        }
    }

    /// Returns the directory for a node's driver plugins.
    pub fn plugin_dir(&self, place: usize) -> PathBuf {
        self.directory
            .path()
            .join(format!("n{}/{PLUGINS}", place + 1))
    }

    fn log(&self, place: usize) -> PathBuf {
        self.directory.path().join(format!("n{}/log", place + 1))
    }

    /// Stops all nodes with SIGTERM, and kills those that do not exit in time.
    pub async fn end(mut self) -> anyhow::Result<()> {
        for member in &self.members {
            let process = Pid::from_raw(i32::try_from(member.process)?);
            kill(process, Signal::SIGTERM).context("a node terminated unexpectedly")?;
        }
        for member in &mut self.members {
            if timeout(END_MAX, member.child.wait()).await.is_err() {
                member.child.kill().await?;
            }
        }
        Ok(())
    }
}

fn spawn(command: &mut Command) -> anyhow::Result<(Child, u32)> {
    let child = command
        .spawn()
        .with_context(|| format!("cannot start {:?}", command.as_std().get_program()))?;
    let process = child.id().context("the node exited immediately")?;
    Ok((child, process))
}

/// Builds the program in release mode and returns its path.
pub fn build() -> anyhow::Result<PathBuf> {
    let output = std::process::Command::new(env!("CARGO"))
        .args(["build", "--release", "--package", "weft", "--bin", "weft"])
        // Both packages are built together, so that their dependencies have the same features and are not built twice.
        .args(["--package", "benches"])
        .arg("--message-format=json-render-diagnostics")
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
        .stderr(Stdio::inherit())
        .output()?;
    ensure!(output.status.success(), "cannot build the program");
    let messages = String::from_utf8_lossy(&output.stdout);
    let executable = messages
        .lines()
        .filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok())
        .filter_map(|message| message.get("executable")?.as_str().map(PathBuf::from))
        .next_back();
    executable.context("the output of cargo contains no executable")
}
