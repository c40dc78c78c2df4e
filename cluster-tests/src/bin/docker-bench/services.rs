//! Services: how soon requests follow their backends, the cost of their addresses and ports, and of many services. Swarm is not
//! measured, because its services need IPVS.

use std::{
    io::{self, Read, Write},
    net::{IpAddr, SocketAddr, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::Context;
use cluster_tests::cluster::{EngineHost, IMAGE, Observation, open_in, until};
use nix::{time::clock_getcpuclockid, unistd::Pid};
use serde_json::json;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};
use weft::api::http::services::UpdateEndpoint;

use crate::{
    Args, memory,
    net::{self, LOCAL, WEFT},
    report::{Distribution, Goal, Line, Report, Statistic},
    traffic::{self, Path},
};

/// The container on the second host that sends the requests.
const CLIENT: &str = "client";
/// Time in which a change must reach all hosts.
const SETTLED: Duration = Duration::from_secs(1);
/// Minimum number of requests during the replacement of backends.
const REQUESTS_MIN: usize = 10_000;
/// Number of changes of a backend among many services.
const CHANGES: u32 = 40;

/// HTTP requests from the client, one after the other.
struct Requests {
    is_ended: Arc<AtomicBool>,
    count: Arc<AtomicUsize>,
    task: JoinSet<anyhow::Result<Vec<Response>>>,
}

/// The start of a request, and the name of the backend that has answered.
type Response = (Instant, Option<String>);

pub(crate) async fn measure(
    hosts: &[EngineHost],
    args: &Args,
    report: &mut Report,
) -> anyhow::Result<()> {
    net::until_run(&hosts[1], WEFT, CLIENT).await?;
    let web = (create(&hosts[0], json!({"name": "web"})).await?, 80).into();
    start_backend(&hosts[2], "stable", &[]).await?;
    measure_changes(hosts, web, args.rounds, report).await?;
    net::remove(&hosts[2], "stable").await?;
    measure_replacement(hosts, web, report).await?;
    measure_traffic(hosts, args.flows, report).await?;
    measure_many(hosts, args.services, report).await
}

async fn measure_changes(
    hosts: &[EngineHost],
    web: SocketAddr,
    rounds: usize,
    report: &mut Report,
) -> anyhow::Result<()> {
    let (mut added, mut removed) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        let requests = Requests::start(&hosts[1], web, Duration::from_millis(20)).await?;
        let started = Instant::now();
        start_backend(&hosts[0], "new", &[]).await?;
        sleep(SETTLED).await;
        let ended = Instant::now();
        net::remove(&hosts[0], "new").await?;
        sleep(SETTLED).await;
        let all = requests.end().await?;
        let first = all.iter().find(|it| it.1.as_deref() == Some("new"));
        let last = all.iter().rfind(|it| it.1.as_deref() != Some("stable"));
        let (first, last) = first.zip(last).context("no request reached the backend")?;
        added.push(first.0 - started);
        removed.push(last.0 - ended);
    }
    for (what, times, limit) in [
        (
            "`docker run`: the backend answers another host",
            added,
            300.0,
        ),
        ("`docker rm -f`: it gets no more requests", removed, 100.0),
    ] {
        let goal = Goal::at_most(Statistic::Median, limit);
        report.add(line(what, "ms", Distribution::of_times(&times), goal));
    }
    Ok(())
}

