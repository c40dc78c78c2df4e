//! Several membership state machines on a simulated network.

mod address_reuse;
mod direct_confirmation;
mod gossip;
mod history;
mod local_pause;
mod neighbours;
mod network;
mod partition;
mod probe;
mod random_input;
mod record_size;
mod stream_ping;

use std::time::Duration;

use network::{Network, addr, claim, id, identity};

use super::{Identity, MemberStatus, MemberUpdate, Membership, MembershipConfig, MembershipEvent};
use crate::model::{Instant, NodeId};

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn is_down(event: &MembershipEvent) -> bool {
    matches!(event, MembershipEvent::Down(_))
}

#[test]
fn joining_node_is_visible_to_all_within_20_ms() {
    let mut network = Network::with_nodes(16, 1);

    network.join(17, 1, 4);
    let took = network.time_until(secs(1), Network::all_see_each_other);

    assert!(took.unwrap() < Duration::from_millis(20), "{took:?}");
    let ups = network.count(|event| *event == MembershipEvent::Up(id(17)));
    assert_eq!(ups, 16);
}

#[test]
fn simultaneously_joining_nodes_find_each_other() {
    let mut network = Network::new(MembershipConfig::lan(), 21);
    network.loss = 0.1;
    for number in 1..=64 {
        network.join(number, 1, 1);
    }

    let took = network.time_until(secs(30), Network::all_see_each_other);

    assert!(took.unwrap() < secs(5), "{took:?}");
}

#[test]
fn removed_member_does_not_return() {
    let mut network = Network::with_nodes(8, 23);
    for number in 1..=4 {
        network.on(number, |machine, now| machine.remove(now, id(8)));
    }
    let left = network.count(|event| *event == MembershipEvent::Left(id(8)));
    assert_eq!(left, 4);
    network.reset_counters();

    for (rejoin, incarnation) in [(0, 0), (0, 9), (3, 0)] {
        let alive = MemberUpdate {
            identity: Identity {
                rejoin,
                ..identity(8, 1 + u32::from(rejoin))
            },
            incarnation,
            state: MemberStatus::Alive,
        };
        for number in 1..=4 {
            network.on(number, |machine, now| {
                machine.apply_updates(now, Some(id(5)), vec![alive]);
            });
        }
    }

    for number in 1..=4 {
        assert!(!network.nodes[&id(number)].is_alive(id(8)));
        assert_eq!(network.events_at(number), []);
    }
}

#[test]
fn node_that_missed_a_leave_repairs_its_member_list() {
    let mut network = Network::with_nodes(16, 22);

    network.groups.insert(id(5), 1);
    network.on(9, Membership::leave);
    network.crash(9);
    network.run(Duration::from_millis(300));
    network.groups.clear();
    let took = network.time_until(secs(10), |network| !network.nodes[&id(5)].is_alive(id(9)));

    assert!(took.unwrap() < secs(3), "{took:?}");
    assert_eq!(network.events_at(5), [MembershipEvent::Left(id(9))]);
}

#[test]
fn simultaneously_restarted_nodes_reconnect() {
    let mut network = Network::with_nodes(8, 2);
    let remembered: Vec<_> = (1..=8)
        .map(|number| network.nodes[&id(number)].list())
        .collect();

    for number in 1..=8 {
        network.start(identity(number, 2));
    }
    for (number, list) in (1..=8).zip(remembered) {
        network.on(number, |machine, now| machine.apply(now, list));
    }
    let took = network.time_until(secs(10), |network| {
        network.all_see_each_other()
            && network
                .nodes
                .values()
                .all(|machine| machine.members().all(|member| member.identity.boot.0 == 2))
    });

    assert!(took.unwrap() < secs(3), "{took:?}");
}

#[test]
fn announcement_is_retried_until_answered() {
    let mut network = Network::new(MembershipConfig::lan(), 3);
    network.start(identity(1, 1));
    let list = vec![claim(2, MemberStatus::Alive)];
    network.on(1, |machine, now| machine.apply(now, list));
    network.run(secs(120));
    assert!(!network.nodes[&id(1)].is_alive(id(2)));

    network.start(identity(2, 2));
    let took = network.time_until(secs(60), Network::all_see_each_other);

    assert!(took.unwrap() < secs(12), "{took:?}");
}

