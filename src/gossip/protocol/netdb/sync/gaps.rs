//! Pulls small gaps in logs by datagram.
//!
//! A gap is pulled after a short delay from the nodes that announced the log entries. Superseded log entries are never
//! sent, so a gap can remain. After three pulls, a sync closes it.

use std::collections::BTreeMap;

use super::{
    super::{
        gossip::{FEW_ENTRIES, QueuedMessage},
        logs::BURST_TIMEOUT,
    },
    AntiEntropy, DELAYS_PER_RESPONSE, LogId, NetDbConfig, SyncContext,
};
use crate::model::{Instant, NetworkId, NodeId};

/// Limit of logs with gaps. Gaps in further logs are left to anti-entropy.
const GAPS_MAX: usize = 4096;
/// Number of pulls for a gap before a sync is requested.
const PULLS_MAX: u32 = 3;
/// The same in a lossy network, for a gap of a few log entries. The pulls are also three times as frequent, because a
/// stream that loses a segment may take longer than all of them.
const PULLS_MAX_LOSSY: u32 = 16;
/// Limit of ranges in one pull.
const PULL_RANGES: usize = 32;

/// Gaps that are to be pulled.
#[derive(Default, Debug)]
pub(crate) struct Gaps {
    logs: BTreeMap<LogId, Gap>,
}

#[derive(Debug)]
struct Gap {
    at: Instant,
    up_to: u64,
    pulls: u32,
    from: Vec<NodeId>,
}

impl Gaps {
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.logs.values().map(|gap| gap.at).min()
    }

    /// Returns whether log entries of a log were missing a moment ago.
    pub(crate) fn contains(&self, log: &LogId) -> bool {
        self.logs.contains_key(log)
    }

    /// Schedules a pull at `at` for the missing log entries up to `up_to`, because `from` has them.
    pub(crate) fn record(&mut self, at: Instant, from: NodeId, log: LogId, up_to: u64) {
        if self.logs.len() >= GAPS_MAX && !self.logs.contains_key(&log) {
            return;
        }
        let gap = self.logs.entry(log).or_insert(Gap {
            at,
            up_to,
            pulls: 0,
            from: Vec::new(),
        });
        gap.up_to = gap.up_to.max(up_to);
        if !gap.from.contains(&from) {
            gap.from.truncate(3);
            gap.from.push(from);
        }
    }

    /// Sends the pulls whose delay has passed. `on_pull` gets the receiver, the log and the last requested number of each.
    pub(crate) fn send_due_pulls(
        &mut self,
        SyncContext {
            store,
            pending,
            gossip,
        }: &mut SyncContext<'_>,
        sync: &mut AntiEntropy,
        config: &NetDbConfig,
        now: Instant,
        mut on_pull: impl FnMut(NodeId, LogId, u64),
    ) {
        let due = self.logs.iter().filter(|(_, gap)| gap.at <= now);
        let due: Vec<LogId> = due.map(|(log, _)| *log).collect();
        for log in due {
            let up_to = self.logs[&log].up_to;
            let has_arrived = store.position(&log).0 >= up_to;
            if has_arrived || store.replica(log.network).is_none() {
                self.logs.remove(&log);
                continue;
            }
            let missing = pending.missing(store, &log, up_to, PULL_RANGES);
            let not_received: u64 = missing.iter().map(|range| range.1 - range.0 + 1).sum();
            let is_little = not_received <= FEW_ENTRIES as u64;
            // A node that has just started may not know this one yet.
            let is_new_node = log.network == NetworkId::CLUSTER && store.position(&log).0 == 0;
            let is_expected = is_new_node || sync.burst.covers(log.network);
            if is_little && !missing.is_empty() && !is_expected && sync.is_synced(log.network) {
                gossip.record_loss();
            }
            let is_hasty = is_little && gossip.is_lossy();
            let Some(gap) = self.logs.get_mut(&log) else {
                continue;
            };
            let (pulls_max, again, at_once) = if is_hasty {
                // The first pull will probably be answered. After that, two at once are half as likely to be lost.
                let at_once = if gap.pulls == 0 { 1 } else { 2 };
                (PULLS_MAX_LOSSY, config.pull_again / 3, at_once)
            } else {
                (PULLS_MAX, config.pull_again, 1)
            };
            let rest_is_due = pending
                .last_arrival(&log)
                .map(|arrival| arrival + BURST_TIMEOUT);
            if let Some(at) = rest_is_due.filter(|at| missing.is_empty() && *at > now) {
                gap.at = at;
                continue;
            }
            let holders = gap.from.iter().cycle().skip(gap.pulls as usize);
            let asked: Vec<NodeId> = holders.take(at_once.min(gap.from.len())).copied().collect();
            gap.pulls += 1;
            gap.at = now + again + DELAYS_PER_RESPONSE * gossip.delay();
            if gap.pulls > pulls_max {
                self.logs.remove(&log);
                // While many nodes start, the next round brings the entries, or their announcement.
                if !sync.burst.covers(log.network) {
                    sync.schedule_sync(store, asked[0], log.network);
                }
            } else {
                for from in asked {
                    let pull = QueuedMessage::Pull(log, missing.clone());
                    gossip.queues().send_control(from, pull);
                    on_pull(from, log, up_to);
                }
            }
        }
    }
}
