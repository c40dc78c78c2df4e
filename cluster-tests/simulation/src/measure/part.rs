//! Weft's extensions of SWIM, and the information that membership gives to the network database. Each can be disabled to
//! measure its effect.

use std::time::Duration;

use weft_core::model::{Mutated, Mutation};
use weft_sim::SimulationSettings;

/// A part that can be disabled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Part {
    /// Refuted suspicions do not expire
    Refuted,
    /// Messages are retransmitted after packet loss
    Copies,
    /// A member that does not respond to a probe is contacted over a stream
    StreamPing,
    /// Ring neighbours monitor each other's traffic
    Neighbours,
    /// A suspect member is informed of the suspicion
    Tells,
    /// An indirect report that a member is down needs confirmation
    Hearsay,
    /// Membership changes are pushed immediately
    Pushes,
    /// A node that detects a different member list requests it
    Repair,
    /// A starting node requests complete member lists
    Lists,
    /// A node that was partitioned does not trust its own down states
    Doubt,
    /// A node that was paused gives other members more time
    Stalls,
    /// Changes are forwarded past members that do not respond
    PastSilent,
}

impl Part {
    /// Returns its name in a row.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Refuted => "refuted",
            Self::Copies => "copies",
            Self::StreamPing => "stream-ping",
            Self::Neighbours => "neighbours",
            Self::Tells => "tells",
            Self::Hearsay => "hearsay",
            Self::Pushes => "pushes",
            Self::Repair => "repair",
            Self::Lists => "lists",
            Self::Doubt => "doubt",
            Self::Stalls => "stalls",
            Self::PastSilent => "past-silent",
        }
    }

    /// Disables this part.
    pub(super) fn disable_in(self, settings: &mut SimulationSettings) {
        let config = &mut settings.membership;
        let mutation = match self {
            Self::PastSilent => {
                return settings.netdb.mutated = Mutated::by(Mutation::KeepSilentNeighbours);
            }
            Self::Copies => return config.copies = 1,
            Self::StreamPing => return config.stream_ping = false,
            Self::Neighbours => return config.neighbour_silence = Duration::from_hours(24),
            Self::Refuted => Mutation::RunRefutedTimer,
            Self::Tells => Mutation::SkipSuspectNotification,
            Self::Hearsay => Mutation::AcceptIndirectClaims,
            Self::Pushes => Mutation::SkipUpdatePush,
            Self::Repair => Mutation::SkipListRepair,
            Self::Lists => Mutation::SkipListRequest,
            Self::Doubt => Mutation::IgnoreOwnPartition,
            Self::Stalls => Mutation::IgnoreStalls,
        };
        config.mutated = Mutated::by(mutation);
    }
}
