//! Requests and responses on streams, with arbitrary bytes. Responses arrive with and without a request.
#![no_main]

use fuzz::world::{ME, Trust, World, peer};
use libfuzzer_sys::fuzz_target;
use weft::core::{netdb::CallId, node::SeedList};

fuzz_target!(|bytes: &[u8]| {
    for trust in Trust::ALL {
        run(trust, bytes);
    }
});

fn run(trust: Trust, bytes: &[u8]) {
    let mut world = World::of(ME, trust);
    if let Ok(list) = SeedList::decode(bytes)
        && trust == Trust::Secret
    {
        world.node.meet(world.now, peer(2), list);
    }
    if let Ok(reply) = world.node.handle_stream(world.now, peer(0), bytes) {
        assert!(
            reply.len() < 64 * 1024,
            "the response has {} bytes although the database is almost empty",
            reply.len()
        );
    }
    world.wait(1_500);
    world.brought += 2 * bytes.len();
    drop(world.node.handle_stream_reply(
        world.now,
        CallId::external(peer(2), world.now.instant),
        bytes,
    ));
    while let Some(call) = world.calls.pop_front() {
        drop(world.node.handle_stream_reply(world.now, call.id, bytes));
    }
    world.check();
}
