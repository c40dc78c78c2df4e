//! No record exceeds its datagram, however many updates wait for gossip.

use std::net::{Ipv6Addr, SocketAddr};

use foca::Message;
use proptest::prelude::*;

use super::{
    network::{claim, id, identity},
    secs,
};
use crate::{
    membership::{
        MemberStatus, Membership, MembershipConfig,
        packet::{MEMBER_LEN_MAX, Packet, is_ack},
    },
    model::Instant,
    wire::record::BODY_MAX,
};

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// The length of an update depends on its address family, rejoin count and incarnation.
    #[test]
    fn full_packets_fit_into_a_datagram(shapes in proptest::collection::vec((any::<bool>(), 0..2u16, 0..2u16), 80..120)) {
        let now = Instant::from_start(secs(1));
        let mut machine = Membership::new(MembershipConfig::lan(), identity(1, 1), 1, now);
        let updates = (3..).zip(shapes).map(|(number, (is_v6, rejoin, incarnation))| {
            let mut update = claim(number, MemberStatus::Alive);
            if is_v6 {
                update.identity.addr = SocketAddr::new(Ipv6Addr::from_bits(number.into()).into(), 9338);
            }
            (update.identity.rejoin, update.incarnation) = (rejoin, incarnation);
            update
        });
        machine.apply_updates(now, Some(id(2)), updates.collect());

        let ask = Message::PingReq { target: identity(3, 1), probe_number: 1 };
        for message in [Message::Ping(1), Message::Ping(2), Message::Announce, ask] {
            let packet = Packet::from_member(&claim(2, MemberStatus::Alive), identity(1, 1), message);
            machine.handle_datagram(now, id(2), &packet.to_body()).unwrap();
        }
        machine.handle_timeout(now + secs(1) / 10);

        let sent: Vec<_> = std::iter::from_fn(|| machine.poll_transmit()).map(|record| record.body).collect();
        prop_assert!(sent.iter().any(|body| is_ack(body) && body.len() > BODY_MAX - MEMBER_LEN_MAX));
        for body in sent {
            prop_assert!(body.len() <= BODY_MAX, "{} bytes", body.len());
        }
    }
}
