//! Tests of single rules. The simulator tests whole clusters.

use std::{
    fmt::Write,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use super::{
    answer_timeout::TIMEOUT_MIN,
    message::{CallMessage, Greeting, Offer, SignedCard},
    selector::PathSelector,
    *,
};
use crate::{
    membership::{Identity, MemberUpdate, MembershipConfig},
    wire::{codec, signature::Unsigned},
};

const OWN: NodeId = NodeId(1);
const ONE: NodeId = NodeId(2);
const OTHER: NodeId = NodeId(3);
const STRANGER: NodeId = NodeId(9);
const LISTED: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(203, 0, 113, 7)), 9338);
const RELAY_V6: SocketAddr = SocketAddr::new(
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 9)),
    9338,
);

#[test]
fn offer_with_forged_card_is_dropped() {
    let (mut paths, members) = enabled(true);
    let mut forged = offer(card(ONE));
    forged.greeting.card.card.wireguard.interface = [7; 32];

    paths.handle_message(
        at(0),
        &members,
        OTHER,
        None,
        None,
        PathMessage::Offer(forged),
    );
    let after_forged = (paths.pairs.len(), paths.poll_message());
    let authentic = PathMessage::Offer(offer(card(ONE)));
    paths.handle_message(at(0), &members, OTHER, None, None, authentic);

    assert_eq!(after_forged, (0, None));
    assert_eq!(paths.pairs[&ONE].card(), Some(&card(ONE)));
}

#[test]
fn call_with_card_of_another_node_is_rejected() {
    let (mut paths, members) = enabled(true);
    let request = call(card(ONE));

    let reply = paths.answer_call(at(0), &members, OTHER, address(OTHER), &request);

    assert_eq!(reply, None);
    assert!(paths.pairs.is_empty());
}

#[test]
fn member_that_has_left_gets_a_path_only_after_a_restart() {
    let (mut paths, mut members) = enabled(true);
    let left = MemberUpdate {
        state: MemberStatus::Left,
        ..member(ONE)
    };
    members.handle_stream_pong(at(0), left);
    assert_eq!(left_in(&members, ONE), Some(Boot(1)));
    let restarted = NodeCard {
        boot: Boot(2),
        ..card(ONE)
    };

    let mut answer = |card| paths.answer_call(at(0), &members, ONE, address(ONE), &call(card));

    assert!(answer(card(ONE)).is_none());
    assert!(answer(restarted).is_some());
}

#[test]
fn relay_binds_only_members() {
    let (mut paths, members) = enabled(true);

    bind_both(&mut paths, &members, [ONE, STRANGER]);
    let with_stranger = paths.plan().relayed;
    bind_both(&mut paths, &members, [ONE, OTHER]);

    assert_eq!(with_stranger, []);
    assert_eq!(paths.plan().relayed, [relayed_pair()]);
}

#[test]
fn bind_in_the_other_family_keeps_the_pair() {
    let mut bindings = RelayBindings::default();
    bindings.restore(at(0), &[relayed_pair()]);

    bindings.bind(at(1), ONE, OTHER, "[2001:db8::2]:61000".parse().unwrap());
    let with_one = bindings.pairs();
    bindings.bind(at(1), OTHER, ONE, "[2001:db8::3]:61000".parse().unwrap());

    assert_eq!(with_one, [relayed_pair()]);
    assert_eq!((bindings.pairs().len(), bindings.pair_count()), (2, 1));
}

#[test]
fn relayed_pair_keeps_its_family_while_the_tunnel_works() {
    let mut selector = with_both_families([RELAY_V6, address(OTHER)]);

    for _ in 0..10 {
        selector.handle_failed_handshake();
        selector.handle_pong();
        selector.update(at(0), TIMEOUT_MIN);
    }

    assert_eq!(selector.redirect().unwrap().path, RELAY_V6);
}

