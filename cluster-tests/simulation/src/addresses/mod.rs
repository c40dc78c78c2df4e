//! Simulation of address allocation in virtual time: the allocator on a simplified Raft log, the address blocks of the
//! nodes, and their gossip.
//!
//! It is much smaller than the [simulation of complete nodes](super::chaos) and runs hours of cluster time in a fraction
//! of a second. The log has elections and loses, delays and repeats commands. Nodes are partitioned, restarted with only
//! their disk, and removed. Endpoints are created and removed in subnets that are too small for them. [`check`] contains
//! the properties, one file for each.

pub mod check;
mod disturb;
mod event;
mod genesis;
mod gossip;
mod log;
mod many_nodes;
mod node;
mod observe;
mod operation;
mod restore;
mod scale;
mod transfer;
mod world;

use check::Checks;
pub use many_nodes::fill;
use scale::Scale;
use world::World;

use super::Violation;

/// Duration of one run, in seconds of virtual time.
pub const RUN_SECONDS: u64 = 3_600;

/// A defect that a test enables to prove that the checks detect it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Defect {
    /// A block is returned without its lease number.
    ReturnUnnumbered,
    /// A block is still used although the response to its return was lost.
    UseUnanswered,
    /// Blocks leased before a restart are used without their cool-down.
    ForgetRest,
    /// A block is returned before all nodes have received the removal of its endpoint.
    SkipBarrier,
    /// After a recovery a node reports the addresses of its endpoints but not its leased blocks.
    ClaimLess,
    /// A backup is used as it is.
    RestoreWithoutRecovery,
    /// A node that joined after a backup keeps its endpoints, whether their addresses are free or not.
    KeepUnleased,
}

impl Defect {
    /// All defects.
    pub const ALL: [Self; 7] = [
        Self::ReturnUnnumbered,
        Self::UseUnanswered,
        Self::ForgetRest,
        Self::SkipBarrier,
        Self::ClaimLess,
        Self::RestoreWithoutRecovery,
        Self::KeepUnleased,
    ];
}

/// Number of events in a run. Over many runs none may be zero.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AddressCounts {
    /// Endpoints with a dynamically assigned address.
    pub dynamic: u64,
    /// Endpoints with an address that the user requested.
    pub named: u64,
    /// Endpoints created while their node could not reach the leader.
    pub isolated: u64,
    /// Requests that failed because the node could not reach the leader.
    pub refused_isolated: u64,
    /// Addresses that were assigned again after a release.
    pub reused: u64,
    /// Of these, the ones assigned during their cool-down because no other address was free.
    pub cut_short: u64,
    /// Endpoints removed.
    pub removed: u64,
    /// Commands applied.
    pub applied: u64,
    /// Of these, the ones that had been applied before.
    pub repeated: u64,
    /// Leases returned.
    pub returned: u64,
    /// Addresses that a node transferred to another one.
    pub transferred: u64,
    /// Returns that were rejected because the lease had a newer number.
    pub stale: u64,
    /// Operations that timed out.
    pub unanswered: u64,
    /// Proposals lost in a change of the leader.
    pub lost: u64,
    /// Elections. Each new leader starts from a snapshot.
    pub elections: u64,
    /// Recoveries from a lagging voter.
    pub recoveries: u64,
    /// Restores from a backup.
    pub restores: u64,
    /// Nodes that were admitted again, because they had joined after the backup.
    pub readmitted: u64,
    /// Endpoints of these nodes that were removed, because their address was not free.
    pub conflicts: u64,
    /// Network partitions.
    pub partitions: u64,
    /// Node restarts.
    pub restarts: u64,
    /// Nodes removed from the cluster.
    pub exclude_node: u64,
    /// Networks created.
    pub networks: u64,
}

impl std::ops::AddAssign<&Self> for AddressCounts {
    fn add_assign(&mut self, other: &Self) {
        self.dynamic += other.dynamic;
        self.named += other.named;
        self.isolated += other.isolated;
        self.refused_isolated += other.refused_isolated;
        self.reused += other.reused;
        self.cut_short += other.cut_short;
        self.removed += other.removed;
        self.applied += other.applied;
        self.repeated += other.repeated;
        self.returned += other.returned;
        self.transferred += other.transferred;
        self.stale += other.stale;
        self.unanswered += other.unanswered;
        self.lost += other.lost;
        self.elections += other.elections;
        self.recoveries += other.recoveries;
        self.restores += other.restores;
        self.readmitted += other.readmitted;
        self.conflicts += other.conflicts;
        self.partitions += other.partitions;
        self.restarts += other.restarts;
        self.exclude_node += other.exclude_node;
        self.networks += other.networks;
    }
}

/// Runs one seed for [`RUN_SECONDS`] of virtual time.
pub fn run(seed: u64, defect: Option<Defect>) -> Result<AddressCounts, Violation> {
    let mut world = World::new(seed, defect, Scale::default());
    world.run(RUN_SECONDS)?;
    Ok(world.tally)
}

/// As [`run`], with backups and restores at random times.
pub fn run_with_restores(seed: u64, defect: Option<Defect>) -> Result<AddressCounts, Violation> {
    let mut world = World::new(seed, defect, Scale::default());
    // The first commands create the members and the networks.
    world.run(1)?;
    world.backup = Some(world.log.state.clone());
    world.run(RUN_SECONDS)?;
    Ok(world.tally)
}
