//! Publishes the stored entries again at the start of a node.

use std::collections::BTreeMap;

use weft_protocol::{
    model::{Hlc, NetworkId, TableEntry},
    netdb::WriteError,
};
use weft_transport::{PutError, Stopped};

use super::{Tables, pending_removals::FIRST_RETRY};
use crate::AgentError;

/// Number of stored entries that the event loop publishes in one turn.
const RESTORED_AT_ONCE: usize = 64;

impl Tables {
    /// Publishes the stored entries of a network and some further ones, with their stored times, so that the same values win as
    /// before. Returns their number.
    ///
    /// The caller has the lock of the network's entries. Otherwise an entry that is removed meanwhile would be published again.
    pub async fn restore(
        &self,
        network: NetworkId,
        mut entries: Vec<(TableEntry, Hlc)>,
    ) -> Result<usize, AgentError> {
        entries.extend(self.expiry.restore(network).await?);
        // Several endpoints may have the same key.
        let mut newest = BTreeMap::new();
        for (entry, written) in &entries {
            let time = newest.entry((&entry.table, &entry.key)).or_insert(written);
            *time = written.max(*time);
        }
        let handle = &self.agent.handle;
        if !entries.is_empty() {
            self.agent.attach(network).await?;
        }
        for part in entries.chunks(RESTORED_AT_ONCE) {
            let mut part = part.to_vec();
            part.retain(|(entry, written)| newest[&(&entry.table, &entry.key)] == written);
            put_until_done(|| handle.put_timed(network, part.clone(), true)).await?;
        }
        Ok(newest.len())
    }
}

/// Repeats a write while the database is at a limit. Other errors are logged, and the entry is skipped.
pub(crate) async fn put_until_done<F>(put: impl Fn() -> F) -> Result<(), Stopped>
where
    F: Future<Output = Result<(), PutError>>,
{
    loop {
        match put().await {
            Ok(()) => return Ok(()),
            Err(PutError::Stopped(stopped)) => return Err(stopped),
            Err(PutError::Write(WriteError::Backpressure)) => tokio::time::sleep(FIRST_RETRY).await,
            Err(PutError::Write(error)) => {
                tracing::warn!(%error, "cannot publish a stored entry, skipped");
                return Ok(());
            }
        }
    }
}
