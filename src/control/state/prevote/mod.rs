//! Leader election: when a voter becomes a candidate, and when it grants a pre-vote.
//!
//! openraft counts votes and manages terms. This module decides when an election starts.
//!
//! **Invariants:** a voter becomes a candidate only if a majority would vote for it, so a partitioned voter does not
//! raise the term. A voter that receives heartbeats grants no pre-vote, so a leader with a majority is not deposed.
//! Source: Ongaro, "Consensus: Bridging Theory and Practice" (2014), §9.6 (pre-vote) and §6.4.1 (leases).

mod election;
mod quorum;

#[cfg(test)]
mod tests;

pub use election::{
    Election, ElectionStep, ElectionTimeouts, LeaderTerm, RaftView, VoteState, VoterView,
    grants_pre_vote, is_leader_alive,
};
pub use quorum::{is_joint_majority, is_majority};
