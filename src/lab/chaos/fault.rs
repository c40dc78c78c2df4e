//! The faults, and their selection by a seed.

use std::{fmt, time::Duration};

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::SliceRandom};
use serde::{Deserialize, Serialize};

/// One in this many random rounds is the loss of a node with its disk.
const LOSE_ONE_IN: u32 = 8;
/// Minimum length of a random fault, in milliseconds.
const SHORTEST_MS: u64 = 100;

/// Faults that may overlap. The cluster must recover after each round.
pub(super) type Round = Vec<Fault>;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Fault {
    pub(super) kind: FaultKind,
    pub(super) victims: Victims,
    /// Time since the start of the round.
    pub(super) start: Duration,
    pub(super) length: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub(super) enum FaultKind {
    /// SIGKILL, and a start at the end.
    Kill,
    /// An orderly stop, and a start at the end.
    Restart,
    /// The process is frozen.
    Pause,
    FullDisk,
    /// SIGKILL and the loss of all data. At the end the node is removed, and a new one joins in its place.
    LoseDisk,
    /// No packets pass between the victims and the other nodes.
    Partition {
        direction: PartitionDirection,
    },
    /// Packets from and to the victims are lost.
    Loss {
        permille: u16,
    },
    /// Packets from and to the victims are delayed by a uniformly distributed time.
    Delay {
        delay_ms: u64,
        jitter_ms: u64,
    },
}

/// The packets that a partition drops, as its victims see them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum PartitionDirection {
    Both,
    In,
    Out,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Victims {
    /// The leader at the start of the round.
    Leader,
    /// Indices of nodes.
    Nodes(Vec<usize>),
}

impl FaultKind {
    /// Returns whether the fault changes the packets between nodes, and not a node.
    pub(super) fn is_of_links(self) -> bool {
        matches!(
            self,
            Self::Partition { .. } | Self::Loss { .. } | Self::Delay { .. }
        )
    }

    /// Returns whether the victims do not run during the fault.
    pub(super) fn stops_nodes(self) -> bool {
        matches!(
            self,
            Self::Kill | Self::Restart | Self::Pause | Self::LoseDisk
        )
    }

    /// Returns whether other nodes should declare the victims down.
    pub(super) fn is_detectable(self) -> bool {
        self.stops_nodes() || matches!(self, Self::Partition { .. })
    }

    /// Returns whether the fault affects a packet, given whether its sender and its receiver are victims.
    pub(super) fn affects(self, sender: bool, receiver: bool) -> bool {
        match self {
            Self::Partition { direction } => match direction {
                PartitionDirection::Both => sender != receiver,
                PartitionDirection::In => receiver && !sender,
                PartitionDirection::Out => sender && !receiver,
            },
            Self::Loss { .. } | Self::Delay { .. } => sender || receiver,
            Self::Kill | Self::Restart | Self::Pause | Self::FullDisk | Self::LoseDisk => false,
        }
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kill => f.write_str("kill"),
            Self::Restart => f.write_str("restart"),
            Self::Pause => f.write_str("pause"),
            Self::FullDisk => f.write_str("full disk"),
            Self::LoseDisk => f.write_str("lost disk"),
            Self::Partition { direction } => f.write_str(match direction {
                PartitionDirection::Both => "partition",
                PartitionDirection::In => "partition, incoming",
                PartitionDirection::Out => "partition, outgoing",
            }),
            Self::Loss { permille } => write!(f, "loss {} %", f64::from(*permille) / 10.0),
            Self::Delay {
                delay_ms,
                jitter_ms: 0,
            } => write!(f, "delay {delay_ms} ms"),
            Self::Delay {
                delay_ms,
                jitter_ms,
            } => write!(f, "delay {delay_ms} ± {jitter_ms} ms"),
        }
    }
}

/// What a cluster allows.
#[derive(Clone, Copy, Debug)]
pub(super) struct FaultLimits {
    pub(super) nodes: usize,
    /// Whether each node has a disk that can be filled and erased.
    pub(super) has_disks: bool,
}

