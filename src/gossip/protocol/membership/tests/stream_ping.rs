//! Stream pings before a suspicion.

use super::{is_down, network::*, secs};
use crate::membership::{MembershipEvent, MembershipStats};

fn sum(network: &Network, of: impl Fn(&MembershipStats) -> u64) -> u64 {
    network.nodes.values().map(|node| of(&node.stats())).sum()
}

#[test]
fn stream_answer_prevents_suspicion_at_total_datagram_loss() {
    let mut network = Network::with_nodes(8, 41);
    network.streams = true;
    network.run(secs(1));
    network.loss = 1.0;

    network.run(secs(60));

    assert_eq!(network.count(is_down), 0);
    assert_eq!(sum(&network, |stats| stats.suspected), 0);
    assert!(sum(&network, |stats| stats.stream_pongs) > 8 * 60);

    network.streams = false;
    network.run(secs(60));
    assert!(network.count(is_down) > 0);
}

#[test]
#[ignore = "slow; .ci/run runs it"]
fn stream_pings_prevent_suspicions_at_50_percent_loss() {
    let suspected = [false, true].map(|streams| {
        let mut network = Network::with_nodes(16, 42);
        network.loss = 0.5;
        network.streams = streams;
        network.run(secs(500));
        sum(&network, |stats| stats.suspected)
    });

    let [without, with] = suspected;
    assert!(without > 10, "{without}");
    assert_eq!(with, 0);
}

#[test]
fn stream_pong_with_new_boot_updates_member() {
    let mut network = Network::with_nodes(2, 44);
    network.loss = 1.0;
    network.streams = true;
    network.crash(2);
    network.start(identity(2, 9));

    network.run(secs(2));

    assert_eq!(network.count(is_down), 0);
    assert_eq!(
        network.count(|event| matches!(event, MembershipEvent::Moved(..))),
        1
    );
}
