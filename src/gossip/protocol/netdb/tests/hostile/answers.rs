//! Forged requests and responses on streams.

use std::time::Duration;

use super::*;
use crate::netdb::{
    logs::BucketSet,
    message::{Fetch, LogSummary, SyncQuery, SyncRequest},
};

#[test]
fn request_with_impossible_progress_is_rejected() {
    let mut net = three();
    net.delete(1, "none").unwrap_err();
    let log = our_log(&net);
    let fetch = Fetch {
        scope: BucketSet::whole(),
        from: None,
        through: None,
        logs: vec![LogSummary {
            log,
            through: u64::MAX,
            floor: 0,
            cut: 0,
        }],
    };
    let request = codec::encode(&SyncRequest {
        network: APP,
        ask: SyncQuery::Fetch(fetch),
    });

    let answered = net
        .dbs
        .get_mut(&1)
        .unwrap()
        .handle_stream(ATTACKER, &request);

    assert_eq!(answered, Err(RejectReason::Malformed));
    assert_refused(&net, RejectReason::Malformed, 1);
}

#[test]
fn inconsistent_snapshots_are_rejected() {
    let mut net = three();
    let log = victims_log(&net);
    let malformed = [
        whole(2, 3, Some(vec![])),
        whole(9, 5, Some(vec![(4, 3)])),
        whole(9, 5, Some(vec![(1, 2), (2, 3)])),
        whole(9, 5, Some(vec![(4, 6)])),
        whole(9, 5, Some(vec![(0, 2)])),
    ];

    let handled = malformed.map(|whole| {
        net.run(Duration::from_secs(1));
        answer(&mut net, page(log, &[], Some(whole)))
    });

    assert_eq!(handled, [Err(RejectReason::Malformed); 5]);
    assert_refused(&net, RejectReason::Malformed, 5);
    assert_eq!(
        net.dbs[&1]
            .store
            .replica(APP)
            .unwrap()
            .log(&log)
            .unwrap()
            .floor,
        0
    );
}

/// Returns the correct response of the victim to node 1, which has missed some of its writes.
fn honest_answer(net: &mut TestNetwork) -> LogDelta {
    net.cut.push(1);
    net.put(VICTIM, "c", "3");
    net.delete(VICTIM, "b").unwrap();
    net.put(VICTIM, "d", "4");
    let now = net.now;
    let db = net.dbs.get_mut(&1).unwrap();
    db.sync_network(now.instant, NodeId(VICTIM), APP);
    let call = db.poll_stream().unwrap();
    db.handle_stream_failed(now.instant, call.id);
    let victim = net.dbs.get_mut(&VICTIM).unwrap();
    let reply = victim.handle_stream(NodeId(1), &call.request).unwrap();
    let reply: SyncResponse = codec::decode(&reply).unwrap();
    let SyncResult::Deltas(page) = reply.answer else {
        panic!("{reply:?}");
    };
    let log = victims_log(net);
    page.logs
        .into_iter()
        .find(|delta| delta.log == log)
        .unwrap()
}

#[test]
fn forwarding_node_cannot_add_omit_or_restore_entries() {
    let mut net = three();
    let honest = honest_answer(&mut net);
    let entries: Vec<LogEntry<'_>> = crate::netdb::message::decode_entries(&honest.entries)
        .map(Result::unwrap)
        .collect();
    let with = |entries: &[LogEntry<'_>]| {
        let mut bytes = Vec::new();
        entries
            .iter()
            .for_each(|entry| codec::encode_into(entry, &mut bytes));
        LogDelta {
            entries: bytes,
            ..honest.clone()
        }
    };
    let mut changed = entries.clone();
    changed[0].value = Some(b"another");
    let mut more = entries.clone();
    more.push(LogEntry { seq: 2, ..more[0] });
    let forged = [
        with(&entries[1..]),
        with(&entries[..entries.len() - 1]),
        with(&changed),
        with(&[]),
    ];

    for delta in &forged {
        net.run(Duration::from_secs(1));
        answer(&mut net, pages(vec![delta.clone()], None)).unwrap();
    }

    assert_refused(&net, RejectReason::Inconsistent, forged.len() as u64);
    net.run(Duration::from_secs(1));
    answer(&mut net, pages(vec![with(&more)], None)).unwrap();
    assert_eq!(net.seen(1, "b"), None);
    assert_eq!(net.seen(1, "c").as_deref(), Some("3"));
    assert_eq!(net.seen(1, "d").as_deref(), Some("4"));
}

