//! The checkers detect deliberate defects.

use simulation::{Chaos, Violation};
use weft_core::model::Mutation;

/// A defect must be detected within this number of seeds.
const SEEDS_TO_CATCH: u64 = 60;

#[test]
fn expiry_of_refuted_suspicion_is_detected() {
    is_caught(Mutation::RunRefutedTimer);
}

#[test]
fn trust_in_reports_of_partitioned_nodes_is_detected() {
    is_caught(Mutation::AcceptIndirectClaims);
}

#[test]
fn endless_suspicion_is_detected() {
    is_caught(Mutation::NeverExpireSuspicion);
}

#[test]
fn truncated_response_that_skips_entries_is_detected() {
    is_caught(Mutation::CompleteTruncatedLog);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow; .ci/run runs it")]
fn missing_snapshot_below_floor_is_detected() {
    is_caught(Mutation::SkipSnapshot);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow; .ci/run runs it")]
fn ignored_order_of_owners_is_detected() {
    is_caught(Mutation::IgnoreOrder);
}

#[test]
fn duplicate_entry_in_ihave_is_detected() {
    is_caught(Mutation::DuplicateDigestItem);
}

/// Runs seeds with a defect until a checker detects it. The same seed without the defect must pass.
fn is_caught(mutation: Mutation) {
    let caught = |seed: u64| -> Option<(u64, Violation)> {
        let violation = Chaos::new(seed).mutated(mutation).run().err()?;
        Some((seed, violation))
    };

    let (seed, _) = (0..SEEDS_TO_CATCH)
        .find_map(caught)
        .unwrap_or_else(|| panic!("{SEEDS_TO_CATCH} seeds did not detect {mutation:?}"));

    let valid = Chaos::new(seed).run();
    assert!(
        valid.is_ok(),
        "seed {seed} fails without the defect: {valid:?}"
    );
}
