//! Tests of the causes that the facts of a path show.

use std::collections::BTreeMap;

use super::*;
use crate::{
    diagnosis::{
        firewall::Opening,
        packets::{PacketFilter, PacketHook, Passage, PassageEnd, TracedPacket, TracedRule},
    },
    model::{Mac, Name, Port, PortProtocol},
};

const VXLAN: Port = Port {
    protocol: PortProtocol::Udp,
    number: 4_789,
};

#[test]
fn without_a_cause_the_last_place_is_named() {
    let path = [
        sender(PassageEnd::Passed).report(),
        receiver(Ok(BTreeSet::new())),
    ];

    let cause = explain(&path).unwrap();

    assert_eq!(cause.text, "packets leave n1, and do not arrive at n2");
    assert_eq!((cause.is_exact(), cause.command), (false, None));
}

#[test]
fn loss_in_wireguard_names_its_host_once() {
    let text = |from: &str, to: &str| {
        let mut path = [
            sender(PassageEnd::Passed).report(),
            receiver(Ok(BTreeSet::new())),
        ];
        from.clone_into(&mut path[0].name);
        to.clone_into(&mut path[1].name);
        explain(&path).unwrap().text
    };

    assert_eq!(
        text("v (inside WireGuard)", "v"),
        "packets enter WireGuard on v, and are not seen leaving it"
    );
    assert_eq!(
        text("v", "v (inside WireGuard)"),
        "packets arrive at v, and WireGuard does not deliver them"
    );
}

#[test]
fn place_that_cannot_be_traced_is_not_blamed() {
    let untraced = Untraced("n2 cannot be asked".to_owned());
    let path = [sender(PassageEnd::Passed).report(), receiver(Err(untraced))];

    assert_eq!(
        explain(&path).unwrap().text,
        "packets leave n1; n2 cannot be asked"
    );
}

#[test]
fn rule_in_output_is_opened_only_for_members() {
    let path = [sender(dropped()).report(), receiver(Ok(BTreeSet::new()))];

    let cause = explain(&path).unwrap();

    let text = "iptables-nft (table filter, chain own) on n1 drops them, with its policy";
    let command = "iptables-nft -t filter -I OUTPUT -d 192.0.2.2 -p udp --dport 4789 -j ACCEPT";
    assert_eq!(
        (&*cause.text, cause.command.as_deref()),
        (text, Some(command))
    );
}

#[test]
fn vxlan_is_not_opened_behind_nat() {
    let mut facts = sender(dropped());
    if let PlaceKind::Host(host) = &mut facts.kind {
        host.closed.push(VXLAN);
    }

    assert_eq!(facts.report().cause.unwrap().command, None);
}

#[test]
fn redirect_of_a_pair_is_no_fault() {
    let cause = |new_source_port: u16| {
        let mut facts = sender(PassageEnd::Passed);
        let (mut passage, count) = facts.passages.unwrap().pop_first().unwrap();
        passage.packet.source.set_port(VXLAN.number);
        passage.packet.destination.set_port(61_000);
        let mut changed = passage.packet;
        changed.source.set_port(new_source_port);
        changed.destination.set_port(9338);
        passage.translated = Some((changed, None));
        facts.passages = Ok(BTreeMap::from([(passage, count)]));
        facts.translation_cause()
    };

    assert_eq!(cause(61_000), None);
    assert!(cause(VXLAN.number).is_some());
}

#[test]
fn route_through_lo_is_a_cause_unless_the_address_is_a_loopback_address() {
    let cause = |destination: [u8; 4]| {
        let mut facts = sender(PassageEnd::Passed);
        facts.route = Some(RouteFacts {
            destination: destination.into(),
            interface: Some(ContainerInterface {
                name: "lo".to_owned(),
                is_up: true,
                has_carrier: true,
                uses_arp: true,
                mac: None,
                addresses: Vec::new(),
            }),
            is_rejected: false,
            next_hop: destination.into(),
            neighbour: NextHop::Usual,
        });
        facts.report().cause
    };

    assert!(cause([192, 0, 2, 2]).is_some());
    assert_eq!(cause([127, 0, 0, 2]), None);
}

