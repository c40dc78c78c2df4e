//! The result of a benchmark: the recordings of all nodes, converted to one clock.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_agent::VERSION;
use weft_cluster::calls::bench::BenchPlan;
use weft_core::{model::Name, netdb::Delivery};

use super::{offsets::RemoteClock, recorder::Recording};

/// The result of `POST /v1/bench`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BenchRun {
    /// The parameters.
    pub plan: BenchPlan,
    /// The version of the node that ran it.
    pub version: String,
    /// The start, in milliseconds since 1970.
    pub started_ms: u64,
    /// The measured nodes.
    pub nodes: Vec<BenchNode>,
    /// Members that could not take part.
    pub skipped: Vec<SkippedNode>,
    /// Failures during the run, such as a node that stopped answering.
    pub errors: Vec<String>,
    /// The measurements.
    pub series: Vec<BenchSeries>,
}

/// The result of `POST /v1/bench`, with the details of the run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct DetailedBenchRun {
    /// The measurements.
    #[serde(flatten)]
    pub run: BenchRun,
    /// How they came about.
    #[serde(flatten)]
    pub details: BenchDetails,
}

impl From<BenchRun> for DetailedBenchRun {
    fn from(run: BenchRun) -> Self {
        let details = BenchDetails::default();
        Self { run, details }
    }
}

/// Details of a run. An older node may report none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct BenchDetails {
    /// The settings of the gossip on the node that ran it.
    pub gossip: Option<String>,
    /// The indices of the nodes that failed during the run. All their changes count as missing, and their costs are unknown.
    pub failed: Vec<usize>,
    /// For each event of the series `entry` and each node: how the entry arrived, or `null`. Empty if any member is too old.
    pub deliveries: Vec<Vec<Option<Delivery>>>,
    /// Events that do not affect the measurements.
    pub notes: Vec<String>,
}

/// A measured node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BenchNode {
    /// Its name.
    pub name: Name,
    /// Whether it writes routes to the kernel.
    pub has_dataplane: bool,
    /// Its wall clock minus that of the node that ran the benchmark; zero if no difference is measurable. The delays do not depend
    /// on it.
    pub clock_ahead_ms: i64,
    /// The largest possible error of its times, relative to the node that ran the benchmark.
    pub uncertainty_us: u32,
    /// Bytes that its daemon sent during the run, without the headers of IP, UDP and TCP.
    pub sent_bytes: u64,
    /// Processor time of its daemon during the run.
    pub processor_us: u64,
}

/// A member that could not take part.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SkippedNode {
    /// Its name.
    pub name: Name,
    /// The reason.
    pub reason: String,
}

/// One effect of one kind of change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BenchSeries {
    /// `entry`; for endpoints `join: entry`, `join: route`, `join: name`, and the same with `leave`.
    pub name: String,
    /// The changes, ordered by time.
    pub events: Vec<BenchEvent>,
}

/// One change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BenchEvent {
    /// The index of the node that made it.
    pub writer: usize,
    /// Its time since the first change of the run.
    pub at_us: u32,
    /// For each node, the time until it had the change; `null` if it never had, and for the writer.
    pub delays_us: Vec<Option<u32>>,
}

/// What the coordinator knows about a node after the run.
pub(super) struct NodeRecording {
    pub(super) name: Name,
    pub(super) has_dataplane: bool,
    pub(super) wall_ahead_ms: i64,
    /// `None` for the coordinator.
    pub(super) clock: Option<RemoteClock>,
    pub(super) recording: Recording,
    /// For each change, how it has arrived. Empty if that was not requested.
    pub(super) deliveries: Vec<Option<Delivery>>,
    /// Whether the node has failed, and its recording is lost.
    pub(super) has_failed: bool,
}

impl NodeRecording {
    /// Converts a time of the node to the coordinator's clock, and returns the uncertainty.
    fn convert(&self, time: u64) -> (f64, f64) {
        let converted = self.clock.map(|clock| clock.to_local(time));
        converted.unwrap_or((time as f64, 0.0))
    }

    fn describe(&self) -> BenchNode {
        let [before, after] = self.recording.usage;
        let times = self.recording.arrivals.iter().flatten();
        let uncertainties = times.map(|time| self.convert(*time).1);
        BenchNode {
            name: self.name.clone(),
            has_dataplane: self.has_dataplane,
            clock_ahead_ms: self.wall_ahead_ms,
            uncertainty_us: uncertainties.fold(0.0, f64::max).ceil() as u32,
            sent_bytes: after.sent_bytes.saturating_sub(before.sent_bytes),
            processor_us: after.processor_us.saturating_sub(before.processor_us),
        }
    }
}

