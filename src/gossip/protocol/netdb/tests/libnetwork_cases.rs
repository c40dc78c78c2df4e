//! Test cases of libnetwork's networkdb, and its known defects. Further ones are in `mod.rs`, `departures.rs`,
//! `membership/tests/address_reuse.rs` and `cluster-tests/simulation/tests/simulation/loads.rs`.
//!
//! Some cases do not apply: this database has a single caller instead of threads, never queries a member that is down, and
//! lets only the owner update an entry.

use std::{collections::BTreeSet, time::Duration};

use super::{
    net::{APP, TestNetwork, key, table},
    *,
};
use crate::model::{Boot, Key, Value};

/// A network whose id has the same first digit as [`APP`].
const OTHER: NetworkId = NetworkId(10);

impl TestNetwork {
    fn db(&mut self, node: u64) -> &mut NetDb {
        self.dbs.get_mut(&node).unwrap()
    }

    fn detach(&mut self, node: u64, network: NetworkId) {
        let now = self.now;
        self.db(node).detach(now, network).unwrap();
        self.deliver_all();
    }

    fn put_in(&mut self, node: u64, network: NetworkId, name: &[u8], value: &str) {
        let now = self.now;
        let (key, value) = (Key::new(name).unwrap(), Value::new(value.as_bytes()));
        let value = value.unwrap();
        let address = (network, &table(), &key);
        self.db(node)
            .put(now, address, &value, PutMode::Create)
            .unwrap();
        self.deliver_all();
    }

    /// Runs `f` and returns the messages that the nodes sent meanwhile, without delivering them.
    fn holding(&mut self, f: impl FnOnce(&mut Self)) -> Vec<(u64, NetDbRecord)> {
        self.hold = true;
        f(self);
        self.hold = false;
        std::mem::take(&mut self.delayed)
    }

    fn kinds(&mut self, node: u64) -> Vec<EntryChangeKind> {
        self.changes(node)
            .into_iter()
            .map(|change| change.kind)
            .collect()
    }

    fn members(&self, node: u64, network: NetworkId) -> BTreeSet<NodeId> {
        self.dbs[&node].attached(network).collect()
    }
}

/// A log of an owner that does not exist.
fn log_of_another() -> LogId {
    LogId {
        network: APP,
        owner: NodeId(99),
        generation: Generation(1),
        epoch: 1,
    }
}

#[test]
fn entry_is_readable_until_deleted() {
    let mut net = TestNetwork::new(1);
    net.attach([1], APP);

    net.put(1, "k", "v1");
    assert_eq!(net.seen(1, "k").as_deref(), Some("v1"));

    net.delete(1, "k").unwrap();
    assert_eq!(net.seen(1, "k"), None);
}

#[test]
fn second_attach_has_no_effect_and_reattach_starts_a_new_log() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.put(1, "k", "v");
    let log = net.dbs[&1].written(APP).unwrap().log;

    net.attach([1], APP);
    assert_eq!(net.dbs[&1].written(APP).unwrap().log, log);

    net.detach(1, APP);
    net.attach([1], APP);
    assert_ne!(net.dbs[&1].written(APP).unwrap().log, log);
    assert_eq!(net.seen(2, "k"), None);
}

#[test]
fn random_push_targets_are_distinct_and_cover_all_nodes() {
    for nodes in [2, 3, 5, 9] {
        let mut net = TestNetwork::new(nodes);
        for node in 1..=nodes {
            net.attach([node], APP);
        }
        let others: BTreeSet<NodeId> = (2..=nodes).map(NodeId).collect();
        let mut now = net.now.instant;
        let db = net.db(1);
        let mut ever = BTreeSet::new();
        for _ in 0..100 {
            now += Duration::from_millis(2);
            db.gossip.queues().handle_timeout(now);
            let (log, seq, from) = (log_of_another(), 0, None);
            let ring = db.store.ring(APP);
            db.gossip
                .push_entry(now, ring, logs::NewEntry { log, seq, from });
            let popped = std::iter::from_fn(|| db.gossip.queues().pop());
            let pushes = popped.filter(|(_, item)| matches!(item, QueuedMessage::Push(..)));
            let pushed: Vec<NodeId> = pushes.map(|(to, _)| to).collect();
            let distinct: BTreeSet<NodeId> = pushed.iter().copied().collect();

            assert_eq!(distinct.len(), pushed.len(), "{pushed:?}");
            assert!(distinct.is_subset(&others), "{pushed:?}");
            assert!(nodes > 3 || distinct == others, "{pushed:?}");
            ever.extend(distinct);
        }
        assert_eq!(ever, others);
    }
}

