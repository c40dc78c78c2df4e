//! A cluster of containers: the compose file of the repository, with an image of the local binary.

use std::{
    collections::BTreeMap,
    process::{Command, Stdio},
};

use anyhow::Context;
use serde::de::DeserializeOwned;
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    process::{Child, ChildStdout},
    time::timeout,
};
use weft::api::http::types::{Change, WatchEvent};
use weft_lab::compose::{ComposeProject, docker};

use super::{
    command::{CommandOutput, run},
    image::{busybox, image},
    until::{DEADLINE, Observation, until},
};

/// The services of the compose file.
const NODES: [&str; 3] = ["node1", "node2", "node3"];

/// A service of the compose file; each one runs a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Service(pub usize);

impl Service {
    /// Returns the name of the service, which is also the name of its node.
    pub fn name(self) -> &'static str {
        NODES[self.0]
    }
}

/// A running cluster of the compose file with a unique project name. Dropping it removes the containers and volumes.
#[derive(Debug)]
pub struct Compose {
    compose: ComposeProject,
    project: String,
    image: String,
    place: TempDir,
    containers: BTreeMap<&'static str, String>,
    /// Containers that use the network namespace of a node.
    beside: Vec<String>,
    content: bool,
}

impl Compose {
    /// Builds the image, starts the containers and waits until all are healthy. `WEFT_TEST_IMAGE` names an image to use instead.
    pub async fn up(program: &str) -> anyhow::Result<Self> {
        let project = format!("weft-test-{}", std::process::id());
        let image = format!("{project}:latest");
        busybox()?;
        if let Ok(given) = std::env::var("WEFT_TEST_IMAGE") {
            docker(&["tag", &given, &image]).await?;
        } else {
            let mut build = Command::new(program);
            build.args(["compose", "image", "--tag", &image]);
            run(build.into(), b"").await?.done()?;
        }
        let place = tempfile::tempdir()?;
        let mut cluster = Self {
            compose: ComposeProject::named(&project, &image).await?,
            project,
            image,
            place,
            containers: BTreeMap::new(),
            beside: Vec::new(),
            content: false,
        };
        cluster.start().await?;
        Ok(cluster)
    }

    /// Waits until every container is healthy.
    pub async fn until_healthy(&self) -> anyhow::Result<()> {
        until("all containers are healthy", async || {
            for node in NODES {
                let format = "{{.State.Status}} {{.State.Health.Status}}";
                let state = docker(&["inspect", "--format", format, self.id(node)?]).await?;
                if state.trim() != "running healthy" {
                    return Ok(Observation::NotYet(format!("{node} is {}", state.trim())));
                }
            }
            Ok(Observation::Satisfied(()))
        })
        .await
    }

    /// Runs a `weft` command in a container.
    pub async fn weft(&self, on: Service, args: &[&str]) -> anyhow::Result<CommandOutput> {
        let mut command = Command::new("docker");
        command
            .args(["exec", self.id(on.name())?, "weft"])
            .args(args);
        run(command.into(), b"").await
    }

    /// Runs `weft demo` in a container of its own.
    pub async fn demo(&self) -> anyhow::Result<CommandOutput> {
        let mut demo = Command::new("docker");
        demo.args(["run", "--rm", &self.image, "demo"]);
        run(demo.into(), b"").await
    }

    /// Runs `weft --json` in a container and parses the output.
    pub async fn ask<T: DeserializeOwned>(&self, on: Service, args: &[&str]) -> anyhow::Result<T> {
        self.weft(on, &[&["--json"], args].concat()).await?.json()
    }

    /// Repeats a command until `check` accepts its output on each of these nodes.
    pub async fn until_on<T: DeserializeOwned>(
        &self,
        nodes: &[Service],
        args: &[&str],
        check: impl Fn(&T) -> Observation<()>,
    ) -> anyhow::Result<()> {
        let names: Vec<&str> = nodes.iter().map(|node| node.name()).collect();
        let what = format!("`weft {}` on {}", args.join(" "), names.join(", "));
        until(&what, async || {
            for node in nodes {
                if let Observation::NotYet(other) = check(&self.ask(*node, args).await?) {
                    return Ok(Observation::NotYet(format!("on {}, {other}", node.name())));
                }
            }
            Ok(Observation::Satisfied(()))
        })
        .await
    }

    /// Starts `weft table watch` in a container and skips the initial entries.
    pub async fn watch(&self, on: Service, network: &str) -> anyhow::Result<TableWatch> {
        let mut command = tokio::process::Command::new("docker");
        command
            .args(["exec", self.id(on.name())?, "weft", "--json"])
            .args(["table", "watch", network])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .kill_on_drop(true);
        let mut child = command.spawn()?;
        let stdout = child.stdout.take().context("no standard output")?;
        let mut watch = TableWatch {
            lines: BufReader::new(stdout).lines(),
            _child: child,
        };
        while !matches!(watch.event().await?, WatchEvent::Synced { .. }) {}
        Ok(watch)
    }

    /// Runs `docker kill`, `start`, `pause` or `unpause` for a container.
    pub async fn act(&self, what: &str, on: Service) -> anyhow::Result<()> {
        docker(&[what, self.id(on.name())?]).await?;
        Ok(())
    }

    /// Runs a busybox command in a new container that uses the network namespace of a node.
    pub async fn run_busybox(
        &self,
        on: Service,
        command: &[&str],
    ) -> anyhow::Result<CommandOutput> {
        let network = format!("--network=container:{}", self.id(on.name())?);
        let image = self.busybox();
        let mut run_it = Command::new("docker");
        run_it.args(["run", "--rm", &network, &image]).args(command);
        run(run_it.into(), b"").await
    }

