//! The answers that each member gives to `weft status --all` and `weft debug verify`.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Check, Diagnosis, Finding, Severity};
use crate::{
    model::{Name, NetworkId, NodeId},
    netdb::fingerprints::TableId,
    overlay::TunnelResult,
};

/// What one node has found.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct NodeReport {
    /// The node.
    pub node: NodeId,
    /// Its name.
    pub name: Name,
    /// Its findings, without those of tunnels.
    #[serde(flatten)]
    pub diagnosis: Diagnosis,
    /// Its tunnels that have a measurement.
    pub tunnels: Vec<TunnelResult>,
}

impl NodeReport {
    /// Adds the cause of failed probes. A rule that was seen to drop packets replaces what the rules alone suggest.
    #[doc(hidden)]
    pub fn add_cause(&mut self, cause: Finding) {
        let findings = &mut self.diagnosis.findings;
        if cause.check == Check::Firewall && !cause.explains.is_empty() {
            findings.retain(|other| {
                other.check != Check::Firewall
                    || other.severity == Severity::Problem
                    || other.command.is_none()
            });
        }
        let is_without_link = findings
            .iter()
            .any(|other| other.check == Check::Address && other.explains.contains(&Check::Members));
        if cause.check != Check::Address || !is_without_link {
            findings.push(cause);
        }
    }
}

/// The state of one node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ReplicaSummary {
    /// The networks whose entries it has.
    pub networks: BTreeSet<NetworkId>,
    /// The digests of their tables.
    pub digests: Vec<(TableId, u64)>,
    /// The number of their entries.
    pub entries: u64,
    /// The kernel objects that are not as desired, each with its network.
    pub kernel: Vec<(Name, String)>,
}
