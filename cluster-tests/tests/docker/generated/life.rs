//! What happens to a project after its first start, in an order from a seed.
//!
//! A third host runs a *neighbour*: a project without Weft that has the same names. Weft must have no effect on it.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{EngineHost, Engines, Observation, PublicDns, until};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use rand::{
    RngExt, SeedableRng,
    rngs::StdRng,
    seq::{IndexedRandom, SliceRandom},
};
use tokio::time::sleep;

use super::{
    project::{Project, Variant},
    runtime::{Runtime, share_user_ids},
};
use crate::created::docker;

/// Time by which a late daemon follows its engine.
const LATE_BY: Duration = Duration::from_secs(4);
/// The host of the neighbour.
const NEIGHBOUR: usize = 2;

#[derive(Debug, Default)]
pub(super) struct ProjectLife(Vec<LifeEvent>);

#[derive(Debug)]
enum LifeEvent {
    /// `up` with a changed file.
    Change,
    /// `down`, then `up` with a changed file.
    DownAndUp,
    /// The networks are pruned while all containers are stopped.
    Prune,
    Crash(String),
    /// The user stops a container.
    Stop(String),
    EngineRestart,
    BootWithLateDaemon,
    BootWithoutDaemon,
}

/// The names of the running containers after each event, and the neighbour's networks with their drivers.
pub(super) type LifeHistory = Vec<BTreeSet<String>>;

/// One run of a life.
pub(super) struct LifeRun<'a> {
    pub(super) engines: &'a mut Engines,
    pub(super) runtime: Runtime,
    pub(super) project: &'a Project,
    pub(super) variant: Variant,
}

impl ProjectLife {
    /// Also adds a job, gives the services restart policies, and removes the sidecars: on a bridge, a race decides whether they start at a boot.
    pub(super) fn generate(seed: u64, project: &mut Project) -> Self {
        let random = &mut StdRng::seed_from_u64(!seed);
        project
            .services
            .retain(|service| service.sidecar_of.is_none());
        for service in &mut project.services {
            service.restart = ["always", "unless-stopped", "unless-stopped", "no"]
                .choose(random)
                .copied();
        }
        project.has_job = true;
        let names: Vec<String> = project.containers().map(|(name, _)| name).collect();
        let mut any = || names[random.random_range(0..names.len())].clone();
        let mut events = vec![
            LifeEvent::Change,
            LifeEvent::DownAndUp,
            LifeEvent::Prune,
            LifeEvent::Crash(any()),
            LifeEvent::Stop(any()),
            LifeEvent::EngineRestart,
            if seed.is_multiple_of(2) {
                LifeEvent::BootWithoutDaemon
            } else {
                LifeEvent::BootWithLateDaemon
            },
        ];
        events.shuffle(random);
        Self(events)
    }
}

