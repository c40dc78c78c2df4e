//! Daemons are stopped, killed or frozen: the packets and queries that are lost meanwhile, and how long the names of a failed host or
//! an ended container remain on another host.

use std::{collections::BTreeSet, time::Duration};

use anyhow::ensure;
use cluster_tests::cluster::{
    Cluster, Engines, Load, Observation, Outage, PublicDns, Sandbox, Underlay, resolve, until,
};
use tokio::time::{Instant, sleep};

use crate::{
    Args, net,
    report::{Distribution, Goal, Line, Report, Statistic},
};

/// The names of the plain and the encrypted network.
const NETWORKS: [&str; 2] = ["plain", "encrypted"];
/// Time after which all nodes have detected that a daemon is away, or has returned.
const DETECTED_AFTER: Duration = Duration::from_secs(6);
/// Limit for the removal of the names of a failed host, in milliseconds.
const HOST_GONE_MAX: f64 = 4_000.0;
/// Limit for the removal of the name of an ended endpoint, in milliseconds.
const ENDPOINT_GONE_MAX: f64 = 10_000.0;
/// Number of endpoints on its host.
const ENDPOINTS: usize = 100;
/// Pause between two queries for a name that will be removed.
const QUERY_EVERY: Duration = Duration::from_millis(10);
/// Time limit for its removal.
const LIMIT: Duration = Duration::from_mins(3);

pub(crate) async fn measure(program: &str, args: &Args, report: &mut Report) -> anyhow::Result<()> {
    let time = Duration::from_secs(args.outage);
    // Each case has a cluster of its own, so that all run at the same time.
    let [stop, kill, freeze] = Outage::ALL.map(async |outage| {
        let [one, all] = [1, 2].map(|hosts| losses(program, outage, hosts, time));
        tokio::try_join!(one, all).map(<[_; 2]>::from)
    });
    let lines = <[_; 3]>::from(tokio::try_join!(stop, kill, freeze)?);
    for line in lines.into_iter().flatten().flatten() {
        report.add(line);
    }
    for network in NETWORKS {
        let what = format!("{network}: host fails while its daemon is away: name is gone");
        let times = host_fails(program, network, args.cuts).await?;
        report.add(times_line(what, &times, HOST_GONE_MAX));
        let what = format!("{network}: one of {ENDPOINTS} endpoints ends meanwhile: name is gone");
        let times = endpoints_end(program, network, args.cuts).await?;
        report.add(times_line(what, &times, ENDPOINT_GONE_MAX));
    }
    let what = "`docker kill` while the daemon is away: name is gone".to_owned();
    report.add(times_line(
        what,
        &[container_ends(program).await?],
        ENDPOINT_GONE_MAX,
    ));
    Ok(())
}

/// Counts the losses from before the outage of some daemons until after their return.
async fn losses(
    program: &str,
    outage: Outage,
    hosts: usize,
    time: Duration,
) -> anyhow::Result<Vec<Line>> {
    let mut cluster = Cluster::start_on(program, Underlay::create(2)?, 2).await?;
    let mut pairs = Vec::new();
    for network in NETWORKS {
        pairs.push(connected_pair(&cluster, network).await?);
    }
    let mut loads = [Load::default(), Load::default()];
    for ([near, far], load) in pairs.iter().zip(&mut loads) {
        near.add_load(far, load).await?;
    }
    for at in 0..hosts {
        cluster[at].begin_outage(outage).await?;
    }
    sleep(time).await;
    for at in 0..hosts {
        cluster[at].end_outage(outage)?;
    }
    cluster.until_members(2).await?;
    sleep(DETECTED_AFTER).await;
    let mut lines = Vec::new();
    for (network, load) in NETWORKS.into_iter().zip(loads) {
        let ended = load.end().await;
        for (what, faults) in [
            (format!("lost of {} packets", ended.packets), ended.lost),
            (format!("failed of {} queries", ended.queries), ended.failed),
        ] {
            lines.push(Line {
                what: format!("{network}: {hosts} of 2 daemons {outage} for {time:?}: {what}"),
                unit: "",
                weft: Distribution::single(faults.len() as f64),
                swarm: None,
                beside: None,
                goal: Goal::at_most(Statistic::Every, 0.0),
            });
        }
    }
    cluster.end().await?;
    Ok(lines)
}