/// Drains and replaces one backend on each host in turn.
async fn measure_replacement(
    hosts: &[EngineHost],
    web: SocketAddr,
    report: &mut Report,
) -> anyhow::Result<()> {
    let start = async |host, count| {
        let check = [
            "--health-interval=200ms",
            "--health-cmd=wget -qO- 127.0.0.1",
        ];
        start_backend(host, "replaced", &check).await?;
        until("the backend is healthy", async || {
            let backends = hosts[1].client().service(WEFT, "web").await?.backends;
            let ready = backends.iter().filter(|it| it.healthy && !it.draining);
            Ok(Observation::when(ready.count() == count, || {
                format!("{backends:?}")
            }))
        })
        .await
    };
    for (host, count) in hosts.iter().zip(1..) {
        start(host, count).await?;
    }
    let requests = Requests::start(&hosts[1], web, SETTLED).await?;
    while requests.count.load(Relaxed) < REQUESTS_MIN {
        for host in hosts {
            let drain = ["endpoint", "drain", "replaced", "--wait"];
            host.weft(&drain).await?.done()?;
            net::remove(host, "replaced").await?;
            start(host, hosts.len()).await?;
        }
    }
    let all = requests.end().await?;
    let lost = all.iter().filter(|it| it.1.is_none()).count();
    let what = format!("lost of {} requests while backends are replaced", all.len());
    let goal = Goal::at_most(Statistic::Every, 0.0);
    report.add(line(&what, "", Distribution::single(lost as f64), goal));
    for host in hosts {
        net::remove(host, "replaced").await?;
    }
    Ok(())
}

/// The references are a container that is not a backend, and `docker run --publish` in a bridge network.
async fn measure_traffic(
    hosts: &[EngineHost],
    flows: usize,
    report: &mut Report,
) -> anyhow::Result<()> {
    let (outside, host, port) = (&hosts[0], &hosts[1], traffic::PORT);
    let entry: IpAddr = host.address().parse()?;
    let start = async |host, network, name, options: &[&str]| {
        net::until_run_with(host, network, name, options).await?;
        net::namespace(host, name).await
    };
    let client = net::namespace(host, CLIENT).await?;
    let direct = start(outside, WEFT, "direct", &[]).await?;
    let address = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
    let address: IpAddr = net::inspect_field(outside, "direct", address)
        .await?
        .parse()?;
    let balanced = start(outside, WEFT, "balanced", &[]).await?;
    let service = create(host, json!({"name": "balanced"})).await?;
    let paths = [
        Path::to(client.clone(), &balanced, (service, port).into()).await?,
        Path::to(client, &direct, (address, port).into()).await?,
    ];
    compare("service address", paths, flows, report).await?;

    let client = format!(
        "/proc/{}/ns/net",
        outside.engine_pid().context("no engine")?
    );
    let published = start(host, WEFT, "published", &[]).await?;
    let create =
        format!("service create {WEFT} published --publish 1:{port} --publish 1:{port}/udp");
    host.weft(&create.split(' ').collect::<Vec<_>>())
        .await?
        .done()?;
    let (tcp, udp) = (format!("-p2:{port}"), format!("-p2:{port}/udp"));
    let translated = start(host, LOCAL, "translated", &[&tcp, &udp]).await?;
    let paths = [
        Path::to(client.clone().into(), &published, (entry, 1).into()).await?,
        Path::to(client.into(), &translated, (entry, 2).into()).await?,
    ];
    compare("published port", paths, flows, report).await?;
    Ok(host.client().service_remove(WEFT, "published").await?)
}

/// Compares a path with its reference, which is the second one.
async fn compare(
    what: &str,
    mut paths: [Path; 2],
    flows: usize,
    report: &mut Report,
) -> anyhow::Result<()> {
    let (mut ratios, mut delays) = (Vec::new(), Vec::new());
    for flow in 0..flows {
        let (mut gigabits, mut trips) = ([0.0; 2], [0.0; 2]);
        for at in [flow % 2, 1 - flow % 2] {
            gigabits[at] = paths[at].ask("--stream").await?;
            trips[at] = paths[at].ask("--ping").await?;
        }
        ratios.push(gigabits[0] / gigabits[1]);
        delays.push(trips[0] - trips[1]);
    }
    let (ratios, delays) = (Distribution::of(ratios), Distribution::of(delays));
    let goal = Goal::at_least(Statistic::Median, 0.95);
    report.add(line(&format!("{what}: TCP ÷ reference"), "", ratios, goal));
    let goal = Goal::at_most(Statistic::Median, 15.0);
    report.add(line(
        &format!("{what}: longer round trip"),
        "µs",
        delays,
        goal,
    ));
    Ok(())
}