#[test]
fn crash_in_cluster_of_three_is_detected_within_2500_ms() {
    for seed in 0..60 {
        let mut network = Network::with_nodes(3, seed);
        network.run(Duration::from_millis(seed * 37));

        network.crash(3);
        let took = network
            .time_until(secs(10), |network| network.all_see(3, false))
            .unwrap();

        assert!(
            took <= Duration::from_millis(2_500),
            "seed {seed}: {took:?}"
        );
    }
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn all_nodes_detect_crash_milliseconds_after_the_first() {
    let (mut all, mut at_once) = (Vec::new(), 0);
    for seed in 0..9 {
        let mut network = Network::with_nodes(64, seed);

        network.crash(64);
        let first = network
            .time_until(secs(10), |network| network.count(is_down) > 0)
            .unwrap();
        let rest = network
            .time_until(secs(10), |network| network.all_see(64, false))
            .unwrap();

        // In about one crash of twenty, a node has not received the suspicion yet. It then waits a third of
        // `suspect_for` first.
        assert!(
            rest <= network.config.suspect_for / 3 + Duration::from_millis(20),
            "{rest:?}"
        );
        at_once += usize::from(rest <= Duration::from_millis(20));
        all.push(first + rest);
    }
    all.sort();
    assert!(all[4] <= Duration::from_millis(2_500), "{all:?}");
    assert!(at_once >= 7, "{at_once} of {}", all.len());
}

#[test]
fn idle_node_sends_at_most_400_bytes_per_second() {
    let mut network = Network::with_nodes(3, 5);
    network.run(secs(10));
    network.reset_counters();

    network.run(secs(300));

    for (node, bytes) in &network.bytes_sent {
        let rate = bytes / 300;
        assert!(rate <= 400, "{node} sent {rate} B/s");
    }
    assert!(network.events.is_empty());
}

#[test]
fn single_node_sends_no_datagrams() {
    let mut network = Network::new(MembershipConfig::lan(), 5);
    network.start(identity(1, 1));

    network.run(secs(100));

    assert!(network.bytes_sent.is_empty());
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn packet_loss_does_not_mark_healthy_nodes_down() {
    for loss in [0.0, 0.1, 0.3, 0.5] {
        let mut network = Network::with_nodes(16, 7);
        network.loss = loss;

        network.run(secs(300));

        assert_eq!(network.count(is_down), 0, "at loss {loss}");
        let suspected: u64 = network
            .nodes
            .values()
            .map(|machine| machine.stats().suspected)
            .sum();
        match loss {
            0.5 => assert!(suspected > 0),
            _ => assert_eq!(suspected, 0),
        }
    }
}

#[test]
fn refuted_suspicion_does_not_cause_rejoin() {
    let mut network = Network::with_nodes(16, 8);
    network.loss = 0.5;

    network.run(secs(200));

    assert_eq!(
        network.count(|event| matches!(event, MembershipEvent::Rejoined(_))),
        0
    );
    let refuted: u64 = network
        .nodes
        .values()
        .map(|machine| machine.stats().refuted)
        .sum();
    assert!(refuted > 0);
}

#[test]
fn leave_reaches_all_nodes_and_is_not_undone() {
    let mut network = Network::with_nodes(16, 9);
    network.loss = 0.3;
    network.streams = true;

    network.on(5, Membership::leave);
    let took = network.time_until(secs(1), |network| {
        network.count(|event| *event == MembershipEvent::Left(id(5))) == 15
    });
    network.run(secs(60));

    assert!(took.unwrap() < Duration::from_millis(100), "{took:?}");
    assert_eq!(
        network.count(|event| *event == MembershipEvent::Up(id(5))),
        0
    );
    assert!(network.all_see(5, false));
}

#[test]
fn only_a_new_boot_revives_a_departed_member() {
    let mut network = Network::with_nodes(4, 10);
    let stale = network.nodes[&id(1)].list();
    network.on(4, Membership::leave);
    network.run(secs(1));
    network.crash(4);
    network.reset_counters();

    for number in 1..=3 {
        let stale = stale.clone();
        network.on(number, |machine, now| machine.apply(now, stale));
    }
    network.run(secs(30));
    assert!(network.events.is_empty(), "{:?}", network.events);
    network.join(4, 2, 1);
    network.run(secs(1));

    network.assert_all_alive();
    assert_eq!(
        network.events_at(2),
        [
            MembershipEvent::Moved(id(4), addr(4)),
            MembershipEvent::Up(id(4))
        ]
    );
}

#[test]
fn restart_before_crash_detection_emits_moved() {
    let mut network = Network::with_nodes(3, 11);

    network.crash(3);
    network.join(3, 2, 1);
    network.run(secs(5));

    network.assert_all_alive();
    assert_eq!(
        network.events_at(2),
        [MembershipEvent::Moved(id(3), addr(3))]
    );
}

#[test]
fn restart_at_new_address_emits_moved_and_up() {
    let mut network = Network::with_nodes(3, 12);
    network.streams = true;
    network.crash(3);
    network.run(secs(5));
    network.reset_counters();

    let elsewhere = Identity {
        addr: addr(77),
        ..identity(3, 2)
    };
    let list = network.nodes[&id(1)].list();
    network.start(elsewhere);
    network.on(3, |machine, now| machine.apply(now, list));
    network.run(secs(1));

    network.assert_all_alive();
    assert_eq!(
        network.events_at(2),
        [
            MembershipEvent::Moved(id(3), addr(77)),
            MembershipEvent::Up(id(3))
        ]
    );
    assert_eq!(network.nodes[&id(2)].address(id(3)), Some(addr(77)));
}

#[test]
fn running_node_declared_down_rejoins() {
    let mut network = Network::with_nodes(5, 13);
    network.groups.insert(id(5), 1);
    network.run(secs(10));
    assert!(network.all_see(5, false));
    network.reset_counters();

    network.groups.clear();
    let took = network.time_until(secs(60), Network::all_see_each_other);

    assert!(took.unwrap() < secs(10), "{took:?}");
    let renewed = Identity {
        rejoin: 1,
        ..identity(5, 1)
    };
    assert!(
        network
            .events_at(5)
            .contains(&MembershipEvent::Rejoined(renewed))
    );
}

#[test]
fn partition_of_any_length_heals() {
    // Longer than all time limits.
    let config = MembershipConfig {
        announce_lost_for: secs(60),
        remember_left_for: secs(60),
        ..MembershipConfig::lan()
    };
    let mut network = Network::of(config, 16, 14);
    for number in 1..=8 {
        network.groups.insert(id(number), 1);
    }
    network.run(secs(600));
    assert_eq!(network.nodes[&id(1)].alive().count(), 7);

    network.groups.clear();
    let took = network.time_until(secs(60), Network::all_see_each_other);

    assert!(took.unwrap() < secs(10), "{took:?}");
}

#[test]
fn removed_failed_member_is_deleted() {
    let config = MembershipConfig {
        remember_left_for: secs(60),
        ..MembershipConfig::lan()
    };
    let mut network = Network::of(config, 4, 24);
    network.crash(4);
    network.run(secs(200));
    let stale = network.nodes[&id(3)].list();
    assert_eq!(network.nodes[&id(1)].members().count(), 3);

    for number in 1..=3 {
        network.on(number, |machine, now| machine.remove(now, id(4)));
    }
    network.run(secs(200));
    network.on(1, |machine, now| machine.apply(now, stale));

    assert_eq!(network.nodes[&id(2)].members().count(), 2);
    let returned = network.nodes[&id(1)].member(id(4)).unwrap();
    assert_eq!(returned.state, MemberStatus::Left);
}

#[test]
fn resumed_node_does_not_suspect_others() {
    let mut network = Network::with_nodes(8, 15);

    network.pause(3);
    network.run(secs(6));
    assert!(network.all_see(3, false));
    network.reset_counters();
    network.resume(3);
    network.run(secs(10));

    network.assert_all_alive();
    assert_eq!(network.count(is_down), 0);
    assert!(network.nodes[&id(3)].stats().stalls > 0);
}

#[test]
fn duplicate_id_is_reported() {
    let mut network = Network::with_nodes(4, 16);
    let clone = Identity {
        addr: addr(66),
        ..identity(3, 1)
    };
    let mut foreign = Membership::new(MembershipConfig::lan(), clone, 1, network.now);
    foreign.apply(network.now, network.nodes[&id(1)].list());
    let announce = std::iter::from_fn(|| foreign.poll_transmit())
        .find(|outgoing| outgoing.to == id(1))
        .unwrap();

    network.on(1, |machine, now| {
        machine.handle_datagram(now, id(3), &announce.body).unwrap();
    });

    let clash = MembershipEvent::DuplicateId {
        node: id(3),
        holder: addr(3),
        other: addr(66),
    };
    assert_eq!(network.events_at(1), [clash]);
    assert_eq!(network.nodes[&id(1)].address(id(3)), Some(addr(3)));
}

#[test]
fn alternating_address_is_reported_as_duplicate_id() {
    let mut network = Network::with_nodes(4, 17);
    network.streams = true;

    let list = network.nodes[&id(1)].list();
    let clash = MembershipEvent::DuplicateId {
        node: id(3),
        holder: addr(66),
        other: addr(3),
    };
    for (boot, number) in [(2, 66), (3, 3), (4, 66)] {
        assert!(!network.events_at(1).contains(&clash));
        network.start(Identity {
            addr: addr(number),
            ..identity(3, boot)
        });
        network.on(3, |machine, now| machine.apply(now, list.clone()));
        network.run(secs(1));
    }

    assert!(network.events_at(1).contains(&clash));
}

#[test]
fn joining_node_with_duplicate_id_reports_clash() {
    let network = Network::with_nodes(3, 18);
    let taken = network.nodes[&id(1)].list();
    let clone = Identity {
        addr: addr(66),
        ..identity(2, 1)
    };
    let mut foreign = Membership::new(MembershipConfig::lan(), clone, 1, network.now);

    foreign.apply(network.now, taken);

    let clash = MembershipEvent::DuplicateId {
        node: id(2),
        holder: addr(2),
        other: addr(66),
    };
    let received: Vec<_> = std::iter::from_fn(|| foreign.poll_event()).collect();
    // Two nodes with the same boot are compared by address, so that all nodes choose the same one.
    assert_eq!(received.contains(&clash), addr(2) > addr(66));
}

#[test]
fn number_of_departed_members_is_limited() {
    let config = MembershipConfig {
        remember_left_for: secs(300),
        ..MembershipConfig::lan()
    };
    let mut now = Instant::from_start(secs(1));
    let mut machine = Membership::new(config, identity(1, 1), 1, now);
    let gone: Vec<MemberUpdate> = (2..6_000)
        .map(|number| claim(number, MemberStatus::Left))
        .collect();

    machine.apply(now, gone);
    assert_eq!(machine.members().count(), super::table::DEPARTED_MAX);
    while now.since_start() < secs(400) {
        now = machine.poll_timeout().unwrap();
        machine.handle_timeout(now);
        while machine.poll_transmit().is_some() {}
    }

    assert_eq!(machine.members().count(), 0);
}

#[test]
fn same_seed_gives_same_events() {
    let story = |seed| {
        let mut network = Network::with_nodes(8, seed);
        network.loss = 0.2;
        network.crash(3);
        network.run(secs(20));
        (
            network.arrivals,
            network.bytes_sent,
            format!("{:?}", network.events),
        )
    };

    assert_eq!(story(19), story(19));
    assert_ne!(story(19), story(20));
}

impl Membership {
    /// Applies updates without a datagram.
    fn apply_updates(&mut self, now: Instant, from: Option<NodeId>, updates: Vec<MemberUpdate>) {
        self.swim.inject(now, from, updates);
    }
}
