//! Recovery of the allocator from a state that may lack decisions: that of a surviving voter, or a backup.

use std::{
    collections::BTreeMap,
    ops::{Mul, Sub},
};

use bincode::{Decode, Encode};

use super::{
    Action, Allocator, AllocatorError, Proposal, VNI_FIRST, block::LeaseTable, log::LogWriter,
    reply::StoredReplies,
};
use crate::{
    ipam,
    model::{BlockRecord, Hlc, NetworkId, NetworkRecord, NodeId, Prefix, UnixMillis, Vni},
    tables::{BLOCKS, CLAIMS},
};

/// Number of skipped network ids and VNIs without a usable clock: the lost voters may have allocated some that this state does not contain, and nodes
/// may still use them.
const NUMBERS_SKIPPED: u32 = 1_000;

/// Number of skipped cluster log numbers, for the same reason.
const ENTRIES_SKIPPED: u64 = 1 << 32;

/// Number of skipped versions of the keyring and the CA set: nodes may have newer versions from the lost voters, and two
/// different keyrings with one version could not be distinguished.
const VERSIONS_SKIPPED: u64 = 1_000_000;

/// Numbers for each second of the clock: more than a cluster uses. The network database accepts numbers up to 2⁴⁸.
const NUMBERS_PER_SECOND: u64 = 1 << 14;

/// Recoveries choose VNIs below this number, so that half of them remain for later networks.
const RECOVERED_VNIS: u32 = 1 << 23;

/// How far a node has received the cluster log. It proves to a leader that its state was rolled back.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct ReceivedLog {
    /// The number up to which the node has all entries.
    pub position: u64,
    /// None of these entries was written after this time.
    pub until: Hlc,
}

/// The result of comparing the allocator's state with what a node knows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum StateComparison {
    /// The state has all decisions that the node knows.
    Complete,
    /// The state lacks decisions that the node has received, and was not recovered since.
    RolledBack,
    /// After a recovery, the state lacks the leases or the membership of the node.
    ReportDue,
    /// After a recovery, the state lacks the leases of this other node.
    WaitsFor(NodeId),
}

/// Returns the time of a recovery as the base of its numbers, in seconds since 1970. Two recoveries from one backup cannot know of
/// each other, so only the clock separates their numbers.
pub fn recovery_seconds(at: Hlc) -> u32 {
    let latest = u32::MAX - (1 << 28);
    u32::try_from(at.wall().0 / 1_000).map_or(latest, |seconds| seconds.min(latest))
}

/// Returns by how much a recovery increases a counter of log entries or versions.
pub fn recovery_skip(counter: u64, at: Hlc, otherwise: u64) -> u64 {
    let now = u64::from(recovery_seconds(at)) * NUMBERS_PER_SECOND;
    skip_to(now, counter, otherwise)
}

/// Returns the distance from a counter to the number of the current time. So the latest recovery has the highest numbers, whichever
/// backup it uses, as long as the counter grows more slowly than that number. If the clock is too early for that, returns `otherwise`.
fn skip_to<N: Ord + Copy + From<u8> + Sub<Output = N> + Mul<Output = N>>(
    now: N,
    counter: N,
    otherwise: N,
) -> N {
    match now > counter.max(otherwise * N::from(128)) {
        true => now - counter,
        false => otherwise,
    }
}

/// Members that have not reported their leases after a recovery.
///
/// **Invariant:** in networks from before the recovery, nothing is leased while a node may have addresses that this state does
/// not contain.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub(super) struct MissingReports {
    recovered: Hlc,
    /// The last network from before the recovery. The leases of later networks are complete.
    last_network: u32,
    /// Members without a report, each with the time of its removal from the cluster: a removed node sends no report, and may
    /// continue to use its addresses for some time.
    silent: BTreeMap<NodeId, Option<UnixMillis>>,
}

impl Allocator {
    /// Continues without the voters that may have had newer state. The nodes in `lost` are removed from the cluster.
    ///
    /// All ids that are allocated from now on are higher than any that the lost voters can have allocated. Every cluster log
    /// entry gets a new number, so that nodes drop entries that they received only from the lost voters. In the same way, every
    /// node fetches the keyring and the CA set of this state. The recovery is not a Raft command: it runs once, on the only
    /// remaining disk. `request` is the request id of the first removal; the others get the following numbers.
    ///
    /// The leases in this state may be outdated, and some may be missing. Therefore all are deleted, and each member reports
    /// its leases.
    pub fn recover(&mut self, at: Hlc, request: u128, lost: &[NodeId]) {
        let last_network = self.networks.last;
        // A repeated request could otherwise get a lease that was deleted.
        self.replies = StoredReplies::default();
        let seconds = recovery_seconds(at);
        let skipped = skip_to(seconds, last_network, NUMBERS_SKIPPED);
        self.networks.last = last_network.saturating_add(skipped);
        let last_vni = self.networks.vnis.last.max(VNI_FIRST - 1);
        let skipped = skip_to(seconds % RECOVERED_VNIS, last_vni, NUMBERS_SKIPPED);
        self.networks.vnis.last = last_vni.saturating_add(skipped).min(Vni::MAX.get());
        self.log
            .renumber(recovery_skip(self.log.last(), at, ENTRIES_SKIPPED));
        let log = &mut self.log.at(at);
        let skipped = |version| recovery_skip(version, at, VERSIONS_SKIPPED);
        self.trust
            .renumber_ring(log, skipped(self.trust.ring_version));
        // A snapshot contains the version of the keyring only if this time is set.
        self.trust.rotated.get_or_insert(at);
        let authorities = self.trust.committed_authorities();
        let version = authorities.map_or(0, |authorities| authorities.version);
        self.trust.renumber_authorities(log, skipped(version));
        for (request, node) in (request..).zip(lost) {
            let node = *node;
            let action = Action::RemoveMember { node };
            // An error means that the node was already removed.
            let _ = self.apply(&Proposal {
                at,
                request,
                action,
            });
        }
        let log = &mut self.log.at(at);
        self.leases.delete_all(log, self.networks.networks.values());
        self.leases.missing_reports.recovered = at;
        self.leases.missing_reports.last_network = last_network;
        for node in self.members.members.keys() {
            self.leases.missing_reports.silent.insert(*node, None);
            log.put(CLAIMS.entry(node, &at));
        }
    }

