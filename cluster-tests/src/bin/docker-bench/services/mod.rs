//! Services: how soon requests follow their backends, and the cost of their addresses and ports. Swarm is measured if the kernel has
//! IPVS, as in `cluster-tests/guest`.

mod requests;
mod swarm;

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use anyhow::Context;
use cluster_tests::cluster::{EngineHost, IMAGE, Observation, until};
use serde_json::json;
use tokio::time::Instant;

use self::requests::Requests;
use crate::{
    Args,
    net::{self, LOCAL, SWARM, WEFT},
    report::{Distribution, Goal, Line, Report, Statistic},
    traffic::{PORT, Path},
};

/// A backend, which responds with its number. It closes its port half a second after SIGTERM, or at once with `DELAY=0`.
const SERVER: [&str; 3] = [
    "sh",
    "-c",
    "echo $NUMBER >/www/index.html; httpd -f -h /www & trap '[ \"$DELAY\" = 0 ] || sleep .5; kill $!; sleep .5; exit' TERM; wait",
];
/// A removed backend counts as gone after this many time limits of a request without it.
const SETTLED: u32 = 50;
/// Minimum number of requests during the replacement of backends.
const REQUESTS_MIN: usize = 20_000;

/// The client of one system on the second host, and the service `web`.
struct ServiceClient {
    network: &'static str,
    namespace: PathBuf,
    web: SocketAddr,
}

pub(crate) async fn measure(
    hosts: &[EngineHost],
    args: &Args,
    report: &mut Report,
) -> anyhow::Result<()> {
    let first = &hosts[0];
    start_backend(first, 1, &[]).await?;
    let mut clients = vec![ServiceClient::start(hosts, WEFT, create(first, "web").await?).await?];
    if swarm::is_supported() {
        let options = "--env NUMBER={{.Task.Slot}}";
        let web = swarm::create((first, first), "web", options, &SERVER).await?;
        clients.push(ServiceClient::start(hosts, SWARM, web).await?);
    }
    let limit = Duration::from_millis(args.request_limit);
    let (mut added, mut removed) = ([const { Vec::new() }; 2], [const { Vec::new() }; 2]);
    for number in 2..args.rounds + 2 {
        for (at, client) in clients.iter().enumerate() {
            let [first, last] = client.follow_backend(first, number, limit).await?;
            added[at].push(first.as_secs_f64() * 1e3);
            removed[at].push(last.as_secs_f64() * 1e3);
        }
    }
    let at_most = |limit| Goal::at_most(Statistic::Median, limit);
    let what = "`docker run` or `docker service scale`: the backend answers another host";
    report.add(compared(what, "ms", added, at_most(300.0)));
    let what = "`docker rm -f`: it gets no more requests";
    report.add(compared(what, "ms", removed, at_most(100.0)));
    net::remove(first, "web1").await?;
    first.client().service_remove(WEFT, "web").await?;
    measure_address(hosts, &clients, args.flows, report).await?;
    measure_port(hosts, args.flows, report).await
}

impl ServiceClient {
    async fn start(
        hosts: &[EngineHost],
        network: &'static str,
        web: IpAddr,
    ) -> anyhow::Result<Self> {
        let name = format!("client-{network}");
        net::until_run(&hosts[1], network, &name).await?;
        Ok(Self {
            network,
            namespace: net::namespace(&hosts[1], &name).await?,
            web: (web, 80).into(),
        })
    }

    /// Adds a backend and removes it. Returns the times from the commands until its first request, and until its last.
    async fn follow_backend(
        &self,
        host: &EngineHost,
        number: usize,
        limit: Duration,
    ) -> anyhow::Result<[Duration; 2]> {
        let mut requests = Requests::start(&self.namespace, self.web, limit);
        requests.until_page("1").await?;
        let started = Instant::now();
        if self.network == WEFT {
            start_backend(host, number, &[]).await?;
        } else {
            swarm::docker(host, &format!("service scale --detach web={number}")).await?;
        }
        let first = requests.until_page(&number.to_string()).await?;
        let container = match self.network {
            WEFT => format!("web{number}"),
            _ => swarm::task(host, "web", number).await?,
        };
        let ended = Instant::now();
        net::remove(host, &container).await?;
        let last = requests.until_only("1", limit * SETTLED).await?;
        Ok([first - started, last - ended])
    }
}

