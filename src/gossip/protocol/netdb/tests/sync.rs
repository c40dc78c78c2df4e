//! Anti-entropy and initial sync: their cost, and members that are new or do not answer.

use std::{sync::Arc, time::Duration};

use super::net::{APP, TestNetwork, key, table};
use crate::{
    model::{Boot, Generation, Hlc, NetworkId, NodeId, Now, Value},
    netdb::{
        LogId, NetDb, NetDbConfig, PutMode, SyncState,
        gossip::QUEUE_MAX,
        logs::{HashedEntry, LogUpdate},
        message::LogEntry,
    },
    wire::{
        codec,
        signature::{PublicKey, Signature, Signer, Unsigned},
    },
};

/// Adds a log with `seqs` entries for each owner to the network of one node.
fn fill(db: &mut NetDb, net: &TestNetwork, owners: std::ops::Range<u64>, seqs: u64) {
    for owner in owners {
        let log = log_of(owner);
        db.store.record_owner(net.now.instant, &log).unwrap();
        for seq in 1..=seqs {
            let key = format!("{owner}/{seq}");
            let entry = LogEntry {
                seq,
                written: Hlc::default().tick(net.now.wall),
                table: "t",
                key: key.as_bytes(),
                value: Some(b"v"),
            };
            write(db, log, entry);
        }
    }
}

/// Adds a log to node 2 that node 1 lacks.
fn fill_one_more(net: &mut TestNetwork) {
    let mut db = net.dbs.remove(&2).unwrap();
    fill(&mut db, net, 90..91, 1);
    net.dbs.insert(2, db);
}

/// Adds the next entry to a log of another owner.
fn write(db: &mut NetDb, log: LogId, entry: LogEntry<'_>) {
    let next = LogUpdate {
        entries: &[HashedEntry::new(entry, &mut Vec::new())],
        through: entry.seq,
        floor: 0,
        kept: None,
    };
    db.store.apply_update(log, &next).unwrap();
}

fn log_of(owner: u64) -> LogId {
    LogId {
        network: APP,
        owner: NodeId(owner),
        generation: Generation(1),
        epoch: 1,
    }
}

/// Syncs node 1 from node 2. Returns the bytes of the requests and of the responses.
fn reconcile(net: &mut TestNetwork) -> (usize, usize) {
    let now = net.now;
    let (mut asked, mut answered) = (0, 0);
    let mut requester = net.dbs.remove(&1).unwrap();
    requester.sync_network(now.instant, NodeId(2), APP);
    while let Some(call) = requester.poll_stream() {
        asked += call.request.len();
        let reply = net
            .dbs
            .get_mut(&2)
            .unwrap()
            .handle_stream(NodeId(1), &call.request)
            .unwrap();
        answered += reply.len();
        requester.handle_stream_reply(now, call.id, &reply).unwrap();
    }
    net.dbs.insert(1, requester);
    (asked, answered)
}

fn pair_with_logs(logs: u64, seqs: u64) -> TestNetwork {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    for owner in 10..10 + logs {
        for db in net.dbs.values_mut() {
            db.handle_member_up(NodeId(owner), Boot(1));
        }
    }
    for node in [1, 2] {
        let mut db = net.dbs.remove(&node).unwrap();
        fill(&mut db, &net, 10..10 + logs, seqs);
        net.dbs.insert(node, db);
    }
    net
}

#[test]
fn sync_cost_depends_on_the_difference() {
    let mut net = pair_with_logs(5_000, 1);
    let mut other = net.dbs.remove(&2).unwrap();
    let entry = LogEntry {
        seq: 2,
        written: Hlc::default().tick(net.now.wall),
        table: "t",
        key: b"late",
        value: Some(b"v"),
    };
    write(&mut other, log_of(4_321), entry);
    net.dbs.insert(2, other);
    assert_ne!(net.root(1), net.root(2));

    let (asked, answered) = reconcile(&mut net);

    assert_eq!(net.root(1), net.root(2));
    // 64 sums of 9 bytes, then about 80 logs of a bucket at some 12 bytes each.
    assert!(asked < 4_000, "{asked} bytes asked");
    assert!(answered < 400, "{answered} bytes answered");
}

