//! Elections: single decisions, and groups of voters in virtual time.

mod voter_group;

use std::{collections::BTreeSet, time::Duration};

use rand::{SeedableRng, rngs::StdRng};

use self::voter_group::{TIMEOUTS, VoterGroup};
use super::{Election, ElectionStep, RaftView, VoteState, grants_pre_vote, is_leader_alive};
use crate::model::{Instant, NodeId};

const SEEDS: u64 = 200;

#[test]
fn isolated_voter_does_not_depose_leader() {
    for (seed, voters) in (0..SEEDS).zip([3, 5, 7].into_iter().cycle()) {
        let (mut group, leader) = VoterGroup::with_leader(voters, seed);
        let term = group.term(leader);
        let others = group.others(leader);
        let isolated = others[group.draw(others.len())];

        group.isolated.insert(isolated);
        group.run(Duration::from_secs(60));
        let alone = (group.missed(isolated), group.term(isolated));
        group.isolated.clear();
        group.run(Duration::from_secs(5));

        assert_eq!(alone, (true, term), "seed {seed}");
        assert_eq!(group.candidates, [], "seed {seed}");
        assert_eq!(
            (group.leader(), group.term(leader)),
            (Some(leader), term),
            "seed {seed}"
        );
        assert!(!group.missed(isolated), "seed {seed}");
    }
}

/// Each failed voter in the ranking costs one turn. A voter that is refused because another lease ends a moment later
/// asks again within a turn.
#[test]
fn failed_leader_is_replaced_after_lease_and_a_few_turns() {
    let mut took = Vec::new();
    for (seed, voters) in (0..SEEDS * 5).zip([3, 5, 7].into_iter().cycle()) {
        let (mut group, leader) = VoterGroup::with_leader(voters, seed);
        let dead = group.draw((voters / 2) as usize) as u32;
        for id in group.others(leader).into_iter().take(dead as usize) {
            group.stop(id);
        }
        group.stop(leader);
        let begun = group.now;

        let next = group.wait_for_leader(Duration::from_secs(10));

        let span = group.now.saturating_duration_since(begun);
        let limit = TIMEOUTS.lease + TIMEOUTS.turn * (2 + dead) + Duration::from_millis(60);
        assert!(next.is_some() && span <= limit, "seed {seed}: {span:?}");
        assert_eq!(
            group.candidates.len(),
            1,
            "seed {seed}: two candidates: {:?}",
            group.candidates
        );
        if dead == 0 {
            took.push(span);
        }
    }
    took.sort();
    let (median, slowest) = (took[took.len() / 2], took[took.len() - 1]);
    assert!(slowest < Duration::from_millis(1_250), "{slowest:?}");
    assert!(median < Duration::from_millis(1_050), "{median:?}");
}

#[test]
fn known_leader_failure_speeds_up_election() {
    for seed in 0..SEEDS {
        let (mut group, leader) = VoterGroup::with_leader(3, seed);
        group.stop(leader);
        let begun = group.now;
        group.run(TIMEOUTS.lease / 2);

        group.report_failure(leader);
        let next = group.wait_for_leader(Duration::from_secs(10));

        let span = group.now.saturating_duration_since(begun);
        assert!(next.is_some(), "seed {seed}");
        assert!(
            span < TIMEOUTS.lease + TIMEOUTS.turn,
            "seed {seed}: {span:?}"
        );
        assert_eq!(group.candidates.len(), 1, "seed {seed}");
    }
}

/// Every tenth message is lost and retransmitted.
#[test]
fn late_heartbeats_do_not_depose_leader() {
    for seed in 0..20 {
        let (mut group, leader) = VoterGroup::with_leader(3, seed);
        group.loss = 0.1;

        group.run(Duration::from_secs(600));

        assert_eq!(group.candidates, [], "seed {seed}");
        assert_eq!(group.leader(), Some(leader));
    }
}

#[test]
fn leader_pause_longer_than_lease_causes_election() {
    let mut deposed = 0;
    for seed in 0..SEEDS {
        let (mut group, leader) = VoterGroup::with_leader(3, seed);
        group.stop(leader);
        group.run(TIMEOUTS.lease * 2 / 3);
        group.resume(leader);
        group.run(Duration::from_secs(5));
        let shortly = (group.candidates.len(), group.leader());
        let term = group.term(leader);
        group.stop(leader);
        group.run(TIMEOUTS.lease * 2);
        group.resume(leader);
        group.run(Duration::from_secs(5));

        assert_eq!(shortly, (0, Some(leader)), "seed {seed}");
        deposed += u64::from(group.leader() != Some(leader) && group.term(leader) > term);
    }
    assert_eq!(deposed, SEEDS);
}