async fn host_fails(program: &str, network: &str, count: usize) -> anyhow::Result<Vec<Duration>> {
    let mut cluster = Cluster::start_on(program, Underlay::create(2)?, 2).await?;
    let [near, far] = connected_pair(&cluster, network).await?;
    let mut times = Vec::new();
    for _ in 0..count {
        cluster[1].kill().await?;
        sleep(DETECTED_AFTER).await;
        near.check(&far).await?;
        cluster.underlay()?.plug(1, false)?;
        times.push(until_gone(async || near.resolves(&far).await).await?);
        cluster.underlay()?.plug(1, true)?;
        cluster[1].start()?;
        cluster.until_members(2).await?;
        until_connected(&near, &far).await?;
    }
    cluster.end().await?;
    Ok(times)
}

async fn endpoints_end(
    program: &str,
    network: &str,
    count: usize,
) -> anyhow::Result<Vec<Duration>> {
    let mut cluster = Cluster::start_on(program, Underlay::create(2)?, 2).await?;
    let [near, _far] = connected_pair(&cluster, network).await?;
    let mut others = Vec::new();
    for number in 1..ENDPOINTS {
        let other = Sandbox::join(&cluster[1], network, &format!("e{number}")).await?;
        until_connected(&near, &other).await?;
        others.push(other);
    }
    cluster[1].kill().await?;
    sleep(DETECTED_AFTER).await;
    let mut times = Vec::new();
    for mut ends in others.drain(..count.min(others.len())) {
        near.check(&ends).await?;
        ends.remove_namespace();
        times.push(until_gone(async || near.resolves(&ends).await).await?);
    }
    cluster.end().await?;
    Ok(times)
}

/// The engine keeps the interface of the container until it has given up its calls of the plugin.
async fn container_ends(program: &str) -> anyhow::Result<Duration> {
    let mut engines = Engines::start(program, 2).await?;
    let _dns = PublicDns::start(&engines).await?;
    engines.start_weft().await?;
    let create = ["network", "create", net::WEFT];
    engines.hosts()[0].weft(&create).await?.done()?;
    for (host, name) in engines.hosts().iter().zip(["near", "far"]) {
        net::until_run(host, net::WEFT, name).await?;
    }
    let near = net::namespace(&engines.hosts()[0], "near").await?;
    let (resolver, names) = ("127.0.0.11:53".parse()?, BTreeSet::from(["far".to_owned()]));
    let resolves = async || {
        let answers = resolve(&near, resolver, &names).await?;
        Ok(answers
            .into_values()
            .flatten()
            .any(|found| !found.is_empty()))
    };
    until("the name resolves", async || {
        Ok(Observation::when(resolves().await?, String::new))
    })
    .await?;
    engines.host(1).kill_weft()?;
    sleep(DETECTED_AFTER).await;
    ensure!(resolves().await?, "the name of a running container is gone");
    // The command may fail, because it waits for the same calls.
    let kill = engines.hosts()[1].docker(&["kill", "far"]);
    let (_killed, time) = tokio::join!(kill, until_gone(resolves));
    engines.host(1).start_weft(&[])?;
    engines.host(1).until_up().await?;
    engines.end()?;
    time
}

/// Creates a network with an endpoint on each of the two nodes.
async fn connected_pair(cluster: &Cluster, network: &str) -> anyhow::Result<[Sandbox; 2]> {
    let option = format!("encrypted={}", network == NETWORKS[1]);
    let create = ["network", "create", network, "-o", &option];
    cluster[1].run(&create).await?.done()?;
    let near = Sandbox::join(&cluster[0], network, "near").await?;
    let far = Sandbox::join(&cluster[1], network, "far").await?;
    until_connected(&near, &far).await?;
    Ok([near, far])
}

async fn until_connected(near: &Sandbox, far: &Sandbox) -> anyhow::Result<()> {
    until("the endpoints are connected", async || {
        near.check(far).await.map(Observation::Satisfied)
    })
    .await
}

/// Returns the time until a name no longer resolves.
async fn until_gone(resolves: impl AsyncFn() -> anyhow::Result<bool>) -> anyhow::Result<Duration> {
    let begun = Instant::now();
    while resolves().await? {
        ensure!(begun.elapsed() < LIMIT, "the name was not removed");
        sleep(QUERY_EVERY).await;
    }
    Ok(begun.elapsed())
}

fn times_line(what: String, times: &[Duration], limit: f64) -> Line {
    Line {
        what,
        unit: "ms",
        weft: Distribution::of_times(times),
        swarm: None,
        beside: None,
        goal: Goal::at_most(Statistic::Every, limit),
    }
}
