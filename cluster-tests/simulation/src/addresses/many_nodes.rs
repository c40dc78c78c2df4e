//! Many nodes in one small network: every address can be used, on any node.

use super::{Violation, scale::Scale, world::World};

/// Time limit of a run, in seconds of virtual time.
const FILL_SECONDS: u64 = 300;

/// Creates endpoints on `nodes` nodes in one network until it has `wanted` endpoints, about the same number on each node. Returns
/// their number, which is lower if the time limit has passed.
pub fn fill(seed: u64, nodes: u64, wanted: usize) -> Result<usize, Violation> {
    let scale = Scale {
        nodes,
        networks: 1,
        endpoints_max: wanted.div_ceil(nodes as usize),
        is_disturbed: false,
    };
    let mut world = World::new(seed, None, scale);
    for _ in 0..FILL_SECONDS {
        world.run(1)?;
        if world.endpoints() >= wanted {
            break;
        }
    }
    Ok(world.endpoints())
}
