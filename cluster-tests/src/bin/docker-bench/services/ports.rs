//! A published port and a service address, beside those of release 0.3.0. The backend is on another node than the port.

use std::{
    fs,
    io::{Read, Write},
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    time::Duration,
};

use anyhow::Context;
use cluster_tests::cluster::{Cluster, Namespace, Release, Underlay, open_in};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::Value;
use tokio::time::Instant;

use super::line;
use crate::{
    report::{Distribution, Goal, Line, Report, Statistic},
    traffic::{PORT, Path},
};

/// The ports of the responder that repeats its input, of the one that closes each connection, and of idle connections.
const ECHO_PORT: u16 = PORT + 1;
const CLOSING_PORT: u16 = PORT + 2;
const IDLE_PORT: u16 = PORT + 3;
/// Duration of one measurement.
const MEASURED_FOR: Duration = Duration::from_millis(200);
const IDLE_CONNECTIONS: usize = 8_000;

/// Two nodes of one program, and a client outside.
struct PortLab {
    cluster: Cluster,
    backend: Namespace,
    _client: Namespace,
    /// To the published port, and to the service address.
    paths: [Path; 2],
}

pub(crate) async fn measure(
    program: &str,
    flows: usize,
    report: &mut Report,
) -> anyhow::Result<()> {
    let mut labs = [
        PortLab::start(program).await?,
        PortLab::start(&Release("0.3.0").program()?).await?,
    ];
    let at_least = |limit| Goal::at_least(Statistic::Median, limit);
    for (path, what, option, unit, goal) in [
        (
            0,
            "published port: TCP",
            "--stream",
            "Gbit/s",
            at_least(1.0),
        ),
        (
            0,
            "published port: request",
            "--request",
            "µs",
            Goal::at_most(Statistic::Median, 30.0),
        ),
        (
            0,
            "published port: new connections",
            "--connect",
            "1/s",
            at_least(0.8),
        ),
        (1, "service address: TCP", "--stream", "Gbit/s", None),
        (1, "service address: request", "--request", "µs", None),
        (
            1,
            "service address: new connections",
            "--connect",
            "1/s",
            None,
        ),
    ] {
        let mut values = [Vec::new(), Vec::new()];
        for flow in 0..flows {
            for at in [flow % 2, (flow + 1) % 2] {
                values[at].push(labs[at].paths[path].ask(option).await?);
            }
        }
        let [current, previous] = values;
        let pairs = current.iter().zip(&previous);
        let compared = if option == "--request" {
            line(
                &format!("{what} − release 0.3.0"),
                unit,
                Distribution::of(pairs.map(|(now, before)| now - before).collect()),
                goal,
            )
        } else {
            line(
                &format!("{what} ÷ release 0.3.0"),
                "",
                Distribution::of(pairs.map(|(now, before)| now / before).collect()),
                goal,
            )
        };
        report.add(Line {
            beside: Distribution::of(previous),
            ..line(what, unit, Distribution::of(current), None)
        });
        report.add(compared);
    }
    let memory = Distribution::single(labs[0].memory_of_a_connection().await?);
    report.add(line(
        "memory of weft-ports for an idle connection",
        "kB",
        memory,
        Goal::at_most(Statistic::Every, 2.0),
    ));
    for lab in labs {
        lab.cluster.end().await?;
    }
    Ok(())
}

impl PortLab {
    async fn start(program: &str) -> anyhow::Result<Self> {
        let cluster = Cluster::start_on(program, Underlay::create(3)?, 2).await?;
        cluster.create_network(0, "app").await?;
        let sandboxes = [Namespace::create()?, Namespace::create()?];
        for (at, name) in ["client", "web"].into_iter().enumerate() {
            let join = format!(
                "endpoint create app {name} --join --netns {}",
                sandboxes[at].path().display()
            );
            cluster[at].run_line(&join).await?.done()?;
        }
        let [client, backend] = sandboxes;
        let ports: String = (PORT..=IDLE_PORT)
            .map(|port| format!(" -p {port}"))
            .collect();
        let create = format!("--json service create app web{ports}");
        let service: Value = cluster[0].run_line(&create).await?.json()?;
        let address: IpAddr = serde_json::from_value(service["addresses"][0].clone())?;
        let underlay = cluster.underlay()?;
        let published =
            Path::without_responder(underlay.host(2).path(), (underlay.address(0), PORT).into());
        let balanced = Path::to(client.path(), &backend.path(), (address, PORT).into()).await?;
        Ok(Self {
            paths: [published, balanced],
            cluster,
            backend,
            _client: client,
        })
    }