#[test]
fn response_about_other_logs_is_rejected() {
    let mut net = three();
    let log = victims_log(&net);
    let other = LogId {
        network: NetworkId::CLUSTER,
        epoch: 0,
        ..log
    };
    let twice = LogDelta {
        log,
        entries: encoded(&[(9, Hlc::default())]),
        whole: None,
    };

    let elsewhere = answer(&mut net, page(other, &[], None));
    net.run(Duration::from_secs(1));
    let twice = answer(&mut net, pages(vec![twice.clone(), twice], None));

    assert_eq!([elsewhere, twice], [Err(RejectReason::Inconsistent); 2]);
    assert_refused(&net, RejectReason::Inconsistent, 2);
}

#[test]
fn endless_pages_are_cancelled() {
    let mut net = three();
    let log = victims_log(&net);
    let now = net.now;
    let db = net.dbs.get_mut(&1).unwrap();
    db.sync_network(now.instant, ATTACKER, APP);
    let mut asked = 0;
    let mut epoch = 0;

    let end = loop {
        let Some(call) = db.poll_stream() else {
            panic!("neither a request nor an error");
        };
        asked += 1;
        epoch += 1;
        assert!(asked < 1_000, "endless requests");
        let next = Some(LogId {
            owner: NodeId(u64::MAX),
            epoch,
            ..log
        });
        let reply = SyncResponse {
            network: APP,
            answer: pages(Vec::new(), next),
        };
        if let Err(refusal) = db.handle_stream_reply(now, call.id, &codec::encode(&reply)) {
            break refusal;
        }
    };

    assert_eq!(end, RejectReason::Endless);
    assert!(db.poll_stream().is_none());
    assert_refused(&net, RejectReason::Endless, 1);
}

#[test]
fn false_digests_cause_one_sync_at_a_time() {
    let mut net = three();
    let digest = codec::encode(&Digest {
        roots: vec![
            NetworkRoot {
                network: APP,
                hash: 12_345,
                synced: true,
            };
            80
        ],
        answer: false,
    });
    let before = net.dbs[&1].stats().syncs;

    for _ in 0..100 {
        receive_forged(&mut net, RecordKind::DIGEST, &digest).unwrap();
    }
    let in_flight = net.dbs[&1].stats().syncs - before;
    net.deliver_all();

    assert_eq!(in_flight, 1, "one request per member at a time");
    assert_eq!(net.root(1), net.root(3));
    assert_unchanged(&net);
    let log = our_log(&net);
    let head = net.dbs[&1].store.position(&log).0;
    assert!(net.dbs[&1].store.progress(APP, ATTACKER) <= head);
}

#[test]
fn response_with_parts_that_were_not_compared_is_rejected() {
    let mut net = three();
    let now = net.now;
    let db = net.dbs.get_mut(&1).unwrap();
    db.compare_parts(now.instant, ATTACKER, BucketSet::share(0, 2));
    let call = db.poll_stream().unwrap();
    let reply = codec::encode(&SyncResponse {
        network: APP,
        answer: SyncResult::Differs(BucketSet::share(1, 2)),
    });

    let handled = db.handle_stream_reply(now, call.id, &reply);

    assert_eq!(handled, Err(RejectReason::Inconsistent));
    assert_refused(&net, RejectReason::Inconsistent, 1);
}
