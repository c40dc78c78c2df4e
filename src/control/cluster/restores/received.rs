//! Records how far this node has received the cluster log.

use std::time::Duration;

use tokio::time::sleep;
use weft_raft::Raft;
use weft_state::{
    allocator::ReceivedLog,
    model::{Hlc, NetworkId, NodeId},
};
use weft_store::Store;
use weft_transport::{Stopped, clock};

use super::Restores;
use crate::ControllerError;

/// Minimum time between two checks whether the log has grown. A rollback of only the decisions in this time before a crash of this
/// node is not detected.
const STORE_EVERY: Duration = Duration::from_secs(5);

/// Returns the position of the Raft state that a starting node has loaded. After a crash, it can be ahead of the stored one.
pub(super) fn loaded_log(raft: &Raft) -> ReceivedLog {
    raft.read(|state| {
        let (entries, _floor) = state.cluster_log();
        ReceivedLog {
            position: state.last_entry_seq(),
            until: entries
                .iter()
                .map(|entry| entry.written)
                .fold(Hlc::default(), Hlc::max),
        }
    })
}

impl Restores {
    /// Returns the position in memory, or the stored one if that is higher. Until the first comparison, it returns the position from before
    /// the start: later entries may come from a leader that was rolled back meanwhile, and would hide that.
    pub(super) async fn received(&self) -> Result<ReceivedLog, ControllerError> {
        let stored = self.store.access(Store::received_log).await?;
        let uncompared = *self.uncompared.borrow();
        if let Some(loaded) = uncompared.filter(|loaded| loaded.position > stored.position) {
            return Ok(loaded);
        }
        if uncompared.is_some() && stored.position > 0 {
            return Ok(stored);
        }
        let position = self.handle.cluster_log_position().await?;
        if position <= stored.position {
            return Ok(stored);
        }
        // The clock of a leader may be ahead of this one.
        let entries = self.handle.list(NetworkId::CLUSTER, None).await?;
        let decisions = entries
            .iter()
            .filter(|entry| entry.owner == NodeId::CLUSTER);
        let now = Hlc::default().tick(clock::wall());
        let until = decisions.map(|entry| entry.written).fold(now, Hlc::max);
        Ok(ReceivedLog { position, until })
    }

    /// Stores the position if it has increased.
    pub async fn store_received(&self) -> Result<(), ControllerError> {
        let received = self.received().await?;
        let written = self
            .store
            .access(move |store| match store.received_log()? == received {
                true => Ok(()),
                // The position is less important than the writes that wait for space.
                false if store.is_full() => Ok(()),
                false => store.set_received_log(received),
            });
        written.await
    }

    /// Stores the position after changes.
    pub(crate) async fn follow_received(self) -> Result<(), Stopped> {
        let (mut changes, mut stored) = (self.handle.revision(), 0);
        loop {
            changes.changed().await.map_err(|_closed| Stopped)?;
            sleep(STORE_EVERY).await;
            // `self` has a sender, so the channel stays open.
            let _ = self.uncompared.subscribe().wait_for(Option::is_none).await;
            changes.mark_unchanged();
            let position = self.handle.cluster_log_position().await?;
            // The status reports a full disk.
            if position != stored && self.store_received().await.is_ok() {
                stored = position;
            }
        }
    }
}
