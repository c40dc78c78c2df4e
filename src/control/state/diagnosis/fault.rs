//! The faults that a running node reports about itself, as findings of `weft doctor`.

pub use weft_protocol::fault::{FaultCode, FaultSubject, NodeFault};

use super::{Check, Finding, Severity, UNREACHABLE};

impl Check {
    /// Returns the check of `weft doctor` that fails for a fault.
    pub(crate) fn of_fault(code: FaultCode) -> Self {
        match code {
            FaultCode::MemberAddress
            | FaultCode::OwnAddress
            | FaultCode::Path
            | FaultCode::AddressFamily => Self::Address,
            FaultCode::Restore
            | FaultCode::External
            | FaultCode::Disconnected
            | FaultCode::NotSynced
            | FaultCode::Behind
            | FaultCode::Seeds
            | FaultCode::Watch
            | FaultCode::MemberAhead => Self::State,
            FaultCode::Disk => Self::Disk,
            FaultCode::Mtu => Self::Mtu,
            FaultCode::DuplicateAddress
            | FaultCode::PluginMissing
            | FaultCode::PluginFailed
            | FaultCode::TunnelGuard
            | FaultCode::IgnoredInput => Self::Drivers,
            FaultCode::HostComparison
            | FaultCode::HostMembership
            | FaultCode::PortNotPublished
            | FaultCode::Balancer
            | FaultCode::RepliesDiverted
            | FaultCode::NameHidden
            | FaultCode::InvalidLabels
            | FaultCode::LabelsNotApplied => Self::Services,
            FaultCode::Policy => Self::Firewall,
            FaultCode::Wireguard | FaultCode::NotRouted => Self::Kernel,
            FaultCode::UdpBlocked => Self::Gossip,
            FaultCode::Clock | FaultCode::TimeDisputed => Self::Clock,
            FaultCode::Names | FaultCode::SeparateVolumes => Self::Names,
            FaultCode::DaemonAway
            | FaultCode::DuplicateName
            | FaultCode::EphemeralVoters
            | FaultCode::TwoAllocators => Self::Members,
            FaultCode::RouteOverlap => Self::Routes,
            FaultCode::Tunnel => Self::Tunnels,
        }
    }
}

/// Returns the checks that fail as a consequence of a fault.
fn explained_by(code: FaultCode) -> &'static [Check] {
    if matches!(
        code,
        FaultCode::OwnAddress | FaultCode::Path | FaultCode::TimeDisputed
    ) {
        &UNREACHABLE
    } else {
        &[]
    }
}

impl From<NodeFault> for Finding {
    fn from(fault: NodeFault) -> Self {
        Self {
            severity: fault.severity,
            check: Check::of_fault(fault.code),
            text: fault.text(),
            command: fault.command,
            explains: match fault.severity {
                Severity::Problem => explained_by(fault.code).to_vec(),
                Severity::Warning => Vec::new(),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::model::NodeId;

    #[test]
    fn fault_is_sent_as_a_finding_of_release_0_3_0() {
        let fault = FaultCode::OwnAddress
            .problem(FaultSubject::ThisNode, "the address is missing")
            .with_remedy(": ", "add it")
            .fixed_by("ip address add");

        let sent = json!(Finding::from(fault));

        let expected = json!({
            "severity": "problem",
            "check": "address",
            "text": "the address is missing: add it",
            "command": "ip address add",
            "explains": ["gossip", "members", "leader", "tunnels"],
        });
        assert_eq!(sent, expected);
    }

    #[test]
    fn code_has_the_same_name_in_logs_and_in_json() {
        for code in [FaultCode::Seeds, FaultCode::PortNotPublished] {
            assert_eq!(json!(code), json!(code.name()));
        }
    }

    #[test]
    fn fault_without_a_remedy_is_sent_as_its_message() {
        let fault =
            FaultCode::MemberAddress.warning(FaultSubject::Nodes(vec![NodeId(2)]), "silent");

        assert_eq!(Finding::from(fault), Check::Address.warning("silent"));
    }
}
