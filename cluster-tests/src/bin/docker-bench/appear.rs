//! Time until a new container can be reached from another host, and until a removed one disappears there. A bridge
//! network on one host is the reference.

use std::time::Duration;

use cluster_tests::cluster::EngineHost;
use nix::{sys::signal::Signal, time::clock_getcpuclockid, unistd::Pid};
use tokio::time::{Instant, sleep};

use crate::{
    Args, batch,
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
/// Maximum difference of the response time on a host with many other containers, or with encryption, in milliseconds.
const BEHIND_EMPTY: f64 = 5.0;
/// Limit of Weft's processor time for a container beside many others, relative to that beside one.
const PROCESSOR_RATIO_MAX: f64 = 1.5;
/// The bridge network to which Docker connects all containers of a Weft network.
const GATEWAY_BRIDGE: &str = "docker_gwbridge";
/// The name of the encrypted network.
const ENCRYPTED: &str = "encrypted";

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

/// Measures the same on a host with many other containers of the network, and without them as the reference.
pub(crate) async fn measure_among_others(
    hosts: &[EngineHost],
    args: &Args,
    report: &mut Report,
) -> anyhow::Result<()> {
    net::until_run(&hosts[1], WEFT, &watcher(WEFT)).await?;
    // The first container of a host also creates the interfaces of the network.
    net::until_run(&hosts[0], WEFT, "first").await?;
    let alone = StartCosts::measure(hosts, args.rounds).await?;
    let others = batch::start_idle(&hosts[0], WEFT, args.others).await?;
    let among_others = StartCosts::measure(hosts, args.rounds).await?;
    let condition = format!("{} other containers", args.others);
    compare(&among_others.weft, &alone.weft, &condition, report);
    let mut add = |what: &str, measured: &[Duration], reference: &[Duration], goal| {
        report.add(Line {
            what: format!("{what}, {condition}"),
            unit: "ms",
            weft: Distribution::of_times(measured),
            swarm: None,
            beside: Distribution::of_times(reference),
            goal,
        });
    };
    add(
        "`docker run` returns in a bridge network while Weft is paused",
        &among_others.bridge,
        &alone.bridge,
        None,
    );
    let usual = Distribution::of_times(&alone.processor).map_or(0.0, |alone| alone.median);
    add(
        "processor time of Weft for `docker run` and `docker rm -f`",
        &among_others.processor,
        &alone.processor,
        Goal::at_most(Statistic::Median, usual * PROCESSOR_RATIO_MAX),
    );
    add(
        "the same, above that of an idle node",
        &among_others.above_idle,
        &alone.above_idle,
        None,
    );
    batch::remove(&hosts[0], others).await?;
    net::remove(&hosts[0], "first").await?;
    net::remove(&hosts[1], &watcher(WEFT)).await?;
    Ok(())
}

/// The measurements with one number of containers on the first host.
struct StartCosts {
    weft: System,
    /// Processor time of that host's daemon and DNS process in each round.
    processor: Vec<Duration>,
    /// The same without the time of an equally long pause. The engine is slower beside many containers, so a round contains more
    /// heartbeats and probes.
    above_idle: Vec<Duration>,
    /// Duration of `docker run` without Weft: the engine itself becomes slower with each container.
    bridge: Vec<Duration>,
}

impl StartCosts {
    async fn measure(hosts: &[EngineHost], rounds: usize) -> anyhow::Result<Self> {
        let mut clocks = Vec::new();
        for pid in hosts[0].weft_pids()? {
            clocks.push(clock_getcpuclockid(Pid::from_raw(pid.try_into()?))?);
        }
        let used = || -> nix::Result<Duration> {
            clocks.iter().map(|it| it.now().map(Duration::from)).sum()
        };
        let (mut weft, mut processor) = (System::new(WEFT, 0), Vec::new());
        let mut above_idle = Vec::new();
        for round in 0..rounds {
            let (before, begun) = (used()?, Instant::now());
            weft.round(hosts, round).await?;
            let after = used()?;
            sleep(begun.elapsed()).await;
            processor.push(after - before);
            above_idle.push((after - before).saturating_sub(used()? - after));
        }
        hosts[0].signal_weft(Signal::SIGSTOP)?;
        let bridge = run_in_bridge(&hosts[0], rounds).await;
        hosts[0].signal_weft(Signal::SIGCONT)?;
        Ok(Self {
            weft,
            processor,
            above_idle,
            bridge: bridge?,
        })
    }
}

/// Returns the durations of `docker run` in a bridge network.
async fn run_in_bridge(host: &EngineHost, rounds: usize) -> anyhow::Result<Vec<Duration>> {
    let mut times = Vec::new();
    for _ in 0..rounds {
        let begun = Instant::now();
        net::until_run(host, GATEWAY_BRIDGE, "bridged").await?;
        times.push(begun.elapsed());
        net::remove(host, "bridged").await?;
    }
    Ok(times)
}

/// Measures the same in an encrypted network, and in a plain one as the reference.
pub(crate) async fn measure_encrypted(
    hosts: &[EngineHost],
    rounds: usize,
    report: &mut Report,
) -> anyhow::Result<()> {
    hosts[0]
        .weft(&["network", "create", ENCRYPTED, "--encrypted"])
        .await?
        .done()?;
    let mut systems = [ENCRYPTED, WEFT].map(|network| System::new(network, 0));
    take_turns(hosts, &mut systems, rounds).await?;
    compare(&systems[0], &systems[1], "encrypted", report);
    hosts[1]
        .weft(&["network", "rm", ENCRYPTED])
        .await?
        .done()
        .map(drop)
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

fn compare(measured: &System, reference: &System, condition: &str, report: &mut Report) {
    for (at, what) in WHAT.iter().enumerate() {
        let [weft, beside] =
            [measured, reference].map(|system| Distribution::of_times(&system.times[at]));
        let limit = beside.as_ref().map_or(0.0, |alone| alone.median) + BEHIND_EMPTY;
        report.add(Line {
            what: format!("{what}, {condition}"),
            unit: "ms",
            weft,
            swarm: None,
            beside,
            goal: (at == 1)
                .then(|| Goal::at_most(Statistic::Median, limit))
                .flatten(),
        });
    }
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
