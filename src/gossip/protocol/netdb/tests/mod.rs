//! Behaviour of the database on a few nodes that exchange messages in memory.

mod attach;
mod barrier;
mod bursts;
mod departures;
mod digests;
mod hostile;
mod lag;
mod libnetwork_cases;
mod lossy;
mod net;
mod push;
mod republish;
mod signing;
mod sync;
mod table_limit;

use std::time::Duration;

use net::{APP, TestNetwork, key, table};

use super::*;
use crate::model::{Boot, Key, OwnedLogEntry, Value};

#[test]
fn put_is_visible_only_on_attached_nodes() {
    let mut net = TestNetwork::new(3);
    net.attach([1, 2], APP);

    net.put(1, "k", "v");

    assert_eq!(net.seen(2, "k"), Some("v".into()));
    assert_eq!(net.seen(3, "k"), None);
}

#[test]
fn create_of_a_visible_key_is_rejected() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.put(1, "k", "v");

    let refused = net.try_put(2, "k", "w", PutMode::Create);

    assert_eq!(refused, Err(WriteError::AlreadyExists { owner: NodeId(1) }));
    assert_eq!(net.seen(2, "k"), Some("v".into()));
}

#[test]
fn deleted_key_can_be_created_again() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.put(1, "k", "v1");
    net.delete(1, "k").unwrap();

    net.put(1, "k", "v2");

    assert_eq!(net.seen(2, "k"), Some("v2".into()));
    assert!(net.try_put(1, "k", "v3", PutMode::Create).is_err());
}

#[test]
fn deleted_key_cannot_be_updated_or_deleted() {
    let mut net = TestNetwork::new(1);
    net.attach([1], APP);
    net.put(1, "k", "v1");
    net.delete(1, "k").unwrap();

    assert_eq!(
        net.try_put(1, "k", "v2", PutMode::Update),
        Err(WriteError::NotFound)
    );
    assert_eq!(net.delete(1, "k"), Err(WriteError::NotFound));
}

#[test]
fn only_the_owner_can_change_an_entry() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.put(1, "k", "v");

    let owner = NodeId(1);
    assert_eq!(
        net.try_put(2, "k", "w", PutMode::Upsert),
        Err(WriteError::NotOwner { owner })
    );
    assert_eq!(net.delete(2, "k"), Err(WriteError::NotOwner { owner }));
}

#[test]
fn write_without_attachment_is_rejected() {
    let mut net = TestNetwork::new(1);

    assert_eq!(
        net.try_put(1, "k", "v", PutMode::Upsert),
        Err(WriteError::NotAttached(APP))
    );
}

#[test]
fn node_that_attaches_later_gets_existing_entries() {
    let mut net = TestNetwork::new(3);
    net.attach([1, 2], APP);
    for n in 0..1_000 {
        net.put(1, &format!("k{n}"), "v");
    }

    net.attach([3], APP);

    assert_eq!(net.dbs[&3].list(APP, None).len(), 1_000);
    assert_eq!(net.root(3), net.root(1));
}

#[test]
fn late_write_does_not_undo_delete() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.put(1, "k", "v");
    net.hold = true;
    net.try_put(1, "k", "w", PutMode::Update).unwrap();
    let late = std::mem::take(&mut net.delayed);
    net.hold = false;
    net.delete(1, "k").unwrap();
    net.run(Duration::from_secs(5));
    net.changes(2);

    net.deliver(late);

    assert_eq!(net.seen(2, "k"), None);
    assert_eq!(net.changes(2), []);
}

#[test]
fn change_events_contain_previous_and_new_value() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.changes(2);

    net.put(1, "k", "a");
    net.try_put(1, "k", "b", PutMode::Update).unwrap();
    net.try_put(1, "k", "b", PutMode::Update).unwrap();
    net.delete(1, "k").unwrap();

    let kinds: Vec<_> = net
        .changes(2)
        .into_iter()
        .map(|c| (c.kind, c.previous, c.value))
        .collect();
    let value = |text: &str| Some(Value::new(text.as_bytes()).unwrap());
    assert_eq!(
        kinds,
        [
            (EntryChangeKind::Created, None, value("a")),
            (EntryChangeKind::Updated, value("a"), value("b")),
            (
                EntryChangeKind::Deleted(RemovalReason::Removed),
                value("b"),
                None
            ),
        ]
    );
}