    /// Returns kilobytes.
    async fn memory_of_a_connection(&self) -> anyhow::Result<f64> {
        let (_, limit) = getrlimit(Resource::RLIMIT_NOFILE)?;
        setrlimit(Resource::RLIMIT_NOFILE, limit, limit)?;
        let socket = self.cluster[0].namespaces().with_file_name("ports-1.sock");
        let pid = tokio::net::UnixStream::connect(socket)
            .await?
            .peer_cred()?
            .pid()
            .context("no process id")?;
        let memory = || {
            let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
            let line = status
                .lines()
                .find_map(|line| line.strip_prefix("RssAnon:"));
            anyhow::Ok(
                line.context("no RssAnon")?
                    .trim_end_matches("kB")
                    .trim()
                    .parse::<f64>()?,
            )
        };
        let listener = open_in(self.backend.path(), || {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, IDLE_PORT))
        })?;
        let underlay = self.cluster.underlay()?;
        let entry = (underlay.address(0), IDLE_PORT);
        let before = memory()?;
        let _open = open_in(underlay.host(2).path(), move || {
            let pair = |_| Ok((TcpStream::connect(entry)?, listener.accept()?));
            (0..IDLE_CONNECTIONS)
                .map(pair)
                .collect::<std::io::Result<Vec<_>>>()
        })?;
        Ok((memory()? - before) / IDLE_CONNECTIONS as f64)
    }
}

/// Starts the responders for [`request`] and [`connect`].
pub(crate) fn answer() -> anyhow::Result<()> {
    let echo = TcpListener::bind((Ipv4Addr::UNSPECIFIED, ECHO_PORT))?;
    let closing = TcpListener::bind((Ipv4Addr::UNSPECIFIED, CLOSING_PORT))?;
    std::thread::spawn(move || {
        for mut stream in echo.incoming().flatten() {
            let mut buffer = [0; 64];
            while stream.read_exact(&mut buffer).is_ok() && stream.write_all(&buffer).is_ok() {}
        }
    });
    std::thread::spawn(move || {
        for mut stream in closing.incoming().flatten() {
            // The client reports a failure.
            let _ = stream.write_all(b"1");
        }
    });
    Ok(())
}

/// Sends requests over one connection, and prints their median time in microseconds.
pub(crate) fn request(to: SocketAddr) -> anyhow::Result<()> {
    let mut stream = TcpStream::connect((to.ip(), ECHO_PORT))?;
    stream.set_nodelay(true)?;
    let mut times = Vec::new();
    let begun = Instant::now();
    while begun.elapsed() < MEASURED_FOR {
        let sent = Instant::now();
        stream.write_all(&[0; 64])?;
        stream.read_exact(&mut [0; 64])?;
        times.push(sent.elapsed().as_secs_f64() * 1e6);
    }
    println!(
        "{}",
        Distribution::of(times).context("no responses")?.median
    );
    Ok(())
}

/// Opens one connection after the other, reads each to its end, and prints their number per second.
pub(crate) fn connect(to: SocketAddr) -> anyhow::Result<()> {
    let mut count = 0;
    let begun = Instant::now();
    while begun.elapsed() < MEASURED_FOR {
        count += TcpStream::connect((to.ip(), CLOSING_PORT))?.read_to_end(&mut Vec::new())?;
    }
    println!("{}", count as f64 / begun.elapsed().as_secs_f64());
    Ok(())
}
