//! How often an update is gossiped.

use super::{
    network::{claim, id, identity},
    secs,
};
use crate::{
    membership::{
        Identity, MemberStatus, MemberUpdate, Membership, MembershipConfig,
        packet::{Packet, is_gossip, write_preamble},
    },
    model::Instant,
    wire::record::RecordKind,
};

#[test]
fn retransmissions_follow_cluster_size() {
    let mut now = Instant::from_start(secs(1));
    // Without repeated datagrams.
    let config = MembershipConfig {
        copies: 1,
        probe_timeout: secs(1),
        probe_period: secs(2),
        ..MembershipConfig::lan()
    };
    let mut machine = Membership::new(config, identity(1, 1), 1, now);
    let members = |numbers: std::ops::Range<u64>, state| -> Vec<MemberUpdate> {
        numbers.map(|number| claim(number, state)).collect()
    };
    let mut known = 2;
    // SWIM §4.1: four times the logarithm, rounded up; at least six.
    for (nodes, retransmissions) in [(20, 8), (200, 12), (2_000, 16)] {
        machine.apply(now, members(known..nodes + 1, MemberStatus::Alive));
        known = nodes + 2;
        assert_eq!(
            machine.size_tuning().retransmissions,
            retransmissions,
            "among {nodes}"
        );

        // Count how often an update is really sent.
        let returned = return_member(&mut machine, now, nodes + 1);
        let mut sent = 0;
        // Short enough that no member is marked down, although none answers.
        let until = now + secs(1);
        while let Some(next) = machine.poll_timeout().filter(|next| *next < until) {
            now = next;
            machine.handle_timeout(now);
            sent += count_retransmissions(&mut machine, returned);
        }
        assert_eq!(sent, usize::from(retransmissions), "among {nodes}");
    }

    for left in members(4..2_001, MemberStatus::Left) {
        machine.handle_stream_pong(now, left);
    }
    assert_eq!(machine.size_tuning().retransmissions, 6);
}

#[test]
fn gossip_is_sent_without_copies() {
    let mut now = Instant::from_start(secs(1));
    let mut machine = Membership::new(MembershipConfig::lan(), identity(1, 1), 1, now);
    let members = (2..200).map(|number| claim(number, MemberStatus::Alive));
    machine.apply(now, members.collect());

    return_member(&mut machine, now, 200);
    let (mut update, until) = (Vec::new(), now + secs(1));
    while let Some(next) = machine.poll_timeout().filter(|next| *next < until) {
        now = next;
        machine.handle_timeout(now);
        let packets = std::iter::from_fn(|| machine.poll_transmit());
        update.extend(
            packets
                .filter(|outgoing| outgoing.kind == RecordKind::FOCA && is_gossip(&outgoing.body))
                .map(|outgoing| outgoing.to),
        );
    }

    let often = update.len();
    update.sort_unstable();
    update.dedup();
    assert!(
        often > 9 && update.len() == often,
        "{often} to {}",
        update.len()
    );
}

/// Returns how many of the next packets contain the update that a member is alive.
fn count_retransmissions(machine: &mut Membership, member: Identity) -> usize {
    let ours = machine.as_member().identity.node;
    let packets = std::iter::from_fn(|| machine.poll_transmit());
    packets
        .filter(|outgoing| outgoing.kind == RecordKind::FOCA)
        .filter(|outgoing| {
            let to = identity(outgoing.to.0, 1);
            let mut bytes = Vec::new();
            write_preamble(&mut bytes, ours, to);
            bytes.extend_from_slice(&outgoing.body);
            let update = Packet::read(&bytes).unwrap().members;
            update
                .iter()
                .any(|update| update.identity == member && update.state == MemberStatus::Alive)
        })
        .count()
}

/// Lets a member return that was down. A large cluster gossips that also without packet loss.
fn return_member(machine: &mut Membership, now: Instant, number: u64) -> Identity {
    machine.apply(now, vec![claim(number, MemberStatus::Down)]);
    let returned = MemberUpdate {
        identity: identity(number, 2),
        ..claim(number, MemberStatus::Alive)
    };
    machine.apply_updates(now, Some(id(2)), vec![returned]);
    returned.identity
}
