//! Tests of the choice of voters.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::decide::{
    DecisionInput, Members, MembershipChange, VoterReason, VotersWait, decide, reason,
};
use crate::core::model::NodeId;

fn step(view: &DecisionInput) -> Option<MembershipChange> {
    decide(view).step
}

fn set(ids: &[u64]) -> BTreeSet<u64> {
    ids.iter().copied().collect()
}

/// Node 1 is the leader; all voters and learners have the complete log.
fn view(voters: &[u64], learners: &[u64], alive: &[u64], all: &[u64]) -> DecisionInput {
    DecisionInput {
        us: 1,
        voters: set(voters),
        learners: set(learners),
        caught_up: set(voters).union(&set(learners)).copied().collect(),
        stable: set(alive),
        members: Members {
            alive: set(alive),
            all: set(all),
            ..Members::default()
        },
        target: 3,
        ..DecisionInput::default()
    }
}

#[test]
fn ephemeral_members_vote_only_if_no_other_member_can() {
    let [a, b, c] = [1, 2, 3].map(|number| 0xffff_ee00_0000_0000_u64 + number);
    let desired = |voters: &[u64], alive: &[u64], all: &[u64]| {
        let mut view = DecisionInput {
            us: voters[0],
            ..view(voters, &[], alive, all)
        };
        view.exclude_ephemeral_members();
        decide(&view).voters
    };

    assert_eq!(desired(&[1], &[1, a, b], &[1, a, b]), set(&[1]));
    assert_eq!(desired(&[a], &[a, b, c], &[a, b, c]), set(&[a, b, c]));
    assert_eq!(desired(&[a], &[a, b, c], &[1, a, b, c]), set(&[a, b, c]));
    assert_eq!(desired(&[a, b, c], &[1, a, b, c], &[1, a, b, c]), set(&[1]));
    assert_eq!(desired(&[1], &[1, a, b, c], &[a, b, c]), set(&[a, b, c]));
}

#[test]
fn learner_without_progress_is_skipped_until_it_has_the_log() {
    let mut lagging = super::stalled::LaggingLearners::default();
    let start = tokio::time::Instant::now();
    let mut after = |seconds, view: &mut DecisionInput| {
        let now = start + std::time::Duration::from_secs(seconds);
        view.stalled = lagging.update(view, |_| None, now);
        decide(view)
    };
    let mut four = view(&[1], &[2, 3], &[1, 2, 3, 4], &[1, 2, 3, 4]);
    four.caught_up.remove(&2);
    let mut three = view(&[1], &[2, 3], &[1, 2, 3], &[1, 2, 3]);

    assert_eq!(after(0, &mut four).wait, VotersWait::Log(NodeId(2)));
    assert_eq!(after(10, &mut four).voters, set(&[1, 3, 4]));
    three.caught_up.remove(&2);
    let waiting = after(11, &mut three);
    assert_eq!(
        (waiting.step, waiting.wait),
        (None, VotersWait::Log(NodeId(2)))
    );
    three.caught_up.insert(2);
    assert_eq!(after(12, &mut three).voters, set(&[1, 2, 3]));
}

#[test]
fn node_that_all_reach_replaces_a_voter_behind_nat() {
    let all = [1, 2, 3, 4, 5];
    let mut at_home = view(&[1, 2, 3], &[], &all, &all);
    at_home.members.behind_nat = set(&[1, 2, 3, 4]);
    let mut balanced = view(&[1, 2, 5], &[], &all, &all);
    balanced.members.behind_nat = set(&[1, 3, 4]);
    balanced.members.zones = BTreeMap::from([(4, "other".to_owned())]);

    assert_eq!(decide(&at_home).voters, set(&[1, 2, 5]));
    assert_eq!(decide(&balanced).voters, set(&[1, 2, 5]));
}

