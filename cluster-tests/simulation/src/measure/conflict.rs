//! Two writers of one key at the same instant: all nodes must soon show the same value.

use std::time::Duration;

use weft_core::model::Value;
use weft_sim::{EntryAddress, world::draw};

use super::{Cell, NETWORK, Sample, Watched, observe::observe};

/// Time limit until all nodes show the later write.
const LIMIT: Duration = Duration::from_secs(10);

pub(super) fn sample(cell: &Cell, seed: u64) -> Sample {
    let mut world = cell.world(seed, 0);
    let first = draw(&mut world.rng, cell.nodes);
    let second = (first + 1 + draw(&mut world.rng, cell.nodes - 1)) % cell.nodes;
    let (address, value) = world.draw_entry(NETWORK);
    let (_, other) = world.draw_entry(NETWORK);

    let seen = observe(&mut world, LIMIT, |world| {
        let one = world.put(first, address.clone(), value.clone());
        let two = world.put(second, address.clone(), other.clone());
        // The later write wins; at the same time, the one of the greater node id.
        let order = |version: Option<weft_core::netdb::WriteId>| {
            version.map(|version| (version.written, version.log.owner))
        };
        let (winner, shown) = if order(one) > order(two) {
            (first, value)
        } else {
            (second, other)
        };
        let others = (0..cell.nodes).filter(|at| *at != winner);
        let awaited = (address.clone(), Some(shown));
        world.observer.expect(world.now(), awaited, others);
    });

    Sample {
        diverged: Some(!has_converged(&world, &address)),
        ..seen.sample("", cell.nodes)
    }
}

/// Returns whether all machines show the same value.
fn has_converged(world: &Watched, (network, table, key): &EntryAddress) -> bool {
    let shown = |machine: &weft_sim::Machine| -> Option<Value> {
        let node = machine.node.as_ref()?;
        Some(
            node.netdb()
                .get(*network, table.as_str(), key.as_bytes())?
                .value,
        )
    };
    let mut values = world.machines.iter().map(shown);
    let first = values.next().flatten();
    first.is_some() && values.all(|value| value == first)
}
