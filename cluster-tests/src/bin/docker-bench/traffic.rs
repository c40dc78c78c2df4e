//! Throughput and round-trip time between containers on two hosts, compared with a manually configured VXLAN. Short
//! measurements alternate, because other load on the machine affects all of them.

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket},
    path::PathBuf,
    time::Duration,
};

use anyhow::{Context, ensure};
use cluster_tests::cluster::EngineHost;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Child,
    time::{Instant, timeout},
};

use crate::{
    manual_vxlan,
    net::{self, SWARM, WEFT},
    report::{Distribution, Goal, Line, Report, Statistic},
};

pub(crate) const PORT: u16 = 7077;
/// Duration of a throughput measurement.
const STREAM: Duration = Duration::from_millis(250);
/// Number of bytes per write.
const CHUNK: usize = 128 * 1024;
/// Number of round trips per measurement, and of those before it that are not counted.
const TRIPS: usize = 400;
const WARM: usize = 50;
/// Time limit of one measurement.
const LIMIT: Duration = Duration::from_secs(20);
/// Required throughput and round-trip time, relative to the manually configured VXLAN.
const THROUGHPUT_MIN: f64 = 0.97;
const ROUND_TRIP_MAX: f64 = 1.05;

/// A connection between two containers; the first one sends.
pub(crate) struct Path {
    from: PathBuf,
    to: SocketAddr,
    _answers: Child,
    gigabits: Vec<f64>,
    trips: Vec<f64>,
}

pub(crate) async fn measure(
    hosts: &[EngineHost],
    flows: usize,
    report: &mut Report,
) -> anyhow::Result<()> {
    let ends = manual_vxlan::create(hosts).await?;
    let manual = (ends[0].namespace(), ends[1].namespace(), ends[1].address());
    let mut paths = [
        Path::open(manual).await?,
        Path::open(between(hosts, WEFT).await?).await?,
        Path::open(between(hosts, SWARM).await?).await?,
    ];
    for flow in 0..flows {
        for at in 0..paths.len() {
            // The order changes, so that no system always runs after the same other one.
            let path = &mut paths[(at + flow) % 3];
            let gigabits = path.ask("--stream").await?;
            path.gigabits.push(gigabits);
            let trip = path.ask("--ping").await?;
            path.trips.push(trip);
        }
    }
    for network in [WEFT, SWARM] {
        for host in &hosts[..2] {
            net::remove(host, &named(network)).await?;
        }
    }
    manual_vxlan::remove(hosts).await?;
    let [manual_vxlan, weft, swarm] = &paths;
    add(
        report,
        "TCP between containers",
        "Gbit/s",
        [&manual_vxlan.gigabits, &weft.gigabits, &swarm.gigabits],
        Goal::at_least(Statistic::Median, THROUGHPUT_MIN),
    );
    add(
        report,
        "round trip between containers",
        "µs",
        [&manual_vxlan.trips, &weft.trips, &swarm.trips],
        Goal::at_most(Statistic::Median, ROUND_TRIP_MAX),
    );
    Ok(())
}

/// Adds the results, and their ratio to the adjacent measurement of the manually configured VXLAN.
fn add(
    report: &mut Report,
    what: &str,
    unit: &'static str,
    [manual_vxlan, weft, swarm]: [&Vec<f64>; 3],
    goal: Option<Goal>,
) {
    report.add(Line {
        what: what.to_owned(),
        unit,
        weft: Distribution::of(weft.clone()),
        swarm: Distribution::of(swarm.clone()),
        beside: Distribution::of(manual_vxlan.clone()),
        goal: None,
    });
    let share = |of: &[f64]| {
        let pairs = of.iter().zip(manual_vxlan);
        Distribution::of(
            pairs
                .map(|(one, manual_vxlan)| one / manual_vxlan)
                .collect(),
        )
    };
    report.add(Line {
        what: format!("{what} ÷ manual VXLAN"),
        unit: "",
        weft: share(weft),
        swarm: share(swarm),
        beside: None,
        goal,
    });
}

fn named(network: &str) -> String {
    format!("flow-{network}")
}

