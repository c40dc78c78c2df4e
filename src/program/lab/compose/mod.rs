//! `weft compose`: the image of this program, and the cluster of `docker-compose.yml`.

pub(crate) mod containers;
pub mod image;
mod project;

use std::{collections::BTreeSet, path::Path, time::Duration};

use anyhow::{Context, ensure};
use tokio::time::{Instant, sleep};
use weft_api::http::types::Status;

pub(crate) use self::project::chosen_name;
pub use self::{containers::docker, project::ComposeProject};
use crate::{local::check_neighbour_limit, memory::ClusterSize};

/// The services `node1` to `node3`.
const FIXED_NODES: usize = 3;
/// Time limit for all nodes to join, after their containers have started.
const READY_WITHIN: Duration = Duration::from_secs(180);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Prints the name of each volume of a container.
const VOLUMES: &str = "--format={{range .Mounts}}{{.Name}} {{end}}";

/// Builds the image `tag`, starts the cluster, and waits until all nodes see each other. Returns the name of the first container.
pub async fn up(program: &Path, nodes: u8, tag: &str) -> anyhow::Result<String> {
    up_with(program, nodes, tag, false).await
}

/// As [`up`]. With `has_secret`, the nodes form their cluster from a secret.
#[doc(hidden)]
pub async fn up_with(
    program: &Path,
    nodes: u8,
    tag: &str,
    has_secret: bool,
) -> anyhow::Result<String> {
    check_neighbour_limit(nodes.into())?;
    ClusterSize::of_daemons(nodes.into()).check_memory()?;
    let project = if has_secret {
        ComposeProject::with_secret(tag).await?
    } else {
        ComposeProject::of_user(tag).await?
    };
    image::build(program, tag).await?;
    // Compose keeps the anonymous volume of a container that it scales away.
    let before = volumes(&project).await?;
    project.up(nodes.into()).await?;
    for volume in before.difference(&volumes(&project).await?) {
        docker(&["volume", "rm", "--force", volume]).await?;
    }
    until_ready(&project, nodes.into()).await?;
    let first = project.read(&["ps", "--quiet", "node1"]).await?;
    let name = docker(&["inspect", "--format={{.Name}}", first.trim()]).await?;
    Ok(name.trim().trim_start_matches('/').to_owned())
}

/// Removes the cluster with its network and volumes, and the image `tag` if this program has built it. Returns the number of containers.
pub async fn down(tag: &str) -> anyhow::Result<usize> {
    let project = ComposeProject::of_user(tag).await?;
    let count = project.containers().await?.len();
    if count == 0 {
        let format = r#"--format={{.Label "com.docker.compose.project"}}"#;
        let others = docker(&["ps", "--all", &containers::node_filter(), format]).await?;
        if let Some(other) = others
            .lines()
            .find(|name| !name.is_empty())
            .filter(|_| chosen_name().is_none())
        {
            anyhow::bail!(
                "this directory has no cluster, but the project {other} has one: run `COMPOSE_PROJECT_NAME={other} weft compose down`"
            );
        }
    }
    project.down().await?;
    image::remove(tag).await?;
    Ok(count)
}

/// Waits until all nodes of a project see each other.
pub(crate) async fn until_ready(project: &ComposeProject, nodes: usize) -> anyhow::Result<()> {
    let deadline = Instant::now() + READY_WITHIN;
    for id in project.read(&["ps", "--quiet"]).await?.lines() {
        while let Err(error) = check_ready(id, nodes).await {
            ensure!(
                Instant::now() < deadline,
                "container {id:.12} is not ready after {} s: {error:#}; see `docker logs {id:.12}`",
                READY_WITHIN.as_secs()
            );
            sleep(CHECK_INTERVAL).await;
        }
    }
    Ok(())
}

async fn check_ready(container: &str, nodes: usize) -> anyhow::Result<()> {
    let status = docker(&["exec", container, "weft", "--json", "status", "--check"]).await?;
    let alive = serde_json::from_str::<Status>(&status)
        .context("invalid status")?
        .members
        .alive;
    ensure!(alive == nodes as u64, "it sees {alive} of {nodes} nodes");
    Ok(())
}

async fn volumes(project: &ComposeProject) -> anyhow::Result<BTreeSet<String>> {
    let containers = project.containers().await?;
    if containers.is_empty() {
        return Ok(BTreeSet::new());
    }
    let arguments = ["inspect", VOLUMES]
        .into_iter()
        .chain(containers.iter().map(String::as_str));
    let names = docker(&Vec::from_iter(arguments)).await?;
    Ok(names.split_whitespace().map(str::to_owned).collect())
}
