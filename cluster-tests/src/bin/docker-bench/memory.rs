//! Memory use of the daemon and its DNS process with many endpoints, and of the engine as a comparison.

use std::fs;

use anyhow::Context;
use cluster_tests::cluster::{EngineHost, Observation, until};

use crate::{
    joins::PluginClient,
    report::{Distribution, Goal, Line, Report, Statistic},
};

/// A network with enough addresses for all endpoints.
const LARGE_NETWORK: &str = "roomy";
/// Limit of the resident memory of both processes, in megabytes.
const RESIDENT_MAX: f64 = 30.0;

pub(crate) async fn measure(
    host: &EngineHost,
    endpoints: usize,
    report: &mut Report,
) -> anyhow::Result<()> {
    let create = [
        "network",
        "create",
        LARGE_NETWORK,
        "--subnet",
        "10.240.0.0/16",
        "-o",
        "vxlan_port=4791",
    ];
    host.weft(&create).await?.done()?;
    until("the engine has the network", async || {
        let there = host.docker(&["network", "inspect", LARGE_NETWORK]).await?;
        Ok(Observation::when(there.code == Some(0), || {
            there.stderr.clone()
        }))
    })
    .await?;
    let before = measure_memory(host.weft_pids()?, "VmRSS")?;
    let plugin_client = PluginClient::open(host, LARGE_NETWORK).await?;
    let mut brought = Vec::new();
    for number in 0..endpoints {
        let mut asked = plugin_client.ask(number);
        asked.create_and_join().await?;
        brought.push(asked);
    }
    let beside = format!("with {endpoints} endpoints");
    for (what, field, goal) in [
        (
            "resident",
            "VmRSS",
            Goal::at_most(Statistic::Every, RESIDENT_MAX),
        ),
        ("resident heap and stacks", "RssAnon", None),
    ] {
        report.add(Line {
            what: format!("daemon and DNS process, {what}, {beside}"),
            unit: "MB",
            weft: measure_memory(host.weft_pids()?, field)?,
            swarm: measure_memory(vec![host.engine_pid().context("no engine")?], field)?,
            beside: None,
            goal,
        });
    }
    report.add(Line {
        what: "daemon and DNS process, resident, without endpoints".to_owned(),
        unit: "MB",
        weft: before,
        swarm: None,
        beside: None,
        goal: None,
    });
    for mut asked in brought {
        asked.leave_and_delete().await?;
    }
    Ok(())
}

/// Returns the sum over some processes. Pages of the program that they share are counted for each.
fn measure_memory(pids: Vec<u32>, field: &str) -> anyhow::Result<Option<Distribution>> {
    let each = pids.into_iter().map(|pid| kilobytes(pid, field));
    Ok(Distribution::single(
        each.sum::<anyhow::Result<f64>>()? / 1_000.0,
    ))
}

/// Returns a field of `/proc/PID/status`, in units of 1,000 bytes.
pub(crate) fn kilobytes(pid: u32, field: &str) -> anyhow::Result<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let kilobytes = line.and_then(|line| line.split_whitespace().nth(1));
    let kilobytes: f64 = kilobytes
        .context("no such line in /proc/PID/status")?
        .parse()?;
    Ok(kilobytes * 1.024)
}
