//! `weft compose`: the image of this program, and the cluster of `docker-compose.yml`.

pub(crate) mod containers;
pub mod image;

use std::{io, path::Path, process::Stdio, time::Duration};

use anyhow::{Context, bail, ensure};
use tokio::{
    process::Command,
    time::{Instant, sleep},
};
use weft_api::http::types::Status;

use self::containers::docker;
use crate::local::check_neighbour_limit;

/// The services `node1` to `node3`.
const FIXED_NODES: u8 = 3;
/// Time limit for all nodes to join, after their containers have started.
const READY_WITHIN: Duration = Duration::from_secs(180);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Builds the image `tag`, starts the cluster, and waits until all nodes see each other.
pub async fn up(program: &Path, nodes: u8, tag: &str) -> anyhow::Result<()> {
    check_neighbour_limit(nodes.into())?;
    let compose = ComposeProgram::find(tag).await?;
    let services = compose.read(&["config", "--services"]).await;
    ensure!(
        services.is_ok_and(|services| services.lines().any(|name| name == "node1")),
        "`docker-compose config` finds no service node1: run this command in the directory with Weft's docker-compose.yml"
    );
    image::build(program, tag).await?;
    let scale = format!("node={}", nodes - FIXED_NODES);
    let mut up = compose.command(&["up", "--detach", "--no-build", "--scale", &scale]);
    let status = up.stdout(io::stderr()).status().await?;
    ensure!(status.success(), "`docker-compose up` failed: {status}");

    let deadline = Instant::now() + READY_WITHIN;
    for id in compose.read(&["ps", "--quiet"]).await?.lines() {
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

async fn check_ready(container: &str, nodes: u8) -> anyhow::Result<()> {
    let status = docker(&["exec", container, "weft", "--json", "status", "--check"]).await?;
    let alive = serde_json::from_str::<Status>(&status)?.members.alive;
    ensure!(
        alive == u64::from(nodes),
        "it sees {alive} of {nodes} nodes"
    );
    Ok(())
}

/// The installed form of Compose.
struct ComposeProgram<'a> {
    words: &'static [&'static str],
    image: &'a str,
}

impl<'a> ComposeProgram<'a> {
    async fn find(image: &'a str) -> anyhow::Result<Self> {
        for words in [&["docker-compose"][..], &["docker", "compose"]] {
            let compose = Self { words, image };
            if compose.read(&["version"]).await.is_ok() {
                return Ok(compose);
            }
        }
        bail!("neither `docker-compose` nor `docker compose` works: install one of them")
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(self.words[0]);
        command.args(&self.words[1..]).args(arguments);
        command.env("WEFT_IMAGE", self.image).stdin(Stdio::null());
        command
    }

    async fn read(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let printed = containers::printed(self.command(arguments)).await;
        printed.with_context(|| format!("`docker-compose {}` failed", arguments.join(" ")))
    }
}
