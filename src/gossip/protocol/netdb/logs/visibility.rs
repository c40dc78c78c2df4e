//! Shows, hides or drops the logs of members that come and go.

use std::{collections::BTreeMap, time::Duration};

use super::{LogId, LogStore, RejectReason, RemovalReason, returning::ReturnStep};
use crate::{
    model::{Boot, Generation, Instant, NetworkId, NodeId},
    wire::codec,
};

/// Limit of networks that a ready message may list.
const READY_MAX: usize = 65_536;
/// If more members than this come up at once, rings are rebuilt: an insert into a long ring moves all nodes after it.
const REBUILD_RINGS_ABOVE: usize = 16;

/// The log heads that a new generation has reported as ready. The former generation is hidden when this node has all
/// of them.
#[derive(Debug)]
pub(crate) struct ReadyHeads {
    generation: Generation,
    heads: BTreeMap<LogId, u64>,
}

impl LogStore {
    /// Handles live members: their entries are shown, unless a member was down. See [`super::returning`].
    pub(crate) fn handle_members_up(&mut self, now: Instant, returned: &[(NodeId, Boot)]) {
        if returned.len() > REBUILD_RINGS_ABOVE {
            self.owners.forget_rings();
        }
        for &(node, boot) in returned {
            if self.owners.is_down_with(node, boot) {
                self.hide_until_caught_up(now, node);
            }
            self.owners.up(node, boot);
            self.update_visibility(node, RemovalReason::Removed);
        }
    }

    /// The cluster scope is shown at once: it has the keys and addresses that are needed to reach the owner.
    fn hide_until_caught_up(&mut self, now: Instant, owner: NodeId) {
        for replica in self.replicas.values() {
            for log in replica.logs_of(owner).filter_map(|id| replica.log(&id)) {
                let has_values = log.entries.len() > log.tombstones.len();
                if has_values && log.id.network != NetworkId::CLUSTER {
                    self.returning.insert(now, log.id);
                }
            }
        }
    }

    /// Handles the progress that a node reports in a log. An owner reports 0 for a log that has ended.
    pub(crate) fn handle_reported_head(&mut self, from: NodeId, log: &LogId, head: u64) {
        if from == log.owner && head > 0 {
            self.returning.record_head(log, head);
            self.show_if_caught_up(log);
        }
    }

    pub(super) fn show_if_caught_up(&mut self, log: &LogId) {
        let head = self.returning.head(log);
        if head.is_some_and(|head| self.position(log).0 >= head) {
            self.returning.remove(log);
            self.show_returned(log);
        }
    }

    fn show_returned(&mut self, log: &LogId) {
        if let Some(replica) = self.replicas.get_mut(&log.network) {
            let differences = replica.show(log, self.owners.is_shown(log));
            self.changes
                .report(log.network, differences, RemovalReason::Removed);
        }
    }

    /// Shows the logs of returned members that have waited too long. Returns the next one whose owner must be asked for its head.
    pub(crate) fn poll_head_query(&mut self, now: Instant, overload: Duration) -> Option<LogId> {
        loop {
            match self.returning.poll_step(now, overload)? {
                (log, ReturnStep::QueryHead) => return Some(log),
                (log, ReturnStep::Show) => self.show_returned(&log),
            }
        }
    }

    /// Handles a member that is down: its entries are hidden, and removed after the retention.
    pub(crate) fn handle_member_down(&mut self, now: Instant, node: NodeId) {
        self.owners.down(node, now + self.config.retention);
        self.forget_member(node, RemovalReason::OwnerDown);
    }

    /// Handles a member that has left: the entries that it wrote up to this boot are dropped.
    pub(crate) fn handle_member_left(&mut self, node: NodeId, boot: Boot) {
        self.owners.left(node, boot);
        self.forget_member(node, RemovalReason::OwnerLeft);
    }

    /// Returns whether to offer a log to other nodes. Each receiver begins the retention again, so a cluster whose nodes are all replaced
    /// within that time would otherwise keep the logs of all its former members.
    pub(crate) fn is_passed_on(&self, log: &LogId) -> bool {
        !self.passes_on_only_live_owners || self.owners.is_alive(log.owner)
    }

