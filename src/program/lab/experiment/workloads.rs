//! The workloads on real daemons.
//!
//! The daemons measure entries and endpoints themselves, as for `weft bench`. For the other workloads this process watches each node,
//! and reads its own clock.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, ensure};
use futures_util::future::{join_all, try_join_all};
use rand::{Rng, RngExt, SeedableRng, rngs::StdRng};
use tokio::time::{Instant, sleep, timeout};
use weft_api::{
    client::{Client, WatchStream},
    http::{
        bench::{BenchPlan, DetailedBenchRun},
        transitions::{MemberEvent, MemberEventKind},
        types::{Blob, CreateIpam, CreateNetwork, Encoding, WatchEvent, WatchQuery},
    },
};
use weft_core::model::{Name, NodeId};

use super::{
    plan::{Cell, WORKLOAD_SLOT, Workload, WorkloadKind},
    result::{Arrival, Sample},
    usage::ClusterUsage,
};
use crate::{
    bench::statistics::{costs, main_series, uncertainty_ms},
    cluster::{
        LabCluster,
        recovery::{RECOVERED_WITHIN, until},
    },
    faults::{FaultKind, PartitionDirection, injector::FaultInjector},
};

/// The network and the table of the entries that are written during a partition.
const NETWORK: &str = "experiment";
const TABLE: &str = "catch-up";
/// Pause before a change of the members, in which the traffic of the previous one ends.
pub(super) const REST: Duration = Duration::from_secs(2);

/// A workload in a cluster with faults.
pub(super) struct DaemonWorkload<'a> {
    cluster: &'a mut LabCluster,
    injector: &'a mut FaultInjector,
    workload: Workload,
    /// The nodes that take part: the largest group that runs and is not divided.
    nodes: Vec<usize>,
    /// What they have used in this repetition.
    usage: ClusterUsage,
    probe_period: Duration,
    rng: StdRng,
}

impl<'a> DaemonWorkload<'a> {
    /// Creates what needs a leader, before the faults begin.
    pub(super) async fn prepare(cluster: &LabCluster, workload: Workload) -> anyhow::Result<()> {
        if workload.kind != WorkloadKind::CatchUp || !cluster.has_allocator() {
            return Ok(());
        }
        let without_addresses = CreateIpam {
            driver: Name::new("null")?,
            options: BTreeMap::new(),
        };
        let network = CreateNetwork {
            driver: Name::new("null")?,
            ipam: Some(without_addresses),
            ..CreateNetwork::overlay(Name::new(NETWORK)?)
        };
        cluster.slots[0].client.network_create(&network).await?;
        for slot in &cluster.slots {
            let synced = async || {
                Ok(slot
                    .client
                    .network_until_synced(NETWORK, Duration::from_secs(10))
                    .await
                    .map_err(Into::into))
            };
            until(RECOVERED_WITHIN, synced).await?;
        }
        Ok(())
    }

    pub(super) fn new(
        cluster: &'a mut LabCluster,
        injector: &'a mut FaultInjector,
        cell: &Cell,
    ) -> anyhow::Result<Self> {
        let nodes = injector.largest_side(cluster.slots.len());
        ensure!(
            nodes.len() >= 2,
            "the faults leave no two nodes that reach each other"
        );
        Ok(Self {
            cluster,
            injector,
            workload: cell.workload,
            nodes,
            usage: ClusterUsage::default(),
            probe_period: cell.settings.config.membership.probe_period,
            rng: StdRng::seed_from_u64(cell.seed_of(0)),
        })
    }

