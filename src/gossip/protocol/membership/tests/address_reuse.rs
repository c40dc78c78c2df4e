//! New nodes that start at the address of a former node.

use super::{MemberStatus, MembershipEvent, Network, addr, id, identity, secs};
use crate::membership::Identity;

/// Starts a new node at the address of `former`, which joins through `seed`.
fn succeed(network: &mut Network, former: u64, seed: u64) {
    let successor = Identity {
        addr: addr(former),
        ..identity(100 + former, 1)
    };
    let list = network.nodes[&id(seed)].list();
    network.start(successor);
    network.on(100 + former, |machine, now| machine.apply(now, list));
}

fn leave(network: &mut Network, number: u64) {
    network.on(number, |machine, now| machine.leave(now));
    network.run(secs(1));
    network.crash(number);
}

fn state_of(network: &Network, at: u64, number: u64) -> MemberStatus {
    network.nodes[&id(at)].member(id(number)).unwrap().state
}

#[test]
fn new_nodes_replace_departed_ones_at_their_addresses() {
    let mut network = Network::with_nodes(5, 20);
    for number in 1..=3 {
        leave(&mut network, number);
    }

    for number in 1..=3 {
        succeed(&mut network, number, 4);
    }
    network.run(secs(5));

    network.assert_all_alive();
    assert_eq!(
        network.count(|event| matches!(event, MembershipEvent::Down(_))),
        0
    );
    for (at, former) in [(4, 1), (5, 2), (4, 3)] {
        assert_eq!(state_of(&network, at, former), MemberStatus::Left);
    }
}

#[test]
fn new_node_replaces_failed_one_at_its_address() {
    let mut network = Network::with_nodes(6, 21);
    leave(&mut network, 1);
    network.crash(2);
    network.run(secs(5));
    network.crash(3);

    for number in 1..=3 {
        succeed(&mut network, number, 4);
    }
    network.run(secs(5));

    network.assert_all_alive();
    let states = [1, 2, 3].map(|former| state_of(&network, 5, former));
    assert_eq!(
        states,
        [MemberStatus::Left, MemberStatus::Down, MemberStatus::Down]
    );
}