#[test]
fn sync_after_a_partition_sends_few_duplicates() {
    const ENTRIES: usize = 400;
    let value = "v".repeat(100);
    for pages in [1, 10] {
        let mut net = TestNetwork::new(5);
        net.attach([1, 2, 3, 4, 5], APP);
        net.run(Duration::from_secs(5));
        for db in net.dbs.values_mut() {
            Arc::make_mut(&mut db.config).page = ENTRIES * 5 * value.len() / pages;
        }
        net.cut(5);
        for entry in 0..ENTRIES {
            for node in 1..=5 {
                net.put(node, &format!("{node}/{entry}"), &value);
            }
        }
        assert_ne!(net.root(1), net.root(5));
        net.sent = 0;

        net.heal(5);
        net.run(Duration::from_millis(100));

        assert!((1..5).all(|node| net.root(node) == net.root(5)));
        // Four nodes lack the entries of one, and this one lacks those of the four.
        let lacked = 8 * ENTRIES * value.len();
        let times = net.sent as f64 / lacked as f64;
        assert!(times < 1.5, "{times} times the missing bytes");
    }
}

#[test]
fn queue_overflow_starts_a_sync() {
    let mut net = TestNetwork::new(2);
    net.attach([1, 2], APP);
    net.run(Duration::from_secs(3));
    let now = net.now;
    let db = net.dbs.get_mut(&1).unwrap();
    // Without announcements, only pushes and digests remain.
    db.gossip.announce_after(Duration::from_hours(1));

    // The last write finds the queue full, and the queue is dropped.
    for turn in 0..=QUEUE_MAX {
        let (key, value) = (key(&turn.to_string()), Value::new("v").unwrap());
        db.put(now, (APP, &table(), &key), &value, PutMode::Create)
            .unwrap();
    }
    assert_eq!(db.stats().overflows, 1);
    assert!(db.stats().queued < 10);
    net.deliver_all();

    assert_eq!(net.root(1), net.root(2));
}

#[test]
fn late_response_is_not_matched_with_a_later_request() {
    let mut net = pair_with_logs(10, 1);
    let now = net.now;
    fill_one_more(&mut net);
    let mut requester = net.dbs.remove(&1).unwrap();
    let answering = net.dbs.get_mut(&2).unwrap();
    // The member goes down during the response for one log, and is asked for all logs after it has returned.
    requester.fetch_log(now.instant, NodeId(2), log_of(90));
    let former = requester.poll_stream().unwrap();
    let late = answering.handle_stream(NodeId(1), &former.request).unwrap();
    requester.handle_member_down(now.instant, NodeId(2));
    requester.handle_member_up(NodeId(2), Boot(1));
    requester.sync_network(now.instant, NodeId(2), APP);
    let call = requester.poll_stream().unwrap();
    let stored = |db: &NetDb| db.logs().filter(|log| log.0.network == APP).count();
    let before = stored(&requester);

    requester
        .handle_stream_reply(now, former.id, &late)
        .unwrap();

    assert_eq!(stored(&requester), before);
    let reply = answering.handle_stream(NodeId(1), &call.request).unwrap();
    requester.handle_stream_reply(now, call.id, &reply).unwrap();
    assert_eq!(stored(&requester), before + 1);
}

#[test]
fn request_is_repeated_if_a_log_was_removed_meanwhile() {
    let mut net = pair_with_logs(10, 1);
    let (start, owner) = (net.now, NodeId(15));
    let entry = LogEntry {
        seq: 2,
        written: Hlc::default().tick(start.wall),
        table: "t",
        key: b"late",
        value: Some(b"v"),
    };
    let other = net.dbs.get_mut(&2).unwrap();
    write(other, log_of(15), entry);
    let mut requester = net.dbs.remove(&1).unwrap();
    requester.handle_member_down(start.instant, owner);
    let forgotten = Now {
        instant: start.instant + NetDbConfig::default().retention,
        ..start
    };
    requester.sync_network(forgotten.instant, NodeId(2), APP);
    let call = requester.poll_stream().unwrap();
    let answering = net.dbs.get_mut(&2).unwrap();
    let reply = answering.handle_stream(NodeId(1), &call.request).unwrap();

    // The log that existed at the time of the request is removed before the response arrives.
    requester.handle_timeout(forgotten);
    requester.handle_member_up(owner, Boot(1));
    requester
        .handle_stream_reply(forgotten, call.id, &reply)
        .unwrap();

    let stored = |db: &NetDb| db.get(APP, "t", b"15/1").is_some();
    assert!(!stored(&requester));
    while let Some(call) = requester.poll_stream() {
        let reply = answering.handle_stream(NodeId(1), &call.request).unwrap();
        requester
            .handle_stream_reply(forgotten, call.id, &reply)
            .unwrap();
    }
    assert!(stored(&requester));
}

