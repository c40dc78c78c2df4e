//! Behaviour if datagrams and stream segments are lost.

use std::{collections::BTreeSet, time::Duration};

use super::net::{APP, TestNetwork};
use crate::{
    model::NodeId,
    netdb::{PutMode, SyncState, message::Ihave},
    wire::{codec, record::RecordKind},
};

const SOON: Duration = Duration::from_millis(60);

/// Creates nodes in one network with `entries` entries. `is_lossy` is what membership reports about packet loss.
fn net(nodes: u64, entries: usize, is_lossy: bool) -> TestNetwork {
    let mut net = TestNetwork::new(nodes + 1);
    for node in 1..=nodes {
        net.attach([node], APP);
    }
    for entry in 0..entries {
        net.put(1, &entry.to_string(), "v");
    }
    net.run(Duration::from_secs(3));
    net.dbs.values_mut().for_each(|db| db.set_lossy(is_lossy));
    net
}

#[test]
fn write_is_reannounced_after_all_datagrams_were_lost() {
    for is_lossy in [true, false] {
        let mut net = net(3, 0, is_lossy);
        net.mute.extend([1, 2, 3]);
        net.cut.push(2);
        net.put(1, "web", "v");
        net.run(Duration::from_millis(30));
        net.cut.clear();

        net.run(SOON / 3);

        assert_eq!(net.seen(2, "web").is_some(), is_lossy);
    }
}

#[test]
fn reannouncements_end_after_a_short_time() {
    let mut net = net(3, 0, true);
    net.put(1, "web", "v");
    assert!(net.dbs[&1].gossip.is_reannouncing());

    net.run(SOON * 2);

    assert!(net.dbs.values().all(|db| !db.gossip.is_reannouncing()));
}

#[test]
fn small_network_is_received_without_streams() {
    for (entries, is_lossy, at_once, arrives) in [
        (20, true, true, true),
        (20, false, true, true),
        (200, true, false, false),
    ] {
        let mut net = net(3, entries, is_lossy);
        net.mute.extend([1, 2, 3]);
        net.attach([4], APP);

        net.run(SOON / 2);
        assert_eq!(net.seen(4, "7").is_some(), at_once, "{entries} {is_lossy}");
        net.run(SOON);
        assert_eq!(net.seen(4, "7").is_some(), arrives, "{entries} {is_lossy}");
        assert_ne!(net.state(4), SyncState::Synced);
    }
}

#[test]
fn initial_sync_asks_more_members_if_the_first_do_not_answer() {
    for is_lossy in [true, false] {
        let mut net = net(8, 200, is_lossy);
        net.attach([9], APP);
        let neighbours: Vec<NodeId> = {
            let db = net.dbs.get_mut(&9).unwrap();
            db.store.nearest(APP, 1)
        };
        let now = net.now;
        net.dbs.get_mut(&9).unwrap().detach(now, APP).unwrap();
        net.run(Duration::from_secs(1));
        net.slow.extend(neighbours.iter().map(|node| node.0));

        net.attach([9], APP);
        net.run(SOON / 2);
        assert_eq!(net.state(9) == SyncState::Synced, is_lossy);
        net.run(SOON);
        assert_eq!(net.state(9), SyncState::Synced);
    }
}

#[test]
fn repeated_pull_asks_two_members_at_once() {
    for (is_lossy, expected) in [(true, [1, 2, 2]), (false, [1, 1, 1])] {
        let mut net = net(4, 0, is_lossy);
        net.cut.push(4);
        let written = net.try_put(1, "web", "v", PutMode::Create).unwrap();
        let ihave = codec::encode(&Ihave {
            log: written.log,
            ranges: vec![(written.seq, written.seq)],
            large: false,
        });
        let now = net.now;
        for holder in [2, 3] {
            let db = net.dbs.get_mut(&4).unwrap();
            db.handle_record(now, NodeId(holder), RecordKind::IHAVE, &ihave)
                .unwrap();
        }

        net.hold = true;
        let mut rounds = Vec::new();
        for _ in 0..40 {
            net.run(Duration::from_millis(1));
            let pulls = net
                .delayed
                .drain(..)
                .filter(|(from, sent)| *from == 4 && sent.kind == RecordKind::PULL);
            let asked: BTreeSet<NodeId> = pulls.map(|(_, sent)| sent.to).collect();
            rounds.extend((!asked.is_empty()).then_some(asked.len()));
        }

        assert_eq!(rounds[..3], expected);
    }
}
