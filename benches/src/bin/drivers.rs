//! The effect of a plugin that does not respond on other drivers, and the event rate of built-in drivers and plugins.
//!
//! Endpoints join through the API of a real daemon in small batches. The batches alternate: one runs while a plugin of
//! another network does not respond, the next one without that. The result is the median of the ratios of these pairs, so
//! other load on the machine has little effect. The drivers receive the events in the batches of the event feed: 256 at
//! once.
#![expect(clippy::print_stdout, reason = "it is a command line tool")]

use std::{
    io::{BufRead, BufReader, Read, Write},
    os::unix::net::{UnixListener, UnixStream},
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::Duration,
};

use anyhow::{Context, ensure};
use benches::cluster::{Cluster, build};
use clap::Parser;
use serde::Serialize;
use tokio::time::Instant;
use tracing_mutex::stdsync::{Condvar, Mutex};
use weft::{
    api::{
        client::Client,
        http::types::{CreateEndpoint, CreateNetwork, Setup},
    },
    core::model::{Key, Mac, Name, NetworkId, NodeId, PeerRecord, TableName, Value, Vtep},
    core::{overlay::Underlay, wire::codec},
    dataplane::Memory,
    driver::{Driver, EventBatch, Overlay, Position, Remote, TableEvent},
    plugin::{Client as PluginClient, PluginAddress},
};

/// Number of events in a batch, as in the event feed.
const BATCH: usize = 256;
/// Number of joins in a batch: small, so that both batches of a pair have the same load on the machine.
const BATCH_JOINS: u32 = 10;
/// Limit of the ratio of join times with and without the blocked plugin.
const RATIO_MAX: f64 = 1.25;

/// Measures the performance of drivers
#[derive(Debug, Parser)]
struct Args {
    /// The program [default: build it in release mode]
    #[arg(long, value_name = "PATH")]
    weft: Option<PathBuf>,
    /// Number of endpoints that join with, and without, a blocked plugin
    #[arg(long, default_value_t = 1_000)]
    joins: u32,
    /// Number of events for each driver
    #[arg(long, default_value_t = 100_000)]
    events: usize,
    /// Number of built-in drivers that receive the events
    #[arg(long, default_value_t = 16)]
    drivers: usize,
    /// Print one line of JSON
    #[arg(long)]
    json: bool,
    /// Exit 1 if a blocked plugin delays other joins by more than the limit
    #[arg(long)]
    check: bool,
}

#[derive(Clone, Copy, Debug, Serialize)]
struct Report {
    joins: u32,
    join_alone_ms: f64,
    join_beside_a_hanging_plugin_ms: f64,
    ratio: f64,
    events_in_process_per_s: f64,
    events_to_a_plugin_per_s: f64,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let program = match &args.weft {
        Some(program) => program.clone(),
        None => build()?,
    };
    let joins = measure_joins(&program, args.joins).await?;
    let events: Vec<TableEvent> = (0..args.events).map(event).collect();
    let report = Report {
        joins: args.joins,
        join_alone_ms: joins.alone * 1e3,
        join_beside_a_hanging_plugin_ms: joins.beside * 1e3,
        ratio: joins.ratio,
        events_in_process_per_s: in_process(&events, args.drivers).await?,
        events_to_a_plugin_per_s: through_plugin(&events).await?,
    };
    if args.json {
        println!("{}", serde_json::to_string(&report)?);
    } else {
        println!(
            "{} joins, median: {:.2} ms, with a blocked plugin {:.2} ms, ratio {:.3}",
            report.joins,
            report.join_alone_ms,
            report.join_beside_a_hanging_plugin_ms,
            report.ratio
        );
        println!(
            "{} events to {} built-in drivers: {:.0} events/s",
            args.events, args.drivers, report.events_in_process_per_s
        );
        println!(
            "{} events to a plugin, {BATCH} per call: {:.0} events/s",
            args.events, report.events_to_a_plugin_per_s
        );
    }
    ensure!(
        !args.check || report.ratio <= RATIO_MAX,
        "a blocked plugin delays other joins by the factor {:.3}, more than {RATIO_MAX}",
        report.ratio
    );
    Ok(())
}

/// Join times in seconds: the medians of the batches, and the median of the ratios of the pairs.
struct Joins {
    alone: f64,
    beside: f64,
    ratio: f64,
}