    /// Executes one repetition.
    pub(super) async fn repeat(&mut self) -> anyhow::Result<Sample> {
        if let Some(plan) = self.workload.bench_plan() {
            return self.bench(plan).await;
        }
        self.usage = ClusterUsage::default();
        let mut changes = Vec::new();
        while changes.len() < self.workload.count as usize {
            self.until_connected(&self.nodes).await?;
            sleep(draw_rest(self.probe_period, &mut self.rng)).await;
            if self.workload.kind == WorkloadKind::CatchUp {
                changes = self.catch_up().await?;
            } else if self.workload.kind == WorkloadKind::Join {
                changes.push(self.join().await?);
            } else {
                changes.push(self.detection().await?);
            }
        }
        let measured =
            self.nodes.len() - usize::from(self.workload.kind == WorkloadKind::Detection);
        let shares = (measured * changes.len()) as f64;
        Ok(Sample {
            bytes: self.usage.bytes as f64 / shares,
            processor_ms: Some(self.usage.processor_ms as f64 / shares),
            changes,
            ..Sample::default()
        })
    }

    async fn bench(&mut self, plan: BenchPlan) -> anyhow::Result<Sample> {
        self.until_connected(&self.nodes).await?;
        let DetailedBenchRun { run, details, .. } =
            self.client(self.nodes[0]).bench_detailed(&plan).await?;
        ensure!(run.errors.is_empty(), "{}", run.errors.join("; "));
        ensure!(
            run.nodes.len() == self.nodes.len(),
            "{} of {} nodes were measured",
            run.nodes.len(),
            self.nodes.len()
        );
        let slots = &self.cluster.slots;
        let indices = run.nodes.iter().map(|node| {
            slots
                .iter()
                .position(|slot| slot.name == node.name.as_str())
        });
        let indices: Vec<usize> = indices
            .collect::<Option<_>>()
            .context("an unknown node was measured")?;
        let events = &run
            .series
            .get(main_series(&run))
            .context("the result is empty")?
            .events;
        let changes = events.iter().enumerate().map(|(number, event)| {
            let delays = indices.iter().zip(&event.delays_us).enumerate();
            let arrivals =
                delays
                    .filter(|(node, _)| *node != event.writer)
                    .map(|(node, (index, micros))| Arrival {
                        delivery: details
                            .deliveries
                            .get(number)
                            .and_then(|of_nodes| *of_nodes.get(node)?),
                        ..Arrival::new(
                            *index,
                            micros.map(|micros| Duration::from_micros(micros.into())),
                        )
                    });
            arrivals.collect()
        });
        let (bytes, processor_ms) = costs(&run, &[]);
        Ok(Sample {
            bytes,
            processor_ms: Some(processor_ms),
            uncertainty_ms: Some(uncertainty_ms(&run)),
            changes: changes.collect(),
            ..Sample::default()
        })
    }

    /// Kills the last node, and starts it again. The time begins when its socket closes.
    async fn detection(&mut self) -> anyhow::Result<Vec<Arrival>> {
        let (victim, observers) = self.last_and_others();
        let id = self.client(victim).status().await?.node;
        let mut own = self.client(victim).watch_members(None).await?;
        let watches = self.watch_members(&observers).await?;
        let before = ClusterUsage::of(self.cluster, &observers).await?;

        let ended = async {
            while let Some(Ok(_)) = own.next().await {}
            Ok(Instant::now())
        };
        let limit = self.workload.timeout;
        let seen = watches.into_iter().map(|watch| {
            timeout(
                limit,
                until_transition(watch, MemberEventKind::Down, Some(id)),
            )
        });
        let victims = [victim];
        let killed = self
            .injector
            .begin(self.cluster, WORKLOAD_SLOT, FaultKind::Kill, &victims);
        let ((), began, seen) =
            tokio::try_join!(killed, ended, async { Ok(join_all(seen).await) })?;

        self.usage
            .add_between(before, ClusterUsage::of(self.cluster, &observers).await?);
        self.injector.end(self.cluster, WORKLOAD_SLOT).await?;
        arrivals(&observers, began, seen)
    }