impl LifeRun<'_> {
    /// Starts the project, and lets the events happen. After each, waits for the `expected` containers. In the end, all run.
    pub(super) async fn run(
        &mut self,
        life: &ProjectLife,
        expected: &LifeHistory,
    ) -> anyhow::Result<LifeHistory> {
        if !life.0.is_empty() {
            self.compose_neighbour("up --detach").await?;
        }
        self.up(0).await?;
        let mut history = LifeHistory::new();
        for (number, event) in life.0.iter().enumerate() {
            let what = format!("{:?}: event {number} of {life:?}", self.variant);
            self.apply(event, number + 1).await.context(what.clone())?;
            let wanted = expected.get(number);
            let running = until(&what, async || {
                let mut running = self.names("running").await?;
                running.extend(self.neighbour_networks().await?);
                Ok(if wanted.is_none_or(|wanted| *wanted == running) {
                    Observation::Satisfied(running)
                } else {
                    Observation::NotYet(format!("{running:?} run instead of {wanted:?}"))
                })
            });
            history.push(running.await?);
        }
        if !life.0.is_empty() {
            let exited = self.names("exited").await?;
            let names = self.project.containers().map(|(name, _)| name);
            for name in names.filter(|name| exited.contains(name)) {
                docker(self.host_of(&name)?, &format!("start {name}")).await?;
            }
        }
        Ok(history)
    }

    async fn apply(&mut self, event: &LifeEvent, revision: usize) -> anyhow::Result<()> {
        match event {
            // Compose 1 refuses or ignores it.
            LifeEvent::Change if matches!(self.runtime, Runtime::Docker(..28)) => {}
            LifeEvent::Change => self.up(revision).await?,
            LifeEvent::DownAndUp => {
                self.compose_neighbour("down").await?;
                self.compose("down").await?;
                self.up(revision).await?;
                self.compose_neighbour("up --detach").await?;
            }
            LifeEvent::Prune => self.prune().await?,
            LifeEvent::Crash(name) => crash(self.host_of(name)?, name).await?,
            LifeEvent::Stop(name) => {
                docker(self.host_of(name)?, &format!("stop {name}")).await?;
            }
            LifeEvent::EngineRestart => {
                for at in self.hosts() {
                    let host = self.engines.host(at);
                    host.stop_engine()?;
                    host.start_engine()?;
                    host.until_engine().await?;
                }
            }
            LifeEvent::BootWithLateDaemon => self.boot(false).await?,
            LifeEvent::BootWithoutDaemon => self.boot(true).await?,
        }
        Ok(())
    }

    async fn up(&self, revision: usize) -> anyhow::Result<()> {
        self.runtime
            .start(self.engines, self.project, self.variant, revision)
            .await?;
        for at in self.hosts().into_iter().filter(|_| revision > 0) {
            let networks = self.project.networks_on(self.variant, at);
            for network in networks
                .iter()
                .filter(|network| network.driver(self.variant) == "weft")
            {
                let shown = self.engines.hosts()[at]
                    .client()
                    .network(&network.name)
                    .await?
                    .network;
                let label = format!(r#""revision":"{revision}""#);
                ensure!(
                    shown.options["weft.docker"].contains(&label),
                    "Weft lacks {label}: {shown:?}"
                );
            }
        }
        Ok(())
    }

    /// Only the neighbour's bridges are pruned, because their containers never start again.
    async fn prune(&self) -> anyhow::Result<()> {
        let neighbour = &self.engines.hosts()[NEIGHBOUR];
        self.compose_neighbour("stop").await?;
        docker(neighbour, "network prune --force").await?;
        self.compose("stop").await?;
        for at in self.hosts() {
            docker(
                &self.engines.hosts()[at],
                "network prune --force --filter label=prunable",
            )
            .await?;
        }
        for (name, _) in self.project.containers() {
            until("the container starts in the new copies", async || {
                docker(self.host_of(&name)?, &format!("start {name}"))
                    .await
                    .map(Observation::Satisfied)
            })
            .await?;
        }
        let start = format!("start {}_neighbour_1", self.project.name);
        ensure!(
            docker(neighbour, &start).await.is_err(),
            "the neighbour has started without its bridges"
        );
        Ok(())
    }

    async fn compose_neighbour(&self, command: &str) -> anyhow::Result<()> {
        let file = self.project.neighbour_file();
        self.engines.hosts()[NEIGHBOUR]
            .compose(&self.project.name, &file, command)
            .await
    }

    async fn neighbour_networks(&self) -> anyhow::Result<Vec<String>> {
        let list = format!(
            "network ls --filter name={}_ --format {{{{.Name}}}}:{{{{.Driver}}}}",
            self.project.name
        );
        let listed = docker(&self.engines.hosts()[NEIGHBOUR], &list).await?;
        Ok(listed.lines().map(str::to_owned).collect())
    }

    async fn boot(&mut self, is_daemon_absent: bool) -> anyhow::Result<()> {
        for at in self.hosts() {
            self.engines.reboot(at).await?;
            let host = self.engines.host(at);
            share_user_ids(host).await?;
            PublicDns::use_ipv6_gateway(host).await?;
            let absence = is_daemon_absent.then(|| host.refuse_engine()).transpose()?;
            host.start_engine()?;
            match absence {
                Some(_absence) => host.until_engine().await?,
                None => sleep(LATE_BY).await,
            }
            host.start_weft(&[])?;
            host.until_up().await?;
            host.until_engine().await?;
        }
        Ok(())
    }

    async fn compose(&self, command: &str) -> anyhow::Result<()> {
        for at in self.hosts() {
            let file = self.project.compose_file(self.variant, at, false, 0);
            self.engines.hosts()[at]
                .compose(&self.project.name, &file, command)
                .await?;
        }
        Ok(())
    }

    async fn names(&self, status: &str) -> anyhow::Result<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        for host in self.engines.hosts() {
            let listed = docker(
                host,
                &format!("ps --all --filter status={status} --format {{{{.Names}}}}"),
            )
            .await?;
            names.extend(listed.lines().map(str::to_owned));
        }
        Ok(names)
    }

    /// Returns the hosts with containers.
    fn hosts(&self) -> BTreeSet<usize> {
        let services = self.project.services.iter();
        services.map(|service| service.host(self.variant)).collect()
    }

    fn host_of(&self, container: &str) -> anyhow::Result<&EngineHost> {
        let mut containers = self.project.containers();
        let (_, service) = containers
            .find(|(name, _)| name == container)
            .context("unknown container")?;
        Ok(&self.engines.hosts()[service.host(self.variant)])
    }
}

/// Kills the process of a container, and waits until the engine has applied its restart policy.
pub(crate) async fn crash(host: &EngineHost, name: &str) -> anyhow::Result<()> {
    let inspect = format!("inspect --format {{{{.State.Status}}}}:{{{{.State.Pid}}}} {name}");
    let before = docker(host, &inspect).await?;
    let Some(pid) = before.trim().strip_prefix("running:") else {
        return Ok(());
    };
    kill(Pid::from_raw(pid.parse()?), Signal::SIGKILL)?;
    until("the engine has noticed the crash", async || {
        let now = docker(host, &inspect).await?;
        Ok(Observation::when(
            now != before && !now.starts_with("restarting"),
            || now,
        ))
    })
    .await
}
