//! The cost of a network policy. An open network is the reference.

use std::{net::Ipv4Addr, path::PathBuf};

use cluster_tests::cluster::{EngineHost, Engines};
use futures_util::{StreamExt, TryStreamExt, stream};
use weft::api::http::{services::UpdateEndpoint, types::CreateEndpoint};

use crate::{
    Args, net,
    report::{Distribution, Goal, Line, Report, Statistic},
    traffic::{PORT, Path},
};

const OPEN: &str = "open";
const GUARDED: &str = "guarded";
/// Number of endpoints with the alias `worker`. Each has two permissions.
const WORKERS: usize = 5_000;

pub(crate) async fn measure(program: &str, args: &Args, report: &mut Report) -> anyhow::Result<()> {
    let mut engines = Engines::start(program, 3).await?;
    engines.start_weft().await?;
    // A bridge has only 1,023 ports.
    let owner = engines.host(2);
    owner.stop_weft()?;
    owner.start_weft(&["--dataplane", "none"])?;
    owner.until_up().await?;
    let hosts = engines.hosts();
    for (network, subnet, mode) in [
        (OPEN, "10.230.0.0/16", "open"),
        (GUARDED, "10.231.0.0/16", "enforce"),
    ] {
        let create = format!("network create {network} --subnet {subnet} -o weft.policy={mode}");
        weft(&hosts[0], &create).await?;
    }

    let workers = stream::iter(0..WORKERS);
    let workers = workers.map(async |number| add_worker(&hosts[2], &format!("w{number}")).await);
    workers.buffer_unordered(8).try_collect::<()>().await?;
    measure_traffic(hosts, args.flows, report).await?;

    engines.end()
}

async fn measure_traffic(
    hosts: &[EngineHost],
    flows: usize,
    report: &mut Report,
) -> anyhow::Result<()> {
    let mut paths = Vec::new();
    for network in [GUARDED, OPEN] {
        let client = format!("client-{network}");
        let (from, _) = start(&hosts[0], network, &client, "").await?;
        let label = format!("{client}:{PORT}, {client}:{PORT}/udp, worker:1-2");
        let (to, address) = start(&hosts[1], network, &format!("server-{network}"), &label).await?;
        paths.push(Path::to(from, &to, (address, PORT).into()).await?);
    }
    let mut shares = Vec::new();
    let mut delays = Vec::new();
    for flow in 0..flows {
        let mut gigabits = [0.0; 2];
        let mut trips = [0.0; 2];
        for at in [flow % 2, 1 - flow % 2] {
            gigabits[at] = paths[at].ask("--stream").await?;
            trips[at] = paths[at].ask("--ping").await?;
        }
        shares.push(gigabits[0] / gigabits[1]);
        delays.push(trips[0] - trips[1]);
    }
    for (what, unit, values, goal) in [
        (
            "TCP ÷ open network",
            "",
            shares,
            Goal::at_least(Statistic::Median, 0.8),
        ),
        (
            "round trip − open network",
            "µs",
            delays,
            Goal::at_most(Statistic::Median, 15.0),
        ),
    ] {
        report.add(Line {
            what: format!("{} permissions: {what}", 2 * WORKERS),
            unit,
            weft: Distribution::of(values),
            swarm: None,
            beside: None,
            goal,
        });
    }
    Ok(())
}

async fn add_worker(host: &EngineHost, name: &str) -> anyhow::Result<()> {
    let requested = CreateEndpoint {
        aliases: vec!["worker".parse()?],
        ..CreateEndpoint::new(name.parse()?)
    };
    let update = UpdateEndpoint {
        labels: Some([("weft.allow".to_owned(), "proxy:80".to_owned())].into()),
        ..UpdateEndpoint::default()
    };
    let client = host.client();
    client.endpoint_create(GUARDED, &requested).await?;
    client.endpoint_update(GUARDED, name, &update).await?;
    Ok(client.endpoint_join(GUARDED, name).await.map(drop)?)
}

/// Starts an idle container with a label, and returns its namespace and its address.
async fn start(
    host: &EngineHost,
    network: &str,
    name: &str,
    allow: &str,
) -> anyhow::Result<(PathBuf, Ipv4Addr)> {
    let label = format!("weft.allow={allow}");
    net::until_run_with(host, network, name, &["--label", &label]).await?;
    let address = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
    let address = net::inspect_field(host, name, address).await?;
    Ok((net::namespace(host, name).await?, address.parse()?))
}

async fn weft(host: &EngineHost, line: &str) -> anyhow::Result<()> {
    let words: Vec<&str> = line.split(' ').collect();
    host.weft(&words).await?.done().map(drop)
}
