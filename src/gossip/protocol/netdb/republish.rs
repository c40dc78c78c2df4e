//! Republishes own entries with timestamps in the future, which were written while this node's clock was ahead.
//!
//! Release 0.1.0 rejects such entries until the time that they show, together with the log that contains them. Without a node of that
//! release, an entry keeps its timestamp: a new one could change which entry of a key wins.

use super::{ATTACH_TABLE, LogId, NetDb, READY_TABLE, WriteError, attach::attached_network};
use crate::model::{NetworkId, Now};

impl NetDb {
    /// Sets the difference between the time that a majority of the nodes agrees on and this node's wall clock, in
    /// milliseconds.
    pub fn set_clock_offset(&mut self, offset: i64) {
        self.store.clock.offset = offset;
    }

    /// Sets whether a member may reject timestamps in the future.
    pub fn set_peers_reject_future(&mut self, rejects: bool) {
        self.store.clock.peers_reject_future = rejects;
    }

    /// Writes this node's entries again if some of them have timestamps in the future.
    pub(super) fn republish_future_entries(&mut self, now: Now) {
        let clock = &self.store.clock;
        let wall = clock.corrected(now.wall);
        if !clock.peers_reject_future || !clock.newest_own.is_too_far_ahead(wall) {
            return;
        }
        let newest = std::mem::take(&mut self.store.clock.newest_own);
        let mut written = 0;
        // The cluster scope is the first network. It contains the attachments, and they identify the other logs.
        for network in self.store.networks() {
            let Some(log) = self.store.our_log(network) else {
                continue;
            };
            match self.republish_log(now, log) {
                Ok(entries) => written += entries,
                Err(error) => {
                    tracing::debug!(%network, %error, "cannot publish entries with timestamps in the future again, retrying");
                    self.store.clock.newest_own = newest;
                }
            }
        }
        if written > 0 {
            tracing::warn!(
                entries = written,
                "the clock of this host was ahead: entries were published again with correct timestamps"
            );
        }
    }

    fn republish_log(&mut self, now: Now, log: LogId) -> Result<usize, WriteError> {
        let wall = self.store.clock.corrected(now.wall);
        let mut entries = self.store.entries(&log);
        entries.retain(|entry| entry.written.is_too_far_ahead(wall));
        for entry in &entries {
            let (table, key, value) = (&entry.table, &entry.key, &entry.value);
            let network = attached_network(key.as_bytes(), log.owner);
            match (table.as_str(), network, value) {
                (ATTACH_TABLE, Some(network), Some(_)) => self.attach_again(now, network)?,
                // It lists the attachments.
                (READY_TABLE, ..) => self.ready(now)?,
                _ => drop(self.append_entry(now, log, table, key, value.as_ref())?),
            }
        }
        Ok(entries.len())
    }

    /// Attaches this node to a network again, and moves its entries to the log of the new attachment.
    fn attach_again(&mut self, now: Now, network: NetworkId) -> Result<(), WriteError> {
        let Some(former) = self.store.our_log(network) else {
            return Ok(());
        };
        let wall = self.store.clock.corrected(now.wall);
        let entries = self.store.entries(&former);
        let log = self.write_attachment(now, network)?;
        for entry in entries.iter().filter(|entry| entry.value.is_some()) {
            let value = entry.value.as_ref();
            if entry.written.is_too_far_ahead(wall) {
                self.append_entry(now, log, &entry.table, &entry.key, value)?;
            } else {
                self.append_entry_at(now, log, &entry.table, &entry.key, value, entry.written)?;
            }
        }
        self.store.drop_former_log(&former);
        Ok(())
    }
}