#[test]
fn pause_of_the_member_keeps_the_selected_path() {
    let mut selector = with_both_families([RELAY_V6, address(OTHER)]);
    selector.probe(at(1));
    (1..5).for_each(|second| drop(selector.update(at(second), TIMEOUT_MIN)));

    for source in [address(OTHER), RELAY_V6] {
        selector.handle_answer(at(5), source);
        selector.update(at(5), TIMEOUT_MIN);

        assert_eq!(selector.redirect().unwrap().path, RELAY_V6);
    }
}

#[test]
fn path_that_stays_silent_after_a_pause_is_replaced() {
    let mut selector = with_both_families([RELAY_V6, address(OTHER)]);
    selector.probe(at(1));
    (1..5).for_each(|second| drop(selector.update(at(second), TIMEOUT_MIN)));

    for second in 5..9 {
        selector.handle_answer(at(second), address(OTHER));
        selector.update(at(second), TIMEOUT_MIN);
    }

    assert_eq!(selector.redirect().unwrap().path, address(OTHER));
}

#[test]
fn nodes_in_different_families_meet_in_one() {
    let mut nodes =
        [[RELAY_V6, address(OTHER)], [address(OTHER), RELAY_V6]].map(with_both_families);

    for node in &mut nodes {
        (0..3).for_each(|_| node.handle_failed_handshake());
        node.update(at(0), TIMEOUT_MIN);
    }

    let selected = nodes.map(|node| node.redirect().unwrap().path);
    assert_eq!(selected, [address(OTHER); 2]);
}

#[test]
fn node_follows_a_member_that_stays_in_ipv6() {
    let mut selector = with_both_families([address(OTHER), RELAY_V6]);

    (0..6).for_each(|_| selector.handle_failed_handshake());
    selector.update(at(0), TIMEOUT_MIN);

    assert_eq!(selector.redirect().unwrap().path, RELAY_V6);
}

#[test]
fn node_with_a_punched_path_in_each_family_keeps_the_other_one() {
    let punched = ["[2001:db8::2]:61000".parse().unwrap(), LISTED];
    let mut selector = with_both_families([RELAY_V6, address(OTHER)]);
    for source in punched {
        selector.handle_probe(at(0), source, false, false);
        selector.update(at(0), TIMEOUT_MIN);
        selector.handle_answer(at(0), source);
        selector.update(at(0), TIMEOUT_MIN);
    }
    assert_eq!(selector.redirect().unwrap().path, punched[0]);

    (0..3).for_each(|_| selector.handle_failed_handshake());
    selector.update(at(0), TIMEOUT_MIN);

    assert_eq!(selector.redirect().unwrap().path, punched[1]);
}

#[test]
fn listed_address_is_called_when_a_member_is_down_just_after_a_check() {
    let mut paths = with_checked_member();
    let members = with_member_down();

    paths.handle_member_down(at(1), &members, ONE);

    assert_eq!(
        fail_calls(&mut paths, &members)[..2],
        [address(ONE), LISTED]
    );
    assert!(paths.history().separated.is_empty());
}

#[test]
fn restarted_node_calls_the_stored_address_of_a_member_that_is_down() {
    let mut history = with_checked_member().history();
    history.separated.insert(OTHER);
    let members = with_member_down();
    let mut paths = Paths::new(Arc::new(Unsigned), 1);

    paths.restore_history(&history);
    paths.enable(at(1), &members, settings(true), PathPlan::default());

    assert_eq!(
        fail_calls(&mut paths, &members)[..2],
        [address(ONE), LISTED]
    );
}

#[test]
fn stored_addresses_are_dropped_after_the_last_member_behind_nat() {
    let history = with_checked_member().history();
    let members = with_member_down();
    let mut paths = Paths::new(Arc::new(Unsigned), 1);

    paths.restore_history(&history);
    paths.enable(at(1), &members, settings(true), PathPlan::default());

    assert_eq!(history.listed[&ONE], [LISTED]);
    assert!(paths.history().listed.is_empty());
    assert_eq!(fail_calls(&mut paths, &members), []);
}

#[test]
fn node_that_does_not_relay_ignores_binds() {
    let (mut paths, members) = enabled(false);

    bind_both(&mut paths, &members, [ONE, OTHER]);

    assert_eq!(paths.plan().relayed, []);
    assert_eq!(paths.poll_message(), None);
}

