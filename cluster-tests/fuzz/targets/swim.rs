//! SWIM packets and member updates of a correct peer, modified by an attacker that has the keys.
#![no_main]

use arbitrary::Arbitrary;
use fuzz::world::{self, ME, Trust, World, peer};
use libfuzzer_sys::fuzz_target;
use weft::core::wire::{
    envelope::Opener,
    record::{Batch, RecordKind, records},
};

/// Maximum number of steps per input.
const STEPS_MAX: usize = 64;

/// One step of an input.
#[derive(Arbitrary, Debug)]
struct Step {
    /// Elapsed time of both nodes, in units of 8 ms.
    wait: u8,
    /// The sender of the modified datagrams.
    from: u8,
    /// The modified bytes of a packet (position, value), and the length to which it is truncated.
    changed: Vec<(u8, u8)>,
    cut: Option<u8>,
    /// Whether the datagram is sent twice.
    twice: bool,
}

fuzz_target!(|steps: Vec<Step>| {
    for trust in Trust::ALL {
        run(trust, &steps);
    }
});

fn run(trust: Trust, steps: &[Step]) {
    let (mut node, mut other) = (World::of(ME, trust), World::of(peer(0), trust));
    let mut opener = Opener::new(world::CLUSTER, ME, world::keyring());
    for step in steps.iter().take(STEPS_MAX) {
        for world in [&mut node, &mut other] {
            world.pass(u16::from(step.wait) * 8);
            let now = world.now;
            world.node.handle_timeout(now);
        }
        while let Some(transmit) = other.node.poll_transmit() {
            let Ok(opened) = opener.open(&transmit.datagram) else {
                continue;
            };
            let payload = change(step, &opened.payload);
            for _ in 0..=u8::from(step.twice) {
                node.brought += payload.len();
                if let Some(datagram) = node.seal(peer(step.from), &payload) {
                    drop(node.node.handle_datagram(node.now, &datagram));
                }
            }
        }
        while let Some(transmit) = node.node.poll_transmit() {
            drop(other.node.handle_datagram(other.now, &transmit.datagram));
        }
    }
    node.check();
}

/// Returns the payload with modified membership records; all other records are unchanged.
fn change(step: &Step, payload: &[u8]) -> Vec<u8> {
    let mut batch = Batch::new();
    for (kind, body) in records(payload).flatten() {
        let mut body = body.to_vec();
        if kind == RecordKind::FOCA || kind == RecordKind::MEMBERS {
            for (at, byte) in &step.changed {
                let at = usize::from(*at) % body.len().max(1);
                if let Some(changed) = body.get_mut(at) {
                    *changed = *byte;
                }
            }
            let cut = step.cut.map_or(body.len(), usize::from);
            body.truncate(cut);
        }
        let _full = batch.push(kind, &body);
    }
    batch.as_bytes().to_vec()
}
