//! Firewalls that drop UDP datagrams and let TCP pass.

use std::time::Duration;

use weft_core::{model::NetworkId, node::BlockedUdp};
use weft_sim::{ArrivalObserver, Simulation, world::id_of};

const NETWORK: NetworkId = NetworkId(1);
/// Time until each affected pair of nodes has detected the block. The probe order is random.
const DETECTED_WITHIN: Duration = Duration::from_secs(20);
/// Limit for a change that travels on streams.
const ARRIVES_WITHIN: Duration = Duration::from_millis(100);

#[test]
fn node_with_closed_udp_port_receives_changes_over_tcp() {
    for nodes in [2, 5] {
        let mut world = simulation::settled(3, nodes, NETWORK, ArrivalObserver::default());
        for other in 1..nodes {
            world.links.cut_datagrams(other, 0);
        }

        world.run_for(DETECTED_WITHIN);

        assert!(write(&mut world, nodes - 1, 0), "{nodes} nodes");
        assert!(write(&mut world, 0, nodes - 1), "{nodes} nodes");
        assert_eq!(world.observer.take_downs(), []);
        assert_eq!(blocked(&world, 0).to, [], "the other direction is open");
        assert_eq!(blocked(&world, 0).from.len(), nodes - 1);
        for other in 1..nodes {
            let expected = BlockedUdp {
                to: vec![id_of(0)],
                from: vec![],
            };
            assert_eq!(blocked(&world, other), expected);
        }
    }
}

#[test]
fn datagrams_use_udp_again_after_the_port_was_opened() {
    let mut world = simulation::settled(4, 3, NETWORK, ArrivalObserver::default());
    world.links.cut_datagrams(1, 2);
    world.links.cut_datagrams(2, 1);
    world.run_for(DETECTED_WITHIN);
    assert_eq!(blocked(&world, 1).to, [id_of(2)]);
    assert_eq!(blocked(&world, 2).to, [id_of(1)]);
    assert!(write(&mut world, 1, 2));

    world.links.heal();
    world.run_for(Duration::from_secs(70));

    for node in 0..3 {
        assert_eq!(blocked(&world, node), BlockedUdp::default());
    }
    assert!(write(&mut world, 1, 2));
}

#[test]
fn node_with_closed_udp_port_returns_after_a_partition() {
    let nodes = 5;
    let mut world = simulation::settled(5, nodes, NETWORK, ArrivalObserver::default());
    world.links.partition(&[0].into(), nodes);
    world.run_for(DETECTED_WITHIN);
    assert!((1..nodes).all(|node| !is_alive(&world, node, 0)));

    world.links.heal();
    for other in 1..nodes {
        world.links.cut_datagrams(other, 0);
    }
    world.run_for(DETECTED_WITHIN);

    for node in 1..nodes {
        assert!(is_alive(&world, node, 0), "node {node} does not see node 0");
        assert!(is_alive(&world, 0, node), "node 0 does not see node {node}");
    }
    assert!(write(&mut world, 1, 0) && write(&mut world, 0, 1));
}

/// Writes an entry, and returns whether it arrives at another node in time.
fn write(world: &mut Simulation<ArrivalObserver>, from: usize, to: usize) -> bool {
    world.observer.forget_delays();
    let (address, value) = world.draw_entry(NETWORK);
    let awaited = (address.clone(), Some(value.clone()));
    world.observer.expect(world.now(), awaited, [to]);
    world.put(from, address, value);
    world.run_for(ARRIVES_WITHIN);
    world.observer.drop_expectations() == 0
}

fn blocked(world: &Simulation<ArrivalObserver>, node: usize) -> BlockedUdp {
    let node = world.machines[node].node.as_ref();
    node.map(|node| node.stats().blocked_udp)
        .unwrap_or_default()
}

fn is_alive(world: &Simulation<ArrivalObserver>, node: usize, other: usize) -> bool {
    let node = world.machines[node].node.as_ref();
    node.is_some_and(|node| node.membership().is_alive(id_of(other)))
}
