//! Partitioned nodes, and how other nodes treat their claims.

use std::time::Duration;

use super::{
    is_down,
    network::{Network, claim, id, identity},
    secs,
};
use crate::membership::{MemberStatus, Membership, MembershipEvent};

/// Partitions a group for a while, heals the partition, and waits until all nodes see each other.
fn part_and_heal(
    network: &mut Network,
    side: std::ops::RangeInclusive<u64>,
    for_how_long: Duration,
) {
    for number in side {
        network.groups.insert(id(number), 1);
    }
    network.run(for_how_long);
    network.reset_counters();
    network.groups.clear();
    let took = network.time_until(secs(60), Network::all_see_each_other);
    assert!(took.is_some_and(|took| took < secs(20)), "{took:?}");
}

fn renewed(network: &Network) -> Vec<u64> {
    let events = network.events.iter();
    let mut renewed: Vec<u64> = events
        .filter(|(_, _, event)| matches!(event, MembershipEvent::Rejoined(_)))
        .map(|(_, node, _)| node.0)
        .collect();
    renewed.dedup();
    renewed
}

#[test]
fn claims_of_partitioned_node_mark_no_member_down() {
    for seed in 0..8 {
        let mut network = Network::with_nodes(16, seed);

        part_and_heal(&mut network, 5..=5, secs(4 + seed * 3));

        let downs = network.count(is_down);
        assert_eq!(downs, 0, "seed {seed}: {:?}", network.events);
        assert_eq!(renewed(&network), [5], "seed {seed}");
    }
}

#[test]
fn healed_partition_marks_no_member_of_own_side_down() {
    for seed in 0..8 {
        let mut network = Network::with_nodes(16, seed);

        part_and_heal(&mut network, 1..=8, secs(4 + seed * 3));

        assert_eq!(
            network.count(is_down),
            0,
            "seed {seed}: {:?}",
            network.events
        );
    }
}

#[test]
fn crash_of_a_member_that_has_just_rejoined_is_detected_as_usual() {
    for seed in 0..8 {
        let mut network = Network::with_nodes(16, seed);
        part_and_heal(&mut network, 1..=8, secs(20));
        let crashed = renewed(&network)[0];

        network.crash(crashed);
        let took = network.time_until(secs(20), |network| network.all_see(crashed, false));

        assert!(
            took.is_some_and(|took| took < secs(4)),
            "seed {seed}: {took:?}"
        );
    }
}

#[test]
fn short_partition_of_one_node_marks_no_other_down() {
    for millis in (900..2_000).step_by(50) {
        let mut network = Network::with_nodes(16, millis);
        network.groups.insert(id(5), 1);
        network.run(Duration::from_millis(millis));
        network.groups.clear();
        network.reset_counters();

        let took = network.time_until(secs(60), Network::all_see_each_other);

        assert!(took.is_some_and(|took| took < secs(20)), "{took:?}");
        let harmed = |(_, by, event): &(_, _, MembershipEvent)| {
            *by != id(5) && matches!(event, MembershipEvent::Down(node) if *node != id(5))
        };
        let harmed: Vec<_> = network.events.iter().filter(|e| harmed(e)).collect();
        assert!(harmed.is_empty(), "after {millis} ms: {harmed:?}");
    }
}

#[test]
fn isolated_node_does_not_accept_an_earlier_start_of_a_member() {
    let mut network = Network::with_nodes(2, 30);
    network.crash(2);
    network.run(secs(10));
    assert!(network.nodes[&id(1)].is_unconfirmed(id(2)));
    let mut earlier = claim(2, MemberStatus::Alive);
    earlier.identity = identity(2, 0);

    network.on(1, |machine, now| machine.apply(now, vec![earlier]));

    let known = network.nodes[&id(1)].member(id(2)).unwrap();
    assert_eq!(known.identity, identity(2, 1));
}

