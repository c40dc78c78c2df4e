//! Selects faults by a seed.

use std::time::Duration;

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::SliceRandom};

use super::{Fault, FaultKind, FaultLimits, PartitionDirection, Round, Victims, replace_secret};
use crate::units::Milliseconds;

/// One in this many random rounds is the loss of a node with its disk.
const LOSE_ONE_IN: u32 = 8;
/// The same for the faults of a cluster with a secret.
const OF_SECRETS_ONE_IN: u32 = 2;
/// Minimum length of a random fault, in milliseconds.
const SHORTEST_MS: u64 = 100;

/// Returns an endless sequence of rounds, which depends only on the arguments.
pub(crate) fn random_rounds(
    seed: u64,
    limits: FaultLimits,
    longest: Duration,
) -> impl Iterator<Item = Round> {
    let mut rng = StdRng::seed_from_u64(seed);
    std::iter::repeat_with(move || {
        if limits.has_secret && limits.is_local && rng.random_ratio(1, OF_SECRETS_ONE_IN) {
            return rounds_of_secrets(&mut rng, limits, longest);
        }
        vec![random_round(&mut rng, limits, longest)]
    })
    .flatten()
}

fn random_round(rng: &mut StdRng, limits: FaultLimits, longest: Duration) -> Round {
    if limits.is_local && rng.random_ratio(1, LOSE_ONE_IN) {
        return vec![Fault {
            kind: FaultKind::LoseDisk,
            victims: Victims::Nodes(vec![rng.random_range(0..limits.nodes)]),
            start: Duration::ZERO,
            length: random_length(rng, longest),
            program: None,
        }];
    }
    let faults = (0..rng.random_range(1..=3)).map(|_| random_fault(rng, limits, longest));
    let mut round: Round = faults.collect();
    round.sort_by_key(|fault| fault.start);
    round
}

/// Returns faults that only a cluster with a secret survives: nodes start where they cannot reach all others. Without an allocator, they are new.
fn rounds_of_secrets(rng: &mut StdRng, limits: FaultLimits, longest: Duration) -> Vec<Round> {
    let fault = |kind, nodes: &[usize], length| Fault {
        kind,
        victims: Victims::Nodes(nodes.to_vec()),
        start: Duration::ZERO,
        length,
        program: None,
    };
    let all = Vec::from_iter(0..limits.nodes);
    let mut some = all.clone();
    some.shuffle(rng);
    some.truncate(rng.random_range(1..limits.nodes));
    some.sort_unstable();
    let absence = random_length(rng, longest);
    let length = absence + random_length(rng, longest);
    let partition = FaultKind::Partition {
        direction: PartitionDirection::Both,
    };
    let obstacle = match rng.random_range(0..9) {
        0 => return replace_secret(limits.nodes, absence / 4),
        1 | 2 => None,
        3..6 => Some(fault(partition, &some, length)),
        _ => Some(fault(
            FaultKind::Seeds {
                is_stale: rng.random(),
            },
            &all,
            length,
        )),
    };
    let lost = if obstacle.is_none() || rng.random() {
        &all
    } else {
        &some
    };
    let kind = if limits.has_allocator {
        FaultKind::Kill
    } else {
        FaultKind::LoseDisk
    };
    vec![
        obstacle
            .into_iter()
            .chain([fault(kind, lost, absence)])
            .collect(),
    ]
}

fn random_fault(rng: &mut StdRng, limits: FaultLimits, longest: Duration) -> Fault {
    let mut nodes: Vec<usize> = (0..limits.nodes).collect();
    nodes.shuffle(rng);
    let one = match rng.random_bool(0.4) && limits.has_allocator {
        true => Victims::Leader,
        false => Victims::Nodes(vec![nodes[0]]),
    };
    let some = |count: usize| {
        let mut some = nodes[..count].to_vec();
        some.sort_unstable();
        Victims::Nodes(some)
    };
    let partition = |direction| FaultKind::Partition { direction };
    let (kind, victims) = match rng
        .random_range(0..14 + u8::from(limits.is_local) + 2 * u8::from(limits.has_two_programs))
    {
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
            let delay_ms = Milliseconds::new(10 * rng.random_range(1..=10));
            let jitter_ms = Milliseconds(delay_ms.0 / 2);
            (
                FaultKind::Delay {
                    delay_ms,
                    jitter_ms,
                },
                some(limits.nodes),
            )
        }
        9 => (FaultKind::Link, some(2)),
        10 => {
            let kbit_per_second = 250 << rng.random_range(0..4);
            (FaultKind::Bandwidth { kbit_per_second }, some(limits.nodes))
        }
        11 => {
            let kind = match rng.random_range(1..=5) {
                2 => FaultKind::Mtu { bytes: 1_000 },
                4 => FaultKind::Mtu { bytes: 1_400 },
                tenths => FaultKind::Duplicate {
                    permille: 100 * tenths,
                },
            };
            (kind, some(limits.nodes))
        }
        12 => {
            let permille = 100 * rng.random_range(1..=5);
            let delay_ms = Milliseconds::new(10 * rng.random_range(1..=5));
            (
                FaultKind::Reorder { permille, delay_ms },
                some(limits.nodes),
            )
        }
        13 => {
            let seconds = [2, 30, 600, 3_600][rng.random_range(0..4)];
            let step_ms = if rng.random() { 1_000 } else { -1_000 } * seconds;
            (FaultKind::Clock { step_ms }, one)
        }
        14 => (FaultKind::FullDisk, one),
        _ => (FaultKind::Upgrade, one),
    };
    Fault {
        kind,
        victims,
        start: Duration::from_millis(rng.random_range(0..2_000)),
        length: random_length(rng, longest),
        program: None,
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
        let types = |is_local| -> BTreeSet<String> {
            let names = faults(1, is_local)
                .into_iter()
                .map(|fault| fault.kind.to_string());
            names
                .map(|name| name.replace(|c: char| !c.is_ascii_lowercase(), ""))
                .collect()
        };

        let (all, in_containers) = (types(true), types(false));

        assert_eq!(all.len(), 17, "{all:?}");
        assert_eq!(
            Vec::from_iter(all.difference(&in_containers)),
            ["fulldisk", "lostdisk", "upgrade"]
        );
    }

    fn faults(seed: u64, is_local: bool) -> Vec<Fault> {
        let limits = FaultLimits {
            has_secret: false,
            has_allocator: true,
            nodes: 5,
            is_local,
            has_two_programs: is_local,
        };
        let rounds = random_rounds(seed, limits, Duration::from_secs(8));
        rounds.take(100).flatten().collect()
    }
}
