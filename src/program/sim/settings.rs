//! Settings of a simulation.

use weft_core::{membership::MembershipConfig, netdb::NetDbConfig};

/// Configuration of all nodes of a simulation.
#[derive(Clone, Debug)]
pub struct SimulationSettings {
    /// Settings of failure detection.
    pub membership: MembershipConfig,
    /// Settings of dissemination and anti-entropy.
    pub netdb: NetDbConfig,
    /// Whether nodes alternate between the oldest and the newest version of the wire protocol with each program
    /// start.
    pub mixed_versions: bool,
    /// Whether every other machine belongs to a second cluster. At its start, each machine still gets the addresses
    /// of all machines.
    pub two_clusters: bool,
}

impl SimulationSettings {
    /// Settings for one site.
    pub fn lan() -> Self {
        Self {
            membership: MembershipConfig::lan(),
            netdb: NetDbConfig::lan(),
            mixed_versions: false,
            two_clusters: false,
        }
    }

    /// Settings for several sites.
    pub fn wan() -> Self {
        Self {
            membership: MembershipConfig::wan(),
            netdb: NetDbConfig::wan(),
            ..Self::lan()
        }
    }

    /// Settings for all nodes on one host.
    pub fn local() -> Self {
        Self {
            membership: MembershipConfig::local(),
            ..Self::lan()
        }
    }
}

impl Default for SimulationSettings {
    fn default() -> Self {
        Self::lan()
    }
}