    /// Drops all state of an owner that has been gone for long.
    pub(crate) fn forget_owner(&mut self, node: NodeId) {
        if self.owners.mark_forgotten(node) {
            self.forget_member(node, RemovalReason::OwnerDown);
            self.owners.remove(node);
            self.verifier.forget_key(node);
        }
    }

    fn forget_member(&mut self, node: NodeId, reason: RemovalReason) {
        self.acks.forget_node(node);
        self.ready_heads.remove(&node);
        self.update_visibility(node, reason);
    }

    /// Shows, hides or drops the logs of an owner according to its current state in [`super::owners`].
    pub(crate) fn update_visibility(&mut self, owner: NodeId, reason: RemovalReason) {
        let networks: Vec<NetworkId> = self.replicas.keys().copied().collect();
        for network in networks {
            let Some(replica) = self.replicas.get_mut(&network) else {
                continue;
            };
            let logs: Vec<LogId> = replica.logs_of(owner).collect();
            let mut differences = Vec::new();
            // Shows the new generation before hiding the old one, so that equal values cause no change event.
            for log in logs.iter().filter(|log| self.owners.is_shown(log)) {
                differences.extend(replica.show(log, !self.returning.contains(log)));
            }
            for log in logs.iter().filter(|log| !self.owners.is_shown(log)) {
                self.returning.remove(log);
                if self.owners.is_expired(log) {
                    differences.extend(replica.drop_log(log));
                } else {
                    differences.extend(replica.show(log, false));
                }
            }
            self.changes.report(network, differences, reason);
        }
        self.owners.update_rings(owner);
    }

    /// Handles the ready message of a new generation, which lists the heads of its logs.
    pub(crate) fn handle_ready(&mut self, log: LogId, seq: u64, value: &[u8]) {
        let Ok(heads) = codec::decode::<Vec<(NetworkId, u64, u64)>>(value) else {
            return self.rejections.count(RejectReason::Malformed);
        };
        if !self.owners.has_former_generation(log.owner) {
            return;
        }
        let mut needed = BTreeMap::from([(log, seq)]);
        let heads = heads.into_iter().take(READY_MAX);
        needed.extend(heads.map(|(network, epoch, head)| {
            (
                LogId {
                    network,
                    epoch,
                    ..log
                },
                head,
            )
        }));
        self.ready_heads.insert(
            log.owner,
            ReadyHeads {
                generation: log.generation,
                heads: needed,
            },
        );
        self.retire_former_if_ready(log.owner);
    }

    /// Hides the former generation if all entries that the newest one has written again are here.
    pub(crate) fn retire_former_if_ready(&mut self, owner: NodeId) {
        let Some(ready_heads) = self.ready_heads.get(&owner) else {
            return;
        };
        let is_here = |(log, head): (&LogId, &u64)| match self.replicas.get(&log.network) {
            None => true,
            Some(replica) => {
                *head == 0
                    || replica
                        .log(log)
                        .is_some_and(|stored| stored.through >= *head)
            }
        };
        if self.owners.newest(owner) == ready_heads.generation
            && ready_heads.heads.iter().all(is_here)
        {
            self.retire_former(owner);
        }
    }

    fn retire_former(&mut self, owner: NodeId) {
        self.ready_heads.remove(&owner);
        if self.owners.retire_former(owner) {
            self.stats.generations_replaced += 1;
            self.update_visibility(owner, RemovalReason::Removed);
        }
    }

    /// Ends the grace and retention periods that have expired. Returns whether logs were dropped that may return.
    pub(crate) fn expire_owners(&mut self, now: Instant) -> bool {
        let (generations_replaced, forgotten) = self.owners.expire(now);
        for owner in generations_replaced {
            self.retire_former(owner);
        }
        for &owner in &forgotten {
            self.update_visibility(owner, RemovalReason::OwnerDown);
        }
        !forgotten.is_empty()
    }
}
