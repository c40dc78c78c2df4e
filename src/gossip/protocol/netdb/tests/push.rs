//! Push targets of new log entries.

use std::time::Duration;

use super::net::{APP, TestNetwork, key, table};
use crate::{
    model::{NetworkId, Value},
    netdb::{ACCEPT_UNSYNCED_AFTER, PutMode},
    wire::record::RecordKind,
};

/// Writes an entry on one of eight nodes. Returns how many duplicates all nodes received.
fn duplicates(is_lossy: bool) -> u64 {
    let mut net = TestNetwork::new(8);
    net.attach([1, 2, 3, 4, 5, 6, 7, 8], APP);
    net.run(2 * ACCEPT_UNSYNCED_AFTER);
    net.dbs.values_mut().for_each(|db| db.set_lossy(is_lossy));
    let duplicates = |net: &TestNetwork| {
        net.dbs
            .values()
            .map(|db| db.stats().duplicates)
            .sum::<u64>()
    };
    let before = duplicates(&net);

    net.put(1, "web", "v");

    assert!((1..=8).all(|node| net.seen(node, "web").is_some()));
    duplicates(&net) - before
}

#[test]
fn small_network_gets_each_write_once_from_its_owner() {
    assert_eq!(duplicates(false), 0);
}

#[test]
fn network_of_seventy_nodes_gets_each_write_once_from_its_owner() {
    let mut net = TestNetwork::new(70);
    let (name, value) = (table(), Value::new(b"v").unwrap());
    let now = net.now;
    let writer = net.dbs.get_mut(&1).unwrap();

    let address = (NetworkId::CLUSTER, &name, &key("web"));
    writer.put(now, address, &value, PutMode::Upsert).unwrap();
    net.deliver_all();

    for db in net.dbs.values() {
        assert_eq!((db.stats().applied, db.stats().duplicates), (1, 0));
    }
}

#[test]
fn nodes_forward_pushes_in_a_lossy_network() {
    assert!(duplicates(true) > 7);
}

#[test]
fn pulled_entry_indicates_packet_loss_for_a_short_time() {
    let mut net = TestNetwork::new(8);
    net.attach([1, 2, 3, 4, 5, 6, 7, 8], APP);
    net.run(2 * ACCEPT_UNSYNCED_AFTER);
    net.cut.push(5);
    net.put(1, "web", "v");
    net.cut.clear();
    let lossy = |net: &TestNetwork| {
        let reported = net.dbs.iter().filter(|(_, db)| db.gossip.is_lossy());
        reported.map(|(node, _)| *node).collect::<Vec<_>>()
    };

    net.run(Duration::from_millis(40));

    assert!(net.seen(5, "web").is_some());
    assert_eq!(lossy(&net), [5]);
    net.run(Duration::from_secs(2));
    assert!(lossy(&net).is_empty());
}

#[test]
fn push_of_a_release_without_checks_is_announced_by_its_receivers() {
    for (is_checked, announcements) in [(true, 0..1), (false, 39..2 * 39)] {
        let mut net = TestNetwork::new(40);
        let (name, value) = (table(), Value::new(b"v").unwrap());
        let now = net.now;
        let writer = net.dbs.get_mut(&1).unwrap();
        let address = (NetworkId::CLUSTER, &name, &key("web"));
        writer.put(now, address, &value, PutMode::Upsert).unwrap();
        let records = std::iter::from_fn(|| writer.poll_transmit());
        let records = records.filter(|record| is_checked || record.kind == RecordKind::PUSH);
        let records = records.map(|record| (1, record)).collect();

        net.deliver(records);
        net.hold = true;
        net.run(Duration::from_millis(200));

        let sent = net.delayed.iter().map(|(_, record)| record.kind);
        let announced = sent.filter(|kind| *kind == RecordKind::IHAVE);
        let announced = announced.count();
        assert!(announcements.contains(&announced), "{announced}");
    }
}
