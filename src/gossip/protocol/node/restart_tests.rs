//! Nodes that start or restart: replayed datagrams, and the times of entries.

use std::{ops::Range, time::Duration};

use bytes::Bytes;
use rand::{SeedableRng, rngs::StdRng};

use super::{Node, NodeConfig};
use crate::{
    membership::{Identity, MemberStatus, MemberUpdate, MembershipConfig},
    model::{
        Boot, ClusterId, Generation, Hlc, Instant, Key, NetworkId, NodeId, Now, TableName,
        UnixMillis, Value,
    },
    netdb,
    wire::{
        keyring::{ClusterKey, KeyId, Keyring},
        versions::{ACCEPTS_FUTURE_SINCE, NEWEST, OLDEST},
    },
};

const APP: NetworkId = NetworkId(7);
/// A time that is an hour ahead of the clocks of both nodes.
const FUTURE: Hlc = Hlc(3_600_000 << 16);

#[test]
fn replayed_datagrams_of_former_boot_are_ignored() {
    let (mut writer, mut reader) = (node(1, 1), node(2, 1));
    writer.apply_members(at(0), vec![member(2, 1)]);
    reader.apply_members(at(0), vec![member(1, 1)]);
    writer.attach(at(0), APP).unwrap();
    let recorded = exchange(&mut writer, &mut reader, 0..100);
    assert_eq!(reader.netdb().len(), 1);

    let mut restarted = node(2, 2);
    for datagram in &recorded {
        restarted.handle_datagram(at(100), datagram).unwrap();
    }

    let stats = restarted.stats();
    assert_eq!((restarted.netdb().len(), stats.netdb.applied), (0, 0));
    assert!(stats.for_former_start > 0);
}

#[test]
fn start_of_a_peer_does_not_change_a_time_in_the_future() {
    let mut writer = with_entry_from_the_future();

    for (boot, period) in [(1, 0..3_000), (2, 3_000..6_000)] {
        let mut peer = node(2, boot);
        peer.apply_members(at(period.start), vec![member(1, 1)]);
        exchange(&mut writer, &mut peer, period);

        assert_eq!(written(&writer), FUTURE, "boot {boot}");
    }
}

#[test]
fn time_in_the_future_is_replaced_for_a_peer_that_rejects_it() {
    for newest in OLDEST..ACCEPTS_FUTURE_SINCE {
        let mut writer = with_entry_from_the_future();
        let mut peer = node_of_version(2, 1, newest);
        peer.apply_members(at(0), vec![member(1, 1)]);

        exchange(&mut writer, &mut peer, 0..20_000);

        assert!(written(&writer) < FUTURE, "version {newest}");
    }
}

#[test]
fn first_write_with_a_wrong_clock_waits_for_the_time_of_the_majority() {
    let wrong = Now {
        wall: FUTURE.wall(),
        ..at(0)
    };
    let mut started = node(1, 1);
    started.apply_members(wrong, vec![member(2, 1), member(3, 1)]);
    started.attach(wrong, APP).unwrap();
    let mut peers = [node(2, 1), node(3, 1)];
    for peer in &mut peers {
        peer.apply_members(at(0), vec![member(1, 1)]);
    }

    assert!(started.poll_clock_comparison(wrong));
    while let Some(sent) = started.poll_transmit() {
        let peer = &mut peers[usize::from(sent.to == member(3, 1).identity.addr)];
        peer.handle_datagram(at(0), &sent.datagram).unwrap();
    }
    for peer in &mut peers {
        while let Some(sent) = peer.poll_transmit() {
            started.handle_datagram(wrong, &sent.datagram).unwrap();
        }
    }

    assert!(!started.poll_clock_comparison(wrong));
    let table = TableName::new("t").unwrap();
    let address = (APP, &table, &Key::new(&b"k"[..]).unwrap());
    let written = started.prepare_put(wrong, address, Some(netdb::PutMode::Create));
    assert_eq!(written.unwrap().wall(), at(0).wall);
}

#[test]
fn write_waits_only_once_for_members_that_do_not_answer() {
    let mut started = node(1, 1);
    assert!(!started.poll_clock_comparison(at(0)));

    started.apply_members(at(0), vec![member(2, 1)]);

    let waits = [0, 499, 500, 600].map(|ms| started.poll_clock_comparison(at(ms)));
    assert_eq!(waits, [true, true, false, false]);
}

fn with_entry_from_the_future() -> Node {
    let mut writer = node(1, 1);
    writer.attach(at(0), APP).unwrap();
    let table = TableName::new("t").unwrap();
    let address = (APP, &table, &Key::new(&b"k"[..]).unwrap());
    let value = Value::new("v").unwrap();
    writer.put_at(at(0), address, &value, FUTURE).unwrap();
    writer
}

fn written(node: &Node) -> Hlc {
    node.netdb().get(APP, "t", b"k").unwrap().written
}

/// Runs two nodes for these milliseconds. Returns the datagrams of the first.
fn exchange(first: &mut Node, second: &mut Node, period: Range<u64>) -> Vec<Bytes> {
    let mut recorded = Vec::new();
    for ms in period {
        while let Some(sent) = first.poll_transmit() {
            second.handle_datagram(at(ms), &sent.datagram).unwrap();
            recorded.push(sent.datagram);
        }
        while let Some(sent) = second.poll_transmit() {
            first.handle_datagram(at(ms), &sent.datagram).unwrap();
        }
        first.handle_timeout(at(ms));
        second.handle_timeout(at(ms));
    }
    recorded
}

fn node(id: u8, boot: u32) -> Node {
    node_of_version(id, boot, NEWEST)
}

fn node_of_version(id: u8, boot: u32, newest: u8) -> Node {
    let us = member(id, boot).identity;
    let config = NodeConfig {
        cluster: ClusterId(1),
        node: us.node,
        addr: us.addr,
        boot: us.boot,
        generation: Generation::begun_by(us.boot),
        keyring: Keyring::new(KeyId(1), ClusterKey::random(&mut StdRng::seed_from_u64(1))),
        signer: std::sync::Arc::new(crate::wire::signature::Unsigned),
        newest,
        membership: MembershipConfig::lan(),
        netdb: netdb::NetDbConfig::lan(),
        seed: id.into(),
    };
    Node::new(config, at(0))
}

fn member(id: u8, boot: u32) -> MemberUpdate {
    MemberUpdate {
        identity: Identity {
            node: NodeId(id.into()),
            addr: ([192, 0, 2, id], 9_338).into(),
            boot: Boot(boot),
            rejoin: 0,
        },
        incarnation: 0,
        state: MemberStatus::Alive,
    }
}

fn at(ms: u64) -> Now {
    Now {
        instant: Instant::from_start(Duration::from_millis(1_000 + ms)),
        wall: UnixMillis(1_000 + ms),
    }
}
