//! Traffic counters of a simulated cluster, for comparison between two points in time.

use super::{observer::Observer, world::Simulation};

/// Traffic up to one point in time.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct TrafficCounters {
    /// Bytes in datagrams and streams, without UDP, TCP and IP headers.
    pub bytes: u64,
    /// Log entries that were new on the node that received or wrote them.
    pub applied: u64,
    /// Log entries that were received although they were known.
    pub duplicates: u64,
}

impl TrafficCounters {
    /// Reads the counters of all running nodes. Counters of stopped programs are lost.
    pub fn of<O: Observer>(world: &Simulation<O>) -> Self {
        let mut tally = Self {
            bytes: world.counts.bytes + world.counts.stream_bytes,
            ..Self::default()
        };
        let nodes = world.machines.iter().filter_map(|at| at.node.as_deref());
        for node in nodes {
            let netdb = node.stats().netdb;
            tally.applied += netdb.applied;
            tally.duplicates += netdb.duplicates;
        }
        tally
    }

    /// Returns the difference to earlier counters.
    pub fn since(&self, before: &Self) -> Self {
        Self {
            bytes: self.bytes.saturating_sub(before.bytes),
            applied: self.applied.saturating_sub(before.applied),
            duplicates: self.duplicates.saturating_sub(before.duplicates),
        }
    }

    /// Returns how many copies of each missing log entry were received on average. `written` of the new entries were
    /// local writes.
    pub fn copies(&self, written: u64) -> Option<f64> {
        let needed = self.applied.saturating_sub(written);
        (needed > 0).then(|| (needed + self.duplicates) as f64 / needed as f64)
    }
}
