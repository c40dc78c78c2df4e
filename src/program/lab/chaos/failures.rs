//! Checks during the faults that the entries of a member vanish on each node that regards it as down, also for the node's driver.

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError},
    time::Duration,
};

use tokio::{task::JoinSet, time::sleep};
use tracing_mutex::stdsync::Mutex;
use weft_api::http::types::{Member, MemberState, Setup};
use weft_core::{model::NodeId, tables::ENDPOINTS};

use super::{
    networks::{MAIN, OF_DRIVER},
    subscriber::{self, Subscriber},
};
use crate::cluster::NodeSlot;

/// Time between two looks at a node, with up to eight nodes. With more, the cluster has the same total rate.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);
/// Number of consecutive looks after which a remaining entry is a violation. Looks are counted, so a frozen node is not blamed.
const LOOKS_MAX: u32 = 16;

/// What all nodes have shown so far.
#[derive(Clone, Default)]
pub(super) struct FailureFindings {
    /// How often a node has dropped all entries of a member.
    pub(super) confirmed: u64,
    pub(super) violation: Option<String>,
}

pub(super) struct FailureMonitor {
    findings: Arc<Mutex<FailureFindings>>,
    _tasks: JoinSet<()>,
}

impl FailureMonitor {
    pub(super) fn start(slots: &[NodeSlot], subscribers: &[Subscriber]) -> Self {
        let findings = Arc::<Mutex<_>>::default();
        let interval = LOOK_INTERVAL * slots.len().div_ceil(8) as u32;
        let mut tasks = JoinSet::new();
        for (slot, subscriber) in slots.iter().zip(subscribers) {
            tasks.spawn(watch(
                slot.clone(),
                subscriber.clone(),
                interval,
                findings.clone(),
            ));
        }
        Self {
            findings,
            _tasks: tasks,
        }
    }

    pub(super) fn findings(&self) -> FailureFindings {
        self.findings
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}

async fn watch(
    slot: NodeSlot,
    subscriber: Subscriber,
    interval: Duration,
    findings: Arc<Mutex<FailureFindings>>,
) {
    // For each member that is down, the consecutive looks that found an entry; `None` once there was none.
    let mut looks = BTreeMap::<NodeId, Option<u32>>::new();
    loop {
        sleep(interval).await;
        let remaining = look(&slot, &subscriber).await.unwrap_or_default();
        let earlier = std::mem::take(&mut looks);
        let mut findings = findings.lock().unwrap_or_else(PoisonError::into_inner);
        for (member, place) in remaining {
            let before = earlier.get(&member.node).copied().unwrap_or(Some(0));
            let count = place.as_ref().map(|_| before.unwrap_or(0) + 1);
            findings.confirmed += u64::from(count.is_none() && before.is_some());
            if let Some(place) = place.filter(|_| count >= Some(LOOKS_MAX)) {
                let name = member
                    .name
                    .map_or_else(|| member.node.to_string(), |name| name.to_string());
                let message = format!(
                    "{} regards {name} as down, but {place} keeps its entries",
                    slot.name
                );
                findings.violation.get_or_insert(message);
            }
            looks.insert(member.node, count);
        }
    }
}

/// Returns each member that a node regards as down, with a place that has an entry of it. `None` if the node cannot answer.
async fn look(slot: &NodeSlot, subscriber: &Subscriber) -> Option<Vec<(Member, Option<String>)>> {
    let mut members = slot.client.members().await.ok()?;
    members.retain(|member| member.state == MemberState::Down);
    // The driver of a node that has restarted gets no events before that.
    if members.is_empty() || slot.client.network(OF_DRIVER).await.ok()?.setup != Setup::Ready {
        return None;
    }
    let received = subscriber.entries().into_values();
    let mut places: BTreeMap<String, String> = received
        .map(|entry| (entry.owner, "its driver".to_owned()))
        .collect();
    for (network, table) in [(MAIN, ENDPOINTS.as_str()), (OF_DRIVER, subscriber::TABLE)] {
        for entry in slot.client.entries(network, table).await.ok()? {
            places.insert(entry.owner.to_string(), format!("its table {table}"));
        }
    }
    let with_place = |member: Member| {
        let place = places.remove(&member.node.to_string());
        (member, place)
    };
    Some(members.into_iter().map(with_place).collect())
}
