//! Batched admission of joining nodes: nodes that arrive during a Raft commit are admitted together by the next one.
//!
//! A commit waits for the disks of most voters. One commit per node would limit joins to a few dozen per second.

use std::sync::PoisonError;

use tokio::sync::{Mutex as AsyncMutex, oneshot};
use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_raft::Raft;
use weft_state::allocator::{Action, NodeAdmission};

use crate::{ControllerError, context::propose};

/// Maximum number of nodes in one Raft entry.
const BATCH_MAX: usize = 256;

/// Joining nodes that wait for admission. The channel of each is notified after its batch was proposed.
pub(crate) struct Admissions {
    waiting: Mutex<Vec<(NodeAdmission, oneshot::Sender<()>)>>,
    turn: AsyncMutex<()>,
    raft: Raft,
}

impl Admissions {
    pub(super) fn new(raft: Raft) -> Self {
        Self {
            waiting: Mutex::default(),
            turn: AsyncMutex::default(),
            raft,
        }
    }

    fn waiting(&self) -> MutexGuard<'_, Vec<(NodeAdmission, oneshot::Sender<()>)>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Admits a node, in a batch with others that wait. Returns the reason if the cluster rejects it.
    pub(crate) async fn admit(&self, newcomer: NodeAdmission) -> Result<(), ControllerError> {
        let (done, mut is_done) = oneshot::channel();
        self.waiting().push((newcomer.clone(), done));
        let turn = self.turn.lock().await;
        // The previous batch may have included this node.
        if is_done.try_recv().is_err() {
            self.propose_waiting().await?;
        }
        drop(turn);
        let is_written = self.raft.read(|state| state.has_admitted(&newcomer));
        if is_written {
            return Ok(());
        }
        // The cluster rejected the node, or the batch was cancelled: propose it alone to get the reason.
        propose(&self.raft, alone(newcomer)).await.map(drop)
    }

    async fn propose_waiting(&self) -> Result<(), ControllerError> {
        let waiting = {
            let mut waiting = self.waiting();
            let together = waiting.len().min(BATCH_MAX);
            waiting.drain(..together).collect::<Vec<_>>()
        };
        let (mut newcomers, received): (Vec<_>, Vec<_>) = waiting.into_iter().unzip();
        let proposed = match newcomers.len() {
            0 => return Ok(()),
            // Release 0.1.0 only knows the action for one node.
            1 => propose(&self.raft, alone(newcomers.remove(0))).await,
            _ => propose(&self.raft, Action::AdmitNodes(newcomers)).await,
        };
        match proposed {
            // After a rejection, each node proposes itself alone. The same applies while a voter runs an older version.
            Ok(_) | Err(ControllerError::Refused(_) | ControllerError::Older(_)) => {}
            Err(error) => return Err(error),
        }
        for done in received {
            // A receiver may be gone; its node retries the join.
            let _gone = done.send(());
        }
        Ok(())
    }
}

fn alone(NodeAdmission { node, name, key }: NodeAdmission) -> Action {
    Action::AdmitNode { node, name, key }
}