/// Computes the delays.
pub(super) fn combine(
    plan: BenchPlan,
    started_ms: u64,
    nodes: Vec<NodeRecording>,
    skipped: Vec<SkippedNode>,
    mut errors: Vec<String>,
) -> DetailedBenchRun {
    let count = plan.count as usize;
    // Each with its time, number and writer.
    let mut writes: Vec<(f64, usize, usize)> = Vec::new();
    for (writer, node) in nodes.iter().enumerate() {
        let own = node.recording.writes.iter();
        writes.extend(own.map(|(number, at)| (node.convert(*at).0, *number as usize, writer)));
        let error = node.recording.error.iter();
        errors.extend(error.map(|error| format!("node {} stopped writing: {error}", node.name)));
    }
    writes.sort_by(|one, other| one.0.total_cmp(&other.0));
    let first = writes.first().map_or(0.0, |write| write.0);
    let planned = count * plan.phases() as usize;
    if writes.len() < planned {
        let made = writes.len();
        errors.push(format!("only {made} of {planned} changes were made"));
    }
    let per_phase = plan.series().len() / plan.phases() as usize;
    let series = plan.series().iter().enumerate().map(|(series, name)| {
        let event = |&(at, number, writer): &(f64, usize, usize)| {
            let delay = |(receiver, node): (usize, &NodeRecording)| {
                let arrival = node.recording.arrivals.get(series * count + number % count);
                let arrival = (*arrival?).filter(|_| receiver != writer)?;
                // The cast turns a negative result, which is within the uncertainty, into zero.
                Some((node.convert(arrival).0 - at) as u32)
            };
            BenchEvent {
                writer,
                at_us: (at - first) as u32,
                delays_us: nodes.iter().enumerate().map(delay).collect(),
            }
        };
        let of_phase = writes
            .iter()
            .filter(|it| it.1 / count == series / per_phase);
        BenchSeries {
            name: (*name).to_owned(),
            events: of_phase.map(event).collect(),
        }
    });
    let run = BenchRun {
        plan,
        version: VERSION.to_owned(),
        started_ms,
        series: series.collect(),
        nodes: nodes.iter().map(NodeRecording::describe).collect(),
        skipped,
        errors,
    };
    let has_deliveries = nodes.iter().any(|node| !node.deliveries.is_empty());
    let deliveries = writes
        .iter()
        .filter(|_| has_deliveries)
        .map(|(_, number, _)| {
            let of_nodes = nodes.iter().map(|node| *node.deliveries.get(*number)?);
            of_nodes.collect()
        });
    let details = BenchDetails {
        failed: (0..nodes.len())
            .filter(|node| nodes[*node].has_failed)
            .collect(),
        deliveries: deliveries.collect(),
        ..BenchDetails::default()
    };
    DetailedBenchRun { run, details }
}

#[cfg(test)]
mod tests {
    use weft_cluster::BenchKind;

    use super::*;
    use crate::bench::offsets::OffsetBounds;

    #[test]
    fn delays_do_not_depend_on_the_clocks_of_the_nodes() {
        let plan = BenchPlan {
            kind: BenchKind::Convergence,
            count: 3,
            rate: 1,
            size: 0,
            all_nodes: true,
            timeout_ms: 1,
        };
        let nodes = vec![
            node(0, (0, 1_000), [Some(1_010), Some(7_000), None]),
            node(9_000_000, (1, 2_000), [Some(4_000), Some(2_010), None]),
            node(60_000_000, (3, 0), [None, Some(2_500), None]),
        ];

        let run = combine(plan, 0, nodes, Vec::new(), Vec::new()).run;

        let events = run.series[0].events.iter();
        let delays: Vec<_> = events.map(|event| &event.delays_us[..]).collect();
        let expected = [[None, Some(3_000), None], [Some(5_000), None, Some(500)]];
        assert_eq!(delays, expected);
        assert_eq!(run.nodes[1].uncertainty_us, 101);
        assert_eq!(run.errors, ["only 2 of 3 changes were made"]);
    }

    /// Returns a node with the clock offset `ahead`. It makes `write` if that is one of the three changes.
    fn node(ahead: u64, write: (u32, u64), arrivals: [Option<u64>; 3]) -> NodeRecording {
        let before = OffsetBounds::of_exchange(0, ahead + 100, 200);
        let after = before;
        let writes = (write.0 < 3).then_some((write.0, ahead + write.1));
        NodeRecording {
            name: Name::new("n").unwrap(),
            has_dataplane: false,
            wall_ahead_ms: 0,
            deliveries: Vec::new(),
            has_failed: false,
            clock: (ahead > 0).then_some(RemoteClock { before, after }),
            recording: Recording {
                writes: writes.into_iter().collect(),
                arrivals: arrivals.map(|time| Some(time? + ahead)).into(),
                ..Recording::default()
            },
        }
    }
}
