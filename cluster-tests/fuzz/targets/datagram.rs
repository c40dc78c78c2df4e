//! Arbitrary datagrams: without authentication they change only the counters and get no response.
#![no_main]

use fuzz::world::{ME, Trust, World};
use libfuzzer_sys::fuzz_target;
use weft::core::node::DatagramError;

fuzz_target!(|bytes: &[u8]| {
    for trust in Trust::ALL {
        run(trust, bytes);
    }
});

fn run(trust: Trust, bytes: &[u8]) {
    let mut world = World::of(ME, trust);
    world.check();
    let before = world.node.stats();
    let taken = world.node.handle_datagram(world.now, bytes);
    let rejected = matches!(taken, Err(DatagramError::Rejected(_)));
    let after = world.node.stats();
    let counted = after.rejections.total() - before.rejections.total();
    assert_eq!(counted, u64::from(rejected));
    if rejected {
        assert_eq!(after.netdb, before.netdb);
        assert_eq!(world.founding.id(), None);
        assert!(
            world.node.poll_transmit().is_none(),
            "the node responds to a rejected datagram"
        );
    }
    // Only the seeds contain authenticated datagrams; the fuzzer cannot create new ones.
    world.brought += bytes.len();
    world.check();
}
