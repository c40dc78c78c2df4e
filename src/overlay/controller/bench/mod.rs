//! Benchmarks of a running cluster: how long changes take until all nodes have them.
//!
//! The node that receives the request is the coordinator of the run:
//!
//! 1. It creates the network `weft-bench`: without a leader for entries (`leaderless`), through the leader for endpoints or with
//!    nodes of release 0.3.0 (`network`). A node takes part in one run at a time.
//! 2. It asks each node to record, and compares its monotonic clock with that of each node.
//! 3. It writes the list of writers into the network. They write on a schedule; each node records when the changes arrive.
//! 4. It collects the recordings, compares the clocks again, and removes the network, and with it all entries and endpoints.
//!
//! **Invariant:** the network is removed also if the request is cancelled or its coordinator fails. Every node knows the
//! coordinator, and supervises it.

mod coordinator;
mod leaderless;
mod network;
mod offsets;
mod plan;
mod recorder;
mod results;

use std::{sync::Arc, time::Duration};

use bincode::{Decode, Encode};
use tokio::sync::{Mutex, Semaphore, watch};
use weft_cluster::{
    Cluster, Context, ControllerError, Endpoints, MemberDirectory, NetworkAttachments,
    NetworkTables, Networks,
    calls::{ClusterClient, bench::BenchRequest},
};
use weft_core::{model::UnixMillis, netdb::Delivery};
use weft_raft::Raft;
use weft_transport::{Handle, streams::Dialer};

use self::{
    leaderless::LeaderlessNetwork,
    recorder::{Recorder, Recording},
};

pub use self::plan::check_bench_plan;
pub use self::results::{
    BenchDetails, BenchEvent, BenchNode, BenchRun, BenchSeries, DetailedBenchRun, SkippedNode,
};

/// The capability of nodes that take part in benchmarks.
pub const BENCH_CAPABILITY: &str = "bench";
/// The capability of nodes that can do that without a leader, and report how entries arrive.
pub const LEADERLESS_BENCH_CAPABILITY: &str = "bench.leaderless";
/// Time limit of a run with all its steps. Then it fails, and its network is removed.
pub const BENCH_MAX: Duration = Duration::from_mins(10);

/// Error of a benchmark. Its network is removed.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// The plan exceeds a limit.
    #[error("{0}")]
    Invalid(String),
    /// Another benchmark runs, or a user's network has the name.
    #[error("{0}")]
    Busy(String),
    /// Too few nodes took part, or the run exceeded its time limit.
    #[error("{0}")]
    Unavailable(String),
    /// An operation failed.
    #[error(transparent)]
    Controller(#[from] ControllerError),
}

/// Answer to a [`BenchRequest`].
#[derive(Encode, Decode)]
pub(crate) enum BenchReply {
    /// The request should be repeated, for this reason.
    NotYet(String),
    /// The node cannot take part, for this reason.
    Failed(String),
    /// The request was executed.
    Started,
    /// The monotonic clock in microseconds, and the wall clock.
    Time(u64, UnixMillis),
    /// The recording so far.
    Recorded(Recording),
    /// The same, and for each change how it has arrived.
    RecordedWithDeliveries(Recording, Vec<Option<Delivery>>),
}

/// Runs benchmarks, and takes part in those of other nodes.
#[derive(Clone)]
pub struct Benchmarks {
    context: Context,
    handle: Handle,
    raft: Raft,
    dialer: Dialer,
    cluster: Arc<ClusterClient>,
    members: Arc<MemberDirectory>,
    networks: Arc<Networks>,
    endpoints: Arc<Endpoints>,
    attachments: Arc<NetworkAttachments>,
    tables: Arc<NetworkTables>,
    leaderless: watch::Sender<Option<LeaderlessNetwork>>,
    /// Its only permit is taken while this node coordinates a run.
    coordinating: Arc<Semaphore>,
    recorder: Arc<Mutex<Option<Recorder>>>,
}

impl Benchmarks {
    pub(super) fn new(cluster: &Cluster) -> Self {
        let Cluster { parts, context, .. } = cluster;
        Self {
            context: context.clone(),
            handle: parts.handle.clone(),
            raft: parts.raft.clone(),
            dialer: parts.dialer.clone(),
            cluster: Arc::new(ClusterClient::new(parts, context)),
            members: Arc::new(cluster.members.clone()),
            networks: Arc::new(cluster.networks.clone()),
            endpoints: Arc::new(cluster.endpoints.clone()),
            attachments: Arc::new(cluster.attachments.clone()),
            tables: Arc::new(cluster.tables.clone()),
            leaderless: watch::Sender::default(),
            coordinating: Arc::new(Semaphore::new(1)),
            recorder: Arc::default(),
        }
    }

    /// Answers a request of the coordinator, which may be this node.
    pub(super) async fn answer(&self, request: BenchRequest) -> BenchReply {
        let answered = match request {
            BenchRequest::Record { job, attached } => self.start_recorder(job, attached).await,
            BenchRequest::Time(network) => self
                .recording(network)
                .await
                .map(|_| BenchReply::Time(micros(&self.context), self.context.time().wall)),
            BenchRequest::Collect(network) => {
                self.collect_own(network).await.map(BenchReply::Recorded)
            }
            BenchRequest::Attach {
                network: id,
                coordinator,
            } => {
                self.attach_leaderless(LeaderlessNetwork { id, coordinator })
                    .await
            }
            BenchRequest::Detach(network) => {
                let detached = self.detach_leaderless(network).await;
                detached
                    .map(|()| BenchReply::Started)
                    .map_err(BenchError::from)
            }
            BenchRequest::CollectWithDeliveries(network) => {
                self.collect_with_deliveries(network).await
            }
        };
        answered.unwrap_or_else(|error| BenchReply::Failed(error.to_string()))
    }
}

/// Reads the monotonic clock in microseconds. Unlike the wall clock, it does not jump during a run.
fn micros(context: &Context) -> u64 {
    u64::try_from(context.now().since_start().as_micros()).unwrap_or(u64::MAX)
}