/// Stops and replaces one backend on each host in turn, without draining it.
pub(crate) async fn measure_replacement(
    hosts: &[EngineHost],
    report: &mut Report,
) -> anyhow::Result<()> {
    let service = serde_json::from_value(json!({ "name": "web", "publish": ["8080:80"] }))?;
    hosts[0].client().service_create(WEFT, &service).await?;
    let outside = PathBuf::from(format!(
        "/proc/{}/ns/net",
        hosts[0].engine_pid().context("no engine")?
    ));
    let entry = SocketAddr::new(hosts[1].address().parse()?, 8080);
    let start = async |host, count, delay| {
        let check = [
            delay,
            "--health-interval=200ms",
            "--health-cmd=wget -qO- 127.0.0.1",
        ];
        start_backend(host, 1, &check).await?;
        until("the backend is healthy", async || {
            let backends = hosts[1].client().service(WEFT, "web").await?.backends;
            let ready = backends.iter().filter(|it| it.healthy && !it.draining);
            Ok(Observation::when(ready.count() == count, || {
                format!("{backends:?}")
            }))
        })
        .await
    };
    for (what, delay, goal) in [
        (
            "half a second later",
            "--env=DELAY=.5",
            Goal::at_most(Statistic::Every, 0.0),
        ),
        ("at once", "--env=DELAY=0", None),
    ] {
        for (host, count) in hosts.iter().zip(1..) {
            start(host, count, delay).await?;
        }
        let requests = Requests::start(&outside, entry, Duration::from_secs(5));
        let mut replaced = 0;
        while requests.responses.borrow().len() < REQUESTS_MIN {
            for host in hosts {
                host.docker(&["stop", "web1"]).await?.done()?;
                net::remove(host, "web1").await?;
                start(host, hosts.len(), delay).await?;
                replaced += 1;
            }
        }
        let all = requests.responses.borrow().clone();
        drop(requests);
        let lost = all.iter().filter(|response| response.1.is_none()).count();
        let what = format!(
            "published port, closed {what}: lost of {} requests in {replaced} replacements",
            all.len()
        );
        report.add(line(&what, "", Distribution::single(lost as f64), goal));
        for host in hosts {
            net::remove(host, "web1").await?;
        }
    }
    Ok(hosts[0].client().service_remove(WEFT, "web").await?)
}

/// The reference is the address of a container in Weft's network that is not a backend.
async fn measure_address(
    hosts: &[EngineHost],
    clients: &[ServiceClient],
    flows: usize,
    report: &mut Report,
) -> anyhow::Result<()> {
    let host = &hosts[0];
    let direct = start_idle(host, WEFT, "direct", &[]).await?;
    let address = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
    let address = net::inspect_field(host, "direct", address).await?.parse()?;
    let balanced = start_idle(host, WEFT, "balanced", &[]).await?;
    let mut ends = vec![
        (&clients[0], direct, address),
        (&clients[0], balanced, create(host, "balanced").await?),
    ];
    if let Some(client) = clients.get(1) {
        let (task, address) = start_idle_task((host, host), "balanced", "").await?;
        ends.push((client, task, address));
    }
    let mut paths = Vec::new();
    for (client, server, address) in ends {
        paths.push(Path::to(client.namespace.clone(), &server, (address, PORT).into()).await?);
    }
    compare("service address", paths, flows, report).await
}

