//! Forged messages of an authenticated member: they are rejected and counted with reason and sender, and no entry of
//! another node is lost.

mod answers;

use std::{sync::Arc, time::Duration};

use super::net::{APP, TestNetwork};
use crate::{
    model::{Generation, Hlc, Mutated, NetworkId, NodeId, UnixMillis},
    netdb::{
        LogId, NetDb, PutMode, RejectReason,
        logs::{HashedEntry, LogHead, LogUpdate, NextHead, Replica, SignedHead},
        message::{
            Deltas, Digest, Ihave, LogCompletion, LogDelta, LogEntry, NetworkRoot, ProgressQuery,
            ProgressReport, Pull, PushHead, SEQ_MAX, SyncResponse, SyncResult,
        },
    },
    wire::{
        codec,
        record::RecordKind,
        signature::{PublicKey, Signature, Signer, hash},
    },
};

/// Node 2 sends forged messages about node 3 to node 1.
const ATTACKER: NodeId = NodeId(2);
const VICTIM: u64 = 3;

/// Signs only for one node.
#[derive(Debug)]
struct SingleNodeSigner(NodeId);

fn signature(of: NodeId, message: &[u8]) -> Signature {
    let mut signature = [0; 64];
    signature[..16].copy_from_slice(&hash(&[&of.0.to_be_bytes(), message].concat()));
    signature
}

impl Signer for SingleNodeSigner {
    fn identity(&self) -> Option<Arc<[u8]>> {
        None
    }

    fn sign(&self, signer: NodeId, message: &[u8]) -> Option<Signature> {
        (signer == self.0).then(|| signature(signer, message))
    }

    fn key_of(&self, _: NodeId, _: Option<&[u8]>) -> Option<PublicKey> {
        Some(Arc::default())
    }

    fn has_signed(&self, by: (NodeId, &PublicKey), message: &[u8], signed: &Signature) -> bool {
        signature(by.0, message) == *signed
    }
}

/// Three nodes in one network. The third one has written two entries.
fn three() -> TestNetwork {
    let mut net = TestNetwork::signed(3, |node| Arc::new(SingleNodeSigner(node)));
    net.attach([1, 2, 3], APP);
    net.put(VICTIM, "a", "1");
    net.put(VICTIM, "b", "2");
    net
}

fn victims_log(net: &TestNetwork) -> LogId {
    net.dbs[&VICTIM].store.our_log(APP).unwrap()
}

fn our_log(net: &TestNetwork) -> LogId {
    net.dbs[&1].store.our_log(APP).unwrap()
}

/// Passes a record from the liar to node 1.
fn receive_forged(
    net: &mut TestNetwork,
    kind: RecordKind,
    body: &[u8],
) -> Result<(), RejectReason> {
    let now = net.now;
    let db = net.dbs.get_mut(&1).unwrap();
    db.handle_record(now, ATTACKER, kind, body)
}

fn push(head: PushHead, entries: &[(u64, Hlc)]) -> Vec<u8> {
    let mut body = codec::encode(&head);
    body.extend(encoded(entries));
    body
}

fn encoded(entries: &[(u64, Hlc)]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (seq, written) in entries {
        let key = format!("forged {seq}");
        let entry = LogEntry {
            seq: *seq,
            written: *written,
            table: "t",
            key: key.as_bytes(),
            value: Some(b"v"),
        };
        codec::encode_into(&entry, &mut bytes);
    }
    bytes
}

/// Lets node 1 request the network only from the liar, and passes this response.
fn answer(net: &mut TestNetwork, answer: SyncResult) -> Result<(), RejectReason> {
    let now = net.now;
    let db = net.dbs.get_mut(&1).unwrap();
    db.sync.client().forget(ATTACKER);
    db.sync.client().forget(NodeId(VICTIM));
    db.sync_network(now.instant, ATTACKER, APP);
    let mut calls = std::iter::from_fn(|| db.poll_stream());
    let call = calls.find(|call| call.id.to == ATTACKER).unwrap();
    let reply = codec::encode(&SyncResponse {
        network: APP,
        answer,
    });
    db.handle_stream_reply(now, call.id, &reply)
}

