//! The faults: several at a time, on random nodes and on the leader. Then it waits until the cluster has recovered.

use std::{collections::BTreeMap, time::Duration};

use anyhow::Context;
use nix::sys::signal::Signal;
use rand::{RngExt, rngs::StdRng, seq::SliceRandom};
use tokio::time::{Instant, sleep, sleep_until};
use weft::{
    api::{client::ClientError, http::types::Code},
    core::model::NodeId,
};

use super::{
    clients::NodeSlot,
    history::{Call, CallResult, Recorder},
};
use crate::cluster::{Cluster, Observation, inside, until_within};

/// Time limit for the recovery of the cluster.
const CONVERGED_WITHIN: Duration = Duration::from_secs(120);
/// Pause between two episodes, in milliseconds.
const REST: std::ops::Range<u64> = 1_000..6_000;
/// One in this many episodes is the loss of a node with its disk.
const LOSE_ONE_IN: u32 = 8;
/// The nftables rules that drop all packets to a node.
const DEAF: &str = "\
table inet chaos {
    chain input {
        type filter hook input priority 0; policy drop;
        iifname lo accept
    }
}";

/// One action of an episode.
#[derive(Clone, PartialEq, Eq, Debug)]
enum FaultAction {
    /// The partition of each host. Hosts of different partitions cannot reach each other.
    Part(Vec<usize>),
    /// The host receives no packets but can send.
    Deafen(usize),
    Hear(usize),
    /// SIGKILL.
    Kill(usize),
    /// SIGTERM, then wait until the daemon has exited.
    Stop(usize),
    Start(usize),
    /// SIGSTOP.
    Pause(usize),
    Resume(usize),
    /// The disk is filled with unrelated data.
    Fill(usize),
    Empty(usize),
}

/// The executed faults and the recovery times.
#[derive(Debug, Default)]
pub(super) struct FaultLog {
    /// Number of faults by type.
    pub(super) faults: BTreeMap<&'static str, u64>,
    /// Time until all nodes followed one leader, for each episode.
    pub(super) led_again: Vec<Duration>,
}

/// Injects faults into a cluster of network namespaces.
pub(super) struct Nemesis<'a> {
    /// The cluster.
    pub(super) cluster: &'a mut Cluster,
    /// The same nodes for their clients.
    pub(super) places: &'a [NodeSlot],
    /// Records the loss of nodes.
    pub(super) recorder: &'a Recorder,
    /// Source of random decisions.
    pub(super) rng: StdRng,
    /// Maximum duration of a fault.
    pub(super) longest: Duration,
    /// The executed faults.
    pub(super) done: FaultLog,
}

