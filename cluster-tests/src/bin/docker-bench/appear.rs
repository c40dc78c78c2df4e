//! Time until a new container can be reached from another host, and until a removed one disappears there. A bridge
//! network on one host is the reference.

use std::time::Duration;

use cluster_tests::cluster::EngineHost;
use tokio::time::Instant;

use crate::{
    net::{self, LOCAL, SWARM, WEFT},
    probe::Probe,
    report::{Distribution, Goal, Line, Report, Statistic},
};

/// Limits for the appearance and removal of a name, in milliseconds.
const RESOLVED_MAX: f64 = 300.0;
const GONE_MAX: f64 = 100.0;
/// Limit of the time that a removed container may still respond, in milliseconds.
const SILENT_MAX: f64 = 90.0;
/// Maximum difference to the response time on a local bridge, in milliseconds.
const BEHIND_LOCAL: f64 = 20.0;

/// The measured values of each container.
const WHAT: [&str; 5] = [
    "`docker run`: the name resolves on another host",
    "`docker run`: the container responds to that host",
    "`docker run` returns",
    "`docker rm -f`: the name no longer resolves there",
    "`docker rm -f`: the container no longer responds to that host",
];

/// A network, the host of its test containers, and the times measured on the second host.
struct System {
    network: &'static str,
    at: usize,
    times: [Vec<Duration>; 5],
}

pub(crate) async fn measure(
    hosts: &[EngineHost],
    rounds: usize,
    report: &mut Report,
) -> anyhow::Result<()> {
    let mut systems =
        [(WEFT, 0), (SWARM, 0), (LOCAL, 1)].map(|(network, at)| System::new(network, at));
    take_turns(hosts, &mut systems, rounds).await?;
    for (at, what) in WHAT.iter().enumerate() {
        let [weft, swarm, beside] = systems
            .each_ref()
            .map(|system| Distribution::of_times(&system.times[at]));
        let local = beside.as_ref().map_or(0.0, |local| local.median);
        let goal = match at {
            0 => Goal::at_most(Statistic::Median, RESOLVED_MAX),
            1 => Goal::at_most(Statistic::Median, local + BEHIND_LOCAL),
            3 => Goal::at_most(Statistic::Median, GONE_MAX),
            4 => Goal::at_most(Statistic::Median, SILENT_MAX),
            _ => None,
        };
        report.add(Line {
            what: (*what).to_owned(),
            unit: "ms",
            weft,
            swarm,
            beside,
            goal,
        });
    }
    Ok(())
}

async fn take_turns(
    hosts: &[EngineHost],
    systems: &mut [System],
    rounds: usize,
) -> anyhow::Result<()> {
    for system in &*systems {
        net::until_run(&hosts[1], system.network, &watcher(system.network)).await?;
    }
    for round in 0..rounds {
        for system in &mut *systems {
            system.round(hosts, round).await?;
        }
    }
    for system in &*systems {
        net::remove(&hosts[1], &watcher(system.network)).await?;
    }
    Ok(())
}

fn watcher(network: &str) -> String {
    format!("watcher-{network}")
}

impl System {
    fn new(network: &'static str, at: usize) -> Self {
        Self {
            network,
            at,
            times: Default::default(),
        }
    }

    async fn round(&mut self, hosts: &[EngineHost], round: usize) -> anyhow::Result<()> {
        let name = format!("c{round}-{}", self.network);
        let watcher = watcher(self.network);
        let mut probe = Probe::start(&hosts[1], &watcher, &name).await?;
        let host = &hosts[self.at];
        let begun = Instant::now();
        let words = net::run(self.network, &name);
        let ran = async {
            host.docker(&words).await?.done()?;
            anyhow::Ok(begun.elapsed())
        };
        let seen = async {
            let resolved = probe.until("resolved", begun).await?;
            anyhow::Ok((resolved, probe.until("reached", begun).await?))
        };
        let (ran, (resolved, reached)) = tokio::try_join!(ran, seen)?;
        probe.proceed().await?;
        let begun = Instant::now();
        let removed = net::remove(host, &name);
        let seen = async {
            let gone = probe.until("gone", begun).await?;
            anyhow::Ok((gone, probe.until_silent(begun).await?))
        };
        let ((), (gone, silent)) = tokio::try_join!(removed, seen)?;
        let measured = [resolved, reached, ran, gone, silent];
        for (times, time) in self.times.iter_mut().zip(measured) {
            times.push(time);
        }
        Ok(())
    }
}
