//! One sample of one system: start it, wait for convergence, measure its idle use, then measure writes.

use std::{ops::Add, sync::Arc, time::Duration};

use anyhow::ensure;
use nix::time::{ClockId, clock_gettime};
use tokio::time::{Instant, sleep};

use crate::{
    arrivals::Arrivals,
    payload::{SplitMix64, payload},
    systems::{
        ChitchatCluster, Cluster, Contender, MemberlistCluster, Settings, System, WeftCluster,
    },
};

/// Time limit until all nodes know each other.
const CONVERGED_WITHIN: Duration = Duration::from_secs(60);
/// Interval of this check.
const ASK_EVERY: Duration = Duration::from_millis(50);
/// Additional wait, because the joins still cause traffic.
const SETTLE_FOR: Duration = Duration::from_secs(3);
/// Minimum pause between two writes, so that the traffic of one has ended before the next.
const REST: Duration = Duration::from_secs(1);
/// Maximum random addition to the pause, so that the writes are not synchronised with periodic work.
const REST_SPREAD: Duration = Duration::from_secs(1);

/// The parameters of a sample.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// Number of nodes.
    pub nodes: usize,
    /// Number of writes.
    pub rounds: usize,
    /// Duration of the idle measurement.
    pub idle: Duration,
    /// Time after which a write counts as lost.
    pub limit: Duration,
    /// Seed of the random pauses and writers.
    pub seed: u64,
}

/// The result of a sample.
#[derive(Clone, Debug)]
pub struct Sample {
    /// Time until each write reached all nodes; `None` if it exceeded the limit.
    pub rounds: Vec<Option<Duration>>,
    /// Resource use without writes.
    pub idle: ResourceUse,
    /// Resource use with writes, including the pauses between them.
    pub busy: ResourceUse,
}

/// Resource use of all nodes in a period.
#[derive(Clone, Copy, Default, Debug)]
pub struct ResourceUse {
    /// Duration of the period.
    pub time: Duration,
    /// Processor time of this process.
    pub processor: Duration,
    /// Bytes sent to sockets.
    pub bytes: u64,
}

impl Add for ResourceUse {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            time: self.time + other.time,
            processor: self.processor + other.processor,
            bytes: self.bytes + other.bytes,
        }
    }
}

/// Takes a sample.
pub async fn sample(contender: Contender, plan: Plan) -> anyhow::Result<Sample> {
    let settings = contender.settings;
    match contender.system {
        System::Weft => sample_of::<WeftCluster>(settings, plan).await,
        System::Chitchat => sample_of::<ChitchatCluster>(settings, plan).await,
        System::Memberlist => sample_of::<MemberlistCluster>(settings, plan).await,
    }
}

async fn sample_of<C: Cluster>(settings: Settings, plan: Plan) -> anyhow::Result<Sample> {
    let arrivals = Arc::new(Arrivals::new(plan.nodes));
    let cluster = C::start(settings, plan.nodes, &arrivals).await?;
    until_converged(&cluster).await?;
    sleep(SETTLE_FOR).await;

    let before = idle(&cluster, plan.idle / 2).await?;

    let mut chance = SplitMix64::new(plan.seed);
    let mut rounds = Vec::new();
    let meter = Meter::start(&cluster).await?;
    for round in 1..=plan.rounds as u64 {
        let writer = (chance.fraction() * plan.nodes as f64) as usize;
        arrivals.begin(round);
        cluster.write(writer, payload(round)).await?;
        rounds.push(arrivals.last(plan.limit).await);
        sleep(REST + REST_SPREAD.mul_f64(chance.fraction())).await;
    }
    let busy = meter.read(&cluster).await?;

    // Measured before and after the writes, so that traffic that increases over time is not counted for the writes.
    let idle = before + idle(&cluster, plan.idle / 2).await?;
    cluster.stop().await?;
    Ok(Sample { rounds, idle, busy })
}

async fn idle(cluster: &impl Cluster, time: Duration) -> anyhow::Result<ResourceUse> {
    let meter = Meter::start(cluster).await?;
    sleep(time).await;
    meter.read(cluster).await
}

async fn until_converged(cluster: &impl Cluster) -> anyhow::Result<()> {
    let deadline = Instant::now() + CONVERGED_WITHIN;
    while !cluster.has_converged().await? {
        ensure!(
            Instant::now() < deadline,
            "not all nodes know each other after {CONVERGED_WITHIN:?}"
        );
        sleep(ASK_EVERY).await;
    }
    Ok(())
}

/// The counters at one time.
struct Meter {
    at: Instant,
    processor: Duration,
    bytes: u64,
}

impl Meter {
    async fn start(cluster: &impl Cluster) -> anyhow::Result<Self> {
        Ok(Self {
            bytes: cluster.sent().await?,
            at: Instant::now(),
            processor: processor()?,
        })
    }

    /// Returns the resource use since the start.
    async fn read(&self, cluster: &impl Cluster) -> anyhow::Result<ResourceUse> {
        Ok(ResourceUse {
            time: self.at.elapsed(),
            processor: processor()?.saturating_sub(self.processor),
            bytes: cluster.sent().await?.saturating_sub(self.bytes),
        })
    }
}

/// Returns the processor time of all threads of this process.
fn processor() -> nix::Result<Duration> {
    Ok(clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID)?.into())
}