    /// Removes the last node from the cluster, and starts a new one in its place.
    async fn join(&mut self) -> anyhow::Result<Vec<Arrival>> {
        let (new, observers) = self.last_and_others();
        let id = self.client(new).status().await?.node;
        let through = self.cluster.first_public(observers.iter().copied());
        let through =
            through.context("the faults leave no public node through which a node can join")?;
        self.cluster.kill(&[new]).await?;
        let mode = self.cluster.remove(new, id, through).await?;
        self.until_connected(&observers).await?;
        sleep(REST).await;
        let watches = self.watch_members(&observers).await?;
        let before = ClusterUsage::of(self.cluster, &observers).await?;

        let began = Instant::now();
        self.cluster.join(new, &mode).await?;
        let limit = self.workload.timeout;
        let seen = watches.into_iter().map(|watch| {
            timeout(
                limit,
                until_transition(watch, MemberEventKind::Joined, None),
            )
        });
        let (mut seen, ready) = tokio::join!(
            join_all(seen),
            timeout(limit, until_ready(self.client(new), self.nodes.len()))
        );
        seen.push(ready.map(Ok));

        self.until_connected(&self.nodes).await?;
        self.usage
            .add_between(before, ClusterUsage::of(self.cluster, &self.nodes).await?);
        arrivals(&self.nodes, began, seen)
    }

    /// Divides the nodes, writes on both sides in turn, and ends the partition.
    async fn catch_up(&mut self) -> anyhow::Result<Vec<Vec<Arrival>>> {
        let nodes = self.nodes.clone();
        let (first, second) = halves(&nodes);
        let partition = FaultKind::Partition {
            direction: PartitionDirection::Both,
        };
        self.injector
            .begin(self.cluster, WORKLOAD_SLOT, partition, second)
            .await?;
        self.until_connected(first).await?;
        self.until_connected(second).await?;
        let writers = catch_up_writers(&nodes, self.workload.count);
        let prefix = weft_transport::clock::seed();
        let network = self.cluster.slots[0].network(NETWORK);
        let keys: Vec<String> = (0..writers.len())
            .map(|number| format!("{prefix:x}-{number}"))
            .collect();
        for (key, writer) in keys.iter().zip(&writers) {
            let value = "x".repeat(self.workload.size as usize);
            self.client(*writer)
                .put(network, TABLE, &key.as_str().into(), value.as_str().into())
                .await?;
        }
        let query = WatchQuery {
            network: network.to_owned(),
            table: Some(TABLE.parse()?),
            prefix: Some(format!("{prefix:x}-")),
            encoding: Encoding::Utf8,
            from: None,
        };
        let watches =
            try_join_all(nodes.iter().map(|node| self.client(*node).watch(&query))).await?;
        sleep(REST).await;
        let before = ClusterUsage::of(self.cluster, &nodes).await?;

        let limit = self.workload.timeout;
        let seen = try_join_all(
            watches
                .into_iter()
                .map(|watch| until_entries(watch, keys.len(), limit)),
        );
        let began = Instant::now();
        let ((), seen) = tokio::try_join!(self.injector.end(self.cluster, WORKLOAD_SLOT), seen)?;

        self.usage
            .add_between(before, ClusterUsage::of(self.cluster, &nodes).await?);
        let mut changes = Vec::new();
        for (key, writer) in keys.iter().zip(&writers) {
            let other_side = nodes
                .iter()
                .zip(&seen)
                .filter(|(node, _)| first.contains(node) != first.contains(writer));
            changes.push(
                other_side
                    .map(|(node, seen)| Arrival::new(*node, seen.get(key).map(|at| *at - began)))
                    .collect(),
            );
            self.client(*writer)
                .remove(network, TABLE, &key.as_str().into())
                .await?;
        }
        Ok(changes)
    }

    /// Waits until each of these nodes sees exactly as many members.
    async fn until_connected(&self, nodes: &[usize]) -> anyhow::Result<()> {
        for node in nodes {
            let connected = until(RECOVERED_WITHIN, async || {
                Ok(check_ready(self.client(*node), nodes.len()).await)
            })
            .await;
            connected.with_context(|| {
                format!(
                    "{} is not ready for the measurement",
                    self.cluster.slots[*node].name
                )
            })?;
        }
        Ok(())
    }

