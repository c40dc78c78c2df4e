//! Transitions that nodes store of each other and of themselves.

use std::time::Duration;

use super::{
    network::{Network, addr, claim, id, identity},
    secs,
};
use crate::{
    membership::{
        Identity, MemberStatus, Membership, MembershipConfig, TransitionCause, TransitionKind,
    },
    model::{Instant, NodeId},
};

/// Returns the transitions of one node that another node has stored.
fn transitions(network: &Network, at: u64, of: u64) -> Vec<(TransitionKind, TransitionCause)> {
    let trail = network.nodes[&id(at)]
        .history()
        .of(id(of))
        .unwrap_or_default();
    let transitions = trail.transitions.iter();
    transitions.map(|one| (one.kind, one.cause)).collect()
}

fn kinds(network: &Network, at: u64, of: u64) -> Vec<TransitionKind> {
    let transitions = transitions(network, at, of);
    transitions.into_iter().map(|(kind, _)| kind).collect()
}

#[test]
fn every_node_records_which_member_reported_a_crash() {
    let mut network = Network::with_nodes(5, 51);
    network.streams = true;
    network.crash(5);
    network.time_until(secs(10), |network| network.all_see(5, false));

    let mut probers = 0;
    let mut deciders = 0;
    for at in 1..=4 {
        let all = transitions(&network, at, 5);
        let [joined, suspected, down] = all[..] else {
            panic!("at {at}: {all:?}");
        };
        assert_eq!(joined.0, TransitionKind::Joined);
        assert_eq!(
            (suspected.0, down.0),
            (TransitionKind::Suspected, TransitionKind::Down)
        );
        let another = |by: NodeId| assert!(by != id(5) && by != id(at));
        if let TransitionCause::ProbeFailed { asked_on_stream } = suspected.1 {
            assert!(asked_on_stream);
            probers += 1;
        } else if let TransitionCause::Update(by) = suspected.1 {
            another(by);
        } else {
            panic!("at {at}: {suspected:?}");
        }
        if down.1 == TransitionCause::NotRefuted {
            deciders += 1;
        } else if let TransitionCause::Update(by) | TransitionCause::DownClaim(Some(by)) = down.1 {
            another(by);
        } else {
            panic!("at {at}: {down:?}");
        }
    }
    assert!(probers >= 1 && deciders >= 1, "{probers}, {deciders}");
}

#[test]
fn history_shows_disabled_stream_ping() {
    let config = MembershipConfig {
        stream_ping: false,
        ..MembershipConfig::lan()
    };
    let mut network = Network::new(config, 52);
    for number in 1..=2 {
        network.join(number, 1, 1);
    }
    network.run(secs(5));
    network.crash(2);
    network.run(secs(5));

    let all = transitions(&network, 1, 2);

    let no_ack = TransitionCause::ProbeFailed {
        asked_on_stream: false,
    };
    assert_eq!(
        all[1..],
        [
            (TransitionKind::Suspected, no_ack),
            (TransitionKind::Down, TransitionCause::NotRefuted)
        ]
    );
}

#[test]
fn suspect_records_its_own_refutation() {
    let mut network = Network::with_nodes(3, 53);
    let suspicion = claim(3, MemberStatus::Suspect);
    network.on(1, |machine, now| {
        machine.apply_updates(now, Some(id(2)), vec![suspicion]);
    });
    network.run(secs(2));

    assert_eq!(
        transitions(&network, 1, 3)[1..],
        [
            (TransitionKind::Suspected, TransitionCause::Update(id(2))),
            (TransitionKind::Refuted, TransitionCause::SelfReport)
        ]
    );
    let own = transitions(&network, 3, 3);
    assert_eq!(own[0], (TransitionKind::Joined, TransitionCause::Started));
    assert!(
        matches!(
            own[1..],
            [(
                TransitionKind::Refuted,
                TransitionCause::PeerReport(Some(_))
            )]
        ),
        "{own:?}"
    );
}

#[test]
fn down_claim_is_suspicion_first() {
    let mut network = Network::with_nodes(3, 54);
    network.crash(3);
    let accusation = claim(3, MemberStatus::Down);
    network.on(1, |machine, now| {
        machine.apply_updates(now, Some(id(2)), vec![accusation]);
    });
    network.time_until(secs(5), |network| !network.nodes[&id(1)].is_alive(id(3)));

    let accused = TransitionCause::DownClaim(Some(id(2)));
    assert_eq!(
        transitions(&network, 1, 3)[1..],
        [
            (TransitionKind::Suspected, accused),
            (TransitionKind::Down, accused)
        ]
    );
}

#[test]
fn leave_return_and_removal_are_recorded() {
    let mut network = Network::with_nodes(4, 55);
    network.streams = true;
    network.on(4, Membership::leave);
    network.run(secs(1));
    network.crash(4);
    let left = transitions(&network, 1, 4);
    assert!(
        matches!(
            left[1..],
            [(
                TransitionKind::Left,
                TransitionCause::SelfReport | TransitionCause::Update(_)
            )]
        ),
        "{left:?}"
    );

    let elsewhere = Identity {
        addr: addr(77),
        ..identity(4, 2)
    };
    let list = network.nodes[&id(1)].list();
    network.start(elsewhere);
    network.on(4, |machine, now| machine.apply(now, list));
    network.run(secs(1));
    let returned = network.nodes[&id(1)].history().last(id(4)).unwrap();
    assert_eq!(returned.kind, TransitionKind::Returned);
    assert_eq!(returned.moved_from, Some(addr(4)));
    assert_eq!(returned.identity, elsewhere);

    network.on(1, |machine, now| machine.remove(now, id(4)));
    assert_eq!(
        transitions(&network, 1, 4).last(),
        Some(&(TransitionKind::Left, TransitionCause::Removed))
    );
}

