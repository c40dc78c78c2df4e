//! Memory use of the daemon and its DNS process with many endpoints.

use std::fs;

use anyhow::Context;
use cluster_tests::cluster::{EngineHost, Observation, until};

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
    report.add(Line {
        what: format!("daemon and DNS process with {endpoints} endpoints, resident"),
        unit: "MB",
        weft: megabytes(host.weft_pids()?)?,
        swarm: None,
        beside: None,
        goal: Goal::at_most(Statistic::Every, MEMORY_MAX),
    });
    for mut asked in brought {
        asked.leave_and_delete().await?;
    }
    Ok(())
}

/// Returns the resident memory of processes of one program. The pages of the program count only for the first.
fn megabytes(pids: Vec<u32>) -> anyhow::Result<Option<Distribution>> {
    let mut kibibytes = 0.0;
    for (at, pid) in pids.into_iter().enumerate() {
        let field = if at == 0 { "VmRSS:" } else { "RssAnon:" };
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let line = status.lines().find_map(|line| line.strip_prefix(field));
        let number = line.and_then(|line| line.split_whitespace().next());
        kibibytes += number.context(field)?.parse::<f64>()?;
    }
    Ok(Distribution::single(kibibytes * 1_024.0 / 1e6))
}