/// Starts a container on each of two hosts. Returns the namespaces of both, and the address of the second.
async fn between(
    hosts: &[EngineHost],
    network: &str,
) -> anyhow::Result<(PathBuf, PathBuf, Ipv4Addr)> {
    let name = named(network);
    for host in &hosts[..2] {
        net::until_run(host, network, &name).await?;
    }
    let address = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
    let address = net::inspect_field(&hosts[1], &name, address).await?;
    let from = net::namespace(&hosts[0], &name).await?;
    let to = net::namespace(&hosts[1], &name).await?;
    Ok((from, to, address.parse()?))
}

impl Path {
    async fn open((from, to, address): (PathBuf, PathBuf, Ipv4Addr)) -> anyhow::Result<Self> {
        Self::to(from, &to, (address, PORT).into()).await
    }

    /// Starts the responder in a namespace, which `to` leads to.
    pub(crate) async fn to(
        from: PathBuf,
        responder: &std::path::Path,
        to: SocketAddr,
    ) -> anyhow::Result<Self> {
        let mut answers = net::own_command(responder, &["--answer"])?.spawn()?;
        let stdout = answers.stdout.take().context("no standard output")?;
        let ready = BufReader::new(stdout).lines().next_line().await?;
        ensure!(ready.is_some(), "the responder did not start");
        let mut path = Self {
            from,
            to,
            _answers: answers,
            gigabits: Vec::new(),
            trips: Vec::new(),
        };
        // The first packets establish the path. A flow that begins before the rules of Swarm's mesh is never translated.
        if path.ask("--ping").await.is_err() {
            path.ask("--ping").await?;
        }
        Ok(path)
    }

    pub(crate) async fn ask(&mut self, what: &str) -> anyhow::Result<f64> {
        let mut command = net::own_command(&self.from, &[what, &self.to.to_string()])?;
        let output = timeout(LIMIT, command.output()).await;
        let output = output.with_context(|| format!("{what}: timeout"))??;
        ensure!(output.status.success(), "{what}: {}", output.status);
        let printed = String::from_utf8(output.stdout)?;
        printed
            .trim()
            .parse()
            .with_context(|| format!("{what} printed {printed:?}"))
    }
}

/// Counts the bytes received over TCP, and returns UDP packets to their sender.
pub(crate) fn answer() -> anyhow::Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))?;
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT))?;
    println!("ready");
    std::thread::spawn(move || {
        let mut buffer = [0; 2048];
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            // The sender measures the loss.
            let _ = socket.send_to(&buffer[..length], from);
        }
    });
    for stream in listener.incoming() {
        let mut stream = stream?;
        let mut buffer = vec![0; CHUNK];
        let mut count = 0_u64;
        while let Ok(length) = stream.read(&mut buffer) {
            if length == 0 {
                break;
            }
            count += length as u64;
        }
        stream.write_all(&count.to_be_bytes())?;
    }
    Ok(())
}

/// Sends for [`STREAM`] and prints the received gigabits per second.
pub(crate) fn stream(to: SocketAddr) -> anyhow::Result<()> {
    let mut stream = TcpStream::connect_timeout(&to, LIMIT)?;
    let chunk = vec![0; CHUNK];
    let begun = Instant::now();
    while begun.elapsed() < STREAM {
        stream.write_all(&chunk)?;
    }
    stream.shutdown(Shutdown::Write)?;
    let mut count = [0; 8];
    stream.read_exact(&mut count)?;
    let seconds = begun.elapsed().as_secs_f64();
    println!("{}", u64::from_be_bytes(count) as f64 * 8.0 / seconds / 1e9);
    Ok(())
}

/// Sends packets one after the other and prints the median round-trip time in microseconds.
pub(crate) fn ping(to: SocketAddr) -> anyhow::Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect(to)?;
    socket.set_read_timeout(Some(Duration::from_millis(200)))?;
    let mut times = Vec::new();
    let mut buffer = [0; 64];
    let begun = Instant::now();
    while times.len() < TRIPS + WARM {
        ensure!(begun.elapsed() < LIMIT, "no responses");
        let sent = Instant::now();
        socket.send(&[0; 64])?;
        if socket.recv(&mut buffer).is_ok() {
            times.push(sent.elapsed().as_secs_f64() * 1e6);
        }
    }
    let spread = Distribution::of(times.split_off(WARM)).context("no responses")?;
    println!("{}", spread.median);
    Ok(())
}