/// Adds a log of owner 10 to node 2 in which every other entry is superseded, and syncs node 1.
fn fetch_log_with_gaps(entries: u64, value: &[u8]) -> TestNetwork {
    let mut net = pair_with_logs(1, 1);
    let mut other = net.dbs.remove(&2).unwrap();
    for seq in 2..=entries {
        let unique = format!("{seq}");
        let entry = LogEntry {
            seq,
            written: Hlc::default().tick(net.now.wall),
            table: "t",
            key: if seq % 2 == 0 {
                b"again"
            } else {
                unique.as_bytes()
            },
            value: Some(value),
        };
        write(&mut other, log_of(10), entry);
    }
    net.dbs.insert(2, other);
    reconcile(&mut net);
    net
}

#[test]
fn log_with_many_gaps_is_synced() {
    let mut net = fetch_log_with_gaps(1024, b"v");

    assert_eq!(net.root(1), net.root(2));
    assert_eq!(net.dbs[&1].len(), net.dbs[&2].len());
}

#[test]
fn log_with_many_gaps_is_synced_in_several_pages() {
    let mut net = fetch_log_with_gaps(20_000, &[7; 100]);

    assert_eq!(net.root(1), net.root(2));
    assert_eq!(net.dbs[&1].len(), net.dbs[&2].len());
    assert!(net.dbs[&1].stats().refused.is_empty());
}

#[test]
fn network_with_rejected_entries_is_not_synced() {
    let mut net = TestNetwork::signed(2, |node| match node {
        NodeId(2) => Arc::new(RejectsApp),
        _ => Arc::new(Unsigned),
    });
    net.attach([1], APP);
    net.run(Duration::from_secs(5));
    assert_eq!(net.state(1), SyncState::Synced);
    net.put(1, "k", "v");

    net.attach([2], APP);
    net.run(Duration::from_secs(2));

    assert_eq!(net.seen(2, "k"), None);
    assert_eq!(net.state(2), SyncState::Syncing);
}

#[test]
fn response_to_a_request_before_a_detach_is_ignored() {
    let mut net = pair_with_logs(10, 1);
    let now = net.now;
    fill_one_more(&mut net);
    let mut requester = net.dbs.remove(&1).unwrap();
    requester.sync_network(now.instant, NodeId(2), APP);
    let call = requester.poll_stream().unwrap();
    let answering = net.dbs.get_mut(&2).unwrap();
    let reply = answering.handle_stream(NodeId(1), &call.request).unwrap();

    requester.detach(now, APP).unwrap();
    requester.attach(now, APP).unwrap();
    requester.handle_stream_reply(now, call.id, &reply).unwrap();

    assert_eq!(
        requester.logs().filter(|log| log.0.network == APP).count(),
        0
    );
}

#[test]
fn differences_in_many_logs_are_found_by_comparing_parts() {
    let mut net = pair_with_logs(20_000, 1);
    let mut other = net.dbs.remove(&2).unwrap();
    for owner in (10..20_010).step_by(1_000) {
        let entry = LogEntry {
            seq: 2,
            written: Hlc::default().tick(net.now.wall),
            table: "t",
            key: b"late",
            value: Some(b"v"),
        };
        write(&mut other, log_of(owner), entry);
    }
    net.dbs.insert(2, other);

    let (asked, answered) = reconcile(&mut net);

    assert_eq!(net.root(1), net.root(2));
    // 20,000 summaries would be 250 kB.
    assert!(asked < 20_000, "{asked} bytes asked");
    assert!(answered < 4_000, "{answered} bytes answered");
}

#[test]
fn state_of_several_pages_is_synced() {
    let mut net = pair_with_logs(300, 1);
    let mut other = net.dbs.remove(&2).unwrap();
    fill(&mut other, &net, 1_000..1_003, 30_000);
    net.dbs.insert(2, other);
    for owner in 1_000..1_003 {
        let db = net.dbs.get_mut(&1).unwrap();
        db.handle_member_up(NodeId(owner), Boot(1));
    }
    for owner in 1_000..1_003 {
        let db = net.dbs.get_mut(&2).unwrap();
        db.handle_member_up(NodeId(owner), Boot(1));
    }

    let (_, answered) = reconcile(&mut net);

    assert!(answered > 1_000_000, "{answered} bytes: several pages");
    assert_eq!(net.root(1), net.root(2));
}

#[test]
fn joining_node_requests_a_share_from_each_neighbour() {
    let mut net = TestNetwork::new(3);
    net.attach([1, 2], APP);
    net.run(Duration::from_secs(4));
    for n in 0..50 {
        net.put(1, &format!("a{n}"), "v");
        net.put(2, &format!("b{n}"), "v");
    }
    net.changes(3);

    net.attach([3], APP);
    net.run(Duration::from_millis(100));

    assert_eq!(net.state(3), SyncState::Synced);
    assert_eq!(net.dbs[&3].list(APP, None).len(), 100);
    let syncs = net.dbs[&3].stats().syncs;
    assert!(syncs <= 4, "{syncs} requests");
}

