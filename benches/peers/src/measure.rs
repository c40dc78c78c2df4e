//! One run of one system: all nodes start at once, idle, write, and lose a member. Each step prints its figures.

use std::{collections::BTreeMap, mem::ManuallyDrop, process::Stdio, sync::Arc, time::Duration};

use anyhow::{Context, ensure};
use futures_util::future::try_join_all;
use report::{Figure, median};
use serde::{Deserialize, Serialize};
use tokio::{
    process::Command,
    time::{Instant, sleep, timeout},
};

use crate::{
    arrivals::Arrivals,
    payload::{SplitMix64, payload},
    systems::{ChitchatPeer, Contender, MemberlistPeer, Peer, System, WeftPeer},
    usage::{self, Meter, Usage},
};

/// The variable with the [`Run`] of a process.
pub const RUN: &str = "WEFT_PEERS_RUN";
/// Time limit until all nodes know each other, or have noticed a crash.
const CONVERGED_WITHIN: Duration = Duration::from_secs(120);
/// Interval of these checks.
const ASK_EVERY: Duration = Duration::from_millis(50);
/// The cost of the start includes this time after its visible end.
const SETTLE_FOR: Duration = Duration::from_secs(3);
/// For how long a member runs before its crash. The failure detector of chitchat needs samples.
const KNOWN_FOR: Duration = Duration::from_secs(10);
/// Time after which a write counts as lost.
const LOST_AFTER: Duration = Duration::from_secs(10);
/// Minimum pause between two writes, so that the traffic of one has ended before the next.
const REST: Duration = Duration::from_secs(1);
/// Maximum random addition to the pause, so that the writes are not synchronised with periodic work.
const REST_SPREAD: Duration = Duration::from_secs(1);

/// The parameters of a run.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Run {
    /// The system and its settings.
    pub contender: Contender,
    /// Number of nodes.
    pub nodes: u16,
    /// How many of them are seeds.
    pub seeds: u16,
    /// Number of writes.
    pub writes: u16,
    /// Duration of each idle measurement.
    pub idle: Duration,
    /// Seed of the random pauses and writers.
    pub seed: u64,
    /// Whether a member crashes at the end.
    pub has_crash: bool,
    /// Whether this process is that member.
    pub is_victim: bool,
}

impl Run {
    /// Runs the nodes in this process.
    pub async fn execute(self) -> anyhow::Result<()> {
        match self.contender.system {
            System::Weft => self.execute_with::<WeftPeer>().await,
            System::Chitchat => self.execute_with::<ChitchatPeer>().await,
            System::Memberlist => self.execute_with::<MemberlistPeer>().await,
        }
    }

    async fn execute_with<P: Peer>(self) -> anyhow::Result<()> {
        let arrivals = Arc::new(Arrivals::new(self.nodes.into()));
        if self.is_victim {
            let _node =
                P::start(self.contender.settings, self.nodes, self.seeds, &arrivals).await?;
            return std::future::pending().await;
        }
        let cluster = MeasuredCluster::<P>::start(self, arrivals).await?;
        // Measured before and after the writes, so that traffic that changes over time is not counted for the writes.
        let before = cluster.idle().await?;
        let busy = cluster.write().await?;
        let after = cluster.idle().await?;
        cluster.print_costs(busy, [before, after])?;
        if self.has_crash {
            cluster.crash().await?;
        }
        Ok(())
    }
}

struct MeasuredCluster<P> {
    run: Run,
    /// The process ends without a stop of each node, which all others would have to handle.
    nodes: Vec<ManuallyDrop<P>>,
    arrivals: Arc<Arrivals>,
}

impl<P: Peer> MeasuredCluster<P> {
    /// Starts the seed, and then all others at once.
    async fn start(run: Run, arrivals: Arc<Arrivals>) -> anyhow::Result<Self> {
        let memory = usage::peak_memory()?;
        let start = async |number| {
            let node = P::start(run.contender.settings, number, run.seeds, &arrivals);
            node.await.map(ManuallyDrop::new)
        };
        let mut nodes = vec![start(0).await?];
        let meter = Meter::start()?;
        let started = async {
            nodes.extend(try_join_all((1..run.nodes).map(start)).await?);
            until_all_know(&nodes, run.nodes).await;
            let took = meter.read()?.seconds;
            sleep(SETTLE_FOR).await;
            anyhow::Ok(took)
        };
        let mut descriptors = 0;
        let took = tokio::select! {
            took = timeout(CONVERGED_WITHIN, started) => took.context("the nodes do not all know each other")??,
            Err(error) = follow_descriptors(&mut descriptors) => return Err(error),
        };
        let (used, count) = (meter.read()?, f64::from(run.nodes));
        let pairs = count * (count - 1.0);
        Figure::print("start: until all know all, s", took);
        Figure::print("start: processor time, s", used.processor_seconds);
        Figure::print("start: traffic per pair, B", used.bytes / pairs);
        let mut counts = BTreeMap::<_, f64>::new();
        for node in &nodes {
            for (what, count) in node.counts().await? {
                *counts.entry(what).or_default() += count;
            }
        }
        for (what, count) in counts {
            Figure::print(&format!("start, per pair: {what}"), count / pairs);
        }
        let memory = usage::peak_memory()? - memory;
        Figure::print("start: most memory per node, MB", memory / count / 1e6);
        Figure::print(
            "start: most descriptors per node",
            descriptors as f64 / count,
        );
        Ok(Self {
            run,
            nodes,
            arrivals,
        })
    }

