//! A relay with malicious members: their cards, calls and datagrams, also at the ports of pairs.
#![no_main]

use std::{collections::VecDeque, net::SocketAddr};

use arbitrary::Arbitrary;
use bincode::Encode;
use fuzz::world::{World, member, peer};
use libfuzzer_sys::fuzz_target;
use weft::core::{
    model::{Boot, NodeId},
    overlay::WireguardRecord,
    paths::{
        BIND_PREFIX, NodeCard, PROBE_PREFIX, PathCall, PathCallResult, PathPlan, PathSettings,
    },
    wire::{
        DATAGRAM_MAX, codec,
        record::{Batch, RecordKind},
        signature::{Signature, Signer, Unsigned},
    },
};

const STEPS_MAX: usize = 64;
/// Maximum number of calls that wait for an answer; above it the oldest fail.
const CALLS_MAX: usize = 16;
/// Few addresses, so that messages often agree: those of the nodes, private and public ones of both families, and invalid ones.
const ADDRESSES: [&str; 10] = [
    "127.0.0.1:9001",
    "127.0.0.1:9002",
    "127.0.0.1:9003",
    "192.168.1.2:9338",
    "203.0.113.7:9338",
    "203.0.113.7:61000",
    "198.51.100.9:40000",
    "[2001:db8::7]:9338",
    "[::ffff:203.0.113.7]:9338",
    "0.0.0.0:0",
];

#[derive(Arbitrary, Debug)]
enum Step {
    /// An authentic datagram arrives.
    Receive {
        from: u8,
        source: Address,
        at: Socket,
        message: Message,
    },
    /// Other bytes arrive.
    Noise {
        source: Address,
        at: Socket,
        bytes: Vec<u8>,
    },
    Call {
        from: u8,
        source: Address,
        call: Call,
    },
    /// The oldest call of the node ends.
    Answer(Option<Call>),
    Listed {
        node: u8,
        addresses: [Address; 2],
    },
    Unreachable(u8),
    Member {
        node: u8,
        boot: u8,
        state: u8,
    },
    Wait(u16),
}

#[derive(Arbitrary, Clone, Copy, Debug)]
struct Address(u8);

/// Where a datagram arrives.
#[derive(Arbitrary, Clone, Copy, Debug)]
enum Socket {
    Gossip,
    Relay,
    Pair(u8),
}

#[derive(Arbitrary, Debug)]
struct Greeting {
    node: u8,
    boot: bool,
    sequence: u32,
    advertised: Address,
    key: u8,
    is_relay: bool,
    is_forged: bool,
    is_behind_nat: bool,
    called_at: Option<Address>,
    needs_tunnel: bool,
    relays: Vec<u8>,
}

#[derive(Arbitrary, Debug)]
enum Call {
    Valid(Greeting, Address, Vec<(u8, Address)>),
    Bytes(Vec<u8>),
}

#[derive(Arbitrary, Debug)]
enum Message {
    Offer(Greeting, bool),
    Forward(u8, Greeting, bool),
    Ping(bool, u32),
    Pong(u32),
    Bind(u8),
    Bound(Address),
    Probe(bool, bool),
    Answer,
    Punch(Address),
    Open,
    Bytes(Vec<u8>),
}

fuzz_target!(|input: (bool, Vec<Step>)| {
    let (is_address_own, steps) = input;
    let mut world = World::new();
    let settings = PathSettings {
        wireguard: keys(Address(0), 1),
        port: 9_001,
        is_address_own,
        relays: true,
    };
    world
        .node
        .enable_paths(world.now, settings, PathPlan::default());
    let mut calls = VecDeque::new();
    check(&mut world, &mut calls);
    for step in steps.into_iter().take(STEPS_MAX) {
        step.take(&mut world, &mut calls);
        check(&mut world, &mut calls);
    }
});

impl Step {
    fn take(self, world: &mut World, calls: &mut VecDeque<PathCall>) {
        let now = world.now;
        match self {
            Self::Receive {
                from,
                source,
                at,
                message,
            } => {
                let mut batch = Batch::new();
                if batch.push(RecordKind::PATH, &message.encode()).is_ok()
                    && let Some(datagram) = world.seal(peer(from), batch.as_bytes())
                {
                    at.receive(world, source, &datagram);
                }
            }
            Self::Noise { source, at, bytes } => {
                let before = world.node.paths().plan();
                at.receive(world, source, &bytes);
                assert_eq!(world.node.paths().plan(), before);
                assert!(world.node.poll_transmit().is_none());
                assert!(world.node.poll_port_transmit().is_none());
            }
            Self::Call { from, source, call } => {
                (world.node).answer_path_call(now, peer(from), source.get(), &call.encode());
            }
            Self::Answer(reply) => {
                if let Some(call) = calls.pop_front() {
                    let answered = |reply: Call| PathCallResult::Answered(reply.encode());
                    let result = reply.map_or(PathCallResult::Failed, answered);
                    (world.node).handle_path_call_result(now, call.to, call.address, result);
                }
            }
            Self::Listed { node, addresses } => {
                (world.node).set_listed_addresses(
                    now,
                    peer(node),
                    addresses.map(Address::get).into(),
                );
            }
            Self::Unreachable(node) => world.node.handle_unreachable(now, peer(node)),
            Self::Member { node, boot, state } => {
                world
                    .node
                    .apply_members(now, vec![member(peer(node), boot % 3, state)]);
            }
            Self::Wait(millis) => world.wait(millis),
        }
    }
}