#[test]
fn second_node_becomes_learner() {
    let lone = view(&[1], &[], &[1, 2], &[1, 2]);
    let stable = view(&[1], &[2], &[1, 2], &[1, 2]);

    assert_eq!(step(&lone), Some(MembershipChange::AddLearner(2)));
    assert_eq!(step(&stable), None);
}

#[test]
fn three_nodes_become_voters_when_learners_have_the_log() {
    let first = view(&[1], &[2], &[1, 2, 3], &[1, 2, 3]);
    let mut second = view(&[1], &[2, 3], &[1, 2, 3], &[1, 2, 3]);
    second.caught_up = set(&[2]);
    let third = view(&[1], &[2, 3], &[1, 2, 3], &[1, 2, 3]);

    assert_eq!(step(&first), Some(MembershipChange::AddLearner(3)));
    assert_eq!(step(&second), None);
    assert_eq!(
        step(&third),
        Some(MembershipChange::SetVoters(set(&[1, 2, 3])))
    );
}

#[test]
fn voter_that_is_briefly_down_keeps_its_vote() {
    let view = view(&[1, 2, 3], &[], &[1, 2, 4], &[1, 2, 3, 4]);

    assert_eq!(step(&view), None);
}

#[test]
fn voter_that_is_down_for_too_long_is_replaced() {
    let mut view = view(&[1, 2, 3], &[], &[1, 2, 4], &[1, 2, 3, 4]);
    view.gone = set(&[3]);

    assert_eq!(step(&view), Some(MembershipChange::AddLearner(4)));
    view.learners = set(&[4]);
    assert_eq!(step(&view), None);
    view.caught_up = set(&[4]);
    assert_eq!(
        step(&view),
        Some(MembershipChange::SetVoters(set(&[1, 2, 4])))
    );
}

#[test]
fn voter_that_is_down_keeps_its_vote_without_a_replacement() {
    let mut view = view(&[1, 2, 3], &[], &[1, 2], &[1, 2, 3]);
    view.gone = set(&[3]);

    assert_eq!(step(&view), None);
}

#[test]
fn removed_voter_loses_its_vote_and_the_number_stays_odd() {
    let with_replacement = view(&[1, 2, 3], &[4], &[1, 2, 4], &[1, 2, 4]);
    let without = view(&[1, 2, 3], &[], &[1, 2], &[1, 2]);

    assert_eq!(
        step(&with_replacement),
        Some(MembershipChange::SetVoters(set(&[1, 2, 4])))
    );
    assert_eq!(step(&without), Some(MembershipChange::SetVoters(set(&[1]))));
}

#[test]
fn removed_leader_transfers_leadership_or_hands_over_the_only_vote() {
    let with_heirs = view(&[1, 2, 3], &[4], &[1, 2, 3, 4], &[2, 3, 4]);
    let alone = view(&[1], &[2], &[1, 2], &[2]);

    assert_eq!(
        step(&with_heirs),
        Some(MembershipChange::TransferLeadership)
    );
    assert_eq!(step(&alone), Some(MembershipChange::SetVoters(set(&[2]))));
}

#[test]
fn leader_without_a_vote_changes_nothing() {
    let to_add = view(&[2, 3], &[], &[1, 2, 3, 4], &[1, 2, 3, 4]);
    let to_make_way = view(&[2, 3, 4], &[], &[1, 2, 3, 4], &[2, 3, 4]);

    assert_eq!((step(&to_add), step(&to_make_way)), (None, None));
}

#[test]
fn no_change_without_a_majority_of_old_and_new_voters() {
    let view = view(&[1, 2, 3], &[], &[1], &[1]);

    assert_eq!(step(&view), None);
}

#[test]
fn joint_configuration_is_completed() {
    let mut view = view(&[1, 2, 3], &[], &[1, 2, 3], &[1, 2, 3]);
    view.joint = true;

    assert_eq!(
        step(&view),
        Some(MembershipChange::SetVoters(set(&[1, 2, 3])))
    );
}

