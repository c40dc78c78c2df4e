//! Leaves and address changes, real and forged.

use super::{network::*, secs};
use crate::membership::{
    Identity, MemberStatus, MemberUpdate, Membership, MembershipEvent, packet::write_members,
};

/// A node with valid keys claims to all others that another node has left: once in its own name, once in the name of
/// the victim.
fn forge_leave(network: &mut Network, attacker: u64, victim: u64) {
    let known = network.nodes[&id(victim)].as_member();
    for incarnation in [known.incarnation, known.incarnation + 5] {
        let left = MemberUpdate {
            incarnation,
            state: MemberStatus::Left,
            ..known
        };
        let body = write_members(&[left]);
        for number in (1..=16).filter(|number| ![attacker, victim].contains(number)) {
            for from in [attacker, victim] {
                network.on(number, |machine, now| {
                    machine.handle_update(now, id(from), &body).unwrap();
                });
            }
        }
    }
}

fn is_gone(event: &MembershipEvent) -> bool {
    matches!(event, MembershipEvent::Left(_) | MembershipEvent::Down(_))
}

#[test]
fn forged_leave_is_ignored() {
    for (streams, loss) in [(true, 0.0), (true, 0.3), (false, 0.0), (false, 0.3)] {
        let mut network = Network::with_nodes(16, 71);
        (network.streams, network.loss) = (streams, loss);

        for _ in 0..5 {
            forge_leave(&mut network, 2, 7);
            network.run(secs(2));
        }

        assert_eq!(network.count(is_gone), 0, "{streams} {loss}");
        assert!(network.all_see(7, true));
    }
}

#[test]
fn reachable_member_is_not_suspected_after_forged_leave() {
    let mut network = Network::with_nodes(16, 72);
    network.streams = true;

    forge_leave(&mut network, 2, 7);
    network.run(secs(2));

    let unconfirmed_claims = network
        .nodes
        .values()
        .map(|node| node.stats().unconfirmed_claims);
    assert_eq!(unconfirmed_claims.sum::<u64>(), 0);
}

#[test]
fn leave_of_stopped_member_is_accepted() {
    let mut network = Network::with_nodes(16, 73);

    network.on(7, Membership::leave);
    network.crash(7);
    let took = network.time_until(secs(2), |network| {
        network.count(|event| *event == MembershipEvent::Left(id(7))) == 15
    });

    assert!(took.unwrap() < secs(1), "{took:?}");
    assert_eq!(
        network.count(|event| matches!(event, MembershipEvent::Down(_))),
        0
    );
}

/// A node with valid keys claims to all others that another node has moved to its own address.
fn forge_address(network: &mut Network, attacker: u64, victim: u64) {
    let moved = MemberUpdate {
        identity: Identity {
            addr: addr(attacker),
            ..identity(victim, 9)
        },
        ..network.nodes[&id(victim)].as_member()
    };
    let (body, list) = (write_members(&[moved]), vec![moved]);
    for number in (1..=16).filter(|number| ![attacker, victim].contains(number)) {
        network.on(number, |machine, now| {
            machine.handle_update(now, id(attacker), &body).unwrap();
            machine.apply(now, list.clone());
        });
    }
}

#[test]
fn forged_address_change_is_ignored() {
    for streams in [true, false] {
        let mut network = Network::with_nodes(16, 74);
        network.streams = streams;

        for _ in 0..5 {
            forge_address(&mut network, 2, 7);
            network.run(secs(2));
        }

        let moved = network.count(|event| matches!(event, MembershipEvent::Moved(..)));
        assert_eq!((network.count(is_gone), moved), (0, 0), "{streams}");
        for machine in network.nodes.values() {
            assert_eq!(machine.address(id(7)), Some(addr(7)));
        }
    }
}
