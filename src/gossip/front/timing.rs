//! The times of the failure detection that a program can set.

/// A time of the failure detection, for [`NodeBuilder::timing`](crate::NodeBuilder::timing).
///
/// A crash is detected within `NeighbourSilence` + 3 × `ProbeTimeout` + `SuspectFor`. Longer times tolerate longer pauses of a node or
/// of the network. All nodes should have the same values. The defaults below are those of the profile `lan`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum Timing {
    /// The interval at which a node probes a random member: 1 s.
    ProbePeriod,
    /// How long a probe waits before other members repeat it: 150 ms. At most half of `ProbePeriod`.
    ProbeTimeout,
    /// How long a node's neighbour may be silent before it is probed: 1,150 ms. With less, each node probes it all the time.
    NeighbourSilence,
    /// How long a member that has missed a probe may take to answer, before it is down: 700 ms. At least `ProbeTimeout`.
    SuspectFor,
    /// The interval of the gossip about members, while there is news: 100 ms.
    GossipEvery,
}

impl Timing {
    /// Returns the name of the daemon's setting.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::ProbePeriod => "probe-period",
            Self::ProbeTimeout => "probe-timeout",
            Self::NeighbourSilence => "neighbour-silence",
            Self::SuspectFor => "suspect-for",
            Self::GossipEvery => "gossip-every",
        }
    }
}