#[test]
fn unused_pair_expires_unless_both_daemons_are_away() {
    let mut bindings = RelayBindings::default();
    bindings.restore(at(0), &[relayed_pair()]);

    bindings.expire(at(3_600), |_| false);
    let while_away = bindings.pairs();
    bindings.expire(at(3_660), |node| node == ONE);

    assert_eq!(while_away, [relayed_pair()]);
    assert_eq!(bindings.pairs(), []);
    assert_eq!(bindings.poll_timeout(), None);
}

#[test]
fn encodings_do_not_change() {
    let record = PathsRecord {
        is_reached_by_all: true,
    };

    let encoded: Vec<String> = messages()
        .iter()
        .map(|message| hex(&codec::encode(message)))
        .collect();

    let offer = [
        "02010000c0000202fb7a24fb7a2400c0000202fb7b24",
        &"aa".repeat(32),
        &"bb".repeat(32),
        "01001f2bba54c0ca02256747925a3e800f1a",
        &"00".repeat(48),
        "010100cb007101fb7a2401010300",
    ]
    .concat();
    let expected = [
        &format!("00{offer}"),
        &format!("0103{offer}"),
        "020102",
        "0302",
        "0403",
        "0500c0000202fb7a24",
        "060100",
        "07",
        "0800c0000202fb7a24",
        "09",
    ];
    assert_eq!(encoded, expected);
    assert_eq!(hex(&codec::encode(&record)), "01");
}

#[test]
fn random_bytes_cause_no_panic() {
    let (mut paths, members) = enabled(true);
    let mut rng = StdRng::seed_from_u64(1);
    let mut valid: Vec<Vec<u8>> = messages().iter().map(codec::encode).collect();
    valid.push(call(card(ONE)));

    for turn in 0..5_000 {
        let now = at(turn / 50);
        let mut bytes = valid[rng.random_range(0..valid.len())].clone();
        for _ in 0..rng.random_range(0..4) {
            let index = rng.random_range(0..bytes.len());
            bytes[index] = rng.random();
        }
        let from = [ONE, OTHER][rng.random_range(0..2)];
        let port = paths.ports.keys().next().copied().filter(|_| rng.random());
        if let Ok(message) = codec::decode(&bytes) {
            paths.handle_message(now, &members, from, Some(address(from)), port, message);
        }
        paths.answer_call(now, &members, from, address(from), &bytes);
        let result = PathCallResult::Answered(bytes);
        paths.handle_call_result(now, &members, from, address(from), result);
        paths.handle_timeout(now, &members);
    }

    assert!(paths.poll_message().is_some());
}

fn enabled(relays: bool) -> (Paths, Membership) {
    let mut members = Membership::new(MembershipConfig::lan(), member(OWN).identity, 1, at(0));
    members.apply(at(0), vec![member(ONE), member(OTHER)]);
    let mut paths = Paths::new(Arc::new(Unsigned), 1);
    paths.enable(at(0), &members, settings(relays), PathPlan::default());
    (paths, members)
}

fn settings(relays: bool) -> PathSettings {
    PathSettings {
        wireguard: card(OWN).wireguard,
        port: 9338,
        is_address_own: true,
        relays,
    }
}

/// Returns a selector whose relays have answered in this order.
fn with_both_families(answers: [SocketAddr; 2]) -> PathSelector {
    let mut selector = PathSelector::new(at(0), ONE, 61_000);
    selector.set_relays(at(0), &[(STRANGER, RELAY_V6), (OTHER, address(OTHER))]);
    selector.update(at(0), TIMEOUT_MIN);
    for source in answers {
        selector.handle_answer(at(0), source);
        selector.update(at(0), TIMEOUT_MIN);
    }
    selector
}