/// Returns an endless sequence of rounds, which depends only on the arguments.
pub(super) fn random_rounds(
    seed: u64,
    limits: FaultLimits,
    longest: Duration,
) -> impl Iterator<Item = Round> {
    let mut rng = StdRng::seed_from_u64(seed);
    std::iter::repeat_with(move || {
        if limits.has_disks && rng.random_ratio(1, LOSE_ONE_IN) {
            return vec![Fault {
                kind: FaultKind::LoseDisk,
                victims: Victims::Nodes(vec![rng.random_range(0..limits.nodes)]),
                start: Duration::ZERO,
                length: random_length(&mut rng, longest),
            }];
        }
        let faults = (0..rng.random_range(1..=3)).map(|_| random_fault(&mut rng, limits, longest));
        let mut round: Round = faults.collect();
        round.sort_by_key(|fault| fault.start);
        round
    })
}

fn random_fault(rng: &mut StdRng, limits: FaultLimits, longest: Duration) -> Fault {
    let mut nodes: Vec<usize> = (0..limits.nodes).collect();
    nodes.shuffle(rng);
    let one = match rng.random_bool(0.4) {
        true => Victims::Leader,
        false => Victims::Nodes(vec![nodes[0]]),
    };
    let some = |count: usize| {
        let mut some = nodes[..count].to_vec();
        some.sort_unstable();
        Victims::Nodes(some)
    };
    let partition = |direction| FaultKind::Partition { direction };
    let (kind, victims) = match rng.random_range(0..9 + u8::from(limits.has_disks)) {
        0 => (FaultKind::Kill, one),
        1 => (FaultKind::Restart, one),
        2 => (FaultKind::Pause, one),
        3 => (partition(PartitionDirection::Both), one),
        4 => (partition(PartitionDirection::Both), some(limits.nodes / 2)),
        5 => (partition(PartitionDirection::In), one),
        6 => (partition(PartitionDirection::Out), one),
        7 => {
            let permille = 50 * rng.random_range(1..=8);
            (FaultKind::Loss { permille }, some(limits.nodes))
        }
        8 => {
            let delay_ms = 10 * rng.random_range(1..=10);
            let jitter_ms = delay_ms / 2;
            (
                FaultKind::Delay {
                    delay_ms,
                    jitter_ms,
                },
                some(limits.nodes),
            )
        }
        _ => (FaultKind::FullDisk, one),
    };
    Fault {
        kind,
        victims,
        start: Duration::from_millis(rng.random_range(0..2_000)),
        length: random_length(rng, longest),
    }
}

/// Half of the faults are long enough to be detected. The others have a logarithmic distribution, and also end during detection.
fn random_length(rng: &mut StdRng, longest: Duration) -> Duration {
    let (shortest, longest) = (SHORTEST_MS as f64, longest.as_millis() as f64);
    let position: f64 = rng.random();
    let length = match rng.random_bool(0.5) {
        true => longest * (1.0 + position) / 2.0,
        false => shortest * (longest / shortest).powf(position),
    };
    Duration::from_millis(length.min(longest) as u64)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn seed_determines_the_faults() {
        assert_eq!(faults(7, true), faults(7, true));
        assert_ne!(faults(7, true), faults(8, true));
    }

    #[test]
    fn every_type_is_chosen_if_the_cluster_allows_it() {
        let types = |has_disks| -> BTreeSet<String> {
            let names = faults(1, has_disks)
                .into_iter()
                .map(|fault| fault.kind.to_string());
            names
                .map(|name| name.replace(|c: char| !c.is_ascii_lowercase(), ""))
                .collect()
        };

        let (all, without_disks) = (types(true), types(false));

        assert_eq!(all.len(), 10, "{all:?}");
        assert_eq!(
            Vec::from_iter(all.difference(&without_disks)),
            ["fulldisk", "lostdisk"]
        );
    }

    #[test]
    fn partition_drops_only_packets_that_cross_it_in_its_direction() {
        let dropped = |direction| {
            let pairs = [(false, false), (false, true), (true, false), (true, true)];
            pairs.map(|(sender, receiver)| {
                FaultKind::Partition { direction }.affects(sender, receiver)
            })
        };

        assert_eq!(
            dropped(PartitionDirection::Both),
            [false, true, true, false]
        );
        assert_eq!(dropped(PartitionDirection::In), [false, true, false, false]);
        assert_eq!(
            dropped(PartitionDirection::Out),
            [false, false, true, false]
        );
    }

    fn faults(seed: u64, has_disks: bool) -> Vec<Fault> {
        let limits = FaultLimits {
            nodes: 5,
            has_disks,
        };
        let rounds = random_rounds(seed, limits, Duration::from_secs(8));
        rounds.take(100).flatten().collect()
    }
}
