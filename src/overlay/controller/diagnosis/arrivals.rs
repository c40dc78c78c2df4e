//! How long recent changes have taken to reach all nodes.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::FutureExt;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_cluster::{ControllerError, NodeArrivals, microseconds_now};
use weft_core::model::{Name, NodeId};

use super::calls::{DiagnosisClient, DiagnosisQuery, collect_answers};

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

/// Collects the times at which changes have arrived.
pub(crate) struct ArrivalSurvey {
    pub(super) client: Arc<DiagnosisClient>,
}

impl ArrivalSurvey {
    pub(crate) async fn arrivals(&self) -> Result<Vec<ChangeSpread>, ControllerError> {
        let members = self.client.asked_members().await?;
        let ask = |member| {
            let asked = async move {
                let sent = microseconds_now();
                let answer: NodeArrivals =
                    self.client.ask(member, &DiagnosisQuery::Arrivals).await?;
                Ok((
                    clock_offset(sent, answer.now, microseconds_now()),
                    answer.changes,
                ))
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
}

/// Returns how far another clock is ahead. It was read between `sent` and `received`. Clocks that agree within that time count as
/// equal, because a time server is more exact than one exchange.
fn clock_offset(sent: i64, theirs: i64, received: i64) -> i64 {
    match (sent..=received).contains(&theirs) {
        true => 0,
        false => theirs.saturating_sub(sent.midpoint(received)),
    }
}