    /// Starts such a container in the background; [`Self::stop_background`] stops it.
    pub async fn start_in_background(
        &mut self,
        on: Service,
        command: &[&str],
    ) -> anyhow::Result<()> {
        let network = format!("--network=container:{}", self.id(on.name())?);
        let image = self.busybox();
        let started = ["run", "--detach", &network, &image];
        let id = docker(&[&started[..], command].concat()).await?;
        self.beside.push(id.trim().to_owned());
        Ok(())
    }

    /// Starts the service `web`, and returns the address of its page.
    pub async fn start_page(&mut self) -> anyhow::Result<String> {
        let started = self.compose.read(&["run", "--detach", "web"]).await?;
        let id = started.trim();
        self.beside.push(id.to_owned());
        until("the address is printed", async || {
            let log = docker(&["logs", id]).await?;
            let url = log.split_whitespace().find(|it| it.starts_with("http://"));
            Ok(match url {
                Some(url) => Observation::Satisfied(url.to_owned()),
                None => Observation::NotYet(log),
            })
        })
        .await
    }

    /// Stops the containers started by [`Self::start_in_background`] and [`Self::start_page`].
    pub async fn stop_background(&mut self) -> anyhow::Result<()> {
        while let Some(id) = self.beside.pop() {
            docker(&["rm", "--force", &id]).await?;
        }
        Ok(())
    }

    /// Builds the busybox image for these containers.
    pub async fn create_busybox(&self) -> anyhow::Result<()> {
        let archive = image(self.place.path()).await?;
        docker(&["import", &archive.to_string_lossy(), &self.busybox()]).await?;
        Ok(())
    }

    fn busybox(&self) -> String {
        format!("{}-box", self.project)
    }

    /// Disconnects a container from the network.
    pub async fn disconnect(&self, on: Service) -> anyhow::Result<()> {
        let network = self.network();
        docker(&["network", "disconnect", &network, self.id(on.name())?]).await?;
        Ok(())
    }

    /// Connects a container to the network again, with its name as alias.
    pub async fn connect(&self, on: Service) -> anyhow::Result<()> {
        let (network, alias) = (self.network(), format!("--alias={}", on.name()));
        let id = self.id(on.name())?;
        docker(&["network", "connect", &alias, &network, id]).await?;
        Ok(())
    }

    /// Sets the number of copies of the service `node`, and returns their containers.
    pub async fn scale(&self, copies: usize) -> anyhow::Result<Vec<String>> {
        let scale = format!("--scale=node={copies}");
        self.compose
            .read(&["up", "--detach", "--no-build", &scale])
            .await?;
        let ids = self.compose.read(&["ps", "--quiet", "node"]).await?;
        Ok(ids.split_whitespace().map(str::to_owned).collect())
    }

    /// Returns the name of the project.
    pub fn project(&self) -> &str {
        &self.project
    }

    /// Recreates all containers, as after an upgrade of the image. The volumes remain.
    pub async fn recreate(&mut self) -> anyhow::Result<()> {
        self.compose.read(&["down", "--timeout=10"]).await?;
        self.start().await
    }

    async fn start(&mut self) -> anyhow::Result<()> {
        self.compose.read(&["up", "--detach", "--no-build"]).await?;
        for node in NODES {
            let id = self.compose.read(&["ps", "--quiet", node]).await?;
            self.containers.insert(node, id.trim().to_owned());
        }
        self.until_healthy().await
    }

    /// Stops the cluster and removes its data, without printing the logs.
    pub fn down(mut self) {
        self.content = true;
    }

    fn network(&self) -> String {
        format!("{}_underlay", self.project)
    }

    fn id(&self, node: &str) -> anyhow::Result<&str> {
        let id = self.containers.get(node);
        Ok(id.with_context(|| format!("no container for {node}"))?)
    }

    fn show_logs(&self) {
        let mut logs = self
            .compose
            .command(&["logs", "--no-color", "--tail=60"])
            .into_std();
        // The logs go to the output of this test. There is no alternative if this fails.
        let _ = logs.status();
    }
}

impl Drop for Compose {
    fn drop(&mut self) {
        if !self.content {
            self.show_logs();
        }
        for id in &self.beside {
            let _ = Command::new("docker").args(["rm", "--force", id]).output();
        }
        let down = ["down", "--volumes", "--timeout=1", "--remove-orphans"];
        // A failure cannot be reported here. The names identify the remaining containers.
        let _ = self.compose.command(&down).into_std().output();
        let images = ["rmi", &self.image, &self.busybox()];
        let _ = Command::new("docker").args(images).output();
    }
}

/// A running `weft table watch --json`.
#[derive(Debug)]
pub struct TableWatch {
    lines: Lines<BufReader<ChildStdout>>,
    _child: Child,
}

impl TableWatch {
    /// Waits for the next change.
    pub async fn change(&mut self) -> anyhow::Result<Change> {
        loop {
            match self.event().await? {
                WatchEvent::Change(change) => return Ok(change),
                WatchEvent::State { .. } => {}
                other @ (WatchEvent::Entry(_) | WatchEvent::Synced { .. } | WatchEvent::Lagged) => {
                    anyhow::bail!("expected a change, got {other:?}")
                }
            }
        }
    }

    async fn event(&mut self) -> anyhow::Result<WatchEvent> {
        let line = timeout(DEADLINE, self.lines.next_line()).await;
        let line = line.context("timeout: the watch sent no event")??;
        Ok(serde_json::from_str(&line.context("the watch has ended")?)?)
    }
}
