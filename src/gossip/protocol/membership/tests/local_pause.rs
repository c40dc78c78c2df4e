//! Behaviour of a node after it was paused.

use super::{
    network::{claim, id, identity},
    secs,
};
use crate::{
    membership::{
        Identity, MemberStatus, MemberUpdate, Membership, MembershipConfig,
        packet::{read_members, write_members},
    },
    model::Instant,
};

#[test]
fn refutation_is_read_before_verdict_after_two_pauses() {
    let mut now = Instant::from_start(secs(1));
    let mut machine = Membership::new(MembershipConfig::lan(), identity(1, 1), 1, now);
    let member = |incarnation| MemberUpdate {
        identity: identity(2, 1),
        incarnation,
        state: MemberStatus::Alive,
    };
    machine.apply(now, vec![member(0)]);
    let state = |machine: &Membership| machine.member(id(2)).unwrap().state;
    while state(&machine) == MemberStatus::Alive {
        now = machine.poll_timeout().unwrap();
        machine.handle_timeout(now);
    }

    for _ in 0..2 {
        now += secs(1);
        machine.handle_timeout(now);
    }
    let judged = state(&machine);
    let refutation = write_members(&[member(1)]);
    machine.handle_update(now, id(2), &refutation).unwrap();

    assert_eq!(
        (judged, state(&machine)),
        (MemberStatus::Suspect, MemberStatus::Alive)
    );
}

#[test]
fn suspicion_of_former_identity_is_corrected() {
    let now = Instant::from_start(secs(1));
    let mut machine = Membership::new(MembershipConfig::lan(), identity(1, 1), 1, now);
    machine.apply(
        now,
        vec![claim(2, MemberStatus::Alive), claim(3, MemberStatus::Alive)],
    );
    let says = |machine: &mut Membership, from, claim| {
        let claim = write_members(&[claim]);
        machine.handle_update(now, id(from), &claim).unwrap();
        let mut reported = Vec::new();
        while let Some(sent) = machine.poll_transmit() {
            if sent.to == id(from)
                && let Ok(members) = read_members(&sent.body)
            {
                reported.extend(members);
            }
        }
        reported
    };
    says(&mut machine, 3, claim(1, MemberStatus::Down));
    let returned = Identity {
        rejoin: 1,
        ..identity(1, 1)
    };
    assert_eq!(machine.as_member().identity, returned);

    let reported = says(&mut machine, 2, claim(1, MemberStatus::Suspect));

    let is_returned = |member: &MemberUpdate| member.identity == returned;
    assert!(reported.iter().any(is_returned), "{reported:?}");
}
