//! Entries of nodes with a wrong clock.

use std::time::Duration;

use super::net::{APP, TestNetwork, key, table};
use crate::{
    model::{NetworkId, NodeId, Now, Value},
    netdb::PutMode,
};

const HOUR: u64 = 3_600_000;

#[test]
fn entries_of_a_node_whose_clock_is_ahead_are_visible() {
    let net = with_fast_clock();

    assert_eq!(net.seen(1, "a").as_deref(), Some("1"));
    assert_eq!(net.seen(1, "gone"), None);
}

#[test]
fn entries_from_the_future_are_published_again_when_the_clock_is_corrected() {
    let mut net = with_fast_clock();
    net.changes(1);

    net.run(Duration::from_secs(3));

    for node in [1, 2] {
        let limit = net.now.wall;
        let db = &net.dbs[&node];
        for network in [NetworkId::CLUSTER, APP] {
            let written = db
                .view_logs()
                .into_iter()
                .filter(|log| log.log.network == network);
            let mut written = written
                .flat_map(|log| log.entries)
                .map(|entry| entry.written);
            assert!(written.all(|written| !written.is_too_far_ahead(limit)));
        }
        assert_eq!(net.seen(node, "a").as_deref(), Some("1"));
        assert_eq!(net.seen(node, "gone"), None);
    }
    assert_eq!(net.root(1), net.root(2));
}

#[test]
fn entries_are_published_again_only_if_a_peer_rejects_the_future() {
    let mut net = with_fast_clock();
    let epochs = |net: &TestNetwork| -> Vec<u64> {
        let logs = net.dbs[&1].view_logs().into_iter().map(|log| log.log);
        let of_app = logs.filter(|log| log.network == APP && log.owner == NodeId(2));
        of_app.map(|log| log.epoch).collect()
    };
    let before = epochs(&net);
    net.dbs.get_mut(&2).unwrap().set_peers_reject_future(false);

    net.run(Duration::from_secs(3));
    let tolerated = epochs(&net);
    net.dbs.get_mut(&2).unwrap().set_peers_reject_future(true);
    net.run(Duration::from_secs(3));

    assert_eq!(tolerated, before);
    assert_ne!(epochs(&net), before);
    assert_eq!(net.seen(1, "a").as_deref(), Some("1"));
}

#[test]
fn takeover_wins_against_an_absent_owner_whose_clock_was_ahead() {
    let mut net = with_fast_clock();
    for db in net.dbs.values_mut() {
        db.set_peers_reject_future(false);
    }
    let stored = net.dbs[&2].get(APP, table().as_str(), b"a").unwrap();
    net.down(2);
    net.put(1, "a", "new");

    net.restart(2, 2);
    net.attach([2], APP);
    let db = net.dbs.get_mut(&2).unwrap();
    db.set_peers_reject_future(false);
    let address = (APP, &stored.table, &stored.key);
    db.put_at(net.now, address, &stored.value, stored.written)
        .unwrap();
    net.run(Duration::from_secs(3));

    assert_eq!(net.seen(1, "a").as_deref(), Some("new"));
    assert_eq!(net.seen(2, "a").as_deref(), Some("new"));
    net.delete(1, "a").unwrap();
    assert_eq!(net.seen(1, "a").as_deref(), Some("1"));
}

#[test]
fn known_offset_corrects_timestamps_while_the_clock_is_wrong() {
    let mut net = with_fast_clock();
    let right = net.now;
    let db = net.dbs.get_mut(&2).unwrap();
    db.set_clock_offset(-i64::try_from(HOUR).unwrap());

    let value = Value::new("2").unwrap();
    let written = db.put(
        fast(right),
        (APP, &table(), &key("b")),
        &value,
        PutMode::Create,
    );

    assert_eq!(written.unwrap().written.wall(), right.wall);
}

/// Returns two nodes. The clock of node 2 was an hour ahead when it attached and wrote its entries.
fn with_fast_clock() -> TestNetwork {
    let mut net = TestNetwork::new(2);
    net.attach([1], APP);
    let now = fast(net.now);
    let db = net.dbs.get_mut(&2).unwrap();
    db.attach(now, APP).unwrap();
    for (name, value) in [("a", "1"), ("gone", "2")] {
        let value = Value::new(value).unwrap();
        db.put(now, (APP, &table(), &key(name)), &value, PutMode::Create)
            .unwrap();
    }
    db.delete(now, (APP, &table(), &key("gone"))).unwrap();
    db.ready(now).unwrap();
    net.deliver_all();
    net
}

fn fast(now: Now) -> Now {
    let mut now = now;
    now.wall.0 += HOUR;
    now
}
