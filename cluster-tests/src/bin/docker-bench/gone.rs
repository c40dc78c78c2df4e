//! A host is disconnected, as in a power failure: how long the name and route of its container remain on another host.
//! After the host is connected again: how long until the name resolves and the container responds.

use std::{process::Stdio, time::Duration};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{EngineHost, Engines};
use tokio::{
    process::{Child, Command},
    time::{Instant, timeout},
};

use crate::{
    net::{self, SWARM, WEFT},
    probe::Probe,
    report::{Distribution, Goal, Line, Report, Statistic},
};

/// The index of the disconnected host, and of the observing one.
const CUT: usize = 2;
const SEES: usize = 1;
/// Limit for the removal of a route, in milliseconds.
const GONE_MAX: f64 = 2_500.0;
/// Limit for the recovery after the host is connected again, in milliseconds.
const HEAL_MAX: f64 = 1_000.0;
/// Time limit of each step.
const LIMIT: Duration = Duration::from_secs(120);
/// Each disconnection lasts this much longer than the previous one.
const LONGER: Duration = Duration::from_secs(4);
/// Shell script: waits until a forwarding entry is removed from the current namespace.
const UNTIL_GONE: &str =
    "while bridge fdb show | grep -q \"$1.* dst \"; do sleep 0.02; done; echo gone";

/// A measured system (Weft or Swarm), with its container on the disconnected host.
struct System {
    network: &'static str,
    name: String,
    watcher: String,
    probe: Option<Probe>,
    names: Vec<Duration>,
    routes: Vec<Duration>,
    healed: Vec<Duration>,
}

pub(crate) async fn measure(
    engines: &Engines,
    cuts: usize,
    report: &mut Report,
) -> anyhow::Result<()> {
    let mut systems = [WEFT, SWARM].map(System::new);
    for number in 0..cuts {
        for system in systems.iter_mut().filter(|system| system.probe.is_none()) {
            system.start(engines.hosts()).await?;
        }
        let [weft, swarm] = &mut systems;
        let mut routes = [
            weft.watch_route(engines.hosts()).await?,
            swarm.watch_route(engines.hosts()).await?,
        ];
        engines.cut(CUT)?;
        let begun = Instant::now();
        let [first, second] = &mut routes;
        tokio::try_join!(
            weft.until_gone(first, begun),
            swarm.until_gone(second, begun)
        )?;
        tokio::time::sleep(LONGER * u32::try_from(number)?).await;
        engines.heal(CUT)?;
        let begun = Instant::now();
        tokio::try_join!(weft.until_back(begun), swarm.until_back(begun))?;
    }
    for system in &systems {
        net::remove(&engines.hosts()[CUT], &system.name).await?;
        net::remove(&engines.hosts()[SEES], &system.watcher).await?;
    }
    let [weft, swarm] = systems;
    for (what, (weft, swarm), goal) in [
        (
            "host disconnected: its container's name no longer resolves",
            (&weft.names, &swarm.names),
            GONE_MAX,
        ),
        (
            "host disconnected: the route to its container is removed",
            (&weft.routes, &swarm.routes),
            GONE_MAX,
        ),
        (
            "host connected again: the name resolves and the container responds",
            (&weft.healed, &swarm.healed),
            HEAL_MAX,
        ),
    ] {
        report.add(Line {
            what: what.to_owned(),
            unit: "ms",
            weft: Distribution::of_times(weft),
            swarm: Distribution::of_times(swarm),
            beside: None,
            goal: Goal::at_most(Statistic::Every, goal),
        });
    }
    Ok(())
}

impl System {
    fn new(network: &'static str) -> Self {
        Self {
            network,
            name: format!("far-{network}"),
            watcher: format!("near-{network}"),
            probe: None,
            names: Vec::new(),
            routes: Vec::new(),
            healed: Vec::new(),
        }
    }

    /// Starts the containers. Replaces them if those of the previous disconnection did not recover.
    async fn start(&mut self, hosts: &[EngineHost]) -> anyhow::Result<()> {
        net::remove(&hosts[CUT], &self.name).await?;
        net::remove(&hosts[SEES], &self.watcher).await?;
        net::until_run(&hosts[SEES], self.network, &self.watcher).await?;
        let mut probe = Probe::start(&hosts[SEES], &self.watcher, &self.name).await?;
        net::until_run(&hosts[CUT], self.network, &self.name).await?;
        let now = Instant::now();
        probe.until("resolved", now).await?;
        probe.until("reached", now).await?;
        self.probe = Some(probe);
        Ok(())
    }

    /// Starts a process that waits on the observing host for the removal of the container's forwarding entry.
    async fn watch_route(&self, hosts: &[EngineHost]) -> anyhow::Result<Child> {
        let mac = "{{range .NetworkSettings.Networks}}{{.MacAddress}}{{end}}";
        let mac = net::inspect_field(&hosts[CUT], &self.name, mac).await?;
        let host = &hosts[SEES];
        let mut command = match self.network {
            SWARM => {
                let id = host.docker(&["network", "inspect", "--format", "{{.Id}}", SWARM]);
                let id = id.await?.done()?.trim().to_owned();
                let engine = host.engine_pid().context("no engine")?;
                let place = host.directory().join("exec/netns");
                let script = format!(
                    "exec nsenter --net=\"$(echo {}/*-{})\" sh -c '{UNTIL_GONE}' sh \"$1\"",
                    place.display(),
                    id.get(..10).context("a short id")?,
                );
                let mut command = Command::new("nsenter");
                command.arg(format!("--mount=/proc/{engine}/ns/mnt"));
                command.args(["sh", "-c", &script, "sh", &mac]);
                command
            }
            _ => {
                let networks = host.client().networks().await?;
                let named = networks
                    .iter()
                    .find(|one| one.name.as_str() == self.network);
                let place = host.plane(named.context("no network")?.id);
                let mut command = Command::new("nsenter");
                command.arg(format!("--net={}", place.display()));
                command.args(["sh", "-c", UNTIL_GONE, "sh", &mac]);
                command
            }
        };
        let watching = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        Ok(watching)
    }

    async fn until_gone(&mut self, route: &mut Child, begun: Instant) -> anyhow::Result<()> {
        let probe = self.probe.as_mut().context("no probe")?;
        probe.proceed().await?;
        let route = async {
            let ended = timeout(LIMIT, route.wait())
                .await
                .context("the route was not removed")??;
            ensure!(ended.success(), "cannot watch the route: {ended}");
            anyhow::Ok(begun.elapsed())
        };
        let (name, route) = tokio::try_join!(probe.until("gone", begun), route)?;
        probe.until_silent(begun).await?;
        self.names.push(name);
        self.routes.push(route);
        Ok(())
    }

    async fn until_back(&mut self, begun: Instant) -> anyhow::Result<()> {
        let probe = self.probe.as_mut().context("no probe")?;
        probe.proceed().await?;
        let back = async {
            probe.until("resolved", begun).await?;
            probe.until("reached", begun).await
        };
        match back.await {
            Ok(healed) => self.healed.push(healed),
            // No recovery: record the time until now as a lower limit, and use new containers for the next disconnection.
            Err(_never) => {
                self.healed.push(begun.elapsed());
                self.probe = None;
            }
        }
        Ok(())
    }
}
