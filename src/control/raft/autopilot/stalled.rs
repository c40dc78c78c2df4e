//! Finds learners that do not receive the log, so that other nodes become voters instead.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;

use super::decide::DecisionInput;

/// How long a learner may lack the log without progress. It is longer than the transfer of a large snapshot over a LAN.
const STALLED_AFTER: Duration = Duration::from_secs(10);
/// How long a stalled node is skipped after it was last a learner. Then it is tried again.
const SKIPPED_FOR: Duration = Duration::from_secs(60);

/// The live nodes that lack the log, and are or recently were learners.
#[derive(Debug, Default)]
pub(super) struct LaggingLearners(BTreeMap<u64, LearnerProgress>);

#[derive(Debug)]
struct LearnerProgress {
    /// The last entry that the node has, and since when.
    matched: Option<u64>,
    since: Instant,
    /// When the node was last a learner.
    tried: Instant,
}

impl LaggingLearners {
    /// Records the progress of the learners, and returns the stalled nodes.
    pub(super) fn update(
        &mut self,
        view: &DecisionInput,
        matched: impl Fn(u64) -> Option<u64>,
        now: Instant,
    ) -> BTreeSet<u64> {
        for id in &view.learners {
            let (matched, before) = (matched(*id), self.0.get(id));
            let unchanged = before.filter(|before| before.matched == matched);
            let progress = LearnerProgress {
                matched,
                since: unchanged.map_or(now, |before| before.since),
                tried: now,
            };
            self.0.insert(*id, progress);
        }
        self.0.retain(|id, progress| {
            let is_live = view.members.alive.contains(id) && view.members.all.contains(id);
            let has_log = view.caught_up.contains(id) || view.voters.contains(id);
            is_live && !has_log && now - progress.tried < SKIPPED_FOR
        });
        let nodes = self.0.iter();
        let stalled =
            nodes.filter(|(_, progress)| progress.tried - progress.since >= STALLED_AFTER);
        stalled.map(|(id, _)| *id).collect()
    }
}