#[test]
fn permanent_neighbour_is_suspected_only_where_packets_arrive() {
    let mut facts = sender(PassageEnd::Passed);
    let peer = [192, 0, 2, 2].into();
    facts.route = Some(RouteFacts {
        destination: peer,
        interface: Some(ContainerInterface {
            name: "eth0".to_owned(),
            is_up: true,
            has_carrier: true,
            uses_arp: true,
            mac: Some(Mac([2, 0, 0, 0, 0, 1])),
            addresses: Vec::new(),
        }),
        is_rejected: false,
        next_hop: peer,
        neighbour: NextHop::Permanent(Mac([2, 0, 0, 0, 0, 2])),
    });
    assert_eq!(facts.report().cause.unwrap().kind, CauseKind::Neighbour);

    facts.passages = Ok(BTreeMap::new());

    assert_eq!(facts.report().cause, None);
}

#[test]
fn only_a_container_gets_the_hint_that_weft_has_set_arp_ignore() {
    let has_hint = |kind| {
        let mut facts = sender(PassageEnd::Passed);
        facts.kind = kind;
        facts.settings = vec![("ipv4/conf/all/arp_ignore".to_owned(), "8", "0")];
        let cause = format!("{:?}", facts.report().cause);
        assert!(cause.contains("arp_ignore = 8"), "{cause}");
        cause.contains("start Docker")
    };
    let expected = ExpectedInterface {
        network: Name::new("app").unwrap(),
        endpoint: Name::new("web").unwrap(),
        mac: Mac([2, 0, 0, 0, 0, 1]),
        addresses: Vec::new(),
        peer_mac: None,
    };
    let actual = ContainerInterface {
        name: "eth0".to_owned(),
        is_up: true,
        has_carrier: true,
        uses_arp: true,
        mac: Some(expected.mac),
        addresses: Vec::new(),
    };

    assert!(has_hint(PlaceKind::Container(expected, Some(actual))));
    assert!(!has_hint(PlaceKind::Network));
}

fn dropped() -> PassageEnd {
    PassageEnd::Dropped(TracedRule {
        family: "ip".to_owned(),
        table: "filter".to_owned(),
        chain: "own".to_owned(),
        base_chain: "OUTPUT".to_owned(),
        ..TracedRule::default()
    })
}

/// Returns the facts of a host with one outgoing tunnel packet.
fn sender(end: PassageEnd) -> PlaceFacts {
    let packet = TracedPacket {
        protocol: PortProtocol::Udp,
        source: ([192, 0, 2, 1], 50_000).into(),
        destination: ([192, 0, 2, 2], VXLAN.number).into(),
        is_large: false,
    };
    let passage = Passage {
        hook: PacketHook::Output,
        is_bridged: false,
        packet,
        translated: None,
        end,
    };
    let opening = Opening {
        port: VXLAN,
        peers: vec![packet.destination.ip().into()],
        is_reply: false,
    };
    PlaceFacts {
        node: NodeId(1),
        name: "n1".to_owned(),
        path: None,
        kind: PlaceKind::Host(HostRole {
            openings: vec![(VXLAN, Vec::new(), vec![opening])],
            ..HostRole::default()
        }),
        filter: PacketFilter {
            address: packet.destination.ip(),
            ports: vec![VXLAN],
            known_senders: Vec::new(),
        },
        has_client_address: false,
        subject: vec![VXLAN],
        passages: Ok(BTreeMap::from([(passage, 1)])),
        legacy_rules: Vec::new(),
        has_filtered: false,
        has_overflowed: false,
        route: None,
        settings: Vec::new(),
        differences: Vec::new(),
    }
}

fn receiver(seen: Result<BTreeSet<Sighting>, Untraced>) -> PlaceReport {
    PlaceReport {
        node: NodeId(2),
        name: "n2".to_owned(),
        cause: None,
        seen,
    }
}