/// Measures joins with and without a blocked plugin.
async fn measure_joins(program: &Path, joins: u32) -> anyhow::Result<Joins> {
    let cluster = Cluster::start(program, 1, "lan").await?;
    let gate = Arc::new(Gate::default());
    serve(&cluster.plugin_dir(0).join("stuck.sock"), gate.clone())?;
    let client = &cluster.members[0].client;
    let stuck = CreateNetwork {
        driver: Name::new("stuck")?,
        ..CreateNetwork::overlay(Name::new("stuck")?)
    };
    for requested in [CreateNetwork::overlay(Name::new("app")?), stuck] {
        client.network_create(&requested).await?;
        until_ready(client, requested.name.as_str()).await?;
    }
    client.endpoint_create("stuck", &endpoint("never")?).await?;
    let (mut alone, mut beside, mut ratios) = (Vec::new(), Vec::new(), Vec::new());
    for pair in 0..joins.div_ceil(BATCH_JOINS) {
        // The order of each pair alternates.
        let pair = match pair % 2 {
            0 => {
                let alone = batch(client).await?;
                (alone, batch_with_stalled_plugin(client, &gate).await?)
            }
            _ => {
                let beside = batch_with_stalled_plugin(client, &gate).await?;
                (batch(client).await?, beside)
            }
        };
        alone.push(pair.0);
        beside.push(pair.1);
        ratios.push(pair.1 / pair.0);
    }
    cluster.end().await?;
    Ok(Joins {
        alone: median(alone),
        beside: median(beside),
        ratio: median(ratios),
    })
}

/// As [`batch`], while another join waits for a plugin that does not respond.
async fn batch_with_stalled_plugin(client: &Client, gate: &Arc<Gate>) -> anyhow::Result<f64> {
    gate.shut(true);
    let waiting = gate.clone();
    let measured = async {
        // Wait until the plugin has received the call.
        tokio::task::spawn_blocking(move || waiting.until_waited_for()).await?;
        let measured = batch(client).await;
        gate.shut(false);
        measured
    };
    let (stuck, measured) = tokio::join!(client.endpoint_join("stuck", "never"), measured);
    ensure!(
        stuck.is_err(),
        "the join succeeded although the plugin was blocked"
    );
    measured
}

/// Joins a few endpoints. Returns the median time of a join in seconds.
async fn batch(client: &Client) -> anyhow::Result<f64> {
    let mut took = Vec::new();
    for number in 0..BATCH_JOINS {
        took.push(join(client, number).await?.as_secs_f64());
    }
    Ok(median(took))
}

/// Returns the median, which ignores single outliers.
fn median(mut all: Vec<f64>) -> f64 {
    all.sort_unstable_by(f64::total_cmp);
    all.get(all.len() / 2).copied().unwrap_or(f64::NAN)
}

async fn join(client: &Client, number: u32) -> anyhow::Result<Duration> {
    let requested = endpoint(&format!("e{number}"))?;
    let began = Instant::now();
    client.endpoint_create("app", &requested).await?;
    client.endpoint_join("app", requested.name.as_str()).await?;
    let took = began.elapsed();
    // Restore the initial state for the next join.
    client
        .endpoint_remove("app", requested.name.as_str())
        .await?;
    Ok(took)
}

async fn until_ready(client: &Client, network: &str) -> anyhow::Result<()> {
    let detail = client
        .network_until_synced(network, Duration::from_secs(20))
        .await?;
    ensure!(
        detail.setup == Setup::Ready,
        "{network} is {:?}",
        detail.setup
    );
    Ok(())
}

fn endpoint(name: &str) -> anyhow::Result<CreateEndpoint> {
    Ok(CreateEndpoint::new(Name::new(name)?))
}

/// Sends all events to each of the built-in overlay drivers. Returns the total number of events per second.
async fn in_process(events: &[TableEvent], count: usize) -> anyhow::Result<f64> {
    let vtep = Vtep("192.0.2.1".parse()?);
    let drivers: Vec<Overlay> = (0..count)
        .map(|_| Overlay::new(Underlay::assumed(vtep), Arc::new(Memory::default())))
        .collect();
    let network = weft::core::model::NetworkRecord {
        id: NetworkId(1),
        name: Name::new("app")?,
        driver: Name::new("overlay")?,
        options: Default::default(),
        subnets: vec![weft::core::model::Subnet {
            prefix: weft::core::model::Prefix("10.0.0.0/8".parse()?),
            gateway: "10.0.0.1".parse()?,
            vni: weft::core::model::Vni::new(4096),
        }],
    };
    for driver in &drivers {
        driver.create_network(&network).await?;
    }
    let began = Instant::now();
    for batch in batches(events) {
        for driver in &drivers {
            driver.event_batch(batch).await?;
        }
    }
    Ok((events.len() * count) as f64 / began.elapsed().as_secs_f64())
}