#[test]
fn isolated_node_restores_members_after_partition() {
    let mut network = Network::with_nodes(5, 30);
    network.groups.insert(id(5), 1);
    let took = network.time_until(secs(20), |network| {
        network.nodes[&id(5)].alive().next().is_none()
    });
    assert!(took.is_some_and(|took| took < secs(5)), "{took:?}");
    let unconfirmed = |network: &Network, at| {
        let machine = &network.nodes[&id(at)];
        (1..=5)
            .filter(|node| machine.is_unconfirmed(id(*node)))
            .count()
    };
    assert_eq!((unconfirmed(&network, 5), unconfirmed(&network, 1)), (4, 0));
    network.reset_counters();

    network.groups.clear();
    network.run(secs(20));

    network.assert_all_alive();
    assert_eq!(unconfirmed(&network, 5), 0);
    let rejoins: Vec<u16> = (1..=5)
        .map(|number| network.nodes[&id(number)].as_member().identity.rejoin)
        .collect();
    assert_eq!(rejoins, [0, 0, 0, 0, 1]);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn healed_partition_of_any_size_reconnects_within_a_second() {
    for (nodes, apart) in [(2, 1), (3, 1), (5, 1), (5, 2), (16, 1), (16, 8)] {
        for seed in 0..8 {
            let mut network = Network::with_nodes(nodes, seed);
            for number in nodes - apart + 1..=nodes {
                network.groups.insert(id(number), 1);
            }
            network.run(secs(8 + seed * 7));
            network.groups.clear();

            let took = network.time_until(secs(20), Network::all_see_each_other);

            let soon = took.is_some_and(|took| took <= secs(1));
            assert!(soon, "{apart} of {nodes} apart, seed {seed}: {took:?}");
        }
    }
}

#[test]
fn long_failed_member_is_contacted_rarely() {
    let mut network = Network::with_nodes(3, 40);
    let sent = |network: &mut Network| {
        network.reset_counters();
        network.run(secs(100));
        network.bytes_sent.values().sum::<usize>()
    };
    network.crash(3);
    network.run(secs(10));

    let recent = sent(&mut network);
    network.run(network.config.announce_lost_for);
    let long_ago = sent(&mut network);

    assert!(recent > long_ago + 20_000, "{recent}, {long_ago}");
}

#[test]
fn simultaneous_crash_of_half_the_cluster_is_detected() {
    for seed in 0..4 {
        let mut network = Network::with_nodes(32, seed);
        for number in 17..=32 {
            network.crash(number);
        }

        let took = network.time_until(secs(60), Network::all_see_each_other);

        assert!(
            took.is_some_and(|took| took < secs(5)),
            "seed {seed}: {took:?}"
        );
    }
}

#[test]
fn member_refutes_down_claim_of_single_node() {
    let mut network = Network::with_nodes(16, 31);
    let slander = claim(9, MemberStatus::Down);

    for number in 1..=4 {
        network.on(number, |machine, now| {
            machine.apply_updates(now, Some(id(16)), vec![slander]);
        });
    }
    network.run(secs(10));

    network.assert_all_alive();
    assert!(network.events.is_empty(), "{:?}", network.events);
    assert_eq!(network.nodes[&id(1)].stats().unconfirmed_claims, 1);
}

#[test]
fn only_nearest_ring_members_notify_suspect() {
    let mut network = Network::with_nodes(40, 32);
    let suspicion = claim(9, MemberStatus::Suspect);

    for number in (1..=40).filter(|number| *number != 9) {
        network.on(number, |machine, now| {
            machine.apply_updates(now, Some(id(50)), vec![suspicion]);
        });
    }

    let is_notifying = |machine: &&Membership| machine.swim.is_notifying();
    assert_eq!(network.nodes.values().filter(is_notifying).count(), 8);
    network.run(secs(2));
    network.assert_all_alive();
    let still_notifying = network.nodes.values().filter(is_notifying).count();
    assert_eq!(still_notifying, 0);
}

#[test]
fn old_suspicion_does_not_confirm_later_down_claim() {
    let mut network = Network::with_nodes(3, 33);
    // Node 2 receives no suspicion and cannot refute.
    network.groups.insert(id(2), 1);
    network.on(1, |machine, now| {
        machine.apply_updates(now, Some(id(3)), vec![claim(2, MemberStatus::Suspect)]);
    });
    let time_limit = network.config.crash_detection_time();
    network.groups.clear();
    let (machine, now) = (network.nodes.get_mut(&id(1)).unwrap(), network.now);

    let later = now + time_limit + Duration::from_millis(1);
    machine.apply_updates(later, Some(id(3)), vec![claim(2, MemberStatus::Down)]);

    assert!(machine.is_alive(id(2)));
    machine.apply_updates(later, Some(id(3)), vec![claim(2, MemberStatus::Down)]);
    assert!(machine.is_alive(id(2)));
    assert_eq!(machine.stats().unconfirmed_claims, 2);
}

#[test]
fn datagram_from_suspect_triggers_notification() {
    let mut network = Network::with_nodes(40, 34);
    let suspicion = claim(9, MemberStatus::Suspect);
    let far = |machine: &&Membership| {
        let node = machine.as_member().identity.node;
        node != id(9) && !machine.swim.members().is_near(node, id(9))
    };
    let far = network.nodes.values().find(far).unwrap().as_member();
    let far = far.identity.node;
    // The suspicion that this node forwards is lost.
    network.groups.insert(far, 1);
    network.on(far.0, |machine, now| {
        machine.apply_updates(now, Some(id(50)), vec![suspicion]);
    });
    network.run(secs(1));
    network.groups.clear();
    let suspects = |network: &Network| network.nodes[&far].unresponsive().contains(&id(9));
    assert!(suspects(&network));

    network.on(far.0, |machine, now| machine.record_datagram(now, id(9)));
    network.run(Duration::from_millis(10));

    assert!(!suspects(&network));
}