    /// Returns the time of the last recovery.
    pub fn recovered(&self) -> Option<Hlc> {
        Some(self.leases.missing_reports.recovered).filter(|at| *at != Hlc::default())
    }

    /// Compares this state with what a node has received. Only meaningful if the state has all committed commands.
    pub fn compare(&self, node: NodeId, received: ReceivedLog, now: Hlc) -> StateComparison {
        let reports = &self.leases.missing_reports;
        if !self.log.continues(received) {
            StateComparison::RolledBack
        } else if !self.members.members.contains_key(&node) || reports.silent.contains_key(&node) {
            StateComparison::ReportDue
        } else {
            let missing = reports.missing(now);
            missing.map_or(StateComparison::Complete, StateComparison::WaitsFor)
        }
    }
}

impl MissingReports {
    /// Returns a node that may use addresses that it has not reported.
    fn missing(&self, now: Hlc) -> Option<NodeId> {
        let waits = |(_, removed): &(&NodeId, &Option<UnixMillis>)| {
            removed.is_none_or(|since| !ipam::cool_down_ended(since, now.wall()))
        };
        self.silent.iter().find(waits).map(|(node, _)| *node)
    }
}

impl LeaseTable {
    /// Reserved addresses remain.
    fn delete_all<'a>(
        &mut self,
        log: &mut LogWriter<'_>,
        networks: impl Iterator<Item = &'a NetworkRecord>,
    ) {
        let leased: Vec<BlockRecord> = self.records().collect();
        for BlockRecord {
            network,
            prefix,
            node,
        } in leased
        {
            if node != NodeId::CLUSTER {
                let blocks = self.blocks.entry(network).or_default();
                blocks.remove(prefix, node);
                log.delete(BLOCKS, &(network, prefix));
            }
        }
        for network in networks {
            let blocks = self.blocks.entry(network.id).or_default();
            for subnet in &network.subnets {
                // Any node may have released addresses of it recently.
                let now = log.at.wall();
                blocks.quarantine.add(now, subnet.prefix, false);
            }
        }
    }

    /// A late or repeated report has no effect.
    pub(super) fn handle_report(
        &mut self,
        log: &mut LogWriter<'_>,
        networks: &BTreeMap<NetworkId, NetworkRecord>,
        node: NodeId,
        recovered: Hlc,
        owned: &[(NetworkId, Prefix)],
    ) {
        let is_asked = self.missing_reports.recovered == recovered;
        if !is_asked || self.missing_reports.silent.remove(&node).is_none() {
            return;
        }
        for (network, prefix) in owned {
            let Some(record) = networks.get(network) else {
                continue;
            };
            let mut subnets = record.subnets.iter();
            let is_inside = subnets.any(|subnet| subnet.prefix.0.contains(&prefix.0));
            let blocks = self.blocks.entry(*network).or_default();
            if is_inside && blocks.space.overlap(*prefix).is_none() {
                let (network, prefix) = (*network, Prefix(prefix.0.trunc()));
                self.lease(
                    log,
                    &BlockRecord {
                        network,
                        prefix,
                        node,
                    },
                );
            }
        }
        log.delete(CLAIMS, &node);
    }

    /// A removed member sends no report. Its addresses are available after the cool-down, when it must have received its
    /// removal.
    pub(super) fn mark_removed(&mut self, log: &mut LogWriter<'_>, node: NodeId) {
        if let Some(removed) = self.missing_reports.silent.get_mut(&node) {
            *removed = Some(log.at.wall());
            log.delete(CLAIMS, &node);
        }
    }

    /// Returns an error if leases of a network may be missing in this state.
    pub(super) fn check_reports(&self, at: Hlc, network: NetworkId) -> Result<(), AllocatorError> {
        if network.0 > self.missing_reports.last_network {
            return Ok(());
        }
        match self.missing_reports.missing(at) {
            Some(node) => Err(AllocatorError::LeasesNotReported(node)),
            None => Ok(()),
        }
    }
}
