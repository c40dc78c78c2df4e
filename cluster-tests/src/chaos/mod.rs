//! Fault injection with real daemons on one machine: a cluster in network namespaces, clients on every node, and a
//! nemesis that kills, stops and partitions nodes and fills their disks. Every call is recorded with its times, and the
//! history is checked for linearizability: [`linear`].
//!
//! Each network name, VNI, subnet and address of a network is a lock. A network or endpoint takes it when it is created
//! and releases it when it is removed. A rejection because a name, VNI or subnet is in use is a read of the lock. Further
//! checks: the cluster recovers soon after the end of the faults, all nodes then list the same networks, and no node has
//! logged a message that always indicates a defect.
//!
//! [`run_on_hosts`] changes the hosts instead: their addresses, interfaces, firewalls, clocks and daemons, under traffic between endpoints.

mod clients;
mod history;
mod hosts;
pub mod linear;
mod nemesis;

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use anyhow::Context;
use rand::{SeedableRng, rngs::StdRng};
use serde::Serialize;
use tokio::{task::JoinSet, time::Instant};
use weft::{
    api::http::types::{CreateNetwork, CreateSubnet, Network},
    core::model::{Name, Prefix},
};

pub use self::hosts::{HostOperation, HostPlan, HostReport, WITHIN, run_on_hosts};
use self::{
    clients::{ClientState, NodeSlot, Worker},
    history::{Call, CallResult, LockViolation, Record, Recorder, check_all},
    nemesis::{Nemesis, agreed},
};
use crate::cluster::{Cluster, OnDisk, Underlay};

/// Number of clients per node.
const CLIENTS: usize = 2;
/// Size of each node's disk, in bytes.
const DISK: u64 = 256 * 1024 * 1024;
/// Number of operations that are printed of an invalid history, up to the one that cannot be ordered.
const SHOWN: usize = 24;
/// The permanent networks: names and subnets.
const LASTING: [(&str, &str); 2] = [("wide", "172.31.0.0/24"), ("narrow", "172.31.1.0/27")];

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The daemon to test.
    pub program: PathBuf,
    /// Number of nodes.
    pub nodes: u8,
    /// Seed of the random decisions. It determines the calls and faults, but not the scheduling of the machine.
    pub seed: u64,
    /// The end of the run.
    pub limit: Limit,
    /// Maximum duration of a fault.
    pub longest: Duration,
    /// File for the history, one operation per line.
    pub history: Option<PathBuf>,
}

/// The condition that ends a run.
#[derive(Clone, Copy, Debug)]
pub enum Limit {
    /// After this time.
    Time(Duration),
    /// After this number of client calls and fault episodes.
    Count {
        /// Calls.
        calls: u64,
        /// Episodes.
        episodes: u64,
    },
}

/// The result of a run.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// Number of nodes.
    pub nodes: u8,
    /// Duration, in seconds.
    pub seconds: f64,
    /// Number of calls by type and result.
    pub calls: BTreeMap<&'static str, BTreeMap<String, u64>>,
    /// Number of fault episodes.
    pub episodes: u64,
    /// Number of faults by type.
    pub faults: BTreeMap<&'static str, u64>,
    /// Time until all nodes followed one leader after each episode: median and maximum, in milliseconds.
    pub whole_ms: (u64, u64),
    /// Number of checked names, VNIs, subnets and addresses.
    pub locks: usize,
    /// The violations found.
    pub violations: Vec<String>,
    /// Directory with the nodes' logs, if there were violations.
    pub logs: Option<PathBuf>,
}

/// Executes a run. Needs root.
pub async fn run(plan: &Plan) -> anyhow::Result<Report> {
    let underlay = Underlay::create(plan.nodes)?;
    let began = Instant::now();
    let program = plan.program.to_string_lossy();
    let disks = Some((OnDisk::Data, DISK));
    let mut cluster =
        Cluster::start_without_dataplane_on(&program, (underlay, disks), plan.nodes.into()).await?;
    let mut report = Report {
        seed: plan.seed,
        nodes: plan.nodes,
        ..Report::default()
    };
    if let Err(error) = run_on(&mut cluster, plan, &mut report).await {
        report.violations.push(format!("{error:#}"));
    }
    if !report.violations.is_empty() {
        // The logs are the only information about a node that terminated unexpectedly.
        report.logs = Some(cluster.keep_logs()?);
    }
    cluster.stop_quietly();
    report.seconds = began.elapsed().as_secs_f64();
    Ok(report)
}

