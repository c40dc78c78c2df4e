//! The containers of a running Compose cluster, through the program `docker`.

use std::{collections::BTreeSet, net::Ipv4Addr, process::Stdio, time::Duration};

use anyhow::{Context, anyhow, bail, ensure};
use tokio::{process::Command, time::timeout};
use weft_core::keys::COMPOSE_NODE;

/// Time limit of a command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);
/// The fields of [`NodeContainer`].
const FORMAT: &str = r#"--format={{.Id}} {{index .Config.Labels "com.docker.compose.project"}} {{index .Config.Labels "com.docker.compose.service"}} {{index .Config.Labels "com.docker.compose.container-number"}} {{.State.Pid}} {{range .NetworkSettings.Networks}}{{.IPAddress}} {{end}}"#;

/// Returns the option that selects the containers with the label of `docker-compose.yml`.
pub(super) fn node_filter() -> String {
    format!("--filter=label={COMPOSE_NODE}")
}

/// A running container with a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NodeContainer {
    pub(crate) id: String,
    pub(crate) project: String,
    service: String,
    number: u32,
    /// Process id of the daemon, on the host of the engine.
    pub(crate) pid: u32,
    pub(crate) address: Ipv4Addr,
}

impl NodeContainer {
    /// Lists the nodes of a project, or of the only one: `node1` to `node3`, then the copies of `node`.
    pub(crate) async fn list(project: Option<&str>) -> anyhow::Result<Vec<Self>> {
        let of_project = match project {
            Some(project) => format!("--filter=label=com.docker.compose.project={project}"),
            None => "--filter=label=com.docker.compose.project".to_owned(),
        };
        let ids = docker(&["ps", "--quiet", &node_filter(), &of_project]).await?;
        let ids: Vec<&str> = ids.lines().collect();
        if ids.is_empty() {
            let named = project.map(|name| format!(" in project {name}"));
            bail!(
                "no Compose cluster is running{}: start one with `weft compose up`",
                named.unwrap_or_default()
            );
        }
        let mut all = Self::inspect(&ids).await?;
        let projects: BTreeSet<&str> = all.iter().map(|one| one.project.as_str()).collect();
        let projects = Vec::from_iter(projects);
        ensure!(
            projects.len() == 1,
            "several Compose clusters are running: select one with --compose {}",
            projects.join(" or --compose ")
        );
        all.sort_by_key(|one| (one.service == "node", one.service.clone(), one.number));
        Ok(all)
    }

    /// Reads the current state of running containers, in the same order.
    pub(crate) async fn inspect(ids: &[&str]) -> anyhow::Result<Vec<Self>> {
        let lines = docker(&[&["inspect", FORMAT], ids].concat()).await?;
        let parse = |line| {
            Self::parse(line).ok_or_else(|| {
                anyhow!("container {line:.12} is not running, or has no IPv4 address: see `docker logs {line:.12}`")
            })
        };
        lines.lines().map(parse).collect()
    }

    fn parse(line: &str) -> Option<Self> {
        let mut words = line.split_whitespace();
        Some(Self {
            id: words.next()?.to_owned(),
            project: words.next()?.to_owned(),
            service: words.next()?.to_owned(),
            number: words.next()?.parse().ok()?,
            pid: words.next()?.parse().ok().filter(|pid| *pid != 0)?,
            address: words.next()?.parse().ok()?,
        })
    }
}

/// Runs `docker`, and returns its standard output.
pub async fn docker(arguments: &[&str]) -> anyhow::Result<String> {
    let printed = printed(docker_command(arguments)).await;
    printed.with_context(|| format!("`docker {}` failed", arguments[0]))
}

/// Returns what the daemon in a container has logged since a time, in seconds since 1970.
pub(crate) async fn log_since(id: &str, time: u64) -> anyhow::Result<String> {
    let command = docker_command(&["logs", &format!("--since={time}"), id]);
    let output = finish(command).await.context("`docker logs` failed")?;
    Ok(String::from_utf8_lossy(&output.stderr).into_owned())
}

fn docker_command(arguments: &[&str]) -> Command {
    let mut command = Command::new("docker");
    // Ctrl-C must not interrupt the begin or the end of a fault.
    command.args(arguments).process_group(0);
    command
}

/// Runs a command, and returns its standard output.
pub(crate) async fn printed(command: Command) -> anyhow::Result<String> {
    Ok(String::from_utf8_lossy(&finish(command).await?.stdout).into_owned())
}

async fn finish(mut command: Command) -> anyhow::Result<std::process::Output> {
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = timeout(COMMAND_TIMEOUT, output).await?;
    let output = output.context("cannot start the program")?;
    let message = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{}: {}",
        output.status,
        message.trim()
    );
    Ok(output)
}