impl Nemesis<'_> {
    /// Executes several faults, then waits until the cluster has recovered.
    pub(super) async fn episode(&mut self) -> anyhow::Result<()> {
        if self.rng.random_ratio(1, LOSE_ONE_IN) {
            self.lose_node().await?;
        } else {
            self.disturb().await?;
        }
        self.until_recovered().await?;
        let rest = self.rng.random_range(REST);
        sleep(Duration::from_millis(rest)).await;
        Ok(())
    }

    async fn disturb(&mut self) -> anyhow::Result<()> {
        let leader = self.leader().await;
        let plan = self.plan(leader);
        tracing::info!(?plan, ?leader, "starting fault episode");
        let began = Instant::now();
        for (after, act) in plan {
            sleep_until(began + after).await;
            self.act(act).await?;
        }
        Ok(())
    }

    /// Returns the actions with their time since the start of the episode. Each node has at most one fault in addition to
    /// a partition.
    fn plan(&mut self, leader: Option<usize>) -> Vec<(Duration, FaultAction)> {
        let nodes = self.places.len();
        let mut victims: Vec<usize> = (0..nodes).collect();
        victims.shuffle(&mut self.rng);
        if let Some(leader) = leader.filter(|_| self.rng.random_bool(0.4)) {
            victims.retain(|victim| *victim != leader);
            victims.push(leader);
        }
        let mut plan = Vec::new();
        for _ in 0..self.rng.random_range(1..=3) {
            let (begin, end) = self.span();
            let kind = self.rng.random_range(0..6);
            if kind == 0 {
                let islands = (0..nodes).map(|_| self.rng.random_range(0..3) / 2);
                plan.push((begin, FaultAction::Part(islands.collect())));
                plan.push((end, FaultAction::Part(vec![0; nodes])));
                continue;
            }
            let Some(victim) = victims.pop() else {
                continue;
            };
            let (first, last) = match kind {
                1 => (FaultAction::Kill(victim), FaultAction::Start(victim)),
                2 => (FaultAction::Stop(victim), FaultAction::Start(victim)),
                3 => (FaultAction::Pause(victim), FaultAction::Resume(victim)),
                4 => (FaultAction::Fill(victim), FaultAction::Empty(victim)),
                _ => (FaultAction::Deafen(victim), FaultAction::Hear(victim)),
            };
            plan.extend([(begin, first), (end, last)]);
        }
        plan.sort_by_key(|(after, _)| *after);
        plan
    }

    /// Returns begin and end of a fault. The length has a logarithmic distribution from 0.1 s.
    fn span(&mut self) -> (Duration, Duration) {
        let begin = Duration::from_millis(self.rng.random_range(0..2_000));
        let longest = self.longest.as_secs_f64().max(0.2);
        let doublings = self.rng.random_range(0.0..(longest / 0.1).log2());
        let length = Duration::from_secs_f64(0.1 * f64::exp2(doublings));
        (begin, begin + length)
    }

    async fn act(&mut self, act: FaultAction) -> anyhow::Result<()> {
        let kind = match act {
            FaultAction::Part(islands) => {
                for (host, island) in islands.iter().enumerate() {
                    self.cluster.underlay()?.place(host, *island)?;
                }
                islands.iter().any(|island| *island > 0).then_some("part")
            }
            FaultAction::Deafen(node) => {
                let host = self.cluster.underlay()?.host(node).path();
                inside(&host, &["nft", DEAF])?;
                Some("deafen")
            }
            FaultAction::Hear(node) => {
                let host = self.cluster.underlay()?.host(node).path();
                inside(&host, &["nft", "delete table inet chaos"])?;
                None
            }
            FaultAction::Kill(node) => {
                self.cluster[node].kill().await?;
                Some("kill")
            }
            FaultAction::Stop(node) => {
                self.cluster[node].stop().await?;
                Some("stop")
            }
            FaultAction::Start(node) => {
                self.cluster[node].start()?;
                None
            }
            FaultAction::Pause(node) => {
                self.cluster[node].signal(Signal::SIGSTOP)?;
                Some("pause")
            }
            FaultAction::Resume(node) => {
                self.cluster[node].signal(Signal::SIGCONT)?;
                None
            }
            FaultAction::Fill(node) => {
                self.cluster[node].fill_disk()?;
                Some("fill")
            }
            FaultAction::Empty(node) => {
                self.cluster[node].free_disk()?;
                None
            }
        };
        if let Some(kind) = kind {
            *self.done.faults.entry(kind).or_default() += 1;
        }
        Ok(())
    }

    /// Waits until all nodes run, see each other and follow one leader.
    pub(super) async fn until_recovered(&mut self) -> anyhow::Result<()> {
        let began = Instant::now();
        for node in 0..self.places.len() {
            self.cluster[node].until_ready().await?;
        }
        let ready = began.elapsed();
        let cluster = &*self.cluster;
        let met = until_within(CONVERGED_WITHIN, "the cluster has recovered", async || {
            cluster.until_members(self.places.len()).await?;
            let met = began.elapsed();
            cluster.until_leader().await?;
            Ok(Observation::Satisfied(met))
        });
        let met = met.await?;
        let led = began.elapsed();
        tracing::info!(?ready, ?met, ?led, "the cluster has recovered");
        self.done.led_again.push(led);
        Ok(())
    }

    /// Deletes the disk of a node, removes the node from the cluster, and admits a new one in its place.
    async fn lose_node(&mut self) -> anyhow::Result<()> {
        let lost = self.rng.random_range(0..self.places.len());
        let asked = (lost + 1) % self.places.len();
        tracing::info!(lost, asked, "deleting a node and its disk");
        let id = self.cluster[lost].id().await?.to_string();
        let called = self.recorder.now();
        self.cluster[lost].kill().await?;
        // With this lock, no client call is in progress or starts before the new node runs.
        let mut life = self.places[lost].life.write().await;
        *life += 1;
        self.cluster[lost].lose_data()?;
        self.recorder
            .keep(lost, (Call::LoseNode, called), CallResult::Done);
        let client = self.places[asked].client.clone();
        until_within(CONVERGED_WITHIN, "the node is removed", async || {
            match client.member_remove(&id, false).await {
                // An earlier attempt succeeded, but its response was lost.
                Err(ClientError::Refused(failure)) if failure.code == Code::NoSuchMember => {}
                tried => drop(tried?),
            }
            Ok(Observation::Satisfied(()))
        })
        .await?;
        let token = client.token().await?.token;
        let mut up = self.cluster[lost].up();
        up.args(["--join", &self.cluster[asked].address().to_string()])
            .env("WEFT_TOKEN", token);
        self.cluster[lost].start_as(up)?;
        self.cluster[lost].until_ready().await?;
        *self.done.faults.entry("lose").or_default() += 1;
        Ok(())
    }

    async fn leader(&self) -> Option<usize> {
        let mut ids: Vec<NodeId> = Vec::new();
        let mut leader = None;
        for place in self.places {
            let status = place.client.status().await.ok()?;
            leader = status.leader.or(leader);
            ids.push(status.node);
        }
        ids.iter().position(|id| Some(*id) == leader)
    }
}

/// Waits until every node lists the same networks. Returns the start time of that request and the list.
pub(super) async fn agreed(
    cluster: &Cluster,
    recorder: &Recorder,
) -> anyhow::Result<(u64, Vec<weft::api::http::types::Network>)> {
    until_within(
        CONVERGED_WITHIN,
        "all nodes list the same networks",
        async || {
            let called = recorder.now();
            let mut lists = Vec::new();
            for node in cluster.running() {
                lists.push(cluster[node].client().networks().await?);
            }
            let first = lists.first().cloned().context("no node runs")?;
            Ok(match lists.iter().all(|list| *list == first) {
                true => Observation::Satisfied((called, first)),
                false => Observation::NotYet(format!("{lists:?}")),
            })
        },
    )
    .await
}
