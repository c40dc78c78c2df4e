//! Latency of the plugin socket without containers, and the time from a join until the name resolves on another host.

use std::time::Duration;

use anyhow::Context;
use cluster_tests::cluster::EngineHost;
use serde_json::{Value, json};
use tokio::time::Instant;
use weft::plugin;

use crate::{
    Args,
    net::{self, WEFT},
    probe::Probe,
    report::{Distribution, Goal, Line, Report, Statistic},
};

/// The calls of an engine for one container, in their order.
const STEPS: [&str; 6] = [
    "IpamDriver.RequestAddress",
    "NetworkDriver.CreateEndpoint",
    "NetworkDriver.Join",
    "NetworkDriver.Leave",
    "NetworkDriver.DeleteEndpoint",
    "IpamDriver.ReleaseAddress",
];
/// Number of calls that create and join an endpoint; the rest remove it.
const CREATE_AND_JOIN: usize = 3;
/// Limits for Join, in milliseconds.
const JOIN_MEDIAN: f64 = 5.0;
const JOIN_P99: f64 = 20.0;
/// Limit from the call of Join until the name resolves on another host, in milliseconds.
const RESOLVED_MAX: f64 = 50.0;

/// A client of a host's plugin socket that makes the calls of an engine for one network.
pub(crate) struct PluginClient {
    plugin: plugin::Client,
    network: String,
    pool: Value,
}

/// An endpoint that is created with these calls.
pub(crate) struct RequestedEndpoint<'a> {
    plugin_client: &'a PluginClient,
    request: Value,
}

pub(crate) async fn measure(
    hosts: &[EngineHost],
    args: &Args,
    report: &mut Report,
) -> anyhow::Result<()> {
    let host = &hosts[0];
    // Another container keeps the network's namespace: the first container of a host creates it, the last one removes it.
    net::until_run(host, WEFT, "first").await?;
    let mut times = STEPS.map(|_| Vec::new());
    let plugin_client = PluginClient::open(host, WEFT).await?;
    for number in 0..args.joins {
        let mut asked = plugin_client.ask(number);
        for (step, times) in STEPS.iter().zip(&mut times) {
            let begun = Instant::now();
            asked.call(step).await?;
            times.push(begun.elapsed());
        }
    }
    let resolved = resolved(&plugin_client, &hosts[1], args.rounds).await?;
    net::remove(host, "first").await?;
    for (step, times) in STEPS.into_iter().zip(times) {
        let goals = match step {
            "NetworkDriver.Join" => [
                Goal::at_most(Statistic::Median, JOIN_MEDIAN),
                Goal::at_most(Statistic::P99, JOIN_P99),
            ],
            _ => [None, None],
        };
        for goal in goals
            .into_iter()
            .enumerate()
            .filter(|(at, goal)| *at == 0 || goal.is_some())
        {
            report.add(Line {
                what: step.to_owned(),
                unit: "ms",
                weft: Distribution::of_times(&times),
                swarm: None,
                beside: None,
                goal: goal.1,
            });
        }
    }
    report.add(Line {
        what: "NetworkDriver.Join: the name resolves on another host".to_owned(),
        unit: "ms",
        weft: Distribution::of_times(&resolved),
        swarm: None,
        beside: None,
        goal: Goal::at_most(Statistic::Median, RESOLVED_MAX),
    });
    Ok(())
}

/// Joins endpoints. Returns for each the time from the call until a container on another host resolved its name.
async fn resolved(
    plugin_client: &PluginClient,
    elsewhere: &EngineHost,
    rounds: usize,
) -> anyhow::Result<Vec<Duration>> {
    net::until_run(elsewhere, WEFT, "asks").await?;
    let mut times = Vec::new();
    for number in 0..rounds {
        let mut asked = plugin_client.ask(number);
        for step in &STEPS[..CREATE_AND_JOIN - 1] {
            asked.call(step).await?;
        }
        let mut probe = Probe::start(elsewhere, "asks", &asked.name()).await?;
        let begun = Instant::now();
        let (time, ()) = tokio::try_join!(
            probe.until("resolved", begun),
            asked.call(STEPS[CREATE_AND_JOIN - 1])
        )?;
        times.push(time);
        asked.leave_and_delete().await?;
    }
    net::remove(elsewhere, "asks").await?;
    Ok(times)
}

impl PluginClient {
    pub(crate) async fn open(host: &EngineHost, network: &str) -> anyhow::Result<Self> {
        let inspect = ["network", "inspect", "--format", "{{.Id}}", network];
        let id = host.docker(&inspect).await?.done()?.trim().to_owned();
        let option = json!({ "Options": { "weft.network": network } });
        let plugin = host.plugin();
        let pool = plugin.call("IpamDriver.RequestPool", &option).await?;
        Ok(Self {
            plugin,
            network: id,
            pool,
        })
    }

    pub(crate) fn ask(&self, number: usize) -> RequestedEndpoint<'_> {
        let request = json!({
            "PoolID": self.pool["PoolID"],
            "Address": "",
            "NetworkID": self.network,
            // The first 12 characters are the name of an endpoint without a known container, and part of the link's name.
            "EndpointID": format!("{:08x}{:056x}", number + 1, 0),
        });
        RequestedEndpoint {
            plugin_client: self,
            request,
        }
    }
}

impl RequestedEndpoint<'_> {
    /// The name of the endpoint while its container is not known.
    fn name(&self) -> String {
        let id = self.request["EndpointID"].as_str().unwrap_or_default();
        id.chars().take(12).collect()
    }

    async fn call(&mut self, step: &str) -> anyhow::Result<()> {
        let answer: Value = self.plugin_client.plugin.call(step, &self.request).await?;
        if let Some(address) = answer["Address"].as_str() {
            let (bare, _length) = address.split_once('/').context("no length")?;
            self.request["Interface"] = json!({ "Address": address });
            self.request["Address"] = bare.into();
        }
        Ok(())
    }

    pub(crate) async fn create_and_join(&mut self) -> anyhow::Result<()> {
        for step in &STEPS[..CREATE_AND_JOIN] {
            self.call(step).await?;
        }
        Ok(())
    }

    pub(crate) async fn leave_and_delete(&mut self) -> anyhow::Result<()> {
        for step in &STEPS[CREATE_AND_JOIN..] {
            self.call(step).await?;
        }
        Ok(())
    }
}
