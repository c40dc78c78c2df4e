//! Members that are down: what answers at their addresses, and what that means for the cluster.

use std::fmt;

use super::{Check, Finding, list};
use crate::model::Name;

/// The result of a connection to the address of a member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AddressAnswer {
    /// The connection is not answered, or has no route.
    None,
    Refused,
    /// The kernel accepts it, and no handshake follows.
    Hangs,
    OtherCluster,
    OtherNode,
    OtherProgram,
    Member,
}

/// A member that is down.
#[derive(Clone, Debug)]
pub struct AbsentMember {
    pub name: Name,
    /// `None` if it was not contacted.
    pub answer: Option<AddressAnswer>,
}

/// Returns the findings for members that are down. `present` are the others, this node included.
pub fn findings(absent: &[AbsentMember], present: &[&Name], has_leader: bool) -> Vec<Finding> {
    let with = |answer| {
        let members = absent.iter().filter(move |member| member.answer == answer);
        members.map(|member| &member.name).collect::<Vec<_>>()
    };
    let mut findings = Vec::new();
    let mut silent = with(Some(AddressAnswer::None));
    if silent.len() > 1 {
        silent.extend(with(None));
        findings.push(Check::Members.warning(format!(
            "the network is partitioned between {} and {}, unless all the latter hosts are off: none of them answers",
            list(present),
            list(&silent)
        )));
    }
    let foreign = with(Some(AddressAnswer::OtherCluster));
    if !foreign.is_empty() {
        findings.push(Check::Members.warning(format!(
            "a second cluster answers at the address of {}: if it was initialised by mistake, run `weft leave` there, and join this cluster with --replace",
            list(&foreign)
        )));
    }
    let is_named =
        |name: &Name| foreign.contains(&name) || (silent.len() > 1 && silent.contains(&name));
    let others: Vec<_> = absent
        .iter()
        .filter(|member| !is_named(&member.name))
        .collect();
    let described = list(others.iter().map(|member| match member.answer {
        Some(answer) => format!("{} ({answer})", member.name),
        None => member.name.to_string(),
    }));
    // The removal is a decision of the leader, and not meant for a host that answers.
    let lost = others
        .iter()
        .find(|member| has_leader && member.answer == Some(AddressAnswer::None));
    let removal = lost.map(|member| {
        format!(
            "; if that host is lost for good, run `weft node rm {}`",
            member.name
        )
    });
    let text = format!("down: {described}{}", removal.unwrap_or_default());
    findings.extend((!others.is_empty()).then(|| Check::Members.warning(text)));
    findings
}

/// Returns the problem of a node without a leader. `missing` are the voters that are down.
pub fn without_leader(voters: usize, missing: &[Name]) -> Finding {
    let effect = "so networks and registered members cannot be changed";
    Check::Leader.problem(if missing.len() * 2 >= voters.max(1) {
        format!(
            "the quorum is lost, {effect}: this node reaches {} of {voters} voters; bring back {}. Only if they are lost for good, use `weft cluster recover`",
            voters.saturating_sub(missing.len()),
            list(missing)
        )
    } else {
        format!("there is no leader, {effect}: `weft cluster voters` shows the state of the voters")
    })
}

impl fmt::Display for AddressAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::None => "its host does not answer",
            Self::Refused => "its host refuses connections, so no daemon listens there or a firewall rejects them",
            Self::Hangs => "its host accepts connections, but the daemon does not respond",
            Self::OtherCluster => "a node of a second cluster has its address",
            Self::OtherNode => "another member has its address",
            Self::OtherProgram => "its port does not complete the handshake of Weft",
            Self::Member => "its daemon accepts connections",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removal_is_advised_only_with_a_leader_and_for_a_silent_host() {
        let advises = |answer, has_leader| {
            let found = findings(&[absent("n2", answer)], &[], has_leader);
            found[0].text.contains("node rm")
        };

        assert!(advises(AddressAnswer::None, true));
        assert!(!advises(AddressAnswer::None, false));
        assert!(!advises(AddressAnswer::Refused, true));
    }

    fn absent(name: &str, answer: AddressAnswer) -> AbsentMember {
        AbsentMember {
            name: Name::new(name).unwrap(),
            answer: Some(answer),
        }
    }
}