#[test]
fn writes_reach_only_members_of_the_network() {
    let mut net = TestNetwork::new(3);
    net.attach([1, 2], APP);

    net.put(1, "k", "v");
    assert_eq!(net.seen(2, "k").as_deref(), Some("v"));
    net.try_put(1, "k", "w", PutMode::Update).unwrap();
    assert_eq!(net.seen(2, "k").as_deref(), Some("w"));
    net.delete(1, "k").unwrap();
    assert_eq!(net.seen(2, "k"), None);

    assert!(net.dbs[&3].logs().all(|(log, ..)| log.network != APP));
}

#[test]
fn attachments_to_twenty_networks_are_replicated() {
    let mut net = TestNetwork::new(2);
    for n in 0..10 {
        net.attach([1], NetworkId(100 + n));
        net.attach([2], NetworkId(200 + n));
    }
    let attached = |net: &TestNetwork, node: u64, by: u64, from: u32| {
        (from..from + 10).all(|n| net.members(node, NetworkId(n)) == BTreeSet::from([NodeId(by)]))
    };
    assert!(attached(&net, 1, 2, 200));
    assert!(attached(&net, 2, 1, 100));

    for n in 0..10 {
        net.detach(1, NetworkId(100 + n));
        net.detach(2, NetworkId(200 + n));
    }
    for n in 0..10 {
        assert!(net.members(1, NetworkId(200 + n)).is_empty());
        assert!(net.members(2, NetworkId(100 + n)).is_empty());
    }
}

#[test]
fn writes_and_deletes_of_two_nodes_reach_both() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    for (node, n) in (1..=2).flat_map(|node| (0..10).map(move |n| (node, n))) {
        net.put(node, &format!("{node}/{n}"), "v");
    }
    assert_eq!(net.dbs[&1].list(APP, None).len(), 20);
    assert_eq!(net.dbs[&2].list(APP, None).len(), 20);

    for (node, n) in (1..=2).flat_map(|node| (0..10).map(move |n| (node, n))) {
        net.delete(node, &format!("{node}/{n}")).unwrap();
    }
    assert!(net.dbs[&1].list(APP, None).is_empty());
    assert!(net.dbs[&2].list(APP, None).is_empty());
}

#[test]
fn repeated_leave_causes_one_event() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.put(1, "k", "v");
    net.changes(2);

    net.db(2).handle_member_left(NodeId(1), Boot(1));
    net.db(2).handle_member_left(NodeId(1), Boot(1));

    assert_eq!(
        net.kinds(2),
        [EntryChangeKind::Deleted(RemovalReason::OwnerLeft)]
    );
}

#[test]
fn four_nodes_can_sync_from_one_member_at_once() {
    let mut net = TestNetwork::new(5);
    net.attach([1], APP);
    for n in 0..50 {
        net.put(1, &format!("k{n}"), "v");
    }
    let now = net.now;
    for node in 2..=5 {
        net.db(node).attach(now, APP).unwrap();
    }
    net.deliver_all();
    net.run(Duration::from_secs(5));

    for node in 2..=5 {
        assert_eq!(net.dbs[&node].list(APP, None).len(), 50);
        assert_eq!(net.state(node), SyncState::Synced);
    }
}

#[test]
fn repeated_delete_causes_no_event_and_next_write_creates() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.put(1, "k", "a");
    let deleted = net.holding(|net| {
        net.delete(1, "k").unwrap();
    });
    net.changes(2);

    net.deliver(deleted.clone());
    net.deliver(deleted);
    assert_eq!(
        net.kinds(2),
        [EntryChangeKind::Deleted(RemovalReason::Removed)]
    );

    net.put(1, "k", "d");
    assert_eq!(net.kinds(2), [EntryChangeKind::Created]);
}

#[test]
fn update_that_arrives_before_its_create_is_reported_as_created() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    let created = net.holding(|net| net.put(1, "k", "a"));
    let updated = net.holding(|net| {
        net.try_put(1, "k", "b", PutMode::Update).unwrap();
    });

    net.deliver(updated);
    net.deliver(created);

    let changes = net.changes(2);
    assert_eq!(changes.len(), 1);
    assert_eq!(changes[0].kind, EntryChangeKind::Created);
    assert_eq!(net.seen(2, "k").as_deref(), Some("b"));
}

#[test]
fn update_after_a_lost_create_is_reported_as_created() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    drop(net.holding(|net| net.put(1, "k", "a")));

    net.try_put(1, "k", "b", PutMode::Update).unwrap();
    net.try_put(1, "k", "c", PutMode::Update).unwrap();

    assert_eq!(
        net.kinds(2),
        [EntryChangeKind::Created, EntryChangeKind::Updated]
    );
}

