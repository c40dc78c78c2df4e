//! All hosts create a network with the same name in their engines, at the same time.

use std::{collections::BTreeSet, time::Duration};

use anyhow::Context;
use cluster_tests::cluster::{EngineHost, Engines, Observation, until};
use serde_json::{Value, json};
use tokio::{task::JoinSet, time::Instant};

use crate::{
    Args,
    report::{Distribution, Goal, Line, Report, Statistic},
};

pub(crate) async fn measure(program: &str, args: &Args, report: &mut Report) -> anyhow::Result<()> {
    let mut engines = Engines::start(program, args.creators).await?;
    engines.start_weft().await?;
    let hosts = engines.hosts();
    let (mut accepted, mut counts, mut times) = (Vec::new(), Vec::new(), Vec::new());
    for round in 0..args.rounds {
        let name = format!("shared{round}");
        let begun = Instant::now();
        accepted.push(create_on_all(hosts, &name).await as f64);
        let agreed = until("all hosts have the same network", async || {
            let subnets = subnets(hosts, &name).await?;
            Ok(Observation::when(subnets.len() == 1, || {
                format!("{subnets:?}")
            }))
        });
        // A timeout is a result of the measurement.
        let time: Option<Duration> = agreed.await.ok().map(|()| begun.elapsed());
        times.extend(time);
        counts.push(subnets(hosts, &name).await?.len() as f64);
    }
    let mut add = |what: &str, unit, weft, goal| {
        report.add(Line {
            what: format!("{} hosts create one name: {what}", args.creators),
            unit,
            weft,
            swarm: None,
            beside: None,
            goal,
        });
    };
    add(
        "requests that succeed",
        "",
        Distribution::of(accepted),
        None,
    );
    let one = Goal::at_most(Statistic::Every, 1.0);
    add(
        "different networks at the end",
        "",
        Distribution::of(counts),
        one,
    );
    add(
        "all engines have the same one",
        "ms",
        Distribution::of_times(&times),
        None,
    );
    engines.end()
}

/// Returns the number of successful requests. An engine rejects the request if it already has the copy of another host's network.
async fn create_on_all(hosts: &[EngineHost], name: &str) -> usize {
    let mut requests = JoinSet::new();
    for host in hosts {
        let engine = host.engine_api();
        let network = json!({
            "Name": name,
            "CheckDuplicate": true,
            "Driver": "weft",
            "IPAM": { "Driver": "weft" },
        });
        requests.spawn(async move { engine.post::<Value>("/networks/create", &network).await });
    }
    requests.join_all().await.into_iter().flatten().count()
}

/// Returns the subnets that this name has in the daemons and the engines. Fails if one of them lacks the network, or has two.
async fn subnets(hosts: &[EngineHost], name: &str) -> anyhow::Result<BTreeSet<String>> {
    let mut subnets = BTreeSet::new();
    for host in hosts {
        let networks = host.client().networks().await?;
        let network = networks.iter().find(|it| it.name.as_str() == name);
        let network = network.with_context(|| format!("{} has no network {name}", host.name()))?;
        subnets.extend(network.subnets.iter().map(|it| it.prefix.to_string()));
        let copy: Value = host.engine_api().get(&format!("/networks/{name}")).await?;
        let subnet = copy["IPAM"]["Config"][0]["Subnet"].as_str();
        subnets.insert(subnet.context("the engine shows no subnet")?.to_owned());
    }
    Ok(subnets)
}
