//! Decides when a member without a data directory has ended.
//!
//! A member also seems down while the leader is cut off from it. So its time counts only while the leader has evidence that its own
//! network works.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;
use weft_state::model::NodeId;

/// How long a member is down before it is removed, if the leader reaches most members, or the host of that one.
const REMOVED_AFTER: Duration = Duration::from_secs(30);
/// The same if it reaches only a minority. Otherwise members whose hosts are gone could keep their addresses for ever.
const REMOVED_BY_MINORITY_AFTER: Duration = Duration::from_mins(10);

/// The members that have been down for long.
#[derive(Default, PartialEq, Eq, Debug)]
pub(super) struct OverdueMembers {
    pub(super) ended: Vec<NodeId>,
    /// These have ended only if their host answers.
    pub(super) doubtful: Vec<NodeId>,
}

#[derive(Default)]
pub(super) struct DownTimes {
    down_since: BTreeMap<NodeId, Instant>,
    /// Since when the leader has reached another member.
    has_peer_since: Option<Instant>,
    /// Since when it has reached more members than are down, itself included.
    has_majority_since: Option<Instant>,
}

impl DownTimes {
    /// Called at each check. `alive` counts this node too.
    pub(super) fn update(
        &mut self,
        now: Instant,
        alive: usize,
        down: &BTreeSet<NodeId>,
    ) -> OverdueMembers {
        self.has_peer_since = (alive > 1).then(|| self.has_peer_since.unwrap_or(now));
        self.has_majority_since =
            (alive > down.len()).then(|| self.has_majority_since.unwrap_or(now));
        self.down_since.retain(|node, _| down.contains(node));
        // A firewall that rejects the leader's packets looks like closed ports at all members.
        let alone_after = if down.len() == 1 {
            REMOVED_AFTER
        } else {
            REMOVED_BY_MINORITY_AFTER
        };
        let mut overdue = OverdueMembers::default();
        for node in down {
            let since = *self.down_since.entry(*node).or_insert(now);
            let has_lasted = |evidence: Option<Instant>, limit| {
                evidence.is_some_and(|from| from.max(since) + limit <= now)
            };
            if has_lasted(self.has_majority_since, REMOVED_AFTER)
                || has_lasted(self.has_peer_since, REMOVED_BY_MINORITY_AFTER)
            {
                overdue.ended.push(*node);
            } else if has_lasted(self.has_peer_since, REMOVED_AFTER) || since + alone_after <= now {
                overdue.doubtful.push(*node);
            }
        }
        overdue
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_of_a_majority_removes_after_30_seconds() {
        assert_eq!(ended(&[(0, 3, 2), (29, 3, 2), (30, 3, 2)]), [0, 0, 2]);
    }

    #[test]
    fn leader_of_a_minority_waits_ten_minutes() {
        assert_eq!(ended(&[(0, 2, 2), (599, 2, 2), (600, 2, 2)]), [0, 0, 2]);
    }

    #[test]
    fn time_in_which_the_leader_was_alone_does_not_count() {
        let checks = [(0, 1, 3), (9_000, 1, 3), (9_002, 3, 1), (9_032, 3, 1)];

        assert_eq!(ended(&checks), [0, 0, 0, 1]);
    }

    #[test]
    fn closed_ports_of_all_members_count_only_after_ten_minutes() {
        let doubtful = |alive: usize, down: u64, second: u64| {
            let start = Instant::now();
            let mut times = DownTimes::default();
            let down = (1..=down).map(NodeId).collect();
            times.update(start, alive, &down);
            let later = start + Duration::from_secs(second);
            times.update(later, alive, &down).doubtful.len()
        };

        assert_eq!([doubtful(1, 1, 30), doubtful(2, 3, 30)], [1, 3]);
        assert_eq!([doubtful(1, 3, 599), doubtful(1, 3, 600)], [0, 3]);
    }

    /// Returns the number of ended members at each check, which has its second, and the numbers of live and down members.
    fn ended(checks: &[(u64, usize, u64)]) -> Vec<usize> {
        let start = Instant::now();
        let mut times = DownTimes::default();
        let ended = checks.iter().map(|&(second, alive, down)| {
            let now = start + Duration::from_secs(second);
            let down = (1..=down).map(NodeId).collect();
            times.update(now, alive, &down).ended.len()
        });
        ended.collect()
    }
}
