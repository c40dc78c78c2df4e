//! This node leaves the cluster.

use std::time::Duration;

use crate::{Controller, ControllerError};

/// How long a node keeps running after its leave message, so that all members receive it.
const LEAVE_GRACE: Duration = Duration::from_secs(1);

impl Controller {
    /// Leaves the cluster permanently: removes the endpoints, then the membership, then the data on disk. The daemon must exit
    /// afterwards; see [`Self::left`]. Returns whether a leader has confirmed the removal. With `force`, it is proposed only once.
    pub async fn leave(&self, force: bool) -> Result<bool, ControllerError> {
        self.leave_with_guard((), force).await
    }

    /// As [`Self::leave`], and keeps the guard of the attempt until its end, even if the caller stops waiting.
    #[doc(hidden)]
    pub async fn leave_with_guard(
        &self,
        attempt: impl Send + 'static,
        force: bool,
    ) -> Result<bool, ControllerError> {
        let this = self.clone();
        let left = async move {
            let _attempt = attempt;
            this.leave_now(force).await
        };
        self.context.run_to_completion(left).await
    }

    /// The leave of a node without a data directory, which is about to stop. It is never refused.
    #[doc(hidden)]
    pub async fn leave_as_ephemeral(&self) -> Result<(), ControllerError> {
        if self.context.is_registered().await? {
            self.ephemeral.leave().await?;
        }
        Ok(self.context.agent().announce_leave().await?)
    }

    /// Waits until this node has left the cluster.
    pub async fn left(&self) {
        self.left.cancelled().await;
    }

    async fn leave_now(&self, force: bool) -> Result<bool, ControllerError> {
        for network in self.context.network_list().await? {
            let _lock = self.locks.lock(network.id).await;
            for endpoint in self.store.own_endpoints(network.id).await? {
                self.publisher.unpublish(endpoint).await?;
            }
        }
        let node = self.context.node();
        let members = self.parts.handle.members().await?;
        let mut others = members.iter().filter(|member| member.node != node);
        self.trust.removal.mark_leaving();
        let is_registered = self.context.is_registered().await?;
        let mut is_removed = !is_registered;
        if is_registered && (!force || others.any(|member| member.state.is_alive())) {
            // Without a leader, this would only delay the leave.
            if self.parts.raft.leader().is_some() {
                self.addresses.return_all().await?;
            }
            if self.parts.raft.status().voters.len() > 1
                && !self.parts.raft.transfer_leadership(node).await
            {
                tracing::warn!(
                    "cannot transfer leadership before leaving: no other voter took over"
                );
            }
            match self.trust.removal.remove_self(force).await {
                Ok(()) => {
                    is_removed = true;
                    self.members.hand_over_vote().await;
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot remove this node from the member list: its name remains in use");
                }
            }
        }
        self.parts.handle.leave().await?;
        tokio::time::sleep(LEAVE_GRACE).await;
        self.parts.raft.shutdown().await;
        self.attachments.withdraw_from_drivers().await;
        let cluster = self.context.cluster();
        self.store
            .access(move |store| {
                store.set_left(cluster)?;
                store.clear()
            })
            .await?;
        self.left.cancel();
        Ok(is_removed)
    }
}
