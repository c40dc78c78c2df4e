//! How long recent changes have taken to reach all nodes. A node records arrival times only for a while after it was asked for them.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use futures_util::FutureExt;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Mutex, watch},
    task::JoinSet,
    time::{Instant, sleep_until},
};
use weft_core::model::{Name, NodeId};
use weft_transport::{Handle, clock};

use super::{
    ClusterChange, ClusterChanges, DiagnosisInputs,
    calls::{DiagnosisClient, DiagnosisQuery, collect_answers},
};
use crate::{Context, ControllerError, MemberDirectory};

/// How long a node records after a request.
const RECORDED_FOR: Duration = Duration::from_secs(60);
/// Maximum number of recorded changes. The oldest is dropped.
const RECORDED_MAX: usize = 100;

/// One change of `GET /v1/cluster/arrivals`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ChangeSpread {
    /// The id of its event.
    pub id: String,
    /// The number of nodes that have recorded it.
    pub nodes: u64,
    /// The time from the first of these nodes until half of them had it, in microseconds.
    pub median_us: u64,
    /// The time until all of them had it.
    pub last_us: u64,
    /// The last node.
    pub last_node: Name,
}

/// The id and the time of each change, oldest first.
type ArrivalLog = VecDeque<(String, i64)>;

/// Records the changes on this node.
#[derive(Default)]
pub(super) struct ArrivalRecorder {
    task: Mutex<JoinSet<()>>,
    /// The end of the recording, and the changes so far.
    log: watch::Sender<(Option<Instant>, ArrivalLog)>,
}

/// The answer of a node. Times are microseconds of its wall clock.
#[derive(Serialize, Deserialize)]
pub(super) struct NodeArrivals {
    now: i64,
    changes: ArrivalLog,
}

/// Watches the changes of the cluster, and records when they arrive.
pub(crate) struct ChangeMonitor {
    context: Context,
    pub(super) handle: Handle,
    pub(super) members: MemberDirectory,
    client: Arc<DiagnosisClient>,
    arrivals: ArrivalRecorder,
}

impl ChangeMonitor {
    pub(super) fn new(inputs: &DiagnosisInputs<'_>, client: &Arc<DiagnosisClient>) -> Arc<Self> {
        Arc::new(Self {
            context: inputs.context.clone(),
            handle: inputs.parts.handle.clone(),
            members: inputs.members.clone(),
            client: client.clone(),
            arrivals: ArrivalRecorder::default(),
        })
    }

    pub(crate) async fn arrivals(&self) -> Result<Vec<ChangeSpread>, ControllerError> {
        let members = self.client.asked_members().await?;
        let ask = |member| {
            let asked = async move {
                let sent = now();
                let answer: NodeArrivals =
                    self.client.ask(member, &DiagnosisQuery::Arrivals).await?;
                Ok((clock_offset(sent, answer.now, now()), answer.changes))
            };
            asked.boxed()
        };
        let mut arrivals = BTreeMap::<String, BTreeMap<NodeId, i64>>::new();
        for (node, (offset, changes)) in collect_answers(&members, ask).await.0 {
            for (id, at) in changes {
                arrivals
                    .entry(id)
                    .or_default()
                    .insert(node, at.saturating_sub(offset));
            }
        }
        let spreads = arrivals.into_iter().filter_map(|(id, nodes)| {
            let mut times: Vec<_> = nodes.into_iter().map(|(node, at)| (at, node)).collect();
            times.sort_unstable();
            let (first, last) = (times.first()?, times.last()?);
            Some(ChangeSpread {
                id,
                nodes: times.len() as u64,
                median_us: times.get(times.len() / 2)?.0.abs_diff(first.0),
                last_us: last.0.abs_diff(first.0),
                last_node: members.get(&last.1)?.name.clone(),
            })
        });
        Ok(spreads.collect())
    }

    pub(super) async fn own_arrivals(&self) -> NodeArrivals {
        let recorder = &self.arrivals;
        let mut task = recorder.task.lock().await;
        let (mut was_recording, mut changes) = (false, VecDeque::new());
        recorder.log.send_modify(|(until, recorded)| {
            was_recording = until.replace(Instant::now() + RECORDED_FOR).is_some();
            changes.clone_from(recorded);
        });
        if !was_recording {
            *task = self
                .context
                .monitor()
                .spawn(record(self.watch_cluster(), recorder.log.clone()));
        }
        NodeArrivals {
            now: now(),
            changes,
        }
    }
}

async fn record(mut changes: ClusterChanges, log: watch::Sender<(Option<Instant>, ArrivalLog)>) {
    loop {
        let Some(until) = log.borrow().0 else {
            return;
        };
        tokio::select! {
            change = changes.next() => match change {
                Ok(ClusterChange::Synced) => {}
                Ok(change) => log.send_modify(|(_, recorded)| {
                    recorded.drain(..recorded.len().saturating_sub(RECORDED_MAX - 1));
                    recorded.push_back((change.id(), now()));
                }),
                Err(_stopped) => return,
            },
            () = sleep_until(until) => log.send_modify(|log| {
                if log.0 == Some(until) {
                    *log = Default::default();
                }
            }),
        }
    }
}

/// Returns how far another clock is ahead. It was read between `sent` and `received`. Clocks that agree within that time count as
/// equal, because a time server is more exact than one exchange.
fn clock_offset(sent: i64, theirs: i64, received: i64) -> i64 {
    match (sent..=received).contains(&theirs) {
        true => 0,
        false => theirs.saturating_sub(sent.midpoint(received)),
    }
}

fn now() -> i64 {
    i64::try_from(clock::since_epoch().as_micros()).unwrap_or(i64::MAX)
}
