//! Validation of logs and log entries that other nodes send.

use super::{
    super::{attach::attach_key, message::SEQ_MAX},
    ATTACH_TABLE, LogEntry, LogId, LogStore, RejectReason, RemovalReason,
};
use crate::model::{Generation, Instant, Key, NetworkId, NodeId, Value};

impl LogStore {
    /// Checks that data of this log is acceptable from another node.
    pub(crate) fn check_log(&self, log: &LogId) -> Result<(), RejectReason> {
        if log.owner == self.me {
            return Err(self.own_log_reject_reason(log, 0));
        }
        let is_cluster = log.network == NetworkId::CLUSTER;
        let is_cluster_log = log.owner == NodeId::CLUSTER;
        let cluster_log_elsewhere =
            is_cluster_log && (!is_cluster || log.generation != Generation(0));
        if cluster_log_elsewhere || (is_cluster && log.epoch != 0) {
            return Err(RejectReason::Forged);
        }
        // The epoch is the number of the log entry that made the attachment.
        if log.epoch > SEQ_MAX || (!is_cluster && log.epoch == 0) {
            return Err(RejectReason::Malformed);
        }
        if !self.replicas.contains_key(&log.network) {
            return Err(RejectReason::NotCarried);
        }
        if self.owners.is_expired(log) || (!is_cluster && self.attachment_has_ended(log)) {
            return Err(RejectReason::Over);
        }
        Ok(())
    }

    /// Applies what the signed id of a log proves: the generation of its owner, and that the owner is attached.
    pub(crate) fn record_owner(&mut self, now: Instant, log: &LogId) -> Result<(), RejectReason> {
        if !self.owners.accepts(log.owner) {
            return Err(RejectReason::NoRoom);
        }
        let is_cluster = log.network == NetworkId::CLUSTER;
        if log.owner != NodeId::CLUSTER {
            let until = now + self.config.retention;
            self.owners.retain_unless_alive(log.owner, until);
        }
        let grace_until = now + self.config.grace;
        let mut is_new = self
            .owners
            .record_generation(log.owner, log.generation, grace_until);
        if is_new {
            // A new generation has acknowledged no entries yet.
            self.acks.forget_node(log.owner);
        }
        if !is_cluster {
            let attached = self.owners.attach(*log, log.epoch, true);
            if attached {
                self.acks.forget_member(log.network, log.owner);
            }
            is_new |= attached;
        }
        if is_new {
            self.update_visibility(log.owner, RemovalReason::Removed);
        }
        Ok(())
    }

    /// Returns the reason to reject a peer's copy of one of this node's logs: only this node writes them.
    pub(crate) fn own_log_reject_reason(&self, log: &LogId, up_to: u64) -> RejectReason {
        let scope = self.our_log(NetworkId::CLUSTER);
        let attached = scope.map_or(0, |scope| self.position(&scope).0);
        let of_ours = self.our_log(log.network) == Some(*log);
        let is_ahead = log.generation > self.generation
            || (log.generation == self.generation && log.epoch > attached)
            || (of_ours && up_to > self.position(log).0);
        if is_ahead {
            RejectReason::Forged
        } else {
            RejectReason::Over
        }
    }

    /// Re-reads which attachments of the owner exist, because a snapshot may have removed entries of the cluster
    /// scope.
    pub(crate) fn refresh_attachments(&mut self, log: LogId) {
        let attachments: Vec<LogId> = self.owners.current_attachments(&log).collect();
        let ended: Vec<LogId> = attachments
            .into_iter()
            .filter(|it| self.attach_entry_is_gone(it))
            .collect();
        for made in &ended {
            self.owners.end_attachment(made);
        }
        if !ended.is_empty() {
            self.update_visibility(log.owner, RemovalReason::OwnerLeft);
        }
    }

    /// Returns whether the attachment of a log has ended, even if its tombstone has been garbage-collected here.
    fn attachment_has_ended(&self, log: &LogId) -> bool {
        !self.owners.is_attachment_current(log) && self.attach_entry_is_gone(log)
    }

    /// Returns whether the log entry that made the attachment was received, but neither it nor a later one of its key
    /// exists any more.
    fn attach_entry_is_gone(&self, log: &LogId) -> bool {
        let scope = LogId {
            network: NetworkId::CLUSTER,
            epoch: 0,
            ..*log
        };
        let cluster = &self.replicas[&NetworkId::CLUSTER];
        let key = attach_key(log.network, log.owner);
        cluster
            .log(&scope)
            .is_some_and(|stored| log.epoch <= stored.through)
            && !cluster.has_entry(&scope, ATTACH_TABLE, key.as_bytes())
    }
}

/// Checks the sizes of a received log entry. Any timestamp is accepted: a wrong clock, here or at the author, must not
/// hide entries.
pub(crate) fn check_entry(entry: &LogEntry<'_>) -> Result<(), RejectReason> {
    let sized = (Key::LEN_MIN..=Key::LEN_MAX).contains(&entry.key.len())
        && entry
            .value
            .is_none_or(|value| value.len() <= Value::LEN_MAX);
    if !sized || entry.seq == 0 || entry.seq > SEQ_MAX {
        return Err(RejectReason::Malformed);
    }
    Ok(())
}