    async fn watch_members(
        &self,
        nodes: &[usize],
    ) -> anyhow::Result<Vec<WatchStream<MemberEvent>>> {
        let open = async |node: &usize| {
            let mut watch = self.client(*node).watch_members(None).await?;
            while !matches!(
                watch.next().await.context("a daemon has ended")??,
                MemberEvent::Synced { .. }
            ) {}
            Ok(watch)
        };
        try_join_all(nodes.iter().map(open)).await
    }

    fn last_and_others(&self) -> (usize, Vec<usize>) {
        let last = self.nodes.len() - 1;
        (self.nodes[last], self.nodes[..last].to_vec())
    }

    fn client(&self, node: usize) -> &Client {
        &self.cluster.slots[node].client
    }
}

/// Returns the pause before a change. A fixed one would put each change into the same phase of the probes.
pub(super) fn draw_rest(probe_period: Duration, rng: &mut impl Rng) -> Duration {
    REST + rng.random_range(Duration::ZERO..probe_period)
}

/// Returns the sides of the partition.
pub(super) fn halves(nodes: &[usize]) -> (&[usize], &[usize]) {
    nodes.split_at(nodes.len().div_ceil(2))
}

/// Returns the writer of each entry: the sides take turns, and so do their nodes.
pub(super) fn catch_up_writers(nodes: &[usize], count: u32) -> Vec<usize> {
    let (first, second) = halves(nodes);
    let pairs = first.iter().cycle().zip(second.iter().cycle());
    pairs
        .flat_map(|(one, other)| [*one, *other])
        .take(count as usize)
        .collect()
}

fn arrivals<E>(
    nodes: &[usize],
    began: Instant,
    seen: Vec<Result<anyhow::Result<Instant>, E>>,
) -> anyhow::Result<Vec<Arrival>> {
    let arrival = |(node, seen): (&usize, Result<anyhow::Result<Instant>, E>)| {
        Ok(Arrival::new(
            *node,
            seen.ok().transpose()?.map(|at| at - began),
        ))
    };
    nodes.iter().zip(seen).map(arrival).collect()
}

async fn until_transition(
    mut watch: WatchStream<MemberEvent>,
    what: MemberEventKind,
    of: Option<NodeId>,
) -> anyhow::Result<Instant> {
    loop {
        if let MemberEvent::Transition(transition) =
            watch.next().await.context("a daemon has ended")??
            && transition.what == what
            && of.is_none_or(|node| node == transition.node)
        {
            return Ok(Instant::now());
        }
    }
}

/// Returns when each key has first appeared, once there are `count` or at the time limit.
async fn until_entries(
    mut watch: WatchStream,
    count: usize,
    limit: Duration,
) -> anyhow::Result<BTreeMap<String, Instant>> {
    let mut seen = BTreeMap::new();
    let deadline = Instant::now() + limit;
    while seen.len() < count
        && let Ok(event) = tokio::time::timeout_at(deadline, watch.next()).await
    {
        let key: Blob = match event.context("a daemon has ended")?? {
            WatchEvent::Entry(entry) => entry.key,
            WatchEvent::Change(change) if change.value.is_some() => change.key,
            WatchEvent::Change(_)
            | WatchEvent::Synced { .. }
            | WatchEvent::State { .. }
            | WatchEvent::Lagged => continue,
        };
        seen.entry(String::from_utf8_lossy(&key.0).into_owned())
            .or_insert_with(Instant::now);
    }
    Ok(seen)
}

async fn until_ready(client: &Client, members: usize) -> Instant {
    while check_ready(client, members).await.is_err() {
        sleep(Duration::from_millis(5)).await;
    }
    Instant::now()
}

async fn check_ready(client: &Client, members: usize) -> anyhow::Result<()> {
    let status = client.status().await?;
    let seen = status.members.alive + status.members.suspect;
    ensure!(status.ready, "it is starting");
    ensure!(
        seen == members as u64,
        "it sees {seen} nodes, not {members}"
    );
    Ok(())
}
