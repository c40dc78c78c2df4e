//! What the search has found at its seeds, and the faults that follow from that.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    time::Duration,
};

use tokio::time::Instant;
use weft_protocol::fault::list;
use weft_transport::streams::StreamError;

use crate::faults::Faults;

/// For how long another node with the id of this one is reported after its last sign.
const DUPLICATE_FOR: Duration = Duration::from_secs(30);

/// What a request has found at an address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SeedAnswer {
    /// A member, or this node.
    Member,
    /// No node listens there.
    Refused,
    /// A node with another secret or cluster name.
    Stranger,
    /// A node with this secret that rejects this one, because it has another allocator.
    Rejected,
    Silent,
}

#[derive(Default)]
pub(super) struct SeedFindings {
    /// The last answer of each address, and its time. Some are only former addresses of members, which cause no fault.
    pub(super) answers: BTreeMap<SocketAddr, (SeedAnswer, Instant)>,
    /// The addresses of each seed. Those of a name that cannot be resolved are empty.
    pub(super) resolved: BTreeMap<String, BTreeSet<SocketAddr>>,
    /// The address of another node with the id of this one, and the time of its last sign.
    pub(super) duplicate: Option<(SocketAddr, Instant)>,
    /// The seeds that were strangers, and no members, while this node had peers. They do not explain why it is alone.
    ignored: BTreeSet<SocketAddr>,
}

/// Returns the addresses of one seed at which no member is. If its members answer in only one address family, the other one is unused.
pub(super) fn missing_addresses(
    addresses: &BTreeSet<SocketAddr>,
    is_member: impl Fn(&SocketAddr) -> bool,
) -> Vec<SocketAddr> {
    let (members, mut missing): (Vec<SocketAddr>, Vec<_>) =
        addresses.iter().partition(|address| is_member(address));
    missing.retain(|address| {
        members.is_empty()
            || members
                .iter()
                .any(|member| member.is_ipv4() == address.is_ipv4())
    });
    missing
}

impl SeedAnswer {
    pub(super) fn of(error: &StreamError) -> Self {
        use StreamError::{CertificateRefused, ForeignCluster, NotWeft, Unreachable};

        if matches!(error, ForeignCluster { .. } | CertificateRefused { .. }) {
            Self::Stranger
        } else if matches!(error, StreamError::Refused(_)) {
            Self::Rejected
        } else if matches!(error, NotWeft { .. })
            || matches!(error, Unreachable { source, .. } if source.kind() == io::ErrorKind::ConnectionRefused)
        {
            Self::Refused
        } else {
            Self::Silent
        }
    }
}

impl SeedFindings {
    /// A stranger at a stale address is no problem of a node that has found its cluster. `port` is that of this node.
    pub(super) fn faults(&self, is_alone: bool, port: u16) -> Faults {
        let mut faults = Faults::default();
        if let Some((other, _)) = self
            .duplicate
            .filter(|(_, at)| at.elapsed() < DUPLICATE_FOR)
        {
            faults.problems.push(format!("the node at {other} has the id of this one, so members lack the entries of one of them: stop the one with the copied data directory, empty that, and restart both"));
            return faults;
        }
        let strangers = self.seeds_with(&[SeedAnswer::Stranger]);
        let cause = format!(
            "the seed at {} has another secret, another cluster name, or join tokens",
            list(&strangers)
        );
        if is_alone && !strangers.is_subset(&self.ignored) {
            faults.problems.push(format!(
                "this node has found no member, and {cause}: give all nodes the same settings"
            ));
        } else if !strangers.is_empty() {
            faults.warnings.push(format!("{cause}, and is ignored"));
        }
        if is_alone && faults.problems.is_empty() {
            faults.warnings.extend(self.reasons_to_be_alone(port));
        }
        faults
    }

    pub(super) fn has_strangers(&self) -> bool {
        !self.seeds_with(&[SeedAnswer::Stranger]).is_empty()
    }

    /// Called with the addresses of the live members while this node has peers.
    pub(super) fn ignore_strangers(&mut self, members: impl Iterator<Item = SocketAddr>) {
        let strangers = self.seeds_with(&[SeedAnswer::Stranger]);
        self.ignored = &strangers - &members.collect();
    }

