//! Failed links between live nodes: changes arrive by another path.

use std::time::Duration;

use weft_core::model::NetworkId;
use weft_sim::{ArrivalObserver, Simulation};

const NETWORK: NetworkId = NetworkId(1);
const NODES: usize = 25;
const LIMIT: Duration = Duration::from_millis(30);

/// Lets two nodes write, and returns how many of the two writes reached the other node in time.
fn write(world: &mut Simulation<ArrivalObserver>, one: usize, other: usize) -> usize {
    world.observer.forget_delays();
    for (from, to) in [(one, other), (other, one)] {
        let (address, value) = world.draw_entry(NETWORK);
        let awaited = (address.clone(), Some(value.clone()));
        world.observer.expect(world.now(), awaited, [to]);
        world.put(from, address, value);
    }
    world.run_for(LIMIT);
    2 - world.observer.drop_expectations()
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow; .ci/run runs it")]
fn node_without_links_to_its_ring_neighbours_sends_and_receives_in_time() {
    let mut world = simulation::settled(7, NODES, NETWORK, ArrivalObserver::default());
    world.run_for(Duration::from_secs(1));
    let cut = 0;

    // One of these pairs contains both ring neighbours of the node.
    for first in 1..NODES {
        for second in first + 1..NODES {
            for silent in [first, second] {
                world.links.cut(cut, silent);
                world.links.cut(silent, cut);
            }
            let writer = 1 + (first * NODES + second) % (NODES - 1);

            let arrived = write(&mut world, writer, cut);

            assert_eq!(
                arrived, 2,
                "writer {writer}, failed links to {first} and {second}"
            );
            world.links.heal();
        }
    }
    assert_eq!(
        world.observer.take_downs(),
        [],
        "no node was marked as down"
    );
}
