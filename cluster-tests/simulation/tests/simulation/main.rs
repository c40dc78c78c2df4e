//! Simulator tests: fifty random seeds, all seeds that failed in the past, and deliberate defects that the checkers must
//! detect.

mod addresses;
#[cfg(test)]
mod clocks;
mod closed_udp;
#[cfg(test)]
mod costs;
#[cfg(test)]
#[cfg(any(debug_assertions, feature = "mutations"))]
mod extensions;
#[cfg(test)]
mod first_reads;
mod loads;
#[cfg(any(debug_assertions, feature = "mutations"))]
mod mutations;
#[cfg(test)]
mod nat;
#[cfg(test)]
#[cfg(any(debug_assertions, feature = "mutations"))]
mod overload;
#[cfg(test)]
mod services;
mod shared_secret;
mod silent;
#[cfg(test)]
mod stale;
#[cfg(any(debug_assertions, feature = "mutations"))]
mod tables;

use std::{collections::BTreeSet, time::Duration};

use simulation::{Chaos, EventCounts, Report, SimulationCounters, schedule::Size};
use weft_core::model::{Key, NetworkId, TableName, Value};
use weft_sim::{NoObserver, Simulation, SimulationSettings, world::machine_of};

/// Seeds that failed in the past with explicit attachments, kept as regression tests.
const KEPT: &[u64] = &[
    22, 37, 67, 82, 125, 142, 148, 214, 305, 1005, 1300, 3310, 3464, 4474, 8662, 9721, 9755, 15922,
    3497, 3605, 16257, 18070, 21856, 68982, 274, 55041, 100592, 102802, 13440, 850, 48292,
];

#[test]
fn nodes_converge_after_chaos() {
    (0..5).map(Chaos::new).map(run_chaos).for_each(drop);
}

#[test]
fn nodes_with_explicit_attachments_converge_after_chaos() {
    (0..2).map(explicit).map(run_chaos).for_each(drop);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow; .ci/run runs it")]
fn nodes_converge_after_chaos_and_all_faults_occur() {
    sweep(Chaos::new);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow; .ci/run runs it")]
fn nodes_with_explicit_attachments_converge_after_chaos_and_all_faults_occur() {
    sweep(explicit);
}

/// Runs all seeds, and asserts that each kind of fault and event has occurred.
fn sweep(chaos: fn(u64) -> Chaos) {
    let seeds = KEPT.iter().copied().chain(0..50);
    let reports: Vec<Report> = seeds.map(chaos).map(run_chaos).collect();

    let total = |count: fn(&SimulationCounters) -> u64| {
        reports.iter().map(|r| count(&r.counts)).sum::<u64>()
    };
    assert!(total(|c| c.crashes) > 20);
    assert!(total(|c| c.lost_disks) > 20);
    assert!(total(|c| c.lost_writes) > 10);
    assert!(total(|c| c.refused_writes) > 50);
    assert!(total(|c| c.leaves) > 20);
    assert!(total(|c| c.one_way_cuts) > 20);
    assert!(total(|c| c.partitions) > 20);
    assert!(total(|c| c.overtaking) > 100);
    assert!(total(|c| c.lost) > 1_000);
    assert!(total(|c| c.duplicated) > 1_000);
    assert!(total(|c| c.pauses) > 20);
    assert!(total(|c| c.clock_steps) > 20);
    assert!(total(|c| c.rotations) > 10);
    assert!(total(|c| c.unknown_records) > 20);
    assert!(total(|c| c.requests) > 1_000);
    let mut seen = EventCounts::default();
    for report in &reports {
        seen += report.seen.clone();
    }
    assert!(seen.floors_raised > 200, "{seen:?}");
    assert!(seen.snapshots > 10, "{seen:?}");
    assert!(seen.generations_replaced > 20, "{seen:?}");
    assert!(seen.barriers_everywhere > 20, "{seen:?}");
    assert!(seen.barriers_late > 0, "{seen:?}");
    assert!(seen.synced_claims > 10, "{seen:?}");
    assert!(seen.downs > 100, "{seen:?}");
    assert!(seen.renewals > 5, "{seen:?}");
    assert!(seen.transitions > 5_000, "{seen:?}");
    assert!(seen.unknown_keys > 50, "{seen:?}");
    assert!(seen.unknown_records > 50, "{seen:?}");
    assert!(seen.hidden_after > Duration::from_secs(1), "{seen:?}");
}

#[test]
fn two_clusters_that_know_each_others_addresses_do_not_merge() {
    let settings = SimulationSettings {
        two_clusters: true,
        ..SimulationSettings::lan()
    };
    let mut world = Simulation::set_up(5, 8, NoObserver, settings);

    world.run_for(Duration::from_secs(120));

    for (at, machine) in world.machines.iter().enumerate() {
        let node = machine.node.as_ref().unwrap();
        let alive: BTreeSet<usize> = node.membership().alive().map(machine_of).collect();
        let own: BTreeSet<usize> = (0..8).filter(|it| it % 2 == at % 2 && *it != at).collect();
        assert_eq!(alive, own, "machine {at}");
        // The others do not know the last node to start, but they receive its datagrams.
        let received = node.stats().rejections.forged > 0;
        assert_eq!(received, at < 7, "machine {at}");
    }
}

#[test]
fn same_seed_gives_same_trace() {
    for seed in [3, 17] {
        let first = small(seed).run();
        let second = small(seed).run();

        assert_eq!(first, second);
    }
}

#[test]
fn different_seeds_give_different_traces() {
    let one = small(1).run().unwrap();
    let other = small(7).run().unwrap();

    assert_ne!(one.trace, other.trace);
}

#[test]
fn one_change_reaches_25_nodes_within_15_ms() {
    let network = NetworkId(1);
    let mut world = simulation::settled(25, 25, network, NoObserver);
    world.run_for(Duration::from_secs(5));
    let (table, key) = (TableName::new("t").unwrap(), Key::new(b"k").unwrap());

    world
        .put(0, (network, table, key), Value::new(b"v").unwrap())
        .unwrap();
    let took = world.run_until(
        Duration::from_micros(100),
        Duration::from_secs(1),
        |world| {
            let seen = |at: &usize| {
                let node = world.machines[*at].node.as_ref().unwrap();
                node.netdb().get(network, "t", b"k").is_some()
            };
            (0..25).filter(seen).count() == 25
        },
    );

    assert!(
        took.is_some_and(|took| took <= Duration::from_millis(15)),
        "{took:?}"
    );
}

/// Creates a shorter run of a seed.
fn small(seed: u64) -> Chaos {
    let size = Size {
        steps: 40,
        ..Chaos::new(seed).size
    };
    Chaos::sized(seed, size)
}

fn explicit(seed: u64) -> Chaos {
    Chaos::new(seed).with_explicit_attachments()
}

/// Runs a schedule, and panics if it violates an invariant.
fn run_chaos(chaos: Chaos) -> Report {
    match chaos.run() {
        Ok(report) => report,
        Err(violation) => panic!("seed {}: {violation}", chaos.seed),
    }
}
