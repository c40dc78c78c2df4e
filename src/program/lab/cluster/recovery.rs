//! Waits until a cluster has recovered: all nodes see each other, follow one leader, and any voter may fail.

use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::time::{Instant, sleep};
use weft_api::http::{cluster::WaitCondition, types::Status};
use weft_core::model::NodeId;

use super::{LabCluster, NodeSlot};
use crate::error::ToolFailure;

/// Time limit of a recovery.
pub(crate) const RECOVERED_WITHIN: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
pub(crate) const VOTERS: usize = 3;

/// A recovered cluster.
#[derive(Debug)]
pub(crate) struct RecoveredCluster {
    /// Index of the leader; `None` without an allocator.
    pub(crate) leader: Option<usize>,
    pub(crate) ids: Vec<NodeId>,
}

/// Repeats an attempt until it succeeds. Its inner error is returned after the time limit, its outer one at once.
pub(crate) async fn until<T>(
    limit: Duration,
    mut attempt: impl AsyncFnMut() -> anyhow::Result<anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + limit;
    loop {
        match attempt().await? {
            Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            last => return last.with_context(|| format!("after {} s", limit.as_secs_f64())),
        }
    }
}

pub(crate) async fn until_recovered(cluster: &mut LabCluster) -> anyhow::Result<RecoveredCluster> {
    let mut seen = None;
    until(RECOVERED_WITHIN, async || {
        cluster.check_running()?;
        Ok(observe(&cluster.slots, cluster.daemons().len(), &mut seen).await)
    })
    .await
}

/// `seen` is the term of the leader and its last log index when it was first seen. Voters must have applied only that much,
/// because clients append entries continuously.
async fn observe(
    slots: &[NodeSlot],
    daemons: usize,
    seen: &mut Option<(u64, u64)>,
) -> anyhow::Result<RecoveredCluster> {
    let mut statuses: Vec<Status> = Vec::new();
    let mut unanswered = Ok(());
    for NodeSlot {
        node, name, client, ..
    } in slots
    {
        let status = match client.status().await.with_context(|| name.clone()) {
            // The other nodes show whether it is only slow, or down.
            Err(error) if ToolFailure::explains(&error) => {
                unanswered = unanswered.and(Err(error));
                continue;
            }
            status => status?,
        };
        let (alive, count) = (status.members.alive, slots.len() as u64);
        ensure!(status.ready, "{name} is not ready");
        ensure!(
            alive == count && status.members.suspect == 0,
            "{name} sees {alive} nodes alive, not {count}"
        );
        ensure!(!status.lacks_leader(), "{name} knows no leader");
        let is_same = statuses
            .first()
            .is_none_or(|first| first.leader == status.leader);
        ensure!(
            is_same || *node >= daemons,
            "{name} follows another leader than {}",
            statuses[0].name
        );
        statuses.push(status);
    }
    unanswered?;
    let ids: Vec<NodeId> = statuses.iter().map(|status| status.node).collect();
    if !slots[0].has_allocator {
        return Ok(RecoveredCluster { leader: None, ids });
    }
    let leader = ids.iter().position(|id| Some(*id) == statuses[0].leader);
    let leader = leader.context("the leader is not one of the nodes")?;
    let raft = &statuses[leader].raft;
    let same_term = seen.filter(|(term, _)| *term == raft.term);
    let (_, log) = *seen.insert(same_term.unwrap_or((raft.term, raft.last_log)));
    let is_idle =
        |what: &WaitCondition| matches!(what, WaitCondition::Nothing | WaitCondition::Nodes);
    let follows = |voter: &NodeId| {
        statuses
            .iter()
            .any(|status| status.node == *voter && status.raft.applied >= log)
    };
    ensure!(
        raft.waits
            .as_ref()
            .is_some_and(|waits| is_idle(&waits.what))
            && raft.voters.len() == VOTERS
            && raft.voters.iter().all(follows),
        "the leader {} does not have {VOTERS} voters with its log",
        slots[leader].name
    );
    Ok(RecoveredCluster {
        leader: Some(leader),
        ids,
    })
}

#[cfg(test)]
mod tests {
    use std::{os::unix::net::UnixListener, sync::Arc};

    use weft_api::client::Client;

    use super::*;

    #[tokio::test]
    async fn nodes_that_do_not_answer_hide_no_fault_of_another() {
        let directory = tempfile::tempdir().unwrap();
        let socket = |node: usize| directory.path().join(node.to_string());
        let _silent = [0, 1].map(|node| UnixListener::bind(socket(node)).unwrap());
        let slots = [0, 1, 2].map(|node| NodeSlot {
            has_allocator: true,
            has_light_nodes: false,
            node,
            name: format!("n{node}"),
            client: Client::new(socket(node)).with_deadline(Duration::from_millis(50)),
            life: Arc::default(),
        });

        let of_silent = observe(&slots[..2], 2, &mut None).await.err().unwrap();
        let with_stopped = observe(&slots, 3, &mut None).await.err().unwrap();

        assert!(ToolFailure::explains(&of_silent), "{of_silent:#}");
        assert!(!ToolFailure::explains(&with_stopped), "{with_stopped:#}");
    }
}