/// Sends all events to a plugin that accepts them immediately. Returns the number of events per second.
async fn through_plugin(events: &[TableEvent]) -> anyhow::Result<f64> {
    let place = tempfile::tempdir()?;
    let socket = place.path().join("quick.sock");
    serve(&socket, Arc::default())?;
    let client = PluginClient::new(PluginAddress::Unix(socket), Duration::from_secs(30));
    let driver = Remote::connect(&Name::new("quick")?, client, true).await?;
    let began = Instant::now();
    for batch in batches(events) {
        let taken = driver.event_batch(batch).await?;
        ensure!(
            taken.through == batch.last(),
            "the plugin accepted events only up to {}",
            taken.through
        );
    }
    Ok(events.len() as f64 / began.elapsed().as_secs_f64())
}

fn batches(events: &[TableEvent]) -> impl Iterator<Item = EventBatch<'_>> {
    events
        .chunks(BATCH)
        .enumerate()
        .map(|(number, events)| EventBatch {
            network: NetworkId(1),
            after: Position {
                stream: 1,
                revision: (number * BATCH) as u64,
            },
            events,
        })
}

/// Creates the table event for an endpoint of another node, in the format of the overlay driver.
fn event(number: usize) -> TableEvent {
    let [_, high, middle, low] = u32::try_from(number + 2).unwrap_or(u32::MAX).to_be_bytes();
    let peer = PeerRecord {
        address: weft::core::model::Prefix(
            format!("10.{high}.{middle}.{low}/8")
                .parse()
                .expect("a valid address"),
        ),
        mac: Mac([2, 0, 0, high, middle, low]),
        vtep: Vtep([192, 0, 2, 2].into()),
        others: Vec::new(),
    };
    TableEvent {
        network: NetworkId(1),
        table: TableName::new("overlay_peers").expect("a valid table name"),
        key: Key::new((number as u128).to_be_bytes()).expect("a valid key"),
        previous: None,
        value: Some(Value::new(codec::encode(&peer)).expect("a peer record is within the limits")),
        owner: NodeId(2),
    }
}

/// Blocks the joins of a plugin while it is closed; after that they fail.
#[derive(Default)]
struct Gate {
    /// Whether it is closed, and the number of waiting joins.
    state: Mutex<(bool, usize)>,
    changed: Condvar,
}

impl Gate {
    fn shut(&self, is_shut: bool) {
        self.state.lock().expect("no thread panics with the lock").0 = is_shut;
        self.changed.notify_all();
    }

    fn pass(&self) {
        let mut state = self.state.lock().expect("no thread panics with the lock");
        state.1 += 1;
        self.changed.notify_all();
        while state.0 {
            state = self
                .changed
                .wait(state)
                .expect("no thread panics with the lock");
        }
        state.1 -= 1;
    }

    fn until_waited_for(&self) {
        let mut state = self.state.lock().expect("no thread panics with the lock");
        while state.1 == 0 {
            state = self
                .changed
                .wait(state)
                .expect("no thread panics with the lock");
        }
    }
}

/// Serves a table driver from threads of this process.
fn serve(socket: &Path, gate: Arc<Gate>) -> anyhow::Result<()> {
    let listener = UnixListener::bind(socket).with_context(|| socket.display().to_string())?;
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let gate = gate.clone();
            thread::spawn(move || answer(stream, &gate));
        }
    });
    Ok(())
}

fn answer(stream: UnixStream, gate: &Gate) -> std::io::Result<()> {
    let mut stream = BufReader::new(stream);
    let (mut head, mut length) = (String::new(), 0);
    loop {
        let mut line = String::new();
        stream.read_line(&mut line)?;
        if line.trim_end().is_empty() {
            break;
        }
        if let Some(text) = line.to_lowercase().strip_prefix("content-length:") {
            length = text.trim().parse().unwrap_or_default();
        }
        head.push_str(&line);
    }
    stream.read_exact(&mut vec![0; length])?;
    let body = if head.contains(".Join ") {
        gate.pass();
        r#"{"Err":"it was let go"}"#
    } else if head.contains(".AllocateNetwork ") {
        "{}"
    } else {
        r#"{"Implements":["NetworkDriver","weft.TableDriver/1.0"],"Scope":"global","Tables":[{"Name":"t"}]}"#
    };
    let length = body.len();
    let answer =
        format!("HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}");
    stream.get_mut().write_all(answer.as_bytes())
}
