//! Majorities of voters.

use std::collections::BTreeSet;

/// Returns whether a majority of one set of voters meets a condition.
pub fn is_majority<T>(voters: &BTreeSet<T>, meets_condition: impl Fn(&T) -> bool) -> bool {
    voters.iter().filter(|voter| meets_condition(voter)).count() > voters.len() / 2
}

/// Returns whether a majority of each set meets a condition. During a membership change there are two sets (joint
/// consensus).
pub fn is_joint_majority<'a, T: 'a>(
    halves: impl IntoIterator<Item = &'a BTreeSet<T>>,
    meets_condition: impl Fn(&T) -> bool,
) -> bool {
    halves
        .into_iter()
        .all(|voters| is_majority(voters, &meets_condition))
}
