//! The faults of chaos tests and experiments. A seed (`random`) or a file (`scenario`) selects them, and `injector` applies them.
//!
//! Faults come from outside the daemon: signals, Docker commands, and nftables rules in the namespace of each node. Delayed packets wait
//! in a netfilter queue, so the kernel needs no netem, but a busy machine adds to the delay.

pub(crate) mod injector;
pub(crate) mod random;
pub(crate) mod scenario;

use std::{fmt, path::PathBuf, time::Duration};

use serde::{Deserialize, Serialize};

use crate::units::Milliseconds;

/// Faults that may overlap. The cluster must recover after each round.
pub(crate) type Round = Vec<Fault>;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Fault {
    pub(crate) kind: FaultKind,
    pub(crate) victims: Victims,
    /// Time since the start of the round.
    pub(crate) start: Duration,
    pub(crate) length: Duration,
    /// The program of an upgrade or a rollback; `None` for the other one of the run's two programs.
    pub(crate) program: Option<PathBuf>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub(crate) enum FaultKind {
    /// SIGKILL, and a start at the end.
    Kill,
    /// An orderly stop, and a start at the end.
    Restart,
    /// The process is frozen.
    Pause,
    FullDisk,
    /// SIGKILL and the loss of all data. At the end a new node takes its place. With tokens, the old one is removed first.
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
        delay_ms: Milliseconds,
        jitter_ms: Milliseconds,
    },
    /// No packets pass between the two victims.
    Link,
    /// The packets from and to the victims share a link to each receiver.
    Bandwidth {
        kbit_per_second: u32,
    },
    /// Packets from and to the victims arrive twice.
    Duplicate {
        permille: u16,
    },
    /// Some packets from and to the victims are delayed, so that later ones overtake them.
    Reorder {
        permille: u16,
        delay_ms: Milliseconds,
    },
    /// Packets from and to the victims are dropped above a size, without an ICMP error.
    Mtu {
        bytes: u16,
    },
    /// The wall clock jumps, and jumps back at the end.
    Clock {
        step_ms: i32,
    },
    /// An orderly stop, and a start of another program at the end.
    Upgrade,
    /// The same; only the name differs.
    Rollback,
    /// An orderly stop, and a start with the next list of secrets at the end. Three of them replace the secret of a node.
    NextSecret,
    /// The name of the seeds has no addresses, or only stale ones. This affects all nodes.
    Seeds {
        is_stale: bool,
    },
}

/// The packets that a partition drops, as its victims see them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum PartitionDirection {
    Both,
    In,
    Out,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Victims {
    /// The leader at the start of the round.
    Leader,
    /// Indices of nodes.
    Nodes(Vec<usize>),
}

impl FaultKind {
    /// Returns whether the fault changes the packets between nodes, and not a node.
    pub(crate) fn is_of_links(self) -> bool {
        matches!(
            self,
            Self::Partition { .. }
                | Self::Link
                | Self::Loss { .. }
                | Self::Delay { .. }
                | Self::Bandwidth { .. }
                | Self::Duplicate { .. }
                | Self::Mtu { .. }
                | Self::Reorder { .. }
        )
    }

    /// Returns whether the fault changes its victims themselves. A node has at most one such fault.
    pub(crate) fn is_of_nodes(self) -> bool {
        !self.is_of_links() && !matches!(self, Self::Seeds { .. })
    }

    /// Returns whether the victims do not run during the fault.
    pub(crate) fn stops_nodes(self) -> bool {
        matches!(
            self,
            Self::Kill
                | Self::Restart
                | Self::Pause
                | Self::LoseDisk
                | Self::Upgrade
                | Self::Rollback
                | Self::NextSecret
        )
    }

    /// Returns whether the victims have new processes after the fault.
    pub(crate) fn ends_processes(self) -> bool {
        self.stops_nodes() && self != Self::Pause
    }

    /// Returns whether other nodes should declare the victims down.
    pub(crate) fn is_detectable(self) -> bool {
        self.stops_nodes() || matches!(self, Self::Partition { .. })
    }

    /// Returns whether the fault of these victims drops all packets between two nodes, in at least one direction.
    pub(crate) fn cuts(self, victims: &[usize], one: usize, other: usize) -> bool {
        let [one, other] = [one, other].map(|node| victims.contains(&node));
        matches!(self, Self::Partition { .. } | Self::Link)
            && (self.affects(one, other) || self.affects(other, one))
    }

    /// Returns whether the fault affects a packet, given whether its sender and its receiver are victims.
    pub(crate) fn affects(self, sender: bool, receiver: bool) -> bool {
        match self {
            Self::Partition { direction } => match direction {
                PartitionDirection::Both => sender != receiver,
                PartitionDirection::In => receiver && !sender,
                PartitionDirection::Out => sender && !receiver,
            },
            Self::Link => sender && receiver,
            Self::Loss { .. }
            | Self::Delay { .. }
            | Self::Bandwidth { .. }
            | Self::Duplicate { .. }
            | Self::Mtu { .. }
            | Self::Reorder { .. } => sender || receiver,
            Self::Kill
            | Self::Restart
            | Self::Pause
            | Self::FullDisk
            | Self::LoseDisk
            | Self::Clock { .. }
            | Self::Upgrade
            | Self::Rollback
            | Self::NextSecret
            | Self::Seeds { .. } => false,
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
                jitter_ms,
            } if jitter_ms.0.is_zero() => write!(f, "delay {delay_ms} ms"),
            Self::Delay {
                delay_ms,
                jitter_ms,
            } => write!(f, "delay {delay_ms} ± {jitter_ms} ms"),
            Self::Link => f.write_str("broken link"),
            Self::Bandwidth { kbit_per_second } => {
                write!(f, "{} Mbit/s", f64::from(*kbit_per_second) / 1e3)
            }
            Self::Duplicate { permille } => {
                write!(f, "duplicates {} %", f64::from(*permille) / 10.0)
            }
            Self::Reorder { permille, delay_ms } => write!(
                f,
                "reorder {} %, {delay_ms} ms",
                f64::from(*permille) / 10.0
            ),
            Self::Mtu { bytes } => write!(f, "MTU {bytes}"),
            Self::Clock { step_ms } => write!(f, "clock {:+} s", f64::from(*step_ms) / 1e3),
            Self::Upgrade => f.write_str("upgrade"),
            Self::Rollback => f.write_str("rollback"),
            Self::NextSecret => f.write_str("next secrets"),
            Self::Seeds { is_stale: true } => f.write_str("stale seeds"),
            Self::Seeds { is_stale: false } => f.write_str("no seeds"),
        }
    }
}

/// What a cluster allows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FaultLimits {
    pub(crate) nodes: usize,
    /// Whether the nodes are processes, each with its own disk and program.
    pub(crate) is_local: bool,
    /// Whether the nodes have started with another program than this one.
    pub(crate) has_two_programs: bool,
    /// Whether the cluster was formed from a secret.
    pub(crate) has_secret: bool,
    /// Whether it has a leader. Only one node at a time may then lose its disk.
    pub(crate) has_allocator: bool,
}

/// Returns the rounds that replace the secret: each half of the nodes restarts three times, for `length`.
pub(crate) fn replace_secret(nodes: usize, length: Duration) -> Vec<Round> {
    let halves = [0..nodes / 2, nodes / 2..nodes];
    let restart = |half: std::ops::Range<usize>| {
        vec![Fault {
            kind: FaultKind::NextSecret,
            victims: Victims::Nodes(half.collect()),
            start: Duration::ZERO,
            length,
            program: None,
        }]
    };
    halves.into_iter().cycle().take(6).map(restart).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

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
}