#[test]
fn delete_that_arrives_before_its_create_causes_no_event() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    let created = net.holding(|net| net.put(1, "k", "a"));
    let deleted = net.holding(|net| {
        net.delete(1, "k").unwrap();
    });

    net.deliver(deleted);
    net.deliver(created);

    assert_eq!(net.kinds(2), []);
    assert_eq!(net.seen(2, "k"), None);
}

#[test]
fn list_contains_only_visible_entries() {
    let mut net = TestNetwork::new(3);
    net.attach([1, 2, 3], APP);
    net.put(1, "deleted", "v");
    net.delete(1, "deleted").unwrap();
    net.put(1, "theirs", "v");
    net.put(2, "ours", "v");
    net.put(3, "hidden", "v");
    net.down(3);

    let listed = net.dbs[&2].list(APP, None);

    let keys: Vec<(&[u8], bool)> = listed.iter().map(|e| (e.key.as_bytes(), e.ours)).collect();
    assert_eq!(keys, [(&b"ours"[..], true), (&b"theirs"[..], false)]);
}

#[test]
fn entry_rewritten_after_quick_reattach_is_visible() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.put(1, "k", "v");
    let left = net.holding(|net| {
        net.detach(1, APP);
        net.attach([1], APP);
    });

    let again = net.holding(|net| net.put(1, "k", "v"));
    net.deliver(again);
    net.deliver(left);

    assert_eq!(net.seen(2, "k").as_deref(), Some("v"));
}

#[test]
fn relayed_writes_of_a_down_node_appear_when_it_returns() {
    let mut net = TestNetwork::new(3);
    net.attach([1, 2, 3], APP);
    let sent = net.holding(|net| {
        net.put(3, "k", "a");
        net.try_put(3, "k", "b", PutMode::Update).unwrap();
    });
    net.changes(1);
    net.db(1).handle_member_down(Instant::default(), NodeId(3));

    net.deliver(sent);
    assert_eq!(net.seen(1, "k"), None);
    assert_eq!(net.seen(2, "k").as_deref(), Some("b"));
    net.up(3, 1);

    let changes = net.changes(1);
    assert_eq!(changes.len(), 1);
    assert_eq!(changes[0].kind, EntryChangeKind::Created);
    assert_eq!(net.seen(1, "k").as_deref(), Some("b"));
}

#[test]
fn entry_deleted_while_owner_seemed_down_stays_deleted() {
    let mut net = TestNetwork::new(3);
    net.attach([1, 2, 3], APP);
    net.put(3, "k", "v");
    net.changes(1);
    net.db(1).handle_member_down(Instant::default(), NodeId(3));

    net.delete(3, "k").unwrap();
    net.db(1).handle_member_up(NodeId(3), Boot(1));

    assert_eq!(
        net.kinds(1),
        [EntryChangeKind::Deleted(RemovalReason::OwnerDown)]
    );
    assert_eq!(net.seen(1, "k"), None);
}

#[test]
fn leave_after_down_causes_no_second_event() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.put(2, "k", "v");
    net.changes(1);
    net.down(2);

    net.db(1).handle_member_left(NodeId(2), Boot(1));

    assert_eq!(
        net.kinds(1),
        [EntryChangeKind::Deleted(RemovalReason::OwnerDown)]
    );
    assert!(net.dbs[&1].logs().all(|(log, ..)| log.owner != NodeId(2)));
}

#[test]
fn entries_return_if_a_node_was_wrongly_reported_as_left() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.put(2, "k", "v");
    net.db(1).handle_member_left(NodeId(2), Boot(1));
    assert!(net.dbs[&1].list(APP, None).is_empty());

    net.up(2, 1);
    net.run(Duration::from_secs(5));

    assert_eq!(net.dbs[&1].list(APP, None).len(), 1);
}

#[test]
fn attachment_ends_even_if_its_tombstone_was_collected_first() {
    let mut net = TestNetwork::new(3);
    net.attach([1, 3], APP);
    net.ready(1);
    let late = net.holding(|net| net.put(1, "k", "v"));
    net.detach(1, APP);
    net.run(Duration::from_secs(10));
    // The write arrives only in datagrams, first from a node that does not know of the detach either.
    net.mute = vec![1, 3];
    let _ = net.holding(|net| {
        net.restart_unnoticed(2, 2);
        net.attach([2], APP);
    });
    let late = late.into_iter().map(|(from, sent)| {
        let to = NodeId(2);
        (from, NetDbRecord { to, ..sent })
    });
    net.deliver(late.collect());
    assert_eq!(net.seen(2, "k").as_deref(), Some("v"));

    net.run(Duration::from_secs(5));

    assert_eq!(net.seen(2, "k"), None);
}

