//! Authenticated datagrams with arbitrary records, for all decoders of the network database and of membership.
//!
//! Input: the sender, then the payload.
#![no_main]

use fuzz::world::{ME, Trust, World, peer};
use libfuzzer_sys::fuzz_target;

fuzz_target!(init: fuzz::seeds::write_if_asked(), |input: (u8, &[u8])| {
    for trust in Trust::ALL {
        run(trust, input);
    }
});

fn run(trust: Trust, (from, payload): (u8, &[u8])) {
    let mut world = World::of(ME, trust);
    world.brought += payload.len();
    if let Some(datagram) = world.seal(peer(from), payload) {
        drop(world.node.handle_datagram(world.now, &datagram));
    }
    world.check();
    world.wait(3_000);
    world.check();
}
