//! The state of Raft as one node knows it.

use crate::core::model::NodeId;

/// The Raft role of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// It receives the log and has no vote.
    Learner,
    /// It votes, and follows a leader or waits for an election.
    Follower,
    /// It is a candidate in an election.
    Candidate,
    /// It is the leader.
    Leader,
    /// Its disk is full: it neither votes nor acknowledges entries until there is space.
    DiskFull,
    /// Raft does not run on it: it was shut down, or its disk failed.
    Stopped,
}

impl Role {
    /// Returns the name that the API and the metrics use.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Learner => "learner",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Leader => "leader",
            Self::DiskFull => "disk_full",
            Self::Stopped => "stopped",
        }
    }
}

/// The state of Raft as this node knows it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RaftStatus {
    /// The role of this node.
    pub role: Role,
    /// The current term.
    pub term: u64,
    /// The leader.
    pub leader: Option<NodeId>,
    /// The voters.
    pub voters: Vec<NodeId>,
    /// The nodes that receive the log and have no vote.
    pub learners: Vec<NodeId>,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Index of the last entry of the log.
    pub last_log: u64,
    /// Index of the last entry in the snapshot.
    pub snapshot: u64,
    /// Index of the last entry that was purged from the log.
    pub purged: u64,
}

/// The leader and its term, as this node knows them from Raft messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Leadership {
    /// The leader; `None` without a leader, and on a node that is neither voter nor learner.
    pub leader: Option<NodeId>,
    /// The term.
    pub term: u64,
}

/// What the cluster log states about Raft; used by nodes that are neither voters nor learners.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RaftHint {
    /// The leader; `None` while there is none.
    pub leader: Option<NodeId>,
    /// The voters under the last known leader; empty if unknown.
    pub voters: Vec<NodeId>,
}
