//! Configuration of Raft: its timings, and their translation for openraft.

use std::{sync::Arc, time::Duration};

use openraft::{Config, SnapshotPolicy};

use super::{LoadError, RaftTransport};
use crate::{
    core::{
        model::{NodeId, UnixMillis},
        prevote::ElectionTimeouts,
    },
    store::{Store, StoreError},
};

/// Size of a snapshot chunk in bytes: far below the maximum frame size.
const SNAPSHOT_PAGE: usize = 1024 * 1024;

/// Configuration of [`Raft`](crate::Raft).
pub struct RaftConfig {
    /// This node.
    pub node: NodeId,
    /// The data file with the log, the vote and the snapshot.
    pub store: Store,
    /// Sends requests to other nodes.
    pub transport: Arc<dyn RaftTransport>,
    /// The wall clock, for the timestamps of proposals.
    pub clock: Arc<dyn Fn() -> UnixMillis + Send + Sync>,
    /// Random seed of the request ids of proposals; must differ at every start.
    pub seed: u64,
    /// How long everything takes.
    pub timings: RaftTimings,
    /// Target number of voters: 1, 3, 5 or 7.
    pub voters: usize,
}

/// How long everything takes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RaftTimings {
    /// Leader lease: a leader that was silent for this long may be replaced. It sends three heartbeats in this time.
    pub lease: Duration,
    /// Delay between the lease's end and the first follower's election, and between the elections of further followers, see
    /// [`ElectionTimeouts`].
    pub turn: Duration,
    /// Timeout of a proposal.
    pub propose: Duration,
    /// Time after which a voter that is down is replaced.
    pub voter_down_timeout: Duration,
    /// Minimum uptime of a new voter; longer than the detection of a failed node takes.
    pub voter_min_uptime: Duration,
    /// Interval at which the leader checks whether the set of voters must change.
    pub autopilot: Duration,
    /// Number of log entries between two snapshots.
    pub snapshot_every: u64,
}

impl Default for RaftTimings {
    /// A silent leader is replaced after 1.2 s, and a leader that is known to be down after 1 s. Both times start at its last
    /// heartbeat, which is at most a third of a second old.
    fn default() -> Self {
        Self {
            lease: Duration::from_secs(1),
            turn: Duration::from_millis(150),
            propose: Duration::from_secs(10),
            voter_down_timeout: Duration::from_secs(60),
            voter_min_uptime: Duration::from_secs(3),
            autopilot: Duration::from_secs(1),
            snapshot_every: 1_000,
        }
    }
}

impl RaftTimings {
    pub(super) fn election_timeouts(&self) -> ElectionTimeouts {
        ElectionTimeouts {
            lease: self.lease,
            turn: self.turn,
        }
    }

    /// Returns the maximum age of the last quorum acknowledgement at which a leader still counts as leader: two leases.
    pub(super) fn quorum_timeout(&self) -> Duration {
        self.lease * 2
    }

    pub(super) fn openraft(&self) -> Result<Config, RaftError> {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        // openraft's maximum election timeout is the lease; its minimum is the timeout of a vote request. `core::prevote`
        // decides when to start an election. `Elections::send_heartbeats` triggers all heartbeats, so openraft's heartbeat
        // interval is only the timeout of their answers. While openraft waits for the
        // answer of a follower, it sends no other message to it. With half a lease for the wait and half a lease for the
        // transmission, the follower still receives a heartbeat within the lease.
        let config = Config {
            cluster_name: "weft".to_owned(),
            heartbeat_interval: millis(self.lease) / 2,
            election_timeout_min: millis(self.election_timeouts().vote_timeout()),
            election_timeout_max: millis(self.lease),
            enable_elect: false,
            enable_heartbeat: false,
            max_payload_entries: 300,
            install_snapshot_timeout: 10_000,
            snapshot_max_chunk_size: SNAPSHOT_PAGE as u64,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_every),
            max_in_snapshot_log_to_keep: self.snapshot_every / 2,
            replication_lag_threshold: self.snapshot_every * 4,
            ..Config::default()
        };
        config
            .validate()
            .map_err(|error| RaftError::RaftTimings(error.to_string()))
    }
}

/// Error of [`Raft::start`](crate::Raft::start).
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    /// The data file cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The stored snapshot cannot be used.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// The configured timings contradict each other.
    #[error("the Raft timings contradict each other: {0}")]
    RaftTimings(String),
    /// The stored log cannot be used.
    #[error(
        "cannot recover the Raft log from disk: {0}; move the data directory away, and let this host join the cluster again"
    )]
    Log(String),
}