#[test]
fn logs_are_removed_after_retention_and_resent_by_their_owner() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.put(2, "k", "v");
    net.cut(2);

    net.run(NetDbConfig::default().retention + Duration::from_secs(1));
    let of_node = |net: &TestNetwork| {
        net.dbs[&1]
            .logs()
            .filter(|(log, ..)| log.owner == NodeId(2))
            .count()
    };
    assert_eq!(of_node(&net), 0);
    assert_eq!(net.members(1, APP), BTreeSet::from([NodeId(1)]));

    net.heal(2);
    net.run(Duration::from_secs(5));
    assert_eq!(net.seen(1, "k").as_deref(), Some("v"));
}

#[test]
fn entries_forwarded_by_a_suspected_node_are_applied() {
    let mut net = TestNetwork::new(3);
    net.attach([1, 2, 3], APP);
    let lost = net.holding(|net| net.put(3, "k", "v"));
    net.deliver(
        lost.into_iter()
            .filter(|(_, sent)| sent.to == NodeId(2))
            .collect(),
    );
    net.db(1).handle_member_down(Instant::default(), NodeId(2));

    net.run(Duration::from_secs(5));

    assert_eq!(net.seen(1, "k").as_deref(), Some("v"));
}

#[test]
fn hidden_key_can_be_created_and_the_later_write_wins() {
    let mut net = TestNetwork::new(3);
    net.attach([1, 2, 3], APP);
    net.put(3, "k", "theirs");
    net.down(3);

    assert_eq!(
        net.try_put(1, "k", "w", PutMode::Update),
        Err(WriteError::NotFound)
    );
    assert_eq!(net.delete(1, "k"), Err(WriteError::NotFound));
    net.put(1, "k", "ours");
    net.up(3, 1);

    assert_eq!(net.seen(2, "k").as_deref(), Some("ours"));
    let owner = NodeId(1);
    assert_eq!(
        net.try_put(2, "k", "w", PutMode::Upsert),
        Err(WriteError::NotOwner { owner })
    );
}

#[test]
fn network_ids_are_not_matched_by_prefix() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.attach([1, 2], OTHER);
    net.put_in(1, APP, b"k", "v");
    net.put_in(1, OTHER, b"k", "v");

    net.detach(1, APP);

    assert!(net.dbs[&2].get(APP, "t", b"k").is_none());
    assert!(net.dbs[&2].get(OTHER, "t", b"k").is_some());
}

#[test]
fn keys_are_arbitrary_bytes_and_not_matched_by_prefix() {
    let keys: [&[u8]; 6] = [b"a", b"a/", b"a/b", b"/", &[0], &[0, 255, 0]];
    let mut net = TestNetwork::new(2);
    net.attach([1], APP);
    for (at, key) in keys.iter().enumerate() {
        net.put_in(1, APP, key, &at.to_string());
    }

    net.attach([2], APP);

    for (at, key) in keys.iter().enumerate() {
        let entry = net.dbs[&2].get(APP, "t", key).unwrap();
        assert_eq!(entry.value.as_bytes(), at.to_string().as_bytes());
    }
    net.delete(1, "a/").unwrap();
    assert_eq!(net.dbs[&2].list(APP, None).len(), keys.len() - 1);
    assert!(net.dbs[&2].get(APP, "t", key("a/b").as_bytes()).is_some());
}

#[test]
fn unanswered_sync_is_degraded() {
    let mut net = TestNetwork::new(2);
    net.attach([1], APP);
    net.put(1, "k", "v");
    net.cut.push(1);

    net.attach([2], APP);
    net.run(Duration::from_secs(2));

    assert_eq!(net.state(2), SyncState::Degraded);
    assert_eq!(net.seen(2, "k"), None);
}

#[test]
fn detach_reports_each_visible_entry_as_deleted() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.put(1, "ours", "v");
    net.put(2, "theirs", "v");
    net.put(1, "deleted", "v");
    net.delete(1, "deleted").unwrap();
    let reported: Vec<_> = net
        .changes(1)
        .into_iter()
        .map(|c| (c.key, c.kind))
        .collect();
    assert_eq!(reported.len(), 4);

    net.detach(1, APP);

    let gone: BTreeSet<Key> = net
        .changes(1)
        .into_iter()
        .map(|change| change.key)
        .collect();
    assert_eq!(gone, BTreeSet::from([key("ours"), key("theirs")]));
}