#[test]
fn simultaneous_writes_converge() {
    let mut net = TestNetwork::new(3);
    net.attach([1, 2, 3], APP);
    net.hold = true;
    net.put(1, "k", "one");
    net.put(2, "k", "two");
    net.hold = false;
    let delayed = std::mem::take(&mut net.delayed);

    net.deliver(delayed);

    let winner = net.seen(1, "k");
    assert_eq!(
        winner,
        Some("two".into()),
        "equal times: the greater owner wins"
    );
    assert_eq!(net.seen(2, "k"), winner);
    assert_eq!(net.seen(3, "k"), winner);
}

#[test]
fn deleting_the_winning_entry_reveals_the_other() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.hold = true;
    net.put(1, "k", "one");
    net.put(2, "k", "two");
    net.hold = false;
    let delayed = std::mem::take(&mut net.delayed);
    net.deliver(delayed);

    net.delete(2, "k").unwrap();

    assert_eq!(net.seen(1, "k"), Some("one".into()));
}

#[test]
fn empty_value_is_valid() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.changes(2);

    net.put(1, "k", "");

    assert_eq!(net.seen(2, "k"), Some(String::new()));
    assert_eq!(net.changes(2)[0].kind, EntryChangeKind::Created);
}

#[test]
fn detach_removes_own_entries_everywhere_and_all_entries_locally() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.put(1, "one", "v");
    net.put(2, "two", "v");

    let now = net.now;
    net.dbs.get_mut(&2).unwrap().detach(now, APP).unwrap();
    net.deliver_all();

    assert_eq!(net.seen(1, "two"), None);
    assert_eq!(net.seen(2, "one"), None);
    assert_eq!(net.seen(1, "one"), Some("v".into()));
}

#[test]
fn late_write_from_before_a_reattach_is_ignored() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.hold = true;
    net.put(2, "old", "v");
    let late = std::mem::take(&mut net.delayed);
    let now = net.now;
    net.dbs.get_mut(&2).unwrap().detach(now, APP).unwrap();
    net.dbs.get_mut(&2).unwrap().attach(now, APP).unwrap();
    net.hold = false;
    net.deliver_all();
    net.put(2, "new", "v");

    net.deliver(late);

    assert_eq!(net.seen(1, "old"), None);
    assert_eq!(net.seen(1, "new"), Some("v".into()));
}

#[test]
fn write_that_arrives_before_its_attach_is_applied() {
    let mut net = TestNetwork::new(2);
    net.attach([1], APP);
    net.hold = true;
    net.attach([2], APP);
    net.delayed.clear();
    net.put(2, "k", "v");
    net.hold = false;
    let push: Vec<_> = std::mem::take(&mut net.delayed);

    net.deliver(push);
    net.run(Duration::from_secs(3));

    assert_eq!(net.seen(1, "k"), Some("v".into()));
}

#[test]
fn rewriting_equal_entries_after_a_restart_causes_no_event() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.put(2, "kept", "v");
    net.put(2, "lost", "v");
    net.changes(1);

    net.restart(2, 2);
    net.attach([2], APP);
    net.put(2, "kept", "v");
    let before_ready = net.changes(1);
    net.ready(2);

    assert_eq!(before_ready, []);
    let after: Vec<_> = net
        .changes(1)
        .into_iter()
        .map(|c| (c.kind, c.key))
        .collect();
    let lost = Key::new(b"lost").unwrap();
    assert_eq!(
        after,
        [(EntryChangeKind::Deleted(RemovalReason::Removed), lost)]
    );
    assert_eq!(net.seen(1, "kept"), Some("v".into()));
}

#[test]
fn former_generation_is_hidden_after_the_grace_period() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.put(2, "lost", "v");
    net.restart(2, 2);
    net.attach([2], APP);
    net.put(2, "new", "v");

    net.run(Duration::from_secs(9));
    let within = net.seen(1, "lost");
    net.run(Duration::from_secs(2));

    assert_eq!(within, Some("v".into()));
    assert_eq!(net.seen(1, "lost"), None);
    assert_eq!(net.seen(1, "new"), Some("v".into()));
}

#[test]
fn tombstones_are_removed_when_every_member_has_them() {
    let mut net = TestNetwork::new(3);
    net.attach([1, 2, 3], APP);
    for n in 0..50 {
        net.put(1, &format!("k{n}"), "v");
    }
    for n in 0..50 {
        net.delete(1, &format!("k{n}")).unwrap();
    }

    net.run(Duration::from_secs(5));

    for node in 1..=3 {
        assert_eq!(
            net.dbs[&node].store.replica(APP).unwrap().len(),
            0,
            "node {node}"
        );
    }
}

