//! Replay of recorded datagrams to a node that has restarted since.

use std::time::Duration;

use rand::{SeedableRng, rngs::StdRng};

use super::{Node, NodeConfig};
use crate::{
    membership::{Identity, MemberStatus, MemberUpdate, MembershipConfig},
    model::{Boot, ClusterId, Generation, Instant, NetworkId, NodeId, Now, UnixMillis},
    netdb,
    wire::{
        keyring::{ClusterKey, KeyId, Keyring},
        versions::NEWEST,
    },
};

#[test]
fn replayed_datagrams_of_former_boot_are_ignored() {
    let (mut writer, mut reader) = (node(1, 1), node(2, 1));
    writer.apply_members(at(0), vec![member(2, 1)]);
    reader.apply_members(at(0), vec![member(1, 1)]);
    writer.attach(at(0), NetworkId(7)).unwrap();
    let mut recorded = Vec::new();
    for ms in 0..100 {
        while let Some(sent) = writer.poll_transmit() {
            reader.handle_datagram(at(ms), &sent.datagram).unwrap();
            recorded.push(sent.datagram);
        }
        while let Some(sent) = reader.poll_transmit() {
            writer.handle_datagram(at(ms), &sent.datagram).unwrap();
        }
        writer.handle_timeout(at(ms));
        reader.handle_timeout(at(ms));
    }
    assert_eq!(reader.netdb().len(), 1);

    let mut restarted = node(2, 2);
    for datagram in &recorded {
        restarted.handle_datagram(at(100), datagram).unwrap();
    }

    let stats = restarted.stats();
    assert_eq!((restarted.netdb().len(), stats.netdb.applied), (0, 0));
    assert!(stats.for_former_start > 0);
}

fn node(id: u8, boot: u32) -> Node {
    let us = member(id, boot).identity;
    let config = NodeConfig {
        cluster: ClusterId(1),
        node: us.node,
        addr: us.addr,
        boot: us.boot,
        generation: Generation::begun_by(us.boot),
        keyring: Keyring::new(KeyId(1), ClusterKey::random(&mut StdRng::seed_from_u64(1))),
        signer: std::sync::Arc::new(crate::wire::signature::Unsigned),
        newest: NEWEST,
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
