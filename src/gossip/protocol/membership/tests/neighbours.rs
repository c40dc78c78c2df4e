//! Failure detection by ring neighbours.

use std::{collections::BTreeSet, time::Duration};

use super::{is_down, network::*, secs};
use crate::membership::{MembershipConfig, MembershipStats};

fn sum(network: &Network, of: impl Fn(&MembershipStats) -> u64) -> u64 {
    network.nodes.values().map(|node| of(&node.stats())).sum()
}

/// Returns the longest time until all nodes have detected a crash, out of 60 crashes.
fn longest(neighbour_silence: Duration) -> Duration {
    let config = MembershipConfig {
        neighbour_silence,
        ..MembershipConfig::lan()
    };
    (0..60)
        .map(|seed| {
            let mut network = Network::of(config.clone(), 10, seed);
            network.streams = true;
            network.run(Duration::from_millis(37 * seed));
            network.crash(1 + seed % 10);
            let crashed = 1 + seed % 10;
            network
                .time_until(secs(20), |network| network.all_see(crashed, false))
                .unwrap()
        })
        .max()
        .unwrap()
}

#[test]
fn ring_neighbours_limit_crash_detection_time() {
    let config = MembershipConfig::lan();
    let spread = Duration::from_millis(50);
    let bound = config.crash_detection_time() + spread;

    let (with, without) = (longest(config.neighbour_silence), longest(secs(3600)));

    assert!(with <= bound, "{with:?}");
    assert!(without > bound, "{without:?}");
    assert!(bound < Duration::from_millis(2500));
}

#[test]
fn ring_neighbour_reachable_through_others_is_not_suspected() {
    let mut network = Network::with_nodes(8, 51);
    network.streams = true;
    let members = network.nodes[&id(1)].swim.members();
    let neighbours = [members.predecessors(id(1)), members.successors(id(1))].concat();
    for neighbour in &neighbours {
        network.cut.insert((id(1), *neighbour));
        network.cut.insert((*neighbour, id(1)));
    }

    network.run(secs(60));

    assert_eq!(neighbours.len(), 2);
    assert_eq!(network.count(is_down), 0);
    assert!(network.nodes[&id(1)].stats().neighbours_asked > 25);
    assert_eq!(sum(&network, |stats| stats.suspected), 0);
}

#[test]
fn adjacent_crashes_are_detected_without_waiting_for_each_silence() {
    let config = MembershipConfig {
        // So that no random probe finds them.
        probe_period: secs(60),
        ..MembershipConfig::lan()
    };
    let mut network = Network::of(config.clone(), 10, 53);
    network.streams = true;
    let mut node = id(1);
    let crashed = [(); 4].map(|()| {
        node = network.nodes[&node].swim.members().predecessors(node)[0];
        node.0
    });
    let successor = network.nodes[&id(1)].swim.members().successors(id(1))[0];

    crashed.iter().for_each(|node| network.crash(*node));
    let bound = config.crash_detection_time() + 4 * config.ping_every();
    for _ in 0..10 {
        // Without any datagram, the node would regard itself as partitioned.
        network.on(1, |machine, now| machine.record_datagram(now, successor));
        network.run(bound / 10);
    }

    assert_eq!(crashed.map(|node| network.all_see(node, false)), [true; 4]);
}

#[test]
fn active_ring_neighbour_is_not_probed() {
    let mut network = Network::with_nodes(8, 52);
    let asked = |network: &Network| sum(network, |stats| stats.neighbours_asked);
    let mut receive = || {
        network.run(secs(1));
        for number in 1..=8 {
            let members = network.nodes[&id(number)].swim.members();
            for neighbour in members.predecessors(id(number)) {
                network.on(number, |machine, now| {
                    machine.record_datagram(now, neighbour);
                });
            }
        }
        asked(&network)
    };
    let before = receive();
    assert!(before > 0);

    let after = (0..60).map(|_| receive()).last();

    assert_eq!(after, Some(before));
}

#[test]
fn crashed_node_is_unresponsive_until_marked_down() {
    let mut network = Network::with_nodes(8, 52);
    network.streams = true;
    network.crash(3);

    let all_report = |network: &Network, silent: &BTreeSet<_>| {
        let mut nodes = network.nodes.values();
        nodes.all(|node| node.unresponsive() == *silent)
    };

    let crashed = BTreeSet::from([id(3)]);
    let suspected = network.time_until(secs(5), |network| all_report(network, &crashed));
    assert!(suspected.is_some() && network.count(is_down) == 0);
    network.run(secs(5));
    assert!(network.all_see(3, false) && all_report(&network, &BTreeSet::new()));
}