    fn reasons_to_be_alone(&self, port: u16) -> Vec<String> {
        let effect = "so this node has only its own entries";
        let mut reasons = Vec::new();
        let unresolved = self.unresolved();
        if !unresolved.is_empty() {
            reasons.push(format!(
                "no address was found for the seed {}, {effect}: check the name",
                list(unresolved)
            ));
        }
        let dead = self.seeds_with(&[SeedAnswer::Refused, SeedAnswer::Silent]);
        if !dead.is_empty() {
            let remedy = if dead.iter().any(|address| address.port() == port) {
                "check the seeds, and that their port is open for TCP".to_owned()
            } else {
                format!(
                    "check the seeds and their port, which differs from port {port} of this node"
                )
            };
            reasons.push(format!(
                "no member answers at {}, {effect}: {remedy}",
                list(dead)
            ));
        }
        reasons
    }

    pub(super) fn unresolved(&self) -> Vec<String> {
        let unresolved = self
            .resolved
            .iter()
            .filter(|(_, addresses)| addresses.is_empty());
        unresolved.map(|(seed, _)| seed.clone()).collect()
    }

    pub(super) fn is_member_at(&self, address: SocketAddr) -> bool {
        matches!(self.answers.get(&address), Some((SeedAnswer::Member, _)))
    }

    fn seeds_with(&self, wanted: &[SeedAnswer]) -> BTreeSet<SocketAddr> {
        let has_answer = |address: &SocketAddr| {
            self.answers
                .get(address)
                .is_some_and(|(answer, _)| wanted.contains(answer))
        };
        self.resolved
            .values()
            .flatten()
            .copied()
            .filter(has_answer)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_seeds_cause_faults_and_only_a_lone_node_has_a_problem() {
        let address = SocketAddr::from(([192, 0, 2, 1], 9338));
        let faults = |answer, seeds: &[SocketAddr], is_alone| {
            let findings = SeedFindings {
                answers: [(address, (answer, Instant::now()))].into(),
                resolved: [("app".to_owned(), seeds.iter().copied().collect())].into(),
                ..SeedFindings::default()
            };
            let Faults { problems, warnings } = findings.faults(is_alone, 7946);
            (problems.concat(), warnings.concat())
        };
        let own = SocketAddr::from(([192, 0, 2, 2], 7946));

        assert!(
            faults(SeedAnswer::Stranger, &[address], true)
                .0
                .contains("another secret")
        );
        assert_eq!(faults(SeedAnswer::Stranger, &[address], false).0, "");
        assert_eq!(
            faults(SeedAnswer::Stranger, &[own], true),
            Default::default()
        );
        assert!(
            faults(SeedAnswer::Refused, &[address], true)
                .1
                .contains("port 7946")
        );
        assert!(
            faults(SeedAnswer::Silent, &[], true)
                .1
                .contains("no address was found for the seed app")
        );
        assert_eq!(faults(SeedAnswer::Silent, &[], false), Default::default());
    }

    #[test]
    fn stranger_beside_former_peers_is_no_problem_of_the_last_member() {
        let stranger = SocketAddr::from(([192, 0, 2, 1], 9338));
        let is_problem = |members: &[SocketAddr]| {
            let mut findings = SeedFindings {
                answers: [(stranger, (SeedAnswer::Stranger, Instant::now()))].into(),
                resolved: [("app".to_owned(), [stranger].into())].into(),
                ..SeedFindings::default()
            };
            findings.ignore_strangers(members.iter().copied());
            !findings.faults(true, 9338).problems.is_empty()
        };

        assert!(!is_problem(&[]));
        assert!(is_problem(&[stranger]), "a member has changed its secret");
    }

    #[test]
    fn unused_address_family_of_a_seed_is_not_missing() {
        let [one, two, of_v6] = ["10.0.0.1:1", "10.0.0.2:1", "[fd00::1]:1"]
            .map(|text| text.parse::<SocketAddr>().unwrap());
        let addresses = BTreeSet::from([one, two, of_v6]);

        assert_eq!(
            missing_addresses(&addresses, |address| *address == one),
            [two]
        );
        assert_eq!(missing_addresses(&addresses, |_| false), [one, two, of_v6]);
    }
}
