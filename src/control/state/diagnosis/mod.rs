//! What a member reports about itself: its findings, and the summary of its replica.
//!
//! [`Check`] is the one list of checks that `weft status`, `weft doctor` and the web page share.

mod answers;
#[doc(hidden)]
pub mod fault;

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
pub use weft_protocol::fault::{Severity, list};

pub use self::answers::{NodeReport, ReplicaSummary};

/// Why a check is skipped that fails because of another one.
#[doc(hidden)]
pub const DEPENDENT: &str = "depends on another finding";

/// The checks that fail on a host that gets no packets from other nodes.
pub const UNREACHABLE: [Check; 4] = [Check::Gossip, Check::Members, Check::Leader, Check::Tunnels];

/// A subject that is checked, in the order from causes to their effects.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Check {
    /// Features of the kernel, and the permissions to use them.
    Kernel,
    /// Other programs on Weft's ports.
    Ports,
    /// Rules of nftables, iptables, ufw and firewalld.
    Firewall,
    /// The reverse path filter.
    RpFilter,
    /// The tables of neighbours and of tracked connections, open files, and free addresses.
    Limits,
    /// The MTU of the underlay.
    Mtu,
    /// Routes that overlap a network.
    Routes,
    /// The wall clock.
    Clock,
    /// The Docker engine.
    Engine,
    /// A swarm that uses the same port for its tunnels.
    Swarm,
    /// The disk with the data directory.
    Disk,
    /// The certificate of the node.
    Certificate,
    /// The advertised addresses.
    Address,
    /// The UDP port of gossip.
    Gossip,
    /// Members that are down.
    Members,
    /// The Raft leader.
    Leader,
    /// Stored state, for example after a restore.
    State,
    /// Plugins.
    Drivers,
    /// The kernel state of networks, and the connections between their endpoints.
    Dataplane,
    /// The tunnels to other nodes.
    Tunnels,
    /// DNS in containers.
    Names,
    /// Services, published ports and hosts in networks.
    Services,
    /// A check of a newer version.
    #[serde(other)]
    Other,
}

/// A fault.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Finding {
    /// Its effect.
    pub severity: Severity,
    /// The check that has found it.
    pub check: Check,
    /// What is wrong, and what to do unless `command` does it.
    pub text: String,
    /// The shell command that corrects it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
    /// The checks that fail because of it. Their findings are left out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub explains: Vec<Check>,
}

/// A check that could not run.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SkippedCheck {
    /// The check.
    pub check: Check,
    /// Why it could not run.
    pub reason: String,
}

/// `GET /v1/diagnosis`: the result of all checks of a host.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Diagnosis {
    /// The faults.
    pub findings: Vec<Finding>,
    /// The checks that could not run. All others without a finding have passed.
    pub skipped: Vec<SkippedCheck>,
}

impl Check {
    /// All checks of this version.
    pub const ALL: [Self; 22] = [
        Self::Kernel,
        Self::Ports,
        Self::Firewall,
        Self::RpFilter,
        Self::Limits,
        Self::Mtu,
        Self::Routes,
        Self::Clock,
        Self::Engine,
        Self::Swarm,
        Self::Disk,
        Self::Certificate,
        Self::Address,
        Self::Gossip,
        Self::Members,
        Self::Leader,
        Self::State,
        Self::Drivers,
        Self::Dataplane,
        Self::Tunnels,
        Self::Names,
        Self::Services,
    ];

    /// Returns whether only a running daemon can run the check.
    #[doc(hidden)]
    pub fn needs_daemon(self) -> bool {
        match self {
            Self::Kernel
            | Self::Ports
            | Self::Firewall
            | Self::RpFilter
            | Self::Limits
            | Self::Mtu
            | Self::Clock
            | Self::Engine
            | Self::Swarm
            | Self::Disk => false,
            Self::Routes
            | Self::Certificate
            | Self::Address
            | Self::Gossip
            | Self::Members
            | Self::Leader
            | Self::State
            | Self::Drivers
            | Self::Dataplane
            | Self::Tunnels
            | Self::Names
            | Self::Services
            | Self::Other => true,
        }
    }

    /// Returns a problem that this check has found.
    pub fn problem(self, text: impl Into<String>) -> Finding {
        Finding {
            severity: Severity::Problem,
            check: self,
            text: text.into(),
            command: None,
            explains: Vec::new(),
        }
    }

    /// Returns a warning of this check.
    pub fn warning(self, text: impl Into<String>) -> Finding {
        Finding {
            severity: Severity::Warning,
            ..self.problem(text)
        }
    }
}

impl Finding {
    /// Adds the command that corrects it.
    #[must_use]
    pub fn fixed_by(mut self, command: impl Into<String>) -> Self {
        self.command = Some(command.into());
        self
    }

    /// Adds the command that opens a firewall, if there is one.
    #[doc(hidden)]
    #[must_use]
    pub fn opened_by(mut self, command: Option<String>) -> Self {
        if command.is_none() {
            self.text += "; change the rule that denies it";
        }
        Self { command, ..self }
    }

    /// Adds checks that fail because of it.
    #[must_use]
    pub fn explaining(mut self, checks: &[Check]) -> Self {
        self.explains.extend(checks);
        self
    }

    /// Returns the text with the command, in one line.
    pub fn in_one_line(&self) -> String {
        match &self.command {
            Some(command) => format!("{}: run `{command}`", self.text),
            None => self.text.clone(),
        }
    }
}

impl Diagnosis {
    /// Records that a check could not run.
    pub fn skip(&mut self, check: Check, reason: impl Into<String>) {
        let reason = reason.into();
        self.skipped.push(SkippedCheck { check, reason });
    }

    /// Skips the checks that need a data plane.
    #[doc(hidden)]
    pub fn skip_dataplane(&mut self, reason: &str) {
        for check in [Check::Kernel, Check::Dataplane, Check::Names] {
            self.skip(check, reason);
        }
    }

    /// Removes the findings that others explain, and sorts the remaining ones.
    pub fn keep_causes(&mut self) {
        let explained = self.findings.iter().flat_map(|it| it.explains.clone());
        let explained: BTreeSet<Check> = explained.collect();
        self.findings.retain(|it| !explained.contains(&it.check));
        if explained.contains(&Check::Members) {
            // They only suspect the address, because no member answers.
            self.findings.retain(|finding| {
                finding.check != Check::Address || finding.severity == Severity::Problem
            });
        }
        self.findings.sort();
        self.findings.dedup();
        self.skipped
            .retain(|skipped| !explained.contains(&skipped.check));
        for check in explained {
            self.skip(check, DEPENDENT);
        }
    }
}

/// Quotes a word for a shell, if it needs that.
pub fn quote(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-".contains(c);
    match word.chars().all(is_plain) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}

/// Returns the name of a variant in JSON.
pub fn label(variant: impl Serialize) -> String {
    let value = serde_json::to_value(variant).unwrap_or_default();
    value.as_str().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_checks_of_the_host_run_without_a_daemon() {
        let checks = Check::ALL.into_iter().filter(|check| !check.needs_daemon());

        let labels: Vec<String> = checks.map(label).collect();

        assert_eq!(
            labels.join(" "),
            "kernel ports firewall rp_filter limits mtu clock engine swarm disk"
        );
    }
}
