//! Initial inputs for the fuzzer: the real messages between two correct nodes. Also checks that the malicious peers'
//! encodings are valid.

use std::{collections::BTreeMap, fs, io, path::Path};

use weft::core::{
    model::{Key, TableName, Value},
    netdb::PutMode,
    node::Node,
    wire::{envelope::Opener, founding::FoundingId, record::records},
};

use crate::{
    claim::Claim,
    message::{Delta, Log, LogItem, Number, Record, Reply, Request, Scope, Summary},
    world::{self, ME, NETWORKS, Trust, World, peer},
};

/// Environment variable with the directory of the corpora. If it is set, a target first writes the real messages there.
pub(crate) const DIRECTORY: &str = "WEFT_FUZZ_SEEDS";
/// Maximum number of messages of each type, with different lengths.
const PER_KIND_MAX: usize = 6;
/// Duration of the exchange, in milliseconds.
const RUN_FOR: u16 = 4_000;

/// Writes the seeds if the environment variable is set.
pub fn write_if_asked() {
    if let Some(directory) = std::env::var_os(DIRECTORY) {
        check_encodings();
        for trust in Trust::ALL {
            write(Path::new(&directory), trust).expect("the seeds can be written");
        }
    }
}

fn write(directory: &Path, trust: Trust) -> io::Result<()> {
    let mut pair = Pair::new(trust);
    pair.run_peers();
    if trust == Trust::Secret {
        pair.note_founded_datagrams();
    }
    let kinds = ["record", "stream", "datagram"];
    for kind in kinds {
        fs::create_dir_all(directory.join(kind))?;
    }
    for ((kind, len), bytes) in pair.received {
        let name = format!("{trust:?}-{kind:?}-{len}");
        match kind {
            InputKind::Records(_) => {
                let mut input = vec![0];
                input.extend(bytes);
                fs::write(directory.join("record").join(name), input)?;
            }
            InputKind::Datagram | InputKind::FoundedDatagram => {
                fs::write(directory.join("datagram").join(name), bytes)?;
            }
            InputKind::Request | InputKind::Reply => {
                fs::write(directory.join("stream").join(name), bytes)?;
            }
        }
    }
    Ok(())
}

/// The type of a recorded message: a record type, or the channel.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum InputKind {
    Records(u8),
    Datagram,
    /// With the id of an allocator in its header.
    FoundedDatagram,
    Request,
    Reply,
}

/// Two correct nodes.
struct Pair {
    nodes: [World; 2],
    openers: [Opener; 2],
    received: BTreeMap<(InputKind, usize), Vec<u8>>,
}

impl Pair {
    fn new(trust: Trust) -> Self {
        let opener = |node| Opener::new(world::CLUSTER, node, world::keyring());
        Self {
            nodes: [ME, peer(0)].map(|node| World::of(node, trust)),
            openers: [opener(ME), opener(peer(0))],
            received: BTreeMap::new(),
        }
    }

    fn note(&mut self, input_kind: InputKind, bytes: &[u8]) {
        let of_kind = self.received.keys().filter(|(kind, _)| *kind == input_kind);
        if of_kind.count() < PER_KIND_MAX {
            self.received
                .insert((input_kind, bytes.len()), bytes.to_vec());
        }
    }

    fn run_peers(&mut self) {
        for millis in 0..RUN_FOR {
            for at in 0..2 {
                self.write(at, millis);
                let now = self.nodes[at].now;
                self.nodes[at].node.handle_timeout(now);
                self.forward(at);
                self.nodes[at].pass(1);
            }
        }
    }

    fn note_founded_datagrams(&mut self) {
        let id = FoundingId::from_bytes([7; 8]).expect("it is not zero");
        assert!(self.nodes[1].founding.adopt(id));
        self.write(1, 0);
        let world = &mut self.nodes[1];
        world.pass(1_000);
        world.node.handle_timeout(world.now);
        while let Some(transmit) = self.nodes[1].node.poll_transmit() {
            self.note(InputKind::FoundedDatagram, &transmit.datagram);
        }
    }

