//! The rules of the contract that are checked.

use std::str::FromStr;

use serde::Serialize;

/// A rule of the contract.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DriverRule {
    Activation,
    Order,
    Entries,
    Traffic,
    SecondNetwork,
    Repeated,
    Restart,
    Leave,
    FailedNode,
    DaemonAway,
    NewLeader,
    Update,
    Removal,
}

/// No rule has this name.
#[derive(Debug, thiserror::Error)]
#[error("expected one of {}", DriverRule::ALL.map(DriverRule::name).join(", "))]
pub struct UnknownRule;

#[derive(Serialize)]
#[serde(tag = "result", content = "reason", rename_all = "lowercase")]
pub(super) enum RuleOutcome {
    Ok,
    Broken(String),
    Skipped(String),
    /// The tool has failed.
    #[serde(rename = "not_judged")]
    NotJudged(String),
}

impl RuleOutcome {
    /// Returns whether the rule was tried and has not held.
    pub(super) fn is_failure(&self) -> bool {
        matches!(self, Self::Broken(_) | Self::NotJudged(_))
    }
}

impl DriverRule {
    pub(super) const ALL: [Self; 13] = [
        Self::Activation,
        Self::Order,
        Self::Entries,
        Self::Traffic,
        Self::SecondNetwork,
        Self::Repeated,
        Self::Restart,
        Self::Leave,
        Self::FailedNode,
        Self::DaemonAway,
        Self::NewLeader,
        Self::Update,
        Self::Removal,
    ];

    pub(super) fn name(self) -> &'static str {
        self.texts().0
    }

    pub(super) fn statement(self) -> &'static str {
        self.texts().1
    }

    /// Returns whether the later rules depend on it.
    pub(super) fn is_essential(self) -> bool {
        matches!(self, Self::Activation | Self::Order)
    }

    fn texts(self) -> (&'static str, &'static str) {
        match self {
            Self::Activation => (
                "activation",
                "the plugin starts, and names its protocols and capabilities",
            ),
            Self::Order => (
                "order-of-calls",
                "it accepts the calls from the creation of a network to its deletion",
            ),
            Self::Entries => ("entries", "it acknowledges the entries of other nodes"),
            Self::Traffic => ("traffic", "all endpoints reach each other"),
            Self::SecondNetwork => (
                "second-network",
                "a network keeps working while another one is created and deleted",
            ),
            Self::Repeated => (
                "repeated-calls",
                "it answers repeated calls as before, and survives deletions of unknown objects",
            ),
            Self::Restart => (
                "restart",
                "after its restart it accepts the replay, and drops what has ended meanwhile",
            ),
            Self::Leave => ("leave", "after Leave, other nodes drop the endpoint"),
            Self::FailedNode => (
                "failed-node",
                "the endpoints of a failed node vanish, and return with it",
            ),
            Self::DaemonAway => (
                "daemon-away",
                "it confirms the endpoints of a node without a running daemon",
            ),
            Self::NewLeader => (
                "new-leader",
                "under a new leader, allocations stay the same and unique",
            ),
            Self::Update => ("update", "it applies changed options on all nodes"),
            Self::Removal => (
                "removal",
                "a deleted network leaves no link, route or ARP entry",
            ),
        }
    }
}

impl FromStr for DriverRule {
    type Err = UnknownRule;

    fn from_str(text: &str) -> Result<Self, UnknownRule> {
        Self::ALL
            .into_iter()
            .find(|rule| rule.name().eq_ignore_ascii_case(text))
            .ok_or(UnknownRule)
    }
}