#[test]
fn simultaneously_started_voters_elect_leader_at_once() {
    for (seed, voters) in (0..SEEDS).zip([1, 3, 5, 7].into_iter().cycle()) {
        let mut group = VoterGroup::cold(voters, seed);

        let leader = group.wait_for_leader(TIMEOUTS.turn * 2);

        assert!(leader.is_some(), "seed {seed}");
        assert_eq!(group.candidates.len(), 1, "seed {seed}");
    }
}

/// One follower receives no heartbeats from the leader, and would grant a pre-vote to the restarted voter.
#[test]
fn restarted_voter_does_not_depose_leader() {
    for seed in 0..SEEDS {
        let (mut group, leader) = VoterGroup::with_leader(3, seed);
        let others = group.others(leader);
        let next_round = others[group.draw(2)];
        let half_deaf = group
            .others(leader)
            .into_iter()
            .find(|id| *id != next_round);
        group.blocked.insert((leader, half_deaf.unwrap()));
        group.run(TIMEOUTS.lease * 3);

        for _ in 0..5 {
            group.stop(next_round);
            group.run(TIMEOUTS.turn);
            group.restart(next_round);
            group.run(TIMEOUTS.lease * 2);
        }

        assert_eq!(group.candidates, [], "seed {seed}");
        assert_eq!(group.leader(), Some(leader), "seed {seed}");
    }
}

/// All voters stop at once and restart one by one. In half of the runs the leader restarts too, and continues to lead
/// according to its disk.
#[test]
fn simultaneously_restarted_voters_get_leader_after_lease() {
    for (seed, voters) in (0..SEEDS).zip([3, 5, 7].into_iter().cycle()) {
        let (mut group, leader) = VoterGroup::with_leader(voters, seed);
        for id in group.others(NodeId(0)) {
            group.stop(id);
        }
        let returns = seed % 2 == 0;
        let others = group.others(leader);
        for id in others {
            group.run(Duration::from_millis(20));
            group.restart(id);
        }
        if returns {
            group.restart(leader);
        }
        let begun = group.now;

        let next = group.wait_for_leader(Duration::from_secs(10));

        let span = group.now.saturating_duration_since(begun);
        assert_eq!(next == Some(leader), returns, "seed {seed}: {next:?}");
        let limit = TIMEOUTS.lease + TIMEOUTS.turn * 2 + Duration::from_millis(60);
        assert!(span <= limit, "seed {seed}: {span:?}");
        assert_eq!(
            group.candidates.len(),
            usize::from(!returns),
            "seed {seed}: {:?}",
            group.candidates
        );
    }
}

/// Each message is handled 50 to 500 ms after it was sent, as on overloaded machines.
#[test]
fn overloaded_voters_elect_and_keep_leader() {
    let (median, slowest) = busy(Duration::from_millis(500));

    assert!(median < Duration::from_secs(3), "{median:?}");
    assert!(slowest < Duration::from_secs(10), "{slowest:?}");
}

/// An answer can take longer than the lease.
#[test]
fn very_slow_voters_still_elect_leader() {
    let (median, slowest) = busy(Duration::from_millis(800));

    assert!(median < Duration::from_secs(6), "{median:?}");
    assert!(slowest < Duration::from_secs(30), "{slowest:?}");
}

/// Stops leaders of voters that handle each message with up to this delay. Returns the median and the maximum time
/// until there was a new leader.
fn busy(latest: Duration) -> (Duration, Duration) {
    let mut took = Vec::new();
    for (seed, voters) in (0..SEEDS).zip([3, 5, 7].into_iter().cycle()) {
        let (mut group, leader) = VoterGroup::with_leader(voters, seed);
        group.delay = Duration::from_millis(50)..latest;
        group.run(TIMEOUTS.lease);
        group.stop(leader);
        let begun = group.now;

        let next = group.wait_for_leader(Duration::from_secs(120));

        took.push(group.now.saturating_duration_since(begun));
        // Another election may already be running.
        group.run(latest * 20);
        let settled = group.leader();
        group.run(Duration::from_secs(60));
        assert!(next.is_some() && settled.is_some(), "seed {seed}");
        assert_eq!(group.leader(), settled, "seed {seed}");
    }
    took.sort();
    (took[took.len() / 2], took[took.len() - 1])
}

#[test]
fn voter_with_incomplete_log_is_not_elected() {
    for seed in 0..SEEDS {
        let (mut group, leader) = VoterGroup::with_leader(3, seed);
        let others = group.others(leader);
        let whole = others[group.draw(2)];
        group.set_log(whole, 2);
        group.set_log(leader, 2);
        group.stop(leader);

        let next = group.wait_for_leader(Duration::from_secs(3));

        assert_eq!(next, Some(whole), "seed {seed}");
        assert_eq!(group.candidates.len(), 1, "seed {seed}");
    }
}

