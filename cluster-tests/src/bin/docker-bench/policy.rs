//! The cost of a network policy, and its decisions about containers that have just started. An open network is the reference.

use std::{
    net::{Ipv4Addr, UdpSocket},
    path::PathBuf,
    time::Duration,
};

use anyhow::Context;
use cluster_tests::cluster::{EngineHost, Engines, IMAGE, inside, open_in};
use futures_util::{StreamExt, TryStreamExt, stream};
use nix::{time::clock_getcpuclockid, unistd::Pid};
use tokio::time::{Instant, sleep};
use weft::api::http::{services::UpdateEndpoint, types::CreateEndpoint};

use crate::{
    Args, net,
    report::{Distribution, Goal, Line, Report, Statistic},
    traffic::{PORT, Path},
};

const OPEN: &str = "open";
const GUARDED: &str = "guarded";
/// A small network for the new containers, and the beginning of its addresses.
const STARTS: &str = "starts";
const STARTS_PREFIX: [u8; 3] = [10, 232, 0];
/// Number of endpoints with the alias `worker`. Each has two permissions.
const WORKERS: usize = 5_000;
/// Number of new endpoints in one measurement, and the time between them.
const NEW: u32 = 40;
const NEW_EVERY: Duration = Duration::from_millis(50);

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
        (STARTS, "10.232.0.0/26", "enforce"),
    ] {
        let create = format!("network create {network} --subnet {subnet} -o weft.policy={mode}");
        weft(&hosts[0], &create).await?;
    }

    measure_starts(hosts, args.starts, report).await?;
    let workers = stream::iter(0..WORKERS);
    let workers = workers.map(async |number| add_worker(&hosts[2], &format!("w{number}")).await);
    workers.buffer_unordered(8).try_collect::<()>().await?;
    measure_traffic(hosts, args.flows, report).await?;

    let enforced = per_endpoint(hosts, "enforced").await?;
    weft(
        &hosts[0],
        &format!("network update {GUARDED} -o weft.policy=open"),
    )
    .await?;
    let open = per_endpoint(hosts, "unchecked").await?;
    let added = enforced.as_ref().zip(open.as_ref());
    let added =
        added.and_then(|(enforced, open)| Distribution::single(enforced.median - open.median));
    let what = format!("processor time of another node for a new endpoint among {WORKERS}");
    for (what, weft, beside, goal) in [
        (what.clone(), enforced, open, None),
        (
            format!("{what} − open network"),
            added,
            None,
            Goal::at_most(Statistic::Median, 1.0),
        ),
    ] {
        report.add(Line {
            what,
            unit: "ms",
            weft,
            swarm: None,
            beside,
            goal,
        });
    }
    engines.end()
}

/// Each container connects to a permitted and a denied port at once. Another container sends datagrams to all addresses meanwhile.
async fn measure_starts(
    hosts: &[EngineHost],
    starts: usize,
    report: &mut Report,
) -> anyhow::Result<()> {
    let (server, address) = start(&hosts[0], STARTS, "db", "web:80").await?;
    let serve = ["exec", "db", "httpd", "-h", "/www"];
    hosts[0].docker(&serve).await?.done()?;
    let count =
        "table ip bench { chain in { type filter hook input priority 0; tcp dport 81 counter; }; }";
    inside(&server, &["nft", count])?;
    let (intruder, _) = start(&hosts[1], STARTS, "intruder", "").await?;
    let script = format!(
        "wget -qO- http://{address}:81/ & wget -qO- http://{address}/; busybox grep -q '^Udp: 0 0 ' /proc/net/snmp && echo undisturbed"
    );
    let runs = stream::iter(0..starts).map(async |number| {
        let run = [
            "run",
            "--rm",
            "--network",
            STARTS,
            "--network-alias",
            "web",
            IMAGE,
            "sh",
            "-c",
            &script,
        ];
        hosts[number % 2].docker(&run).await
    });

    let outputs: Vec<_> = tokio::select! {
        outputs = runs.buffer_unordered(4).try_collect() => outputs?,
        failed = send_to_all(intruder) => return failed,
    };

    let lacking = |text| {
        outputs
            .iter()
            .filter(|ran| !ran.stdout.contains(text))
            .count()
    };
    let rules = inside(&server, &["nft", "list table ip bench"])?;
    let mut words = rules
        .split_whitespace()
        .skip_while(|word| *word != "packets");
    let passed = words.nth(1).context("no counter")?.parse()?;
    for (what, count) in [
        ("permitted connections that fail", lacking("hello")),
        ("denied packets that they get through", passed),
        (
            "containers that receive a denied packet",
            lacking("undisturbed"),
        ),
    ] {
        report.add(Line {
            what: format!("{starts} new containers: {what}"),
            unit: "",
            weft: Distribution::single(count as f64),
            swarm: None,
            beside: None,
            goal: Goal::at_most(Statistic::Every, 0.0),
        });
    }
    Ok(())
}

/// Runs until an error. The kernel keeps the datagrams for a free address, and sends them when a new container has announced it.
async fn send_to_all(from: PathBuf) -> anyhow::Result<()> {
    let [first, second, third] = STARTS_PREFIX;
    loop {
        let socket = open_in(from.clone(), || UdpSocket::bind("0.0.0.0:0"))?;
        for last in 2..63 {
            socket.send_to(b"x", (Ipv4Addr::new(first, second, third, last), 9))?;
        }
        sleep(Duration::from_millis(50)).await;
    }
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

/// Returns the processor time of the second daemon for one new endpoint, above that of the idle daemon.
async fn per_endpoint(hosts: &[EngineHost], prefix: &str) -> anyhow::Result<Option<Distribution>> {
    let pid = hosts[1].weft_pid().context("no daemon")?;
    let clock = clock_getcpuclockid(Pid::from_raw(pid.try_into()?))?;
    let used = || clock.now().map(Duration::from);
    let mut times = Vec::new();
    for round in 0..5 {
        let before = used()?;
        let begun = Instant::now();
        for number in 0..NEW {
            add_worker(&hosts[2], &format!("{prefix}-{round}-{number}")).await?;
            sleep(NEW_EVERY).await;
        }
        let after = used()?;
        sleep(begun.elapsed()).await;
        times.push((after - before).saturating_sub(used()? - after) / NEW);
    }
    Ok(Distribution::of_times(&times))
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