    async fn idle(&self) -> anyhow::Result<Usage> {
        let meter = Meter::start()?;
        sleep(self.run.idle).await;
        meter.read()
    }

    async fn write(&self) -> anyhow::Result<Usage> {
        let mut chance = SplitMix64::new(self.run.seed);
        let mut times = Vec::new();
        let meter = Meter::start()?;
        for round in 1..=self.run.writes.into() {
            let writer = (chance.fraction() * self.nodes.len() as f64) as usize;
            self.arrivals.begin(round);
            self.nodes[writer].write(payload(round)).await?;
            times.push(self.arrivals.last(LOST_AFTER).await.unwrap_or(LOST_AFTER));
            sleep(REST + REST_SPREAD.mul_f64(chance.fraction())).await;
        }
        let lost = times.iter().filter(|time| **time >= LOST_AFTER).count();
        let millis = times.iter().map(|time| time.as_secs_f64() * 1e3);
        Figure::print(
            "write: until all have it, median, ms",
            median(millis.clone()),
        );
        Figure::print("write: slowest, ms", millis.fold(0.0, f64::max));
        Figure::print(&format!("writes that take {LOST_AFTER:?}"), lost as f64);
        meter.read()
    }

    fn print_costs(&self, busy: Usage, idle: [Usage; 2]) -> anyhow::Result<()> {
        let count = f64::from(self.run.nodes);
        if let Some(bytes) = usage::beyond_idle(busy, idle) {
            let bytes = bytes / f64::from(self.run.writes) / count;
            Figure::print("write: traffic per node, B", bytes);
        }
        let removals = self.nodes.iter().map(|node| node.removals());
        let removals = removals.sum::<Option<usize>>();
        if let Some(removals) = removals {
            Figure::print("healthy members reported as down", removals as f64);
        }
        let [_, settled] = idle;
        let descriptors = usage::descriptors()? as f64;
        Figure::print("idle: descriptors per node", descriptors / count);
        let bytes = settled.bytes_per_second();
        Figure::print("idle: traffic per node, B/s", bytes / count);
        let share = settled.processor_seconds / settled.seconds;
        Figure::print("idle: all nodes, % of a core", share * 1e2);
        let wake_ups = settled.wake_ups / settled.seconds;
        Figure::print("idle: wake-ups of the process per second", wake_ups);
        Ok(())
    }

    /// Starts a further member in a process of its own, and kills that.
    async fn crash(&self) -> anyhow::Result<()> {
        let run = Run {
            is_victim: true,
            ..self.run
        };
        let mut victim = Command::new(std::env::current_exe()?)
            .env(RUN, serde_json::to_string(&run)?)
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        timeout(CONVERGED_WITHIN, until_all_know(&self.nodes, run.nodes + 1)).await?;
        sleep(KNOWN_FOR).await;
        ensure!(victim.try_wait()?.is_none(), "the member has ended");
        let killed = Instant::now();
        victim.kill().await?;
        timeout(CONVERGED_WITHIN, until_all_know(&self.nodes, run.nodes)).await?;
        Figure::print(
            "crash: until all know it, s",
            killed.elapsed().as_secs_f64(),
        );
        Ok(())
    }
}

async fn until_all_know(nodes: &[ManuallyDrop<impl Peer>], count: u16) {
    for node in nodes {
        while node.known().await != usize::from(count) {
            sleep(ASK_EVERY).await;
        }
    }
}

/// Keeps the highest number of open descriptors. It returns only an error.
async fn follow_descriptors(most: &mut usize) -> anyhow::Result<()> {
    loop {
        *most = usage::descriptors()?.max(*most);
        sleep(5 * ASK_EVERY).await;
    }
}
