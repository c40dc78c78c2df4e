//! Settings of dissemination and anti-entropy.

use std::time::Duration;

use crate::membership::Profile;
use crate::model::Mutated;

/// The nodes to which a new log entry is pushed immediately in a large network (by default more than 256 nodes), by its owner and by
/// each node that receives it for the first time. In a smaller network the owner pushes to all nodes; this scheme
/// applies only to log entries that arrive from other nodes.
///
/// The total is limited to [`super::PUSHES_MAX`]. Measured in virtual time with 20 seeds of seven changes each; p50 / max in
/// milliseconds, then bytes sent per node, by `tables change --nodes 1000 --loss 0,30 --seeds 20 --brief --scheme
/// …`:
///
/// | near + random | 1,000, 0 % | 1,000, 30 % |
/// |---|---|---|
/// | **1 + 2** | 4.5 / 5.3, 773 | 32 / 58, 1440 |
/// | 0 + 4 | 12 / 21, 980 | 36 / 60, 1527 |
/// | 2 + 0 | 43 / 132, 718 | 58 / 76, 1171 |
/// | 1 + 1 | 6.7 / 8.1, 596 | 38 / 58, 1301 |
/// | 1 + 3 | 3.7 / 4.6, 945 | 28 / 48, 1569 |
///
/// Without ring neighbours some nodes are missed and wait for an announcement. Without random nodes a log entry
/// travels along the ring step by step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PushScheme {
    /// Ring neighbours on each side.
    pub near: usize,
    /// Randomly selected nodes, at most [`super::RANDOM_MAX`].
    pub random: usize,
}

impl Default for PushScheme {
    /// Ring neighbours guarantee coverage if no datagram is lost; random nodes reduce the latency.
    fn default() -> Self {
        Self { near: 1, random: 2 }
    }
}

/// Settings of dissemination and anti-entropy.
#[derive(Clone, Debug)]
pub struct NetDbConfig {
    /// Interval between comparisons of root hashes: 0.5–1 s at one site, a few seconds across sites.
    pub digest_every: Duration,
    /// The nodes to which a new log entry is pushed immediately in a large network.
    pub scheme: PushScheme,
    /// Delay before a log entry is announced to the nearest nodes on the ring that it was not pushed to.
    pub first_ihave: Duration,
    /// Delay before a log entry is announced again, in a large network to the nodes one position further.
    pub second_ihave: Duration,
    /// Delay before a gap in a log is pulled, because the missing log entries may still arrive.
    pub pull_after: Duration,
    /// Delay before a pull is repeated with another node.
    pub pull_again: Duration,
    /// How long the logs of a node that is down are kept.
    pub retention: Duration,
    /// How long the former generation remains visible while the newest one is not ready.
    pub grace: Duration,
    /// Age at which a tombstone is removed even if some members have not acknowledged it.
    pub floor_after: Duration,
    /// Limit of log entry bytes in one response on a stream.
    pub page: usize,
    /// Faults injected by tests; empty in production.
    pub mutated: Mutated,
}

impl NetDbConfig {
    /// Returns the settings that go with a profile of the failure detector.
    #[doc(hidden)]
    pub fn of(profile: Profile) -> Self {
        match profile {
            Profile::Lan | Profile::Local => Self::lan(),
            Profile::Wan => Self::wan(),
        }
    }

    /// Settings for one site; the default.
    pub fn lan() -> Self {
        Self {
            digest_every: Duration::from_secs(1),
            scheme: PushScheme::default(),
            first_ihave: Duration::from_millis(5),
            second_ihave: Duration::from_millis(20),
            pull_after: Duration::from_millis(2),
            pull_again: Duration::from_millis(12),
            retention: Duration::from_mins(10),
            grace: Duration::from_secs(10),
            floor_after: Duration::from_mins(10),
            page: 512 * 1024,
            mutated: Mutated::default(),
        }
    }

    /// Settings for several sites: tolerate slower links, send a third of the bytes.
    pub fn wan() -> Self {
        Self {
            digest_every: Duration::from_secs(4),
            first_ihave: Duration::from_millis(20),
            second_ihave: Duration::from_millis(100),
            pull_after: Duration::from_millis(10),
            pull_again: Duration::from_millis(200),
            ..Self::lan()
        }
    }
}

impl Default for NetDbConfig {
    fn default() -> Self {
        Self::lan()
    }
}