#[test]
fn joint_consensus_requires_both_majorities() {
    let halves = [set(&[1, 2, 3]), set(&[1, 4, 5])];
    let mut rng = StdRng::seed_from_u64(1);
    let mut election = Election::new(NodeId(1), TIMEOUTS);
    let mut view = view(&halves);
    let asked = until_asked(&mut election, &mut view, &mut rng);

    election.handle_answer(NodeId(2), true);
    election.handle_answer(NodeId(3), true);
    election.handle_answer(NodeId(9), true);
    let of_one = election.step(&view, &mut rng);
    election.handle_answer(NodeId(5), true);
    let of_both = election.step(&view, &mut rng);

    assert_eq!(asked, set(&[2, 3, 4, 5]));
    assert!(matches!(of_one, ElectionStep::Wait(_)), "{of_one:?}");
    assert_eq!(of_both, ElectionStep::StartElection);
    // openraft gets time to start the election.
    assert!(matches!(
        election.step(&view, &mut rng),
        ElectionStep::Wait(_)
    ));
}

#[test]
fn pre_vote_round_ends_when_majority_is_impossible() {
    let mut rng = StdRng::seed_from_u64(1);
    let mut election = Election::new(NodeId(1), TIMEOUTS);
    let mut view = view(&[set(&[1, 2, 3])]);
    until_asked(&mut election, &mut view, &mut rng);

    let begun = election.step(&view, &mut rng);
    election.handle_answer(NodeId(2), false);
    let denied = election.step(&view, &mut rng);
    election.handle_answer(NodeId(3), false);
    let cannot_win = election.step(&view, &mut rng);

    assert_eq!(begun, ElectionStep::Wait(TIMEOUTS.lease / 2));
    assert_eq!(denied, ElectionStep::Wait(TIMEOUTS.turn / 2));
    assert!(
        matches!(cannot_win, ElectionStep::Wait(pause) if pause <= TIMEOUTS.turn && pause >= TIMEOUTS.turn / 2)
    );
    assert_eq!(election.missed_leader(), Some((NodeId(3), 7)));
}

#[test]
fn voter_unable_to_lead_sends_no_pre_vote_requests() {
    let mut rng = StdRng::seed_from_u64(1);
    let mut election = Election::new(NodeId(1), TIMEOUTS);
    let mut view = RaftView {
        can_lead: false,
        ..view(&[set(&[1, 2, 3])])
    };
    view.silence = Some(TIMEOUTS.lease * 2);

    let step = election.step(&view, &mut rng);
    let missed = election.missed_leader();
    view.silence = Some(Duration::ZERO);
    election.step(&view, &mut rng);

    assert!(matches!(step, ElectionStep::Wait(_)), "{step:?}");
    assert_eq!(
        (missed, election.missed_leader()),
        (Some((NodeId(3), 7)), None),
        "a heartbeat arrived"
    );
}

#[test]
fn pre_vote_requires_current_log_and_missing_leader() {
    let lease = TIMEOUTS.lease;
    let vote = view(&[]).vote;
    let candidate = VoteState {
        elected: false,
        ..vote
    };

    assert!(grants_pre_vote(false, &3, &3) && grants_pre_vote(false, &3, &4));
    assert!(!grants_pre_vote(false, &3, &2) && !grants_pre_vote(true, &3, &4));
    assert!(is_leader_alive(vote, Some(lease), lease));
    assert!(!is_leader_alive(
        vote,
        Some(lease + Duration::from_nanos(1)),
        lease
    ));
    assert!(
        !is_leader_alive(vote, None, lease)
            && !is_leader_alive(candidate, Some(Duration::ZERO), lease)
    );
}

fn set(ids: &[u64]) -> BTreeSet<NodeId> {
    ids.iter().copied().map(NodeId).collect()
}

/// Node 3 leads in term 7, and its heartbeat has just arrived.
fn view(halves: &[BTreeSet<NodeId>]) -> RaftView {
    RaftView {
        now: Instant::from_start(Duration::from_secs(9)),
        may_be_candidate: true,
        can_lead: true,
        voters: halves.to_vec(),
        vote: VoteState {
            term: 7,
            node: NodeId(3),
            elected: true,
        },
        silence: Some(Duration::ZERO),
    }
}

/// Advances the time without heartbeats until pre-vote requests are sent. Returns their receivers.
fn until_asked(election: &mut Election, view: &mut RaftView, rng: &mut StdRng) -> BTreeSet<NodeId> {
    loop {
        match election.step(view, rng) {
            ElectionStep::Wait(pause) => {
                view.now += pause;
                view.silence = view.silence.map(|silence| silence + pause);
            }
            ElectionStep::RequestPreVotes { voters, term, .. } => {
                assert_eq!(term, view.vote.term + 1);
                return voters;
            }
            step @ (ElectionStep::Idle | ElectionStep::StartElection) => panic!("{step:?}"),
        }
    }
}