    fn write(&mut self, at: usize, millis: u16) {
        let world = &mut self.nodes[at];
        let (Ok(table), Ok(key)) = (
            TableName::new("t"),
            Key::new(format!("{at}/{}", millis % 90)),
        ) else {
            return;
        };
        let address = (NETWORKS[1], &table, &key);
        let len = if millis == 900 { 5_000 } else { 20 };
        let (now, node) = (world.now, &mut world.node);
        if millis.is_multiple_of(300) {
            let value = Value::new(vec![b'v'; len]).expect("within the limits");
            drop(node.put(now, address, &value, PutMode::Upsert));
        } else if millis % 700 == 10 {
            drop(node.delete(now, address));
        } else if millis == 1_500 {
            drop(node.ready(now));
        }
    }

    fn forward(&mut self, at: usize) {
        let other = 1 - at;
        while let Some(transmit) = self.nodes[at].node.poll_transmit() {
            let Ok(opened) = self.openers[other].open(&transmit.datagram) else {
                continue;
            };
            self.note(InputKind::Datagram, &transmit.datagram);
            for (kind, _) in records(&opened.payload).flatten() {
                self.note(InputKind::Records(kind.0), &opened.payload);
            }
            let now = self.nodes[other].now;
            drop(
                self.nodes[other]
                    .node
                    .handle_datagram(now, &transmit.datagram),
            );
        }
        while let Some(call) = self.nodes[at].node.poll_stream() {
            let now = self.nodes[at].now;
            let from = [ME, peer(0)][at];
            let reply = match call.id.to == [ME, peer(0)][other] {
                true => self.nodes[other]
                    .node
                    .handle_stream(now, from, &call.request)
                    .ok(),
                false => None,
            };
            let node: &mut Node = &mut self.nodes[at].node;
            match reply {
                Some(reply) => {
                    drop(node.handle_stream_reply(now, call.id, &reply));
                    self.note(InputKind::Request, &call.request);
                    self.note(InputKind::Reply, &reply);
                }
                None => node.handle_stream_failed(now, call.id),
            }
        }
    }
}

/// Checks that the encodings of the malicious peers are valid: the node accepts them.
fn check_encodings() {
    let mut world = World::new();
    let number = Number::small;
    let log = Log {
        network: 1,
        owner: 3,
        generation: number(1),
        epoch: number(1),
    };
    let log_entry = |seq| LogItem {
        seq: number(seq),
        written: 0,
        table: 0,
        key: seq,
        value: Some(5),
    };
    let input_kind = [
        Record::Push {
            log,
            log_entries: vec![log_entry(1)],
            claim: Some(Claim::Valid(number(0))),
        },
        Record::Ihave {
            log,
            ranges: vec![(number(1), number(1))],
            large: false,
        },
        Record::Pull {
            log,
            ranges: vec![(number(1), number(1))],
        },
        Record::Digest {
            roots: vec![(1, 0, true)],
            answer: false,
        },
        Record::Ask {
            log,
            seq: number(1),
        },
        Record::Reached {
            log,
            prefix: number(1),
        },
    ];
    let input_kind: Vec<_> = input_kind.iter().map(|record| record.encode(&[])).collect();
    world.receive(peer(0), &input_kind);
    world.drain();
    let call = std::iter::from_fn(|| world.calls.pop_front()).find(|call| call.request[0] == 0);
    let call = call.expect("the digest differs");
    let delta = Delta {
        log,
        log_entries: vec![log_entry(2), log_entry(3)],
        whole: Some((Claim::Valid(number(2)), Some(vec![(number(1), number(2))]))),
    };
    let reply = Reply::Deltas {
        network: 1,
        synced: true,
        next: None,
        logs: vec![delta],
    };
    let now = world.now;
    let reply = reply.encode(&world.node.netdb().view_logs());
    let taken = world.node.handle_stream_reply(now, call.id, &reply);
    let fetch = Request::Fetch {
        network: 1,
        scope: Scope::Whole,
        from: Some(log),
        through: None,
        logs: vec![Summary {
            log,
            through: number(3),
            floor: number(0),
            cut: number(0),
        }],
    };
    let parts = Request::Parts {
        network: 1,
        buckets: vec![1, 2],
    };
    let buckets = Request::Buckets {
        network: 1,
        few: false,
    };
    for request in [fetch, parts, buckets, Request::Members] {
        world
            .node
            .handle_stream(world.now, peer(0), &request.encode())
            .expect("a valid request");
    }

    taken.expect("a valid response");
    let stats = world.node.stats().netdb;
    assert!(stats.refused.is_empty(), "{stats:?}");
    assert_eq!((stats.snapshots, stats.floors_raised), (1, 1));
    world.brought += 8;
    world.check();
}