#[test]
fn unneeded_learner_is_removed() {
    let view = view(&[1, 2, 3], &[9], &[1, 2, 3], &[1, 2, 3]);

    assert_eq!(step(&view), Some(MembershipChange::Forget(set(&[9]))));
}

#[test]
fn node_becomes_voter_only_after_the_minimum_uptime() {
    let mut view = view(&[1], &[2, 3], &[1, 2, 3], &[1, 2, 3]);
    view.stable = set(&[1, 2]);

    let early = decide(&view);
    view.stable = set(&[1, 2, 3]);
    let later = decide(&view);

    assert_eq!(
        (early.step, early.wait),
        (None, VotersWait::Settled(NodeId(3)))
    );
    assert_eq!(
        later.step,
        Some(MembershipChange::SetVoters(set(&[1, 2, 3])))
    );
}

#[test]
fn node_with_the_minimum_uptime_is_preferred() {
    let mut view = view(&[1, 2, 3], &[], &[1, 2, 4, 5], &[1, 2, 3, 4, 5]);
    view.gone = set(&[3]);
    view.stable = set(&[1, 2, 5]);

    assert_eq!(step(&view), Some(MembershipChange::AddLearner(5)));
}

#[test]
fn replacement_comes_from_the_zone_with_fewest_voters() {
    let mut view = zoned(
        view(&[1, 2, 3], &[], &[1, 2, 4, 5], &[1, 2, 3, 4, 5]),
        "abcac",
    );
    view.gone = set(&[3]);

    assert_eq!(step(&view), Some(MembershipChange::AddLearner(5)));
}

#[test]
fn voters_are_spread_over_all_zones() {
    let view = zoned(view(&[1], &[], &[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5]), "aaabc");

    assert_eq!(decide(&view).voters, set(&[1, 4, 5]));
}

#[test]
fn vote_moves_to_another_zone_only_if_that_improves_the_spread() {
    let crowded = zoned(view(&[1, 2, 3], &[4], &[1, 2, 3, 4], &[1, 2, 3, 4]), "aaab");
    let spread = zoned(view(&[1, 2, 4], &[3], &[1, 2, 3, 4], &[1, 2, 3, 4]), "aaab");

    assert_eq!(
        step(&crowded),
        Some(MembershipChange::SetVoters(set(&[1, 2, 4])))
    );
    assert_eq!(step(&spread), Some(MembershipChange::Forget(set(&[3]))));
}

#[test]
fn no_vote_moves_between_zones_while_a_voter_is_down() {
    let view = zoned(view(&[1, 2, 3], &[4], &[1, 2, 4], &[1, 2, 3, 4]), "aaab");

    assert_eq!(decide(&view).voters, set(&[1, 2, 3]));
}

#[test]
fn report_names_what_the_next_change_waits_for() {
    let two = decide(&view(&[1], &[2], &[1, 2], &[1, 2]));
    let down = view(&[1, 2, 3], &[], &[1, 2], &[1, 2, 3]);
    let mut gone = down.clone();
    gone.gone = set(&[3]);
    let alone = decide(&view(&[1, 2, 3], &[], &[1], &[1]));

    assert_eq!(two.wait, VotersWait::Nodes);
    assert_eq!(decide(&down).wait, VotersWait::Return(NodeId(3)));
    assert_eq!(decide(&gone).wait, VotersWait::Replacement(NodeId(3)));
    assert_eq!(alone.wait, VotersWait::Majority);
}

#[test]
fn report_gives_the_reason_for_each_role() {
    let mut view = view(&[1, 2, 3], &[4], &[1, 2, 4, 5], &[1, 2, 3, 4, 5, 6]);
    view.gone = set(&[3]);
    view.caught_up = set(&[1, 2]);
    let decision = decide(&view);
    let reasons: Vec<VoterReason> = (1..=6).map(|node| reason(&view, &decision, node)).collect();

    assert_eq!(
        reasons,
        [
            VoterReason::Leads,
            VoterReason::Votes,
            VoterReason::Gone,
            VoterReason::CatchingUp,
            VoterReason::Spare,
            VoterReason::Absent,
        ]
    );
}

