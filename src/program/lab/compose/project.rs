//! A Compose project with the cluster, through the installed form of Compose.

use std::{env, ffi::OsString, fs, io, process::Stdio};

use anyhow::{Context, bail, ensure};
use serde_json::json;
use tempfile::TempDir;
use tokio::process::Command;
use weft_core::keys::COMPOSE_NODE;
use weft_transport::trust::SharedSecrets;

use super::{FIXED_NODES, containers};
use crate::local::settings::NodeSettings;

const COMPOSE_FILE: &str = include_str!("../../../../docker-compose.yml");
/// The name of the project of that file, unless the user sets one.
const DEFAULT_NAME: &str = "weft";
const NAME_VARIABLE: &str = "COMPOSE_PROJECT_NAME";

/// A project with the cluster.
#[derive(Debug)]
pub struct ComposeProject {
    program: &'static [&'static str],
    /// The options that select the files and the project.
    options: Vec<OsString>,
    image: String,
    /// The files that this program has written.
    directory: TempDir,
}

impl ComposeProject {
    /// Returns the project of the current directory if that has the cluster, and otherwise one with the file that is part of the program.
    pub(super) async fn of_user(image: &str) -> anyhow::Result<Self> {
        let mut project = Self::find(image).await?;
        let services = project.read(&["config", "--services"]).await;
        // A file that the user has changed is not replaced silently.
        let is_ours =
            fs::read_to_string("docker-compose.yml").is_ok_and(|text| text.contains(COMPOSE_NODE));
        match services {
            Ok(services)
                if services.lines().any(|name| name == "node1") && project.has_label().await? =>
            {
                return Ok(project);
            }
            Err(error) if is_ours || env::var_os("COMPOSE_FILE").is_some() => return Err(error),
            Ok(_) | Err(_) => {}
        }
        project.use_own_file(&chosen_name().unwrap_or_else(|| DEFAULT_NAME.to_owned()))?;
        Ok(project)
    }

    /// Returns a project with the file that is part of the program.
    pub async fn named(name: &str, image: &str) -> anyhow::Result<Self> {
        let mut project = Self::find(image).await?;
        project.use_own_file(name)?;
        Ok(project)
    }

    /// Returns a project in which all nodes have these settings. Its name is also that of its image.
    pub(crate) async fn with_settings(name: &str, settings: &NodeSettings) -> anyhow::Result<Self> {
        let mut project = Self::named(name, name).await?;
        let config = project.directory.path().join("weft.toml");
        fs::write(&config, settings.to_toml())?;
        let node = json!({
            "environment": { "WEFT_CONFIG": "/weft.toml" },
            "volumes": [{ "type": "bind", "source": config, "target": "/weft.toml", "read_only": true }],
            // Each check would disturb a measurement.
            "healthcheck": { "interval": "24h" },
        });
        let services =
            json!({ "services": { "node1": node, "node2": node, "node3": node, "node": node } });
        project.add_file("settings.yml", &services.to_string())?;
        if settings.has_secret {
            project.use_secret()?;
        }
        Ok(project)
    }

    /// As [`Self::of_user`], with nodes that start from one secret.
    pub(super) async fn with_secret(image: &str) -> anyhow::Result<Self> {
        let mut project = Self::of_user(image).await?;
        if project.options.is_empty() {
            let files = env::var_os("COMPOSE_FILE").unwrap_or_else(|| "docker-compose.yml".into());
            project
                .options
                .extend(env::split_paths(&files).flat_map(|file| ["--file".into(), file.into()]));
        }
        project.use_secret()?;
        Ok(project)
    }

    /// Gives all services one command, and the secret in `WEFT_SECRET` or a new one.
    fn use_secret(&mut self) -> anyhow::Result<()> {
        let secret = env::var("WEFT_SECRET").or_else(|_unset| SharedSecrets::generate())?;
        let node = json!({
            "command": ["up", "--join", "node1,node2,node3", "--listen", "0.0.0.0:9338"],
            "environment": { "WEFT_SECRET": secret },
        });
        let services =
            json!({ "services": { "node1": node, "node2": node, "node3": node, "node": node } });
        self.add_file("secret.yml", &services.to_string())
    }

    /// Starts or scales the cluster, and shows the output of Compose.
    pub(super) async fn up(&self, nodes: usize) -> anyhow::Result<()> {
        let status = self.up_command(nodes).stdout(io::stderr()).status().await?;
        ensure!(status.success(), "`docker-compose up` failed: {status}");
        Ok(())
    }

    /// As [`Self::up`], without output. Ctrl-C does not interrupt it, so no container is created after [`Self::down`].
    pub(crate) async fn up_quietly(&self, nodes: usize) -> anyhow::Result<()> {
        let mut command = self.up_command(nodes);
        command.process_group(0);
        containers::printed(command)
            .await
            .context("`docker-compose up` failed")?;
        Ok(())
    }

    /// Removes the containers, the network and the volumes. The nodes need no time to leave.
    pub(crate) async fn down(&self) -> anyhow::Result<()> {
        self.read(&["down", "--volumes", "--timeout=0"])
            .await
            .map(drop)
    }

    /// Returns the ids of all containers, also of stopped ones.
    pub(super) async fn containers(&self) -> anyhow::Result<Vec<String>> {
        let ids = self.read(&["ps", "--all", "--quiet"]).await?;
        Ok(ids.lines().map(str::to_owned).collect())
    }

    /// Runs a command of Compose, and returns its standard output.
    pub async fn read(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let mut command = self.command(arguments);
        command.process_group(0);
        let printed = containers::printed(command).await;
        printed.with_context(|| format!("`docker-compose {}` failed", arguments.join(" ")))
    }

    async fn find(image: &str) -> anyhow::Result<Self> {
        for program in [&["docker-compose"][..], &["docker", "compose"]] {
            let project = Self {
                program,
                options: Vec::new(),
                image: image.to_owned(),
                directory: tempfile::tempdir().context("cannot create a temporary directory")?,
            };
            if project.read(&["version"]).await.is_ok() {
                return Ok(project);
            }
        }
        bail!("neither `docker-compose` nor `docker compose` works: install one of them")
    }

    /// Returns whether the services have the label of Weft's file. Another project may have a service `node1`, too.
    async fn has_label(&self) -> anyhow::Result<bool> {
        Ok(self.read(&["config"]).await?.contains(COMPOSE_NODE))
    }

    fn use_own_file(&mut self, name: &str) -> anyhow::Result<()> {
        self.options.extend(["--project-name".into(), name.into()]);
        self.add_file("docker-compose.yml", COMPOSE_FILE)
    }

    fn add_file(&mut self, name: &str, text: &str) -> anyhow::Result<()> {
        let path = self.directory.path().join(name);
        fs::write(&path, text).context("cannot write a Compose file")?;
        self.options.extend(["--file".into(), path.into()]);
        Ok(())
    }

    fn up_command(&self, nodes: usize) -> Command {
        let scale = format!("node={}", nodes.saturating_sub(FIXED_NODES));
        self.command(&["up", "--detach", "--no-build", "--scale", &scale])
    }

    /// Returns a command of Compose for this project.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(self.program[0]);
        command
            .args(&self.program[1..])
            .args(&self.options)
            .args(arguments);
        command.env("WEFT_IMAGE", &self.image).stdin(Stdio::null());
        command
    }
}

/// Returns the name of the project, if the user has set one.
pub(crate) fn chosen_name() -> Option<String> {
    env::var(NAME_VARIABLE).ok().filter(|name| !name.is_empty())
}