/// Measures the daemon of the second host, while a backend of the first one is drained and returns.
async fn measure_many(
    hosts: &[EngineHost],
    count: usize,
    report: &mut Report,
) -> anyhow::Result<()> {
    let pid = hosts[1].weft_pid().context("no daemon")?;
    let clock = clock_getcpuclockid(Pid::from_raw(pid.try_into()?))?;
    let used = || clock.now().map(Duration::from);
    let per_change = async || {
        let (before, begun) = (used()?, Instant::now());
        for number in 0..CHANGES {
            let update = UpdateEndpoint {
                draining: Some(number % 2 == 0),
                ..UpdateEndpoint::default()
            };
            (hosts[0].client().endpoint_update(WEFT, "balanced", &update)).await?;
            sleep(SETTLED / 20).await;
        }
        let after = used()?;
        sleep(begun.elapsed()).await;
        let above_idle = (after - before).saturating_sub(used()? - after);
        anyhow::Ok(Distribution::of_times(&[above_idle / CHANGES]))
    };
    let (few, before) = (per_change().await?, memory::kilobytes(pid, "RssAnon")?);
    for number in 0..count {
        create(&hosts[0], json!({"name": format!("s{number}")})).await?;
    }
    let each = (memory::kilobytes(pid, "RssAnon")? - before) / count as f64;
    let goal = Goal::at_most(Statistic::Every, 8.0);
    report.add(line(
        "memory for a service without backends",
        "kB",
        Distribution::single(each),
        goal,
    ));
    let what = format!("processor time for a changed backend among {count} services");
    let goal = Goal::at_most(Statistic::Every, 1.0);
    report.add(Line {
        beside: few,
        ..line(&what, "ms", per_change().await?, goal)
    });
    Ok(())
}

/// Creates a service, and returns its address.
async fn create(host: &EngineHost, service: serde_json::Value) -> anyhow::Result<IpAddr> {
    let service = serde_json::from_value(service)?;
    let created = host.client().service_create(WEFT, &service).await?;
    created.addresses.first().copied().context("no address")
}

/// Starts a backend of the service `web` that responds with its name.
async fn start_backend(host: &EngineHost, name: &str, options: &[&str]) -> anyhow::Result<()> {
    let run = [
        "run",
        "--detach",
        "--network",
        WEFT,
        "--network-alias=web",
        "--name",
        name,
    ];
    let server = format!("echo {name} >/www/index.html; exec httpd -f -h /www");
    let command = ["--stop-signal", "KILL", IMAGE, "sh", "-c", &server];
    let words = [&run[..], options, &command].concat();
    host.docker(&words).await?.done().map(drop)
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

impl Requests {
    async fn start(host: &EngineHost, to: SocketAddr, limit: Duration) -> anyhow::Result<Self> {
        let mut requests = Self {
            is_ended: Arc::default(),
            count: Arc::default(),
            task: JoinSet::new(),
        };
        let (is_ended, count) = (requests.is_ended.clone(), requests.count.clone());
        let send = move || {
            let mut responses = Vec::new();
            while !is_ended.load(Relaxed) {
                responses.push((Instant::now(), page(to, limit).ok()));
                count.fetch_add(1, Relaxed);
            }
            Ok(responses)
        };
        let namespace = net::namespace(host, CLIENT).await?;
        requests.task.spawn_blocking(|| open_in(namespace, send));
        Ok(requests)
    }

    async fn end(mut self) -> anyhow::Result<Vec<Response>> {
        self.is_ended.store(true, Relaxed);
        self.task.join_next().await.context("no requests")??
    }
}

impl Drop for Requests {
    fn drop(&mut self) {
        self.is_ended.store(true, Relaxed);
    }
}

fn page(to: SocketAddr, limit: Duration) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&to, limit)?;
    stream.set_read_timeout(Some(limit))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (_, body) = response
        .split_once("\r\n\r\n")
        .ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok(body.trim().to_owned())
}