#[test]
fn new_members_do_not_accept_each_other_as_complete() {
    let mut net = TestNetwork::new(3);
    net.attach([1], APP);
    net.run(Duration::from_secs(4));
    net.put(1, "k", "v");
    // The only member with data cannot be reached, and is not considered down yet.
    net.cut.push(1);

    net.attach([2, 3], APP);
    net.run(Duration::from_secs(1));

    assert_ne!(net.state(2), SyncState::Synced);
    assert_ne!(net.state(3), SyncState::Synced);
}

#[test]
fn failed_member_is_replaced_by_another_one() {
    let mut net = TestNetwork::new(3);
    net.attach([1, 2], APP);
    net.run(Duration::from_secs(4));
    net.put(2, "k", "v");
    net.cut.push(1);

    net.attach([3], APP);
    net.run(Duration::from_secs(3));

    let states: Vec<SyncState> = net.states(3);
    assert!(states.contains(&SyncState::Degraded), "{states:?}");
    assert_eq!(states.last(), Some(&SyncState::Synced));
    assert_eq!(net.seen(3, "k").as_deref(), Some("v"));
}

#[test]
fn failed_member_degrades_all_its_scheduled_networks() {
    const OTHER: NetworkId = NetworkId(2);
    let mut net = TestNetwork::new(2);
    net.attach([1], APP);
    net.attach([1], OTHER);
    net.run(Duration::from_secs(4));
    net.cut.push(1);

    net.attach([2], APP);
    net.attach([2], OTHER);
    net.run(Duration::from_secs(2));

    assert_eq!(net.state_of(2, APP), SyncState::Degraded);
    assert_eq!(net.state_of(2, OTHER), SyncState::Degraded);
}

#[test]
fn node_without_member_list_is_not_synced() {
    let mut net = TestNetwork::new(3);
    net.attach([1, 2], APP);
    net.run(Duration::from_secs(4));
    net.put(2, "k", "v");
    net.cut.push(3);
    net.restart(3, 2);

    net.attach([3], APP);
    net.run(Duration::from_secs(8));
    assert_ne!(net.state(3), SyncState::Synced);
    net.cut.clear();
    net.run(Duration::from_secs(4));

    assert_eq!(net.state(3), SyncState::Synced);
    assert_eq!(net.seen(3, "k").as_deref(), Some("v"));
}

#[test]
fn first_node_of_a_cluster_becomes_synced() {
    let mut net = TestNetwork::new(1);

    assert_eq!(net.state_of(1, NetworkId::CLUSTER), SyncState::Syncing);
    net.run(Duration::from_secs(5));

    assert_eq!(net.state_of(1, NetworkId::CLUSTER), SyncState::Synced);
    net.attach([1], APP);
    assert_eq!(net.state(1), SyncState::Synced);
}

/// Rejects the signatures of all logs of the network [`APP`].
#[derive(Debug)]
struct RejectsApp;

impl Signer for RejectsApp {
    fn identity(&self) -> Option<Arc<[u8]>> {
        None
    }

    fn sign(&self, signer: NodeId, message: &[u8]) -> Option<Signature> {
        Unsigned.sign(signer, message)
    }

    fn key_of(&self, node: NodeId, identity: Option<&[u8]>) -> Option<PublicKey> {
        Unsigned.key_of(node, identity)
    }

    fn has_signed(&self, by: (NodeId, &PublicKey), message: &[u8], signature: &Signature) -> bool {
        let of_app = codec::encode(&("weft log", APP));
        !message.starts_with(&of_app) && Unsigned.has_signed(by, message, signature)
    }
}

#[test]
fn restarted_nodes_do_not_confirm_each_other_while_a_synced_member_is_slow() {
    for has_failed in [false, true] {
        let mut net = TestNetwork::new(3);
        net.attach([1, 2, 3], APP);
        net.put(3, "k", &"v".repeat(4_000));
        net.run(Duration::from_secs(5));
        net.slow.push(3);

        net.restart_unnoticed(1, 2);
        net.restart_unnoticed(2, 2);
        net.up(1, 2);
        net.up(2, 2);
        net.attach([1, 2], APP);
        net.run(Duration::from_secs(25));

        assert_ne!(net.state(1), SyncState::Synced);
        assert_ne!(net.state(2), SyncState::Synced);

        if has_failed {
            net.cut(3);
        } else {
            net.slow.clear();
        }
        net.run(Duration::from_secs(15));

        assert_eq!([net.state(1), net.state(2)], [SyncState::Synced; 2]);
        assert_eq!(net.seen(1, "k").is_none(), has_failed);
    }
}