proptest! {
    /// Each change is safe whatever happens to the nodes, and without further events the set of voters becomes stable.
    #[test]
    fn every_change_is_safe_and_the_voters_become_stable(
        target in prop::sample::select(vec![1_usize, 3, 5, 7]),
        zones in prop::collection::vec(0_u8..3, 9),
        events in prop::collection::vec((1_u64..=9, 0_u8..6), 0..60),
    ) {
        let all: Vec<u64> = (1..=9).collect();
        let mut world = view(&[1], &[], &[1], &all);
        world.target = target;
        world.members.zones = all.iter().map(|id| {
            let zone = zones[usize::try_from(*id).unwrap() - 1];
            (*id, zone.to_string())
        }).collect();
        for (node, event) in events {
            disturb(&mut world, node, event);
            take(&mut world)?;
        }
        for node in &all {
            disturb(&mut world, *node, 0);
            disturb(&mut world, *node, 5);
        }
        for _ in 0..64 {
            world.caught_up = set(&all);
            take(&mut world)?;
        }
        let rest = decide(&world);
        prop_assert_eq!(rest.step, None);
        prop_assert_eq!(rest.wait, VotersWait::Nothing);
        prop_assert_eq!(world.voters.len(), target);
        prop_assert!(world.learners.is_empty());
    }
}

/// Applies an event to a node between two decisions. The leader stays up.
fn disturb(world: &mut DecisionInput, node: u64, event: u8) {
    if node == world.us {
        return;
    }
    let down = !world.members.alive.contains(&node);
    match event {
        0 => {
            world.members.alive.insert(node);
            world.members.all.insert(node);
            world.gone.remove(&node);
        }
        1 => {
            world.members.alive.remove(&node);
            world.stable.remove(&node);
        }
        2 if down => {
            world.gone.insert(node);
        }
        3 if down => {
            world.members.all.remove(&node);
        }
        4 => {
            world.caught_up.insert(node);
        }
        5 if !down => {
            world.stable.insert(node);
        }
        _ => {}
    }
}

/// Executes the next change, and checks that it is safe.
fn take(world: &mut DecisionInput) -> Result<(), TestCaseError> {
    match decide(world).step {
        None => {}
        Some(MembershipChange::TransferLeadership) => {
            prop_assert!(false, "the leader was not removed");
        }
        Some(MembershipChange::AddLearner(id)) => {
            prop_assert!(!world.voters.contains(&id) && world.learners.insert(id));
            world.caught_up.remove(&id);
        }
        Some(MembershipChange::Forget(ids)) => {
            prop_assert!(ids.is_disjoint(&world.voters));
            world.learners.retain(|id| !ids.contains(id));
        }
        Some(MembershipChange::SetVoters(voters)) => {
            let is_up = |id: &&u64| world.members.alive.contains(id);
            for old_or_new in [&world.voters, &voters] {
                let up = old_or_new.iter().filter(is_up).count();
                prop_assert!(up * 2 > old_or_new.len(), "{:?} of {:?}", up, old_or_new);
            }
            for new in voters.difference(&world.voters) {
                let ready = world.caught_up.contains(new) && world.stable.contains(new);
                prop_assert!(ready && !world.gone.contains(new), "{}", new);
            }
            prop_assert!(voters.contains(&world.us) && voters.len() <= world.target);
            prop_assert!(voters.len() % 2 == 1 || voters.len() >= world.voters.len());
            world.learners.retain(|id| !voters.contains(id));
            world.voters = voters;
        }
    }
    Ok(())
}

/// Assigns the first zone to node 1, the second to node 2, and so on.
fn zoned(mut view: DecisionInput, zones: &str) -> DecisionInput {
    let zones = zones.chars().map(String::from);
    view.members.zones = (1..).zip(zones).collect();
    view
}