/// The first host calls a container of the second. The reference is `docker run --publish` in a bridge network.
async fn measure_port(
    hosts: &[EngineHost],
    flows: usize,
    report: &mut Report,
) -> anyhow::Result<()> {
    let (outside, host) = (&hosts[0], &hosts[1]);
    let publish = |port| format!("--publish={port}:{PORT} --publish={port}:{PORT}/udp");
    let options = publish(1);
    let mut servers = vec![
        start_idle(
            host,
            LOCAL,
            "translated",
            &options.split(' ').collect::<Vec<_>>(),
        )
        .await?,
        start_idle(host, WEFT, "published", &[]).await?,
    ];
    let create = format!("service create {WEFT} published {}", publish(2));
    let created = host.weft(&create.split(' ').collect::<Vec<_>>()).await?;
    created.done()?;
    if swarm::is_supported() {
        servers.push(
            start_idle_task((outside, host), "published", &publish(3))
                .await?
                .0,
        );
    }
    let client = outside.engine_pid().context("no engine")?;
    let (client, entry) = (
        format!("/proc/{client}/ns/net"),
        host.address().parse::<IpAddr>()?,
    );
    let mut paths = Vec::new();
    for (server, port) in servers.iter().zip(1..) {
        paths.push(Path::to(client.clone().into(), server, (entry, port).into()).await?);
    }
    compare("published port", paths, flows, report).await?;
    Ok(host.client().service_remove(WEFT, "published").await?)
}

/// Compares the paths of Weft and Swarm with their reference, which is the first one.
async fn compare(
    what: &str,
    mut paths: Vec<Path>,
    flows: usize,
    report: &mut Report,
) -> anyhow::Result<()> {
    let (mut ratios, mut delays) = ([const { Vec::new() }; 2], [const { Vec::new() }; 2]);
    let count = paths.len();
    for flow in 0..flows {
        let (mut gigabits, mut trips) = ([0.0; 3], [0.0; 3]);
        for at in (0..count).map(|at| (at + flow) % count) {
            gigabits[at] = paths[at].ask("--stream").await?;
            trips[at] = paths[at].ask("--ping").await?;
        }
        for at in 1..count {
            ratios[at - 1].push(gigabits[at] / gigabits[0]);
            delays[at - 1].push(trips[at] - trips[0]);
        }
    }
    let goal = Goal::at_least(Statistic::Median, 0.95);
    report.add(compared(
        &format!("{what}: TCP ÷ reference"),
        "",
        ratios,
        goal,
    ));
    let goal = Goal::at_most(Statistic::Median, 15.0);
    report.add(compared(
        &format!("{what}: longer round trip"),
        "µs",
        delays,
        goal,
    ));
    Ok(())
}

/// Creates a service, and returns its address.
async fn create(host: &EngineHost, name: &str) -> anyhow::Result<IpAddr> {
    let service = serde_json::from_value(json!({ "name": name }))?;
    let created = host.client().service_create(WEFT, &service).await?;
    created.addresses.first().copied().context("no address")
}

/// Starts the container `webNUMBER`, a backend of the service `web`.
async fn start_backend(host: &EngineHost, number: usize, options: &[&str]) -> anyhow::Result<()> {
    let run = format!(
        "run --detach --network {WEFT} --network-alias web --name web{number} --env NUMBER={number}"
    );
    let run: Vec<&str> = run.split(' ').collect();
    let words = [&run[..], options, &[IMAGE], &SERVER].concat();
    host.docker(&words).await?.done().map(drop)
}

/// Starts a container, and returns its namespace.
async fn start_idle(
    host: &EngineHost,
    network: &str,
    name: &str,
    options: &[&str],
) -> anyhow::Result<PathBuf> {
    net::until_run_with(host, network, name, options).await?;
    net::namespace(host, name).await
}

/// Creates a service of Swarm. Returns the namespace of its task, and its address.
async fn start_idle_task(
    (manager, host): (&EngineHost, &EngineHost),
    name: &str,
    options: &str,
) -> anyhow::Result<(PathBuf, IpAddr)> {
    let address = swarm::create((manager, host), name, options, &["sleep", "3600"]).await?;
    let task = swarm::task(host, name, 1).await?;
    Ok((net::namespace(host, &task).await?, address))
}

fn compared(
    what: &str,
    unit: &'static str,
    [weft, swarm]: [Vec<f64>; 2],
    goal: Option<Goal>,
) -> Line {
    Line {
        swarm: Distribution::of(swarm),
        ..line(what, unit, Distribution::of(weft), goal)
    }
}

fn line(what: &str, unit: &'static str, weft: Option<Distribution>, goal: Option<Goal>) -> Line {
    Line {
        what: what.to_owned(),
        unit,
        weft,
        swarm: None,
        beside: None,
        goal,
    }
}
