//! Address allocation in simulated clusters: no address is used twice, and deliberate defects are detected.

use simulation::addresses::{AddressCounts, Defect, fill, run, run_with_restores};

/// A defect must be detected within this number of seeds.
const SEEDS_TO_CATCH: u64 = 20;
/// Seeds that failed in the past: lease reports that arrived after the next recovery.
const FOUND: [u64; 2] = [2308, 3022];

#[test]
#[cfg_attr(debug_assertions, ignore = "slow; .ci/run runs it")]
fn no_address_is_used_twice_and_all_faults_occur() {
    let mut total = AddressCounts::default();
    for seed in (0..10).chain(FOUND) {
        match run(seed, None) {
            Ok(tally) => total += &tally,
            Err(violation) => panic!("seed {seed}: {violation}"),
        }
    }

    assert!(total.dynamic > 1_000, "{total:?}");
    assert!(total.named > 500, "{total:?}");
    assert!(total.isolated > 100, "{total:?}");
    assert!(total.refused_isolated > 100, "{total:?}");
    assert!(total.reused > 500, "{total:?}");
    assert!(total.cut_short > 50, "{total:?}");
    assert!(total.repeated > 500, "{total:?}");
    assert!(total.returned > 500, "{total:?}");
    assert!(total.transferred > 100, "{total:?}");
    assert!(total.stale > 5, "{total:?}");
    assert!(total.unanswered > 500, "{total:?}");
    assert!(total.lost > 0, "{total:?}");
    assert!(total.elections > 50, "{total:?}");
    assert!(total.recoveries > 5, "{total:?}");
    assert!(total.partitions > 50, "{total:?}");
    assert!(total.restarts > 50, "{total:?}");
    assert!(total.exclude_node > 5, "{total:?}");
    assert!(total.networks > 30, "{total:?}");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow; .ci/run runs it")]
fn restores_assign_no_address_twice_and_keep_networks_apart() {
    let mut total = AddressCounts::default();
    for seed in 0..8 {
        match run_with_restores(seed, None) {
            Ok(tally) => total += &tally,
            Err(violation) => panic!("seed {seed}: {violation}"),
        }
    }

    assert!(total.restores > 10, "{total:?}");
    assert!(total.readmitted > 5, "{total:?}");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow; .ci/run runs it")]
fn defects_of_a_restore_are_detected() {
    for defect in [Defect::RestoreWithoutRecovery, Defect::KeepUnleased] {
        let caught = (0..SEEDS_TO_CATCH).any(|seed| run_with_restores(seed, Some(defect)).is_err());
        assert!(caught, "{SEEDS_TO_CATCH} seeds did not detect {defect:?}");
    }
}

#[test]
fn same_seed_gives_same_result() {
    assert_eq!(run(3, None), run(3, None));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow; .ci/run runs it")]
fn return_without_lease_number_is_detected() {
    is_caught(Defect::ReturnUnnumbered);
}

#[test]
fn use_of_block_after_unanswered_return_is_detected() {
    is_caught(Defect::UseUnanswered);
}

#[test]
fn reuse_of_old_block_without_cool_down_is_detected() {
    is_caught(Defect::ForgetRest);
}

#[test]
fn lease_return_without_barrier_is_detected() {
    is_caught(Defect::SkipBarrier);
}

#[test]
fn lease_missing_from_recovery_report_is_detected() {
    is_caught(Defect::ClaimLess);
}

fn is_caught(defect: Defect) {
    let caught = (0..SEEDS_TO_CATCH).any(|seed| run(seed, Some(defect)).is_err());
    assert!(caught, "{SEEDS_TO_CATCH} seeds did not detect {defect:?}");
}

#[test]
fn every_address_of_a_small_network_can_be_used_on_any_number_of_nodes() {
    for nodes in [17, 100] {
        let used = fill(nodes, nodes, 253).unwrap_or_else(|violation| panic!("{violation}"));

        assert_eq!(used, 253, "{nodes} nodes");
    }
}
