//! Memory use of the daemon and its DNS process with many endpoints.

use anyhow::Context;
use cluster_tests::cluster::{EngineHost, Observation, ProcessMemory, until};

use crate::{
    plugin_client::PluginClient,
    report::{Distribution, Goal, Line, Report, Statistic},
};

/// A network with enough addresses for all endpoints.
const LARGE_NETWORK: &str = "roomy";
/// Limit of the memory of both processes, in megabytes.
const MEMORY_MAX: f64 = 45.0;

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
    let plugin_client = PluginClient::open(host, LARGE_NETWORK).await?;
    let mut brought = Vec::new();
    for number in 0..endpoints {
        let mut asked = plugin_client.ask(number);
        asked.create_and_join().await?;
        brought.push(asked);
    }
    let pids = host.weft_pids()?.into_iter();
    let processes = pids.map(ProcessMemory::of).collect::<Result<Vec<_>, _>>()?;
    let allocated: u64 = processes.iter().map(|memory| memory.allocated).sum();
    // The processes share the pages of the program, so these count once.
    let mapped = processes
        .iter()
        .map(|memory| memory.resident - memory.allocated);
    let resident = allocated + mapped.max().context("Weft does not run")?;
    for (kind, bytes, goal) in [
        ("allocated", allocated, None),
        (
            "with the program",
            resident,
            Goal::at_most(Statistic::Every, MEMORY_MAX),
        ),
    ] {
        report.add(Line {
            what: format!("daemon and DNS process with {endpoints} endpoints, {kind}"),
            unit: "MB",
            weft: Distribution::single(bytes as f64 / 1e6),
            swarm: None,
            beside: None,
            goal,
        });
    }
    for mut asked in brought {
        asked.leave_and_delete().await?;
    }
    Ok(())
}
