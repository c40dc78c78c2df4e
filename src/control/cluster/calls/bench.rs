//! What the nodes exchange about a benchmark.

use std::time::Duration;

use bincode::{Decode, Encode};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_state::{
    keys,
    model::{EndpointId, NetworkId, NetworkRecord, NodeId},
};

/// The name of the network that exists during a benchmark.
pub const BENCH_NETWORK: &str = "weft-bench";

/// The option of that network with the id of the coordinator. Drivers ignore options with a dot.
pub const COORDINATOR_OPTION: &str = keys::COORDINATOR;

/// What a benchmark measures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Encode, Decode)]
#[serde(rename_all = "snake_case")]
pub enum BenchKind {
    /// The time from the write of an entry until other nodes have it.
    Convergence,
    /// The time from the join or leave of an endpoint until its entry, route and name have changed on other nodes.
    Endpoints,
}

/// `POST /v1/bench`: the benchmark to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Encode, Decode)]
#[serde(deny_unknown_fields)]
pub struct BenchPlan {
    /// What it measures.
    pub kind: BenchKind,
    /// Number of entries or endpoints.
    pub count: u32,
    /// Changes per second, of all writers together.
    pub rate: u32,
    /// Bytes in the value of an entry. Endpoints ignore it.
    #[serde(default)]
    pub size: u32,
    /// Whether all nodes write in turn. Otherwise only this node writes.
    #[serde(default)]
    pub all_nodes: bool,
    /// How long the last change may take, in milliseconds.
    pub timeout_ms: u32,
}

impl BenchPlan {
    /// Returns the number of phases, each with `count` changes: the writes, or the joins and the leaves.
    pub fn phases(&self) -> u32 {
        match self.kind {
            BenchKind::Convergence => 1,
            BenchKind::Endpoints => 2,
        }
    }

    /// Returns the names of the measured series, ordered by phase.
    #[doc(hidden)]
    pub fn series(&self) -> &'static [&'static str] {
        match self.kind {
            BenchKind::Convergence => &["entry"],
            BenchKind::Endpoints => &[
                "join: entry",
                "join: route",
                "join: name",
                "leave: entry",
                "leave: route",
                "leave: name",
            ],
        }
    }

    /// Returns the number of times that each node records.
    #[doc(hidden)]
    pub fn arrivals(&self) -> usize {
        self.series().len() * self.count as usize
    }

    /// Returns the time from the start of a phase until a change is due.
    #[doc(hidden)]
    pub fn due(&self, change: u32) -> Duration {
        Duration::from_secs(change.into()) / self.rate.max(1)
    }

    #[doc(hidden)]
    pub fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms.into())
    }
}

/// What each node knows about a run.
#[derive(Clone, Encode, Decode)]
pub struct BenchJob {
    pub network: NetworkId,
    pub plan: BenchPlan,
    /// The ids of the endpoints that join and leave.
    pub endpoints: Vec<EndpointId>,
}

/// Request of the coordinator to a node. The answer is a `BenchReply` of the controller. Each can be repeated.
#[derive(Clone, Encode, Decode)]
pub enum BenchRequest {
    /// Starts to record, once at least `attached` nodes are attached to the network.
    Record { job: BenchJob, attached: u32 },
    /// Requests the time.
    Time(NetworkId),
    /// Requests the recording. The node waits a moment for it to become complete.
    Collect(NetworkId),
    /// Attaches to a network without a record. Release 0.3.0 rejects this and the following requests.
    Attach {
        network: NetworkId,
        coordinator: NodeId,
    },
    /// Detaches from such a network.
    Detach(NetworkId),
    /// As `Collect`, with the mechanism by which each entry has arrived.
    CollectWithDeliveries(NetworkId),
}

/// Returns the coordinator, if this is the network of a benchmark.
pub fn coordinator_of(network: &NetworkRecord) -> Option<NodeId> {
    let option = network.options.get(COORDINATOR_OPTION);
    let option = option.filter(|_| network.name.as_str() == BENCH_NETWORK);
    option?.parse().ok()
}
