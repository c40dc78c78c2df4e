//! Entries of nodes that are down or have left.

use super::*;
use crate::wire::codec;

#[test]
fn entries_of_a_down_node_are_hidden_until_it_returns() {
    let mut net = TestNetwork::new(3);
    net.attach([1, 2, 3], APP);
    net.put(3, "k", "v");
    net.changes(1);

    net.down(3);
    let hidden = net.changes(1);
    net.up(3, 1);

    assert_eq!(
        hidden[0].kind,
        EntryChangeKind::Deleted(RemovalReason::OwnerDown)
    );
    assert_eq!(net.changes(1)[0].kind, EntryChangeKind::Created);
    assert_eq!(net.seen(2, "k"), Some("v".into()));
}

#[test]
fn entries_that_changed_in_a_partition_do_not_appear_with_their_old_values() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.put(2, "deleted", "old");
    net.put(2, "replaced", "old");
    net.cut(2);
    net.delete(2, "deleted").unwrap();
    net.try_put(2, "replaced", "new", PutMode::Update).unwrap();
    net.run(Duration::from_secs(1));
    net.changes(1);

    // The first queries are lost.
    net.up(2, 1);
    net.run(Duration::from_millis(100));
    net.heal(2);
    net.run(Duration::from_millis(500));

    let changes = net.changes(1);
    assert_eq!(changes.len(), 1, "{changes:?}");
    assert_eq!(net.seen(1, "replaced").as_deref(), Some("new"));
}

#[test]
fn query_for_an_old_write_does_not_show_the_log_of_a_returned_node() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    let WriteId { log, seq, .. } = net.try_put(2, "k", "old", PutMode::Create).unwrap();
    net.cut(2);
    net.delete(2, "k").unwrap();
    net.up(2, 1);

    net.hold = true;
    let query = NetDbRecord {
        to: NodeId(1),
        kind: RecordKind::PROGRESS_QUERY,
        body: codec::encode(&ProgressQuery { log, seq }),
    };
    net.deliver(vec![(2, query)]);

    assert_eq!(net.seen(1, "k"), None);
    let mut sent = net.delayed.iter().map(|(_, record)| record.kind);
    assert!(!sent.any(|kind| kind == RecordKind::PROGRESS_REPORT));
}

#[test]
fn entries_of_a_returned_node_that_does_not_answer_appear_after_a_delay() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.put(2, "k", "v");
    net.cut(2);
    let before = net.now.instant;
    net.run(Duration::from_secs(3));

    net.up(2, 1);
    assert!(net.dbs[&1].is_catching_up(Some(APP), net.now.instant));
    assert!(!net.dbs[&1].is_catching_up(Some(APP), before));
    net.run(Duration::from_secs(3));

    assert!(!net.dbs[&1].is_catching_up(None, net.now.instant));
    assert_eq!(net.seen(1, "k").as_deref(), Some("v"));
}

#[test]
fn returned_node_keeps_its_keys_while_its_log_is_hidden() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.put(2, "kept", "old");
    net.put(2, "moved", "old");
    net.cut(2);
    net.put(1, "moved", "new");

    net.up(2, 1);

    assert_eq!(net.seen(1, "kept"), None);
    assert_eq!(
        net.try_put(1, "kept", "new", PutMode::Upsert),
        Err(WriteError::NotOwner { owner: NodeId(2) })
    );
    net.try_put(1, "moved", "newer", PutMode::Update).unwrap();
}

#[test]
fn entries_of_a_node_that_leaves_are_removed() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.put(2, "k", "v");

    net.dbs
        .get_mut(&1)
        .unwrap()
        .handle_member_left(NodeId(2), Boot(1));

    assert_eq!(net.seen(1, "k"), None);
    assert_eq!(
        net.changes(1).last().unwrap().kind,
        EntryChangeKind::Deleted(RemovalReason::OwnerLeft)
    );
    assert_eq!(net.dbs[&1].store.replica(APP).unwrap().logs().count(), 0);
}

#[test]
fn leave_with_an_unknown_boot_id_removes_all_logs() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.put(2, "k", "v");
    net.deliver_all();
    let db = net.dbs.get_mut(&1).unwrap();

    db.handle_member_left(NodeId(2), Boot(7));

    assert!(db.logs().all(|(log, ..)| log.owner != NodeId(2)));
}

#[test]
fn leave_of_a_former_boot_keeps_entries_of_the_current_one() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.restart(2, 3);
    net.attach([2], APP);
    net.put(2, "k", "new");
    net.ready(2);
    net.down(2);
    let db = net.dbs.get_mut(&1).unwrap();

    db.handle_member_left(NodeId(2), Boot(1));
    net.up(2, 3);

    assert_eq!(net.seen(1, "k").as_deref(), Some("new"));
}

#[test]
fn log_of_an_ended_attachment_is_rejected_after_its_tombstone_was_collected() {
    let mut net = TestNetwork::new(3);
    net.attach([1, 2, 3], APP);
    net.put(1, "k", "v");
    let former = net.dbs[&1].written(APP).unwrap().log;
    let now = net.now;
    net.dbs.get_mut(&1).unwrap().detach(now, APP).unwrap();
    net.run(Duration::from_secs(10));
    net.restart(2, 2);
    net.attach([2], APP);
    net.run(Duration::from_secs(5));
    let db = net.dbs.get_mut(&2).unwrap();
    let scope = LogId {
        network: NetworkId::CLUSTER,
        epoch: 0,
        ..former
    };
    let log = db
        .store
        .replica(NetworkId::CLUSTER)
        .unwrap()
        .log(&scope)
        .unwrap();
    assert!(log.tombstones.is_empty() && former.epoch <= log.through);

    // A node that considered the owner down may still have the log and announce it.
    assert_eq!(db.store.check_log(&former), Err(RejectReason::Over));

    net.attach([1], APP);
    net.put(1, "k", "again");
    assert_eq!(net.seen(2, "k").as_deref(), Some("again"));
}

#[test]
fn late_leave_keeps_entries_of_a_newer_boot() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.restart_unnoticed(2, 3);
    net.attach([2], APP);
    net.put(2, "k", "new");
    net.ready(2);
    let db = net.dbs.get_mut(&1).unwrap();

    db.handle_member_left(NodeId(2), Boot(1));
    db.handle_member_up(NodeId(2), Boot(3));

    assert_eq!(net.seen(1, "k").as_deref(), Some("new"));
}
