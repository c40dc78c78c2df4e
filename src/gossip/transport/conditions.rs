//! Waits for a state of the node. The event loop checks the conditions after each turn, so no caller polls.

use tokio::sync::oneshot;

use crate::{
    Handle, Stopped,
    clock::Clock,
    core::{
        model::{Instant, NetworkId},
        node::Node,
    },
    handle::LoopCommand,
};

type Condition = Box<dyn Fn(&Node, Instant) -> bool + Send>;

pub(super) struct WaitingCondition {
    is_met: Condition,
    reply: oneshot::Sender<()>,
}

/// There is one condition for each waiting caller. That of a caller which has given up is dropped in the next turn.
#[derive(Default)]
pub(super) struct WaitingConditions(Vec<WaitingCondition>);

impl WaitingConditions {
    pub(super) fn add(&mut self, condition: WaitingCondition) {
        self.0.push(condition);
    }

    /// Wakes the callers whose condition is met. Returns when the others must be checked again if no input arrives.
    pub(super) fn check(&mut self, node: &Node, clock: &Clock) -> Option<Instant> {
        if self.0.is_empty() {
            return None;
        }
        let now = clock.now().instant;
        let has_ended = |waiting: &mut WaitingCondition| {
            waiting.reply.is_closed() || (waiting.is_met)(node, now)
        };
        for ended in self.0.extract_if(.., has_ended) {
            // The caller may have stopped waiting.
            let _ = ended.reply.send(());
        }
        node.next_wait_deadline(now).filter(|_| !self.0.is_empty())
    }
}

/// How far a node has received a network. Any change may let a waiting read proceed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[doc(hidden)]
pub struct SyncProgress {
    network: NetworkId,
    /// See [`Node::is_complete`].
    pub is_complete: bool,
    revision: u64,
    cluster_log: u64,
}

impl SyncProgress {
    fn of(node: &Node, now: Instant, network: NetworkId) -> Self {
        Self {
            network,
            is_complete: node.is_complete(now, network),
            revision: node.history().revision(),
            cluster_log: node.netdb().cluster_log_position(),
        }
    }
}

impl Handle {
    /// Waits until a condition is met. It runs in each turn of the event loop, so it must be cheap. It may depend on the time only
    /// through the deadlines of [`Node::next_wait_deadline`].
    #[doc(hidden)]
    pub async fn until(
        &self,
        is_met: impl Fn(&Node, Instant) -> bool + Send + 'static,
    ) -> Result<(), Stopped> {
        let (reply, replied) = oneshot::channel();
        let is_met = Box::new(is_met);
        let command = LoopCommand::Until(WaitingCondition { is_met, reply });
        self.send(command).await?;
        replied.await.map_err(|_stopped| Stopped)
    }

    /// Waits until [`Node::is_complete`].
    #[doc(hidden)]
    pub async fn until_complete(&self, network: NetworkId) -> Result<(), Stopped> {
        self.until(move |node, now| node.is_complete(now, network))
            .await
    }

    #[doc(hidden)]
    pub async fn sync_progress(&self, network: NetworkId) -> Result<SyncProgress, Stopped> {
        self.ask(move |node, now| SyncProgress::of(node, now.instant, network))
            .await
    }

    /// Waits until the progress differs from an earlier one.
    #[doc(hidden)]
    pub async fn until_progress(&self, seen: SyncProgress) -> Result<(), Stopped> {
        self.until(move |node, now| SyncProgress::of(node, now, seen.network) != seen)
            .await
    }
}
