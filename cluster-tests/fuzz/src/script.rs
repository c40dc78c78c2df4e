//! The steps of an input: messages, responses and failures from malicious members, elapsed time, and the node's own
//! writes.

use std::time::Duration;

use arbitrary::Arbitrary;
use weft::core::{model::NetworkId, netdb::CallId};

use crate::{
    message::{Record, Reply, Request},
    world::{NETWORKS, World, member, peer},
};

/// Maximum number of steps per input.
const STEPS_MAX: usize = 64;
/// Maximum number of members in a list.
const MEMBERS_MAX: usize = 16;

/// One step.
#[derive(Arbitrary, Clone, Debug)]
#[expect(missing_docs, reason = "the fields are described by the variants")]
pub enum Step {
    /// The node receives a datagram.
    Receive { from: u8, records: Vec<Record> },
    /// A peer sends a request on a stream.
    Ask { from: u8, request: Request },
    /// The oldest request of the node gets a response.
    Answer { reply: Reply },
    /// The node receives a response that it did not request, or that belongs to another request.
    Unsolicited { from: u8, reply: Reply },
    /// The oldest request of the node fails.
    Fail,
    /// A peer reports members: node, boot, state.
    Members { members: Vec<(u8, u8, u8)> },
    /// Time passes.
    Wait { millis: u16 },
    /// The node writes or deletes an entry.
    Write {
        network: u8,
        key: u8,
        value: Option<u16>,
    },
    /// The node attaches to a network.
    Attach { network: u8 },
    /// The node detaches from a network.
    Detach { network: u8 },
    /// The node has republished all its entries after a restart.
    Ready,
    /// The node waits until others have its last write.
    Barrier { network: u8, millis: u16 },
}

/// Executes the steps and checks the properties after each.
pub fn play(steps: &[Step]) {
    let mut world = World::new();
    world.check();
    for step in steps.iter().take(STEPS_MAX) {
        take(&mut world, step);
        world.check();
    }
}

fn network_of(at: u8) -> NetworkId {
    NETWORKS[usize::from(at) % NETWORKS.len()]
}

fn take(world: &mut World, step: &Step) {
    let now = world.now;
    match step {
        Step::Receive { from, records } => {
            world.brought += records.iter().map(Record::weight).sum::<usize>();
            let stored = world.node.netdb().view_logs();
            let records: Vec<_> = records
                .iter()
                .map(|record| record.encode(&stored))
                .collect();
            world.receive(peer(*from), &records);
        }
        Step::Ask { from, request } => {
            let request = request.encode();
            drop(world.node.handle_stream(world.now, peer(*from), &request));
        }
        Step::Answer { reply } => {
            if let Some(call) = world.calls.pop_front() {
                world.brought += reply.weight();
                let reply = reply.encode(&world.node.netdb().view_logs());
                drop(world.node.handle_stream_reply(now, call.id, &reply));
            }
        }
        Step::Unsolicited { from, reply } => {
            world.brought += reply.weight();
            let reply = reply.encode(&world.node.netdb().view_logs());
            drop(world.node.handle_stream_reply(
                now,
                CallId::external(peer(*from), now.instant),
                &reply,
            ));
        }
        Step::Fail => {
            if let Some(call) = world.calls.pop_front() {
                world.node.handle_stream_failed(now, call.id);
            }
        }
        Step::Members { members } => {
            let members = members.iter().take(MEMBERS_MAX);
            let states = members.map(|(node, boot, state)| member(peer(*node), *boot, *state));
            world.node.apply_members(now, states.collect());
        }
        Step::Wait { millis } => world.wait(*millis),
        Step::Write {
            network,
            key,
            value,
        } => match network_of(*network) {
            NetworkId::CLUSTER => {}
            network => world.write(network, *key, *value),
        },
        Step::Attach { network } => world.attach(network_of(*network)),
        Step::Detach { network } => world.detach(network_of(*network)),
        Step::Ready => {
            if world.node.ready(now).is_ok() {
                world.brought += 1;
            }
        }
        Step::Barrier { network, millis } => {
            if let Ok(version) = world.node.netdb().written(network_of(*network)) {
                let deadline = now.instant + Duration::from_millis(u64::from(*millis));
                world.node.applied(now, version, deadline);
            }
        }
    }
}