/// Signs a log with these entries as the liar, for any owner.
fn sealed(log: &LogId, entries: &[(u64, Hlc)]) -> SignedHead {
    let bytes = encoded(entries);
    let entries = crate::netdb::message::decode_entries(&bytes);
    let entries = entries.map(|entry| HashedEntry::new(entry.unwrap(), &mut Vec::new()));
    let entries: Vec<HashedEntry<'_>> = entries.collect();
    let next = LogUpdate {
        entries: &entries,
        through: entries.last().map_or(0, |hashed| hashed.entry.seq),
        floor: 0,
        kept: None,
    };
    let empty = Replica::new(log.network, Mutated::default(), 1);
    let NextHead { head, .. } = empty.compute_head(log, &next);
    SignedHead {
        head,
        signature: signature(ATTACKER, &head.signed_bytes(log)),
    }
}

/// A head with an invalid signature.
fn claimed(through: u64, floor: u64) -> SignedHead {
    let head = LogHead {
        through,
        floor,
        entries: 1,
        root: [1; 16],
    };
    SignedHead {
        head,
        signature: [0; 64],
    }
}

fn whole(through: u64, floor: u64, kept: Option<Vec<(u64, u64)>>) -> LogCompletion {
    LogCompletion {
        signed_head: claimed(through, floor),
        kept,
    }
}

fn page(log: LogId, entries: &[(u64, Hlc)], whole: Option<LogCompletion>) -> SyncResult {
    let delta = LogDelta {
        log,
        entries: encoded(entries),
        whole,
    };
    pages(vec![delta], None)
}

fn pages(logs: Vec<LogDelta>, next: Option<LogId>) -> SyncResult {
    SyncResult::Deltas(Deltas {
        synced: true,
        next,
        logs,
    })
}

fn refused(db: &NetDb, refusal: RejectReason) -> u64 {
    db.stats().refused.get(&refusal).copied().unwrap_or(0)
}

/// Checks the count for a reason, that the liar is recorded as the sender, and that the victim's entries still exist.
fn assert_refused(net: &TestNetwork, refusal: RejectReason, count: u64) {
    let stats = net.dbs[&1].stats();
    assert_eq!(refused(&net.dbs[&1], refusal), count, "{stats:?}");
    assert_eq!(
        stats.refused_last.get(&refusal),
        Some(&ATTACKER),
        "{stats:?}"
    );
    assert_eq!(stats.faulty.contains_key(&ATTACKER), refusal.is_fault());
    assert_unchanged(net);
}

fn assert_unchanged(net: &TestNetwork) {
    assert_eq!(net.seen(1, "a").as_deref(), Some("1"));
    assert_eq!(net.seen(1, "b").as_deref(), Some("2"));
}

#[test]
fn invalid_ranges_are_rejected() {
    let mut net = three();
    let log = victims_log(&net);
    let ranges = [
        vec![(0, 5)],
        vec![(9, 3)],
        vec![(5, 7), (6, 9)],
        vec![(1, u64::MAX)],
        vec![(1, 1); 300],
    ];

    for ranges in &ranges {
        let (log, ranges) = (log, ranges.clone());
        let ihave = Ihave {
            log,
            ranges: ranges.clone(),
            large: false,
        };
        let message = [
            receive_forged(&mut net, RecordKind::IHAVE, &codec::encode(&ihave)),
            receive_forged(
                &mut net,
                RecordKind::PULL,
                &codec::encode(&Pull { log, ranges }),
            ),
        ];
        assert_eq!(message, [Err(RejectReason::Malformed); 2]);
    }

    assert_refused(&net, RejectReason::Malformed, 2 * ranges.len() as u64);
}

#[test]
fn too_large_entry_numbers_are_rejected() {
    let mut net = three();
    let log = victims_log(&net);
    let beyond = SEQ_MAX + 1;
    let far = LogId {
        epoch: beyond,
        ..log
    };

    let head = PushHead {
        log,
        signed_head: None,
    };
    let entry = [(beyond, Hlc::default())];
    let message = [
        receive_forged(&mut net, RecordKind::PUSH, &push(head, &entry)),
        receive_forged(
            &mut net,
            RecordKind::PUSH,
            &push(
                PushHead {
                    log,
                    signed_head: Some(claimed(beyond, u64::MAX)),
                },
                &[],
            ),
        ),
        receive_forged(
            &mut net,
            RecordKind::PUSH,
            &push(
                PushHead {
                    log: far,
                    signed_head: None,
                },
                &[(1, Hlc::default())],
            ),
        ),
        receive_forged(
            &mut net,
            RecordKind::PROGRESS_QUERY,
            &codec::encode(&ProgressQuery { log, seq: beyond }),
        ),
        answer(&mut net, page(log, &[], Some(whole(beyond, 0, None)))),
    ];

    assert_eq!(message, [Err(RejectReason::Malformed); 5]);
    assert_refused(&net, RejectReason::Malformed, 5);
}