/// Processes the output, and checks that the kernel could install the plan.
fn check(world: &mut World, calls: &mut VecDeque<PathCall>) {
    while let Some(call) = world.node.poll_path_call() {
        calls.push_back(call);
        if calls.len() > CALLS_MAX {
            Step::Answer(None).take(world, calls);
        }
    }
    while let Some(sent) = world.node.poll_port_transmit() {
        assert!(sent.transmit.datagram.len() <= DATAGRAM_MAX);
    }
    world.drain();
    let plan = world.node.paths().plan();
    for (node, tunnel) in &plan.tunnels {
        assert!(
            tunnel.card.node == *node && *node != fuzz::world::ME,
            "{plan:?}"
        );
        if let Some(redirect) = tunnel.redirect {
            assert_eq!(
                redirect.anchor.is_ipv4(),
                redirect.path.is_ipv4(),
                "{plan:?}"
            );
        }
    }
    for pair in &plan.relayed {
        let [first, second] = pair.addresses;
        assert_eq!(first.is_ipv4(), second.is_ipv4(), "{plan:?}");
    }
}

impl Address {
    fn get(self) -> SocketAddr {
        let text = ADDRESSES[usize::from(self.0) % ADDRESSES.len()];
        text.parse().expect("an address")
    }
}

impl Socket {
    fn receive(self, world: &mut World, source: Address, datagram: &[u8]) {
        let (node, now, source) = (&mut world.node, world.now, source.get());
        let with = |prefix| [&[prefix], datagram].concat();
        // The counters have the errors.
        drop(match self {
            Self::Gossip => node.receive_datagram_from(now, source, datagram),
            Self::Relay => node.receive_datagram_from(now, source, &with(BIND_PREFIX)),
            Self::Pair(at) => {
                let port = node
                    .paths()
                    .plan()
                    .ports
                    .into_iter()
                    .nth(usize::from(at % 4));
                node.receive_path_datagram(now, port.or(Some(1)), source, &with(PROBE_PREFIX))
            }
        });
    }
}

impl Greeting {
    fn wire(self) -> impl Encode {
        let card = NodeCard {
            node: any_node(self.node),
            boot: boot(self.boot),
            sequence: self.sequence,
            advertised: self.advertised.get(),
            port: 9_338,
            wireguard: keys(self.advertised, self.key),
            relays: self.is_relay,
        };
        let signed = [&b"weft node card 1"[..], &codec::encode(&card)].concat();
        let signature = Unsigned
            .sign(card.node, &signed)
            .filter(|_| !self.is_forged);
        let signature: Signature = signature.unwrap_or([0; 64]);
        (
            (card, None::<Vec<u8>>, signature),
            self.is_behind_nat,
            self.called_at.map(Address::get),
            self.needs_tunnel,
            Vec::from_iter(self.relays.into_iter().map(any_node)),
        )
    }
}

impl Call {
    fn encode(self) -> Vec<u8> {
        match self {
            Self::Valid(greeting, address, known) => {
                let known = known
                    .into_iter()
                    .map(|(node, at)| (any_node(node), at.get()));
                codec::encode(&(greeting.wire(), address.get(), Vec::from_iter(known)))
            }
            Self::Bytes(bytes) => bytes,
        }
    }
}

impl Message {
    fn encode(self) -> Vec<u8> {
        match self {
            Self::Offer(greeting, is_reply) => codec::encode(&(0_u32, greeting.wire(), is_reply)),
            Self::Forward(to, greeting, is_reply) => {
                codec::encode(&(1_u32, any_node(to), greeting.wire(), is_reply))
            }
            Self::Ping(is_later, sequence) => codec::encode(&(2_u32, boot(is_later), sequence)),
            Self::Pong(sequence) => codec::encode(&(3_u32, sequence)),
            Self::Bind(node) => codec::encode(&(4_u32, any_node(node))),
            Self::Bound(address) => codec::encode(&(5_u32, address.get())),
            Self::Probe(is_relayed, is_urgent) => codec::encode(&(6_u32, is_relayed, is_urgent)),
            Self::Answer => codec::encode(&7_u32),
            Self::Punch(address) => codec::encode(&(8_u32, address.get())),
            Self::Open => codec::encode(&9_u32),
            Self::Bytes(bytes) => bytes,
        }
    }
}

/// Returns the id of the cluster, of the tested node, or of a sender.
fn any_node(at: u8) -> NodeId {
    NodeId(u64::from(at % 5))
}

fn boot(is_later: bool) -> Boot {
    Boot(1 + u32::from(is_later))
}

fn keys(endpoint: Address, key: u8) -> WireguardRecord {
    WireguardRecord {
        endpoint: endpoint.get(),
        interface: [key % 4; 32],
        rotating: [key; 32],
    }
}