#[test]
fn rejoin_is_recorded_by_all_nodes() {
    let mut network = Network::with_nodes(5, 56);
    network.groups.insert(id(5), 1);
    network.run(secs(10));
    network.groups.clear();
    network
        .time_until(secs(60), Network::all_see_each_other)
        .unwrap();

    for at in 1..=4 {
        let all = kinds(&network, at, 5);
        assert_eq!(
            all[..3],
            [
                TransitionKind::Joined,
                TransitionKind::Suspected,
                TransitionKind::Down
            ]
        );
        assert_eq!(
            all.last(),
            Some(&TransitionKind::Returned),
            "at {at}: {all:?}"
        );
    }
    let own = transitions(&network, 5, 5);
    assert!(
        matches!(
            own.last(),
            Some((
                TransitionKind::Returned,
                TransitionCause::PeerReport(Some(_))
            ))
        ),
        "{own:?}"
    );
    let last = network.nodes[&id(5)].history().last(id(5)).unwrap();
    assert_eq!(last.identity.rejoin, 1);
}

#[test]
fn history_of_removed_members_is_deleted() {
    let config = MembershipConfig {
        remember_left_for: secs(300),
        ..MembershipConfig::lan()
    };
    let mut network = Network::new(config, 57);
    for number in 1..=40 {
        network.join(number, 1, 1);
    }
    network.run(secs(5));
    for number in 2..=40 {
        network.crash(number);
    }
    network.run(secs(60));
    for number in 2..=40 {
        network.on(1, |machine, now| machine.remove(now, id(number)));
    }
    let kept = |network: &Network| network.nodes[&id(1)].history().stored();
    assert!(kept(&network) >= 40 * 2);

    network.run(secs(600));

    // This node's own transition, and those that watchers may still need.
    assert_eq!(kept(&network), 1 + 39);
    let machine = &network.nodes[&id(1)];
    assert_eq!(machine.members().count(), 0);
    assert_eq!(machine.history().last(id(2)), None);
    let received = machine
        .history()
        .after(machine.history().revision() - 39, 100)
        .unwrap();
    assert!(
        received
            .iter()
            .all(|one| one.transition.kind == TransitionKind::Expired)
    );
}

#[test]
fn reported_round_trip_time_matches_probes() {
    let mut network = Network::with_nodes(8, 58);
    network.run(secs(60));

    for at in 1..=8 {
        for of in (1..=8).filter(|of| *of != at) {
            let health = network.nodes[&id(at)].health(id(of));
            // One way takes 0.2 to 1.0 ms.
            let rtt = health.rtt.unwrap();
            let expected = Duration::from_micros(400)..Duration::from_micros(2_000);
            assert!(expected.contains(&rtt), "{rtt:?}");
            assert_eq!(health.percent(), Some(100));
        }
    }
    assert_eq!(network.nodes[&id(1)].health(NodeId(99)).probes, 0);
}

#[test]
fn health_distinguishes_stream_answers_from_missed_probes() {
    let mut network = Network::with_nodes(4, 59);
    network.streams = true;
    network.loss = 1.0;
    network.run(secs(60));
    let health = network.nodes[&id(1)].health(id(2));
    assert_eq!((health.stream, health.percent()), (16, Some(0)));

    network.streams = false;
    network.run(secs(3));
    let missed: u8 = (2..=4)
        .map(|of| network.nodes[&id(1)].health(id(of)).missed)
        .sum();
    assert!(missed > 0);
}

#[test]
fn members_from_a_list_need_no_stored_transitions() {
    let now = Instant::from_start(secs(1));
    let mut machine = Membership::new(MembershipConfig::lan(), identity(1, 1), 1, now);
    let began = machine.history().revision();
    let list = (2..=1_001).map(|number| claim(number, MemberStatus::Alive));
    machine.apply(now, list.collect());
    assert_eq!(machine.history().stored(), 1);

    machine.remove(now + secs(5), id(7));

    let trail = machine.history().of(id(7)).unwrap().transitions;
    let all: Vec<_> = trail
        .iter()
        .map(|one| (one.at, one.kind, one.cause))
        .collect();
    let joined = (now, TransitionKind::Joined, TransitionCause::MemberList);
    let removed = (
        now + secs(5),
        TransitionKind::Left,
        TransitionCause::Removed,
    );
    assert_eq!(all, [joined, removed]);
    assert_eq!(machine.history().stored(), 3);
    let received = machine.history().after(began, usize::MAX).unwrap();
    let joins = received
        .iter()
        .filter(|one| one.transition.kind == TransitionKind::Joined);
    assert_eq!((joins.count(), received.len()), (1_000, 1_001));
    let last = received.last().unwrap();
    assert_eq!(
        (last.revision, last.transition.kind),
        (began + 1_001, TransitionKind::Left)
    );
}