#[test]
fn attachment_without_log_entry_is_rejected() {
    let mut net = three();
    let log = LogId {
        epoch: 0,
        ..victims_log(&net)
    };

    let message = receive_forged(
        &mut net,
        RecordKind::PUSH,
        &push(
            PushHead {
                log,
                signed_head: None,
            },
            &[(1, Hlc::default())],
        ),
    );

    assert_eq!(message, Err(RejectReason::Malformed));
    assert_refused(&net, RejectReason::Malformed, 1);
}

#[test]
fn unknown_entries_of_our_own_log_are_rejected() {
    let mut net = three();
    net.put(1, "ours", "v");
    let log = our_log(&net);
    let head = PushHead {
        log,
        signed_head: None,
    };
    let ihave = Ihave {
        log,
        ranges: vec![(7, 9)],
        large: false,
    };
    let newer = LogId {
        generation: Generation(2),
        ..log
    };
    let elsewhere = LogId {
        epoch: log.epoch + 50,
        ..log
    };

    let message = [
        receive_forged(
            &mut net,
            RecordKind::PUSH,
            &push(head, &[(2, Hlc::default())]),
        ),
        receive_forged(&mut net, RecordKind::IHAVE, &codec::encode(&ihave)),
        receive_forged(
            &mut net,
            RecordKind::PUSH,
            &push(PushHead { log: newer, ..head }, &[]),
        ),
        receive_forged(
            &mut net,
            RecordKind::PUSH,
            &push(
                PushHead {
                    log: elsewhere,
                    ..head
                },
                &[],
            ),
        ),
    ];
    let known = receive_forged(
        &mut net,
        RecordKind::PUSH,
        &push(head, &[(1, Hlc::default())]),
    );
    answer(&mut net, page(log, &[], Some(whole(9, 0, None)))).unwrap();

    assert_eq!(message, [Err(RejectReason::Forged); 4]);
    assert_eq!(
        known,
        Err(RejectReason::Over),
        "the entry exists, so it is not forged"
    );
    assert_refused(&net, RejectReason::Forged, 5);
    assert_eq!(net.seen(1, "ours").as_deref(), Some("v"));
}

#[test]
fn timestamp_from_the_future_does_not_affect_the_clock_of_the_receiver() {
    let mut net = three();
    let log = LogId {
        owner: ATTACKER,
        ..net.dbs[&2].store.our_log(APP).unwrap()
    };
    let ahead = Hlc((net.now.wall.0 + 60_001) << 16);
    for entry in [(1, ahead), (2, Hlc(u64::MAX))] {
        let head = PushHead {
            log,
            signed_head: Some(sealed(&log, &[entry])),
        };

        receive_forged(&mut net, RecordKind::PUSH, &push(head, &[entry])).unwrap();
        let ours = net.try_put(1, "ours", "v", PutMode::Upsert).unwrap();

        assert!(ours.written.wall() < UnixMillis(net.now.wall.0 + 1_000));
    }
}

#[test]
fn lower_floor_is_ignored() {
    let mut net = three();
    net.put(VICTIM, "c", "3");
    net.delete(VICTIM, "c").unwrap();
    net.run(Duration::from_secs(5));
    let log = victims_log(&net);
    let floor = |net: &TestNetwork| {
        net.dbs[&1]
            .store
            .replica(APP)
            .unwrap()
            .log(&log)
            .unwrap()
            .floor
    };
    let before = floor(&net);
    assert!(before > 0);

    let signed_head = Some(claimed(4, 1));
    let head = PushHead { log, signed_head };
    receive_forged(&mut net, RecordKind::PUSH, &push(head, &[])).unwrap();
    answer(&mut net, page(log, &[], Some(whole(4, 1, None)))).unwrap();

    assert_eq!(floor(&net), before);
    assert_unchanged(&net);
}

#[test]
fn impossible_progress_in_our_log_is_rejected() {
    let mut net = three();
    net.put(1, "ours", "v");
    let log = our_log(&net);

    let message = receive_forged(
        &mut net,
        RecordKind::PROGRESS_REPORT,
        &codec::encode(&ProgressReport { log, prefix: 2 }),
    );

    assert_eq!(message, Err(RejectReason::Inconsistent));
    assert_refused(&net, RejectReason::Inconsistent, 1);
}