async fn run_on(cluster: &mut Cluster, plan: &Plan, report: &mut Report) -> anyhow::Result<()> {
    let began = Instant::now();
    let lasting = lasting(cluster).await?;
    let places: Vec<NodeSlot> = (0..plan.nodes.into())
        .map(|node| NodeSlot {
            node,
            client: cluster[node].client().clone(),
            life: Arc::default(),
        })
        .collect();
    let (calls, episodes) = match plan.limit {
        Limit::Time(_) => (u64::MAX, u64::MAX),
        Limit::Count { calls, episodes } => (calls, episodes),
    };
    let shared = Arc::new(ClientState::new(Recorder::begin(), lasting, calls));
    let mut workers = workers(&places, &shared, plan.seed);
    let mut observers = JoinSet::new();
    for place in &places {
        observers.spawn(clients::observe(place.clone(), shared.clone()));
    }
    let mut nemesis = Nemesis {
        cluster,
        places: &places,
        recorder: &shared.recorder,
        rng: StdRng::seed_from_u64(plan.seed),
        longest: plan.longest,
        done: Default::default(),
    };
    while report.episodes < episodes && !is_late(plan, began) {
        if let Err(error) = nemesis.episode().await {
            report.violations.push(format!("{error:#}"));
            break;
        }
        report.episodes += 1;
    }
    let done = nemesis.done;
    if !matches!(plan.limit, Limit::Count { .. }) {
        shared.over.store(true, Ordering::Relaxed);
    }
    while workers.join_next().await.is_some() {}
    shared.over.store(true, Ordering::Relaxed);
    while observers.join_next().await.is_some() {}
    report.faults = done.faults;
    report.whole_ms = spread(done.led_again);
    if report.violations.is_empty() {
        end(cluster, &places, &shared, report).await;
    }
    check_history(&shared.recorder.records(), plan, report)
}

fn is_late(plan: &Plan, began: Instant) -> bool {
    matches!(plan.limit, Limit::Time(limit) if began.elapsed() >= limit)
}

async fn lasting(cluster: &Cluster) -> anyhow::Result<Vec<Network>> {
    let mut lasting = Vec::new();
    for (name, prefix) in LASTING {
        let subnet = CreateSubnet {
            prefix: Some(Prefix(prefix.parse()?)),
            ..CreateSubnet::default()
        };
        let requested = CreateNetwork {
            subnets: vec![subnet],
            ..CreateNetwork::overlay(Name::new(name)?)
        };
        let made = cluster[0].client().network_create(&requested).await;
        lasting.push(made.with_context(|| format!("network {name}"))?);
    }
    Ok(lasting)
}

fn workers(places: &[NodeSlot], shared: &Arc<ClientState>, seed: u64) -> JoinSet<()> {
    let mut workers = JoinSet::new();
    for place in places {
        for number in 0..CLIENTS {
            let seed = seed.wrapping_mul(1_000) + (place.node * CLIENTS + number) as u64;
            let worker = Worker::new(place.clone(), shared.clone(), seed);
            workers.spawn(worker.run());
        }
    }
    workers
}

/// Lists all endpoints and networks after the last fault, and stops the nodes.
async fn end(
    cluster: &mut Cluster,
    places: &[NodeSlot],
    shared: &ClientState,
    report: &mut Report,
) {
    let recorder = &shared.recorder;
    let observed = async {
        for place in places {
            clients::observe_once(place, recorder).await?;
        }
        let (called, networks) = agreed(cluster, recorder).await?;
        let listed = networks.iter().filter_map(clients::made).collect();
        let call = (Call::ListNetworksAgreed, called);
        recorder.keep(0, call, CallResult::Networks(listed));
        cluster.stop().await
    };
    if let Err(error) = observed.await {
        report.violations.push(format!("{error:#}"));
    }
}

fn check_history(records: &[Record], plan: &Plan, report: &mut Report) -> anyhow::Result<()> {
    for record in records {
        let kind = match record.call {
            Call::CreateNetwork { .. } => "create network",
            Call::RemoveNetwork { .. } => "remove network",
            Call::CreateEndpoint { address: None, .. } => "create endpoint",
            Call::CreateEndpoint { .. } => "create endpoint with an address",
            Call::RemoveEndpoint { .. } => "remove endpoint",
            Call::ListEndpoints => "list endpoints",
            Call::ListNetworks | Call::ListNetworksAgreed | Call::LoseNode => continue,
        };
        let outcome = match &record.outcome {
            CallResult::Done
            | CallResult::Network(_)
            | CallResult::Endpoint(_)
            | CallResult::Networks(_)
            | CallResult::Endpoints(_) => "ok".to_owned(),
            CallResult::NameTaken => "name taken".to_owned(),
            CallResult::InUse => "in use".to_owned(),
            CallResult::Refused(code) => code.clone(),
            CallResult::Unknown(_) => "unknown".to_owned(),
        };
        let counts = report.calls.entry(kind).or_default();
        *counts.entry(outcome).or_default() += 1;
    }
    match check_all(records) {
        Ok(locks) => report.locks = locks,
        Err(broken) => report.violations.extend(broken.iter().map(show)),
    }
    if let Some(path) = &plan.history {
        let lines: Result<Vec<String>, _> = records.iter().map(serde_json::to_string).collect();
        std::fs::write(path, lines?.join("\n"))
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

fn show(broken: &LockViolation) -> String {
    let until = match &broken.violation {
        linear::Violation::NotLinearizable { stuck, .. } => {
            let mut all = broken.operations.iter();
            all.position(|operation| operation == stuck).unwrap_or(0) + 4
        }
        linear::Violation::TooHard => broken.operations.len(),
    };
    let until = until.min(broken.operations.len());
    let shown = &broken.operations[until.saturating_sub(SHOWN)..until];
    let shown: Vec<String> = shown
        .iter()
        .map(|operation| format!("{operation:?}"))
        .collect();
    let lock = &broken.lock;
    format!("{lock}: {:?}; {}", broken.violation, shown.join("; "))
}

fn spread(mut times: Vec<Duration>) -> (u64, u64) {
    times.sort_unstable();
    let ms = |at: usize| times.get(at).map_or(0, |time| time.as_millis() as u64);
    (ms(times.len() / 2), ms(times.len().saturating_sub(1)))
}