#[test]
fn snapshot_restores_no_deleted_entries() {
    let mut net = TestNetwork::new(3);
    net.attach([1, 2, 3], APP);
    net.put(1, "gone", "v");
    net.put(1, "stays", "v");
    net.cut(3);
    net.delete(1, "gone").unwrap();
    net.run(Duration::from_secs(5));

    net.heal(3);
    net.run(Duration::from_secs(5));

    assert_eq!(net.seen(3, "gone"), None);
    assert_eq!(net.seen(1, "gone"), None);
    assert_eq!(net.seen(3, "stays"), Some("v".into()));
    assert_eq!(net.root(3), net.root(1));
}

#[test]
fn entry_larger_than_a_datagram_is_replicated() {
    let mut net = TestNetwork::new(3);
    net.attach([1, 2, 3], APP);
    let large = "x".repeat(60_000);

    net.put(1, "k", &large);
    net.run(Duration::from_millis(100));

    assert!(net.seen(2, "k").as_ref() == Some(&large));
    assert!(net.seen(3, "k").as_ref() == Some(&large));
}

#[test]
fn lost_push_is_recovered_by_digest() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.hold = true;
    net.put(1, "k", "v");
    net.delayed.clear();
    net.hold = false;

    net.run(Duration::from_secs(2));

    assert_eq!(net.seen(2, "k"), Some("v".into()));
}

#[test]
fn gap_is_pulled_immediately() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.hold = true;
    net.put(1, "lost", "v");
    net.delayed.clear();
    net.hold = false;

    net.put(1, "next", "v");
    net.run(Duration::from_millis(10));

    assert_eq!(net.seen(2, "lost"), Some("v".into()));
}

#[test]
fn cluster_log_is_equal_from_all_voters() {
    let mut net = TestNetwork::new(3);
    let now = net.now;
    let log = [
        entry(1, "a", Some("1")),
        entry(2, "b", Some("2")),
        entry(3, "a", None),
    ];

    net.dbs
        .get_mut(&1)
        .unwrap()
        .handle_cluster_log(now, &log, 0, 3);
    net.dbs
        .get_mut(&2)
        .unwrap()
        .handle_cluster_log(now, &log[1..], 0, 3);
    net.deliver_all();
    net.run(Duration::from_secs(3));

    let listed = net.dbs[&3].list(NetworkId::CLUSTER, Some(&table()));
    assert_eq!(listed.len(), 1);
    assert_eq!(listed[0].owner, NodeId::CLUSTER);
}

#[test]
fn invalid_records_are_rejected_and_counted() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    let now = net.now;
    let forged = LogId {
        network: APP,
        owner: NodeId(1),
        generation: Generation(9),
        epoch: 1,
    };
    let db = net.dbs.get_mut(&1).unwrap();

    let refused = [
        db.handle_record(
            now,
            NodeId(2),
            RecordKind::PUSH,
            &push(forged, 1, Hlc::default()),
        ),
        db.handle_record(now, NodeId(2), RecordKind::PUSH, b"\xff\xff\xff"),
    ];

    assert_eq!(
        refused,
        [Err(RejectReason::Forged), Err(RejectReason::Malformed)]
    );
    assert_eq!(db.stats().refused.values().sum::<u64>(), 2);
}

proptest::proptest! {
    #[test]
    fn random_bytes_cause_no_panic(kind in 0u8..8, body in proptest::collection::vec(0u8.., 0..200)) {
        let mut net = TestNetwork::new(2);
        net.attach([1, 2], APP);
        let now = net.now;
        let db = net.dbs.get_mut(&1).unwrap();

        let _ = db.handle_record(now, NodeId(2), RecordKind(kind), &body);
        let _ = db.handle_stream(NodeId(2), &body);
        db.sync_with(now.instant, NodeId(2));
        if let Some(call) = db.poll_stream() {
            let _ = db.handle_stream_reply(now, call.id, &body);
        }
    }
}

fn entry(seq: u64, name: &str, value: Option<&str>) -> OwnedLogEntry {
    let value = value.map(|text| Value::new(text.as_bytes()).unwrap());
    OwnedLogEntry {
        seq,
        written: Hlc(seq),
        table: table(),
        key: key(name),
        value,
    }
}

fn push(log: LogId, seq: u64, written: Hlc) -> Vec<u8> {
    let mut body = crate::wire::codec::encode(&message::PushHead {
        log,
        signed_head: None,
    });
    let entry = message::LogEntry {
        seq,
        written,
        table: "t",
        key: b"k",
        value: Some(b"v"),
    };
    crate::wire::codec::encode_into(&entry, &mut body);
    body
}