#[test]
fn invented_owners_use_no_memory() {
    let mut net = three();
    let log = victims_log(&net);
    let (stored, owners) = (net.dbs[&1].len(), net.dbs[&1].store.owners().len());

    for owner in 100..6_100 {
        let made_up = LogId {
            owner: NodeId(owner),
            ..log
        };
        let entries = [(1, Hlc::default())];
        let head = |signed_head| PushHead {
            log: made_up,
            signed_head,
        };
        let unsigned = push(head(None), &entries);
        let signed = push(head(Some(sealed(&made_up, &entries))), &entries);
        receive_forged(&mut net, RecordKind::PUSH, &unsigned).unwrap();
        assert_eq!(
            receive_forged(&mut net, RecordKind::PUSH, &signed),
            Err(RejectReason::Forged)
        );
    }

    let db = &net.dbs[&1];
    assert_eq!((db.len(), db.store.owners().len()), (stored, owners));
    assert!(db.pending.len() <= 4096);
    assert_refused(&net, RejectReason::Forged, 6_000);
}

#[test]
fn only_two_generations_of_an_owner_are_kept() {
    let mut net = three();
    let log = net.dbs[&2].store.our_log(APP).unwrap();

    for generation in 2..500 {
        let log = LogId {
            generation: Generation(generation),
            ..log
        };
        let entries = [(1, Hlc::default())];
        let head = PushHead {
            log,
            signed_head: Some(sealed(&log, &entries)),
        };
        receive_forged(&mut net, RecordKind::PUSH, &push(head, &entries)).unwrap();
    }

    let of_attacker = net.dbs[&1].logs().filter(|(log, ..)| log.owner == ATTACKER);
    let of_attacker = of_attacker.count();
    assert!(
        (2..=4).contains(&of_attacker),
        "{of_attacker} logs instead of two per network"
    );
    assert_unchanged(&net);
}

#[test]
fn entries_signed_by_another_node_are_rejected() {
    let mut net = three();
    let log = victims_log(&net);
    let newer = LogId {
        generation: Generation(2),
        ..log
    };
    let reattached = LogId {
        epoch: log.epoch + 1,
        ..log
    };
    let entries = [(3, Hlc::default()), (4, Hlc::default())];

    for log in [log, newer, reattached] {
        let signed_head = Some(sealed(&log, &entries));
        let message = [
            receive_forged(
                &mut net,
                RecordKind::PUSH,
                &push(PushHead { log, signed_head }, &entries),
            ),
            receive_forged(
                &mut net,
                RecordKind::PUSH,
                &push(PushHead { log, signed_head }, &[]),
            ),
        ];
        assert_eq!(message, [Err(RejectReason::Forged); 2]);
        // An unsigned entry is buffered and not visible.
        let head = PushHead {
            log,
            signed_head: None,
        };
        receive_forged(&mut net, RecordKind::PUSH, &push(head, &entries)).unwrap();
        assert_eq!(net.seen(1, "forged 3"), None);
    }

    assert_refused(&net, RejectReason::Forged, 6);
    // Entries with these numbers are buffered now. The victim's own entries are applied nevertheless.
    net.put(VICTIM, "c", "3");
    net.put(VICTIM, "d", "4");
    assert_eq!(net.seen(1, "c").as_deref(), Some("3"));
    assert_eq!(net.seen(1, "d").as_deref(), Some("4"));
    assert_eq!(net.seen(1, "forged 4"), None);
}

#[test]
fn digests_of_nodes_that_are_not_members_are_ignored() {
    let mut net = three();
    let digest = codec::encode(&Digest {
        roots: vec![NetworkRoot {
            network: APP,
            hash: 12_345,
            synced: true,
        }],
        answer: false,
    });
    let now = net.now;
    let db = net.dbs.get_mut(&1).unwrap();

    for foreign in 1_000..2_000 {
        db.handle_record(now, NodeId(foreign), RecordKind::DIGEST, &digest)
            .unwrap();
    }

    assert!(db.poll_stream().is_none());
    assert_eq!(db.stats().queued, 0);
    assert_eq!(db.poll_transmit(), None);
    assert_unchanged(&net);
}
