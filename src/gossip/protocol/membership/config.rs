//! Intervals, timeouts and limits of membership: three profiles, and overrides for each value.

use std::{ops::Range, str::FromStr, time::Duration};

use serde::{Deserialize, Serialize};

use crate::model::Mutated;

/// Failure-detection preset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Profile {
    /// Nodes in one data centre.
    #[default]
    Lan,
    /// Nodes in several data centres.
    Wan,
    /// All nodes on one machine, for tests and demonstrations.
    Local,
}

impl Profile {
    /// Returns the name that the command line and the configuration file use.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Lan => "lan",
            Self::Wan => "wan",
            Self::Local => "local",
        }
    }
}

impl FromStr for Profile {
    type Err = UnknownProfile;

    fn from_str(text: &str) -> Result<Self, UnknownProfile> {
        [Self::Lan, Self::Wan, Self::Local]
            .into_iter()
            .find(|profile| profile.as_str().eq_ignore_ascii_case(text))
            .ok_or_else(|| UnknownProfile(text.to_owned()))
    }
}

/// Error of reading a [`Profile`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0:?} is none of lan, wan, local")]
pub struct UnknownProfile(String);

/// Settings of failure detection and gossip. All nodes of a cluster should use the same profile.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MembershipConfig {
    /// Source of the values that were not set explicitly.
    pub profile: Profile,
    /// Probe interval. A member that has not answered by its end is suspected.
    ///
    /// **Invariant:** longer than `probe_timeout`, so that an indirect probe has time.
    pub probe_period: Duration,
    /// How long to wait for a direct ack before other members are asked to probe.
    pub probe_timeout: Duration,
    /// Number of members that are asked for an indirect probe.
    pub indirect_probes: usize,
    /// Whether a member that did not answer within `probe_timeout` is also asked on a stream.
    pub stream_ping: bool,
    /// How long the predecessor on the ring may be silent before it is probed out of turn.
    ///
    /// **Invariant:** longer than the digest interval of the network DB including its jitter of a tenth. Otherwise
    /// all neighbours are probed constantly.
    pub neighbour_silence: Duration,
    /// Time for a suspect to refute. It does not grow with the cluster, because the suspect is notified directly.
    pub suspect_for: Duration,
    /// Gossip interval. No gossip is sent while there are no updates.
    pub gossip_every: Duration,
    /// Gossip fan-out: random members per interval.
    pub gossip_to: usize,
    /// Number of copies sent of each datagram; both are rarely lost. A ping is repeated more often, but only until
    /// its ack arrives. Gossip is sent once, because each update is gossiped to many members.
    pub copies: u8,
    /// Delay between two copies, drawn at random. It is longer than most bursts of loss.
    pub copy_gap: Range<Duration>,
    /// How often a random member is asked for its member list.
    pub announce_every: Duration,
    /// How often a random member that is down is contacted. This heals partitions.
    pub announce_down_every: Duration,
    /// How often a member that failed recently is contacted by each of its neighbours on the ring of live members.
    /// The two sides of a healed partition find each other this fast.
    pub announce_lost_every: Duration,
    /// For how long after the failure that is done.
    pub announce_lost_for: Duration,
    /// How often known members are contacted while no member is alive. After minutes without an answer, the interval
    /// grows up to eightfold.
    pub announce_retry: Duration,
    /// How long a member that has left is remembered. A member that is down is remembered and contacted without a
    /// time limit.
    pub remember_left_for: Duration,
    /// Faults that tests inject; none in production.
    pub mutated: Mutated,
}

/// Pings per `probe_timeout` before other members are asked to probe, where datagrams may be lost.
const PINGS_IN_TIME: u32 = 6;
/// Time for an answer, direct or indirect, in multiples of `probe_timeout`.
const TIMEOUTS_TO_ANSWER: u32 = 3;
/// Maximum number of pings in a probe interval, however short `probe_timeout` is.
const PINGS_PER_PERIOD_MAX: u32 = 64;

impl MembershipConfig {
    /// Returns how long it takes at most until the successor of a crashed node on the ring marks it down.
    pub fn crash_detection_time(&self) -> Duration {
        self.neighbour_silence + self.answer_within() + self.suspect_for
    }

    /// Returns the time for an answer to a direct or an indirect probe.
    pub(super) fn answer_within(&self) -> Duration {
        (self.probe_timeout * TIMEOUTS_TO_ANSWER).min(self.probe_period)
    }

    /// Returns the number of pings that are sent within `probe_timeout` without an answer.
    pub(super) fn pings_in_time(&self) -> u32 {
        if self.copies > 1 { PINGS_IN_TIME } else { 1 }
    }

    /// Returns the interval between pings of one probe.
    pub(super) fn ping_every(&self) -> Duration {
        let in_time = self.probe_timeout / self.pings_in_time();
        in_time.max(self.probe_period / PINGS_PER_PERIOD_MAX)
    }

    /// Returns the default values of a profile.
    pub fn of(profile: Profile) -> Self {
        match profile {
            Profile::Lan => Self::lan(),
            Profile::Wan => Self::wan(),
            Profile::Local => Self::local(),
        }
    }

    /// One site: a crash is detected in about two seconds, at about 0.35 kB/s per node.
    pub fn lan() -> Self {
        Self {
            profile: Profile::Lan,
            probe_period: Duration::from_secs(1),
            probe_timeout: Duration::from_millis(150),
            indirect_probes: 3,
            stream_ping: true,
            neighbour_silence: Duration::from_millis(1_150),
            suspect_for: Duration::from_millis(700),
            gossip_every: Duration::from_millis(100),
            gossip_to: 3,
            copies: 2,
            copy_gap: Duration::from_millis(5)..Duration::from_millis(10),
            announce_every: Duration::from_secs(30),
            announce_down_every: Duration::from_secs(5),
            announce_lost_every: Duration::from_millis(500),
            announce_lost_for: Duration::from_mins(10),
            announce_retry: Duration::from_secs(1),
            remember_left_for: Duration::from_hours(24),
            mutated: Mutated::default(),
        }
    }

    /// Several sites: for slower links, with a third of the traffic.
    pub fn wan() -> Self {
        Self {
            profile: Profile::Wan,
            probe_period: Duration::from_secs(2),
            probe_timeout: Duration::from_millis(700),
            neighbour_silence: Duration::from_millis(4_800),
            suspect_for: Duration::from_secs(4),
            gossip_every: Duration::from_millis(400),
            copy_gap: Duration::from_millis(10)..Duration::from_millis(30),
            announce_every: Duration::from_mins(1),
            announce_down_every: Duration::from_secs(15),
            announce_lost_every: Duration::from_secs(2),
            announce_retry: Duration::from_secs(2),
            ..Self::lan()
        }
    }

    /// All nodes on one host, for tests. Datagrams are sent once, because none is lost.
    pub fn local() -> Self {
        Self {
            profile: Profile::Local,
            probe_period: Duration::from_millis(400),
            probe_timeout: Duration::from_millis(100),
            copies: 1,
            announce_down_every: Duration::from_secs(2),
            announce_retry: Duration::from_millis(500),
            ..Self::lan()
        }
    }

    /// Returns how often one update is gossiped in a cluster of `nodes`: a logarithmic number (SWIM §4.1), at least
    /// six.
    pub(super) fn retransmissions_for(&self, nodes: usize) -> u8 {
        let retransmissions = 4.0 * ((nodes + 1) as f64).log10().ceil();
        (retransmissions as u8).clamp(6, 20)
    }
}