/// Returns a node that has just found [`ONE`] direct, because that member lists an address.
fn with_checked_member() -> Paths {
    let (mut paths, members) = enabled(true);
    paths.set_listed(at(0), &members, ONE, vec![LISTED]);
    assert_eq!(paths.poll_call().unwrap().address, address(ONE));
    let mut message = CallMessage::read(ONE, &call(card(ONE))).unwrap();
    message.greeting.is_behind_nat = false;
    message.greeting.needs_tunnel = false;
    message.greeting.called_at = None;
    let message = codec::encode(&message);
    paths.answer_call(at(0), &members, ONE, address(ONE), &message);
    let result = PathCallResult::Answered(message);
    paths.handle_call_result(at(0), &members, ONE, address(ONE), result);
    assert!(paths.pairs[&ONE].is_checked());
    paths
}

/// Lets the pending calls and those that follow at once fail. Returns their addresses, each at its first call.
fn fail_calls(paths: &mut Paths, members: &Membership) -> Vec<SocketAddr> {
    let mut called = Vec::new();
    while let Some(PathCall { to, address, .. }) = paths.poll_call() {
        if !called.contains(&address) {
            called.push(address);
        }
        paths.handle_call_result(at(2), members, to, address, PathCallResult::Failed);
    }
    called
}

fn with_member_down() -> Membership {
    let mut members = Membership::new(MembershipConfig::lan(), member(OWN).identity, 1, at(0));
    let down = MemberUpdate {
        state: MemberStatus::Down,
        ..member(ONE)
    };
    members.apply(at(0), vec![down]);
    assert_eq!(members.member(ONE).unwrap().state, MemberStatus::Down);
    members
}

fn bind_both(paths: &mut Paths, members: &Membership, [one, other]: [NodeId; 2]) {
    for (from, peer) in [(one, other), (other, one)] {
        let source = Some(address(from));
        paths.handle_message(at(0), members, from, source, None, PathMessage::Bind(peer));
    }
}

fn messages() -> Vec<PathMessage> {
    vec![
        PathMessage::Offer(offer(card(ONE))),
        PathMessage::Forward(OTHER, offer(card(ONE))),
        PathMessage::Ping {
            boot: Boot(1),
            sequence: 2,
        },
        PathMessage::Pong { sequence: 2 },
        PathMessage::Bind(OTHER),
        PathMessage::Bound(address(ONE)),
        PathMessage::Probe {
            is_relayed: true,
            is_urgent: false,
        },
        PathMessage::Answer,
        PathMessage::Punch(address(ONE)),
        PathMessage::Open,
    ]
}

fn call(card: NodeCard) -> Vec<u8> {
    codec::encode(&CallMessage {
        greeting: offer(card).greeting,
        address: address(OWN),
        known_addresses: Vec::new(),
    })
}

fn offer(card: NodeCard) -> Box<Offer> {
    let greeting = Greeting {
        card: SignedCard::new(card, &Unsigned).unwrap(),
        is_behind_nat: true,
        called_at: Some(([203, 0, 113, 1], 9338).into()),
        needs_tunnel: true,
        relays: vec![OTHER],
    };
    Box::new(Offer {
        greeting,
        is_reply: false,
    })
}

fn card(node: NodeId) -> NodeCard {
    NodeCard {
        node,
        boot: Boot(1),
        sequence: 0,
        advertised: address(node),
        port: 9338,
        wireguard: WireguardRecord {
            endpoint: SocketAddr::new(address(node).ip(), 9339),
            interface: [0xaa; 32],
            rotating: [0xbb; 32],
        },
        relays: true,
    }
}

fn relayed_pair() -> RelayedPair {
    RelayedPair {
        nodes: [ONE, OTHER],
        addresses: [address(ONE), address(OTHER)],
    }
}

fn member(node: NodeId) -> MemberUpdate {
    MemberUpdate {
        identity: Identity {
            node,
            addr: address(node),
            boot: Boot(1),
            rejoin: 0,
        },
        incarnation: 0,
        state: MemberStatus::Alive,
    }
}

fn address(node: NodeId) -> SocketAddr {
    ([192, 0, 2, node.0 as u8], 9338).into()
}

fn at(seconds: u64) -> Instant {
    Instant::from_start(Duration::from_secs(seconds))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").unwrap();
        text
    })
}
