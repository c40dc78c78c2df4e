//! Repetition of pings, and the measurement of packet loss.

use std::time::Duration;

use super::{
    network::{Network, id},
    secs,
};
use crate::membership::MembershipConfig;

/// Creates nodes that do not probe their ring neighbours. There are no digests in this test, so all neighbours would
/// be silent.
fn network(config: MembershipConfig, nodes: u64, seed: u64) -> Network {
    let config = MembershipConfig {
        neighbour_silence: secs(3600),
        ..config
    };
    Network::of(config, nodes, seed)
}

/// Returns the number of received packets per probe. A ping and its ack are two.
fn packets_a_probe(network: &mut Network) -> f64 {
    let time = secs(100);
    network.reset_counters();
    network.run(time);
    // A probe starts up to 4 % earlier.
    let period = network.config.probe_period.as_secs_f64() * 0.98;
    let probes = network.nodes.len() as f64 * time.as_secs_f64() / period;
    network.arrivals as f64 / probes
}

fn lossy(network: &Network) -> usize {
    let nodes = network.nodes.values();
    nodes.filter(|machine| machine.is_lossy()).count()
}

#[test]
fn probe_without_loss_is_two_datagrams() {
    let mut network = network(MembershipConfig::lan(), 8, 1);

    let packets = packets_a_probe(&mut network);

    assert!((1.9..2.1).contains(&packets), "{packets}");
    assert_eq!(lossy(&network), 0);
}

#[test]
fn idle_node_wakes_for_probes_only() {
    let mut network = Network::with_nodes(8, 1);
    network.run(secs(30));
    network.reset_counters();
    network.streams = true;

    network.run(secs(100));

    // Each node wakes for its own probe and for those of others.
    let a_second = network.wakes as f64 / 8.0 / 100.0;
    assert!(a_second < 3.0, "{a_second}");
}

#[test]
fn ping_is_not_repeated_within_wan_round_trip_time() {
    let mut network = network(MembershipConfig::wan(), 8, 2);
    network.delay = 30_000..60_000;
    network.run(secs(200));

    let packets = packets_a_probe(&mut network);

    // Includes requests for member lists, twice a minute.
    assert!((1.9..2.3).contains(&packets), "{packets}");
    assert_eq!(lossy(&network), 0);
}

#[test]
fn ping_to_distant_member_is_not_repeated_within_its_round_trip_time() {
    let mut network = network(MembershipConfig::lan(), 8, 2);
    network.delay = 30_000..40_000;
    for node in network.nodes.values_mut() {
        for other in 1..=8 {
            node.set_distant(id(other), true);
        }
    }
    network.run(secs(200));

    let packets = packets_a_probe(&mut network);

    assert!((1.9..2.3).contains(&packets), "{packets}");
    assert_eq!(lossy(&network), 0);
}

#[test]
fn packet_loss_and_its_end_are_detected() {
    let mut network = network(MembershipConfig::lan(), 8, 3);
    network.loss = 0.3;
    let direct = |network: &Network| {
        let nodes = network.nodes.values();
        let pairs = nodes.flat_map(|node| (1..=8).map(|other| node.health(id(other))));
        pairs.map(|health| u32::from(health.direct)).sum::<u32>()
    };

    let packets = packets_a_probe(&mut network);
    // Includes indirect probes.
    assert!((2.5..4.0).contains(&packets), "{packets}");
    assert_eq!(lossy(&network), 8);
    // Seven in ten pings arrive, and seven in ten acks. One probe in sixty has no ack after six pings, and a few are
    // answered through other members first.
    let direct = direct(&network);
    assert!((840..896).contains(&direct), "{direct} of 896");

    network.loss = 0.0;
    let over = network.time_until(secs(120), |network| lossy(network) == 0);
    assert!(
        over.is_some_and(|over| over > Duration::from_secs(5)),
        "{over:?}"
    );
}

#[test]
fn loss_of_5_percent_is_detected_within_30_seconds() {
    let mut network = Network::with_nodes(25, 4);
    network.loss = 0.05;

    let noticed = network.time_until(secs(60), |network| lossy(network) >= 20);

    assert!(
        noticed.is_some_and(|noticed| noticed < secs(30)),
        "{noticed:?}"
    );
}
