//! Tests of the desired state after events.

use std::net::Ipv6Addr;

use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::*;

#[test]
fn peers_received_before_the_first_join_are_programmed_with_it() {
    let mut overlay = overlay();
    overlay.handle_peer(EndpointId(2), Some(peer("10.0.0.2/24", 2, "192.0.2.2")));
    assert_eq!(overlay.desired(), DataplaneState::default());

    overlay.handle_join(EndpointId(1), local("10.0.0.1/24", 1));

    let plane = overlay.desired();
    assert_eq!(plane.links.len(), 3);
    assert_eq!(vtep_of(&plane, 2), Some(vtep("192.0.2.2")));
    assert_eq!(mac_of(&plane, "10.0.0.2"), Some(mac(2)));
}

#[test]
fn last_leave_removes_everything() {
    let mut overlay = joined();
    overlay.handle_peer(EndpointId(2), Some(peer("10.0.0.2/24", 2, "192.0.2.2")));

    overlay.handle_leave(EndpointId(1));

    assert_eq!(overlay.desired(), DataplaneState::default());
}

#[test]
fn remaining_endpoint_gets_a_shared_address() {
    let first = (EndpointId(2), peer("10.0.0.2/24", 2, "192.0.2.2"));
    let second = (EndpointId(3), peer("10.0.0.2/24", 3, "192.0.2.3"));
    for (gone, survivor) in [(&first, &second), (&second, &first)] {
        let mut overlay = joined();
        overlay.handle_peer(first.0, Some(first.1.clone()));
        overlay.handle_peer(second.0, Some(second.1.clone()));
        assert_eq!(mac_of(&overlay.desired(), "10.0.0.2"), Some(mac(2)));

        overlay.handle_peer(gone.0, None);

        let plane = overlay.desired();
        assert_eq!(mac_of(&plane, "10.0.0.2"), Some(survivor.1.mac));
        assert_eq!(plane.fdb.len(), 1);
    }
}

#[test]
fn moved_endpoint_leaves_no_old_entries() {
    let mut overlay = joined();
    overlay.handle_peer(EndpointId(2), Some(peer("10.0.0.2/24", 2, "192.0.2.2")));

    overlay.handle_peer(EndpointId(2), Some(peer("10.0.0.9/24", 9, "192.0.2.9")));

    let plane = overlay.desired();
    assert_eq!((plane.fdb.len(), plane.neighbours.len()), (1, 1));
    assert_eq!(vtep_of(&plane, 9), Some(vtep("192.0.2.9")));
}

#[test]
fn own_vtep_and_own_addresses_have_no_tunnel_entries() {
    let mut overlay = joined();

    overlay.handle_peer(EndpointId(2), Some(peer("10.0.0.2/24", 2, "192.0.2.1")));
    overlay.handle_peer(EndpointId(3), Some(peer("10.0.0.1/24", 3, "192.0.2.3")));

    assert_eq!(overlay.desired(), joined().desired());
}

#[test]
fn peer_outside_all_subnets_is_ignored() {
    let mut overlay = joined();

    overlay.handle_peer(EndpointId(2), Some(peer("10.9.0.2/24", 2, "192.0.2.2")));

    assert!(overlay.desired().fdb.is_empty());
}

#[test]
fn record_without_unicast_addresses_is_rejected() {
    let good = peer("10.0.0.2/24", 2, "192.0.2.2");
    assert_eq!(check_peer(&good), Ok(()));

    let bad_vtep = peer("10.0.0.2/24", 2, "224.0.0.1");
    let bad_address = peer("0.0.0.0/24", 2, "192.0.2.2");
    let bad_mac = PeerRecord {
        mac: Mac([1, 0, 0, 0, 0, 1]),
        ..good
    };

    assert!(matches!(check_peer(&bad_vtep), Err(PeerError::Vtep(_))));
    assert!(matches!(
        check_peer(&bad_address),
        Err(PeerError::Address(_))
    ));
    assert!(matches!(check_peer(&bad_mac), Err(PeerError::Mac(_))));
}

#[test]
fn adopted_state_remains_until_the_initial_sync_is_complete() {
    let left = left();
    let mut overlay = overlay();
    overlay.adopt(left.clone());
    assert_eq!(overlay.desired(), left);

    overlay.handle_join(EndpointId(1), local("10.0.0.1/24", 1));

    let kept = overlay.desired();
    assert!(kept.links.contains_key(&LinkId::Endpoint(EndpointId(7))));
    assert_eq!(vtep_of(&kept, 9), Some(vtep("192.0.2.9")));
    overlay.drop_adopted();
    assert_eq!(overlay.desired(), joined().desired());
}

#[test]
fn events_replace_adopted_state() {
    let mut overlay = overlay();
    overlay.adopt(left());

    overlay.handle_peer(EndpointId(9), Some(peer("10.0.0.9/24", 9, "192.0.2.3")));
    assert_eq!(vtep_of(&overlay.desired(), 9), Some(vtep("192.0.2.3")));

    overlay.handle_peer(EndpointId(9), None);
    assert_eq!(vtep_of(&overlay.desired(), 9), None);
    overlay.handle_leave(EndpointId(7));
    assert_eq!(overlay.desired(), DataplaneState::default());
}

#[test]
fn address_that_moved_here_during_restart_is_not_sent_into_tunnel() {
    let mut overlay = overlay();
    overlay.adopt(left());

    overlay.handle_join(EndpointId(1), local("10.0.0.9/24", 9));

    let plane = overlay.desired();
    assert_eq!(
        (vtep_of(&plane, 9), mac_of(&plane, "10.0.0.9")),
        (None, None)
    );
}

#[test]
fn address_that_moves_between_hosts_keeps_its_neighbour_entry() {
    let mut overlay = joined();
    overlay.handle_peer(EndpointId(9), Some(peer("10.0.0.2/24", 2, "192.0.2.2")));
    let before = overlay.desired();

    overlay.handle_peer(EndpointId(9), None);
    overlay.handle_peer(EndpointId(3), Some(peer("10.0.0.2/24", 2, "192.0.2.3")));

    let after = overlay.desired();
    assert_eq!(after.neighbours, before.neighbours);
    assert_eq!(vtep_of(&after, 2), Some(vtep("192.0.2.3")));
}

#[test]
fn only_nodes_with_endpoints_may_send_through_a_tunnel() {
    let mut overlay = joined();
    assert!(overlay.desired().allowlists[&vni()].members.is_empty());

    overlay.handle_peer(EndpointId(2), Some(peer("10.0.0.2/24", 2, "192.0.2.2")));
    overlay.handle_peer(EndpointId(3), Some(peer("10.9.0.3/24", 3, "192.0.2.3")));

    let members = [vtep("192.0.2.2")].into();
    assert_eq!(overlay.desired().allowlists[&vni()].members, members);
}

#[test]
fn node_with_endpoints_in_one_subnet_may_send_into_all_others() {
    let second = Subnet {
        prefix: prefix("10.1.0.0/24"),
        gateway: "10.1.0.254".parse().unwrap(),
        vni: Vni::new(4097),
    };
    let mut overlay = overlay();
    overlay.subnets.push(second);
    overlay.handle_join(EndpointId(1), local("10.0.0.1/24", 1));

    overlay.handle_peer(EndpointId(2), Some(peer("10.1.0.2/24", 2, "192.0.2.2")));

    let allowlists = overlay.desired().allowlists;
    let members: BTreeSet<Vtep> = [vtep("192.0.2.2")].into();
    assert_eq!(allowlists.len(), 2);
    assert!(allowlists.values().all(|guard| guard.members == members));
}

#[test]
fn dual_stack_endpoint_uses_one_tunnel() {
    let mut overlay = with_ipv6();
    let both = LocalEndpoint {
        addresses: vec![prefix("10.0.0.1/24"), prefix("fd00::1/64")],
        mac: mac(1),
    };
    overlay.handle_join(EndpointId(1), both.clone());

    overlay.handle_peer(EndpointId(2), Some(both_families(2)));
    overlay.handle_peer(EndpointId(3), Some(peer("fd00::3/64", 3, "192.0.2.3")));

    let plane = overlay.desired();
    let six = Vni::new(4097).unwrap();
    let ip = |text: &str| text.parse::<IpAddr>().unwrap();
    let link = &plane.links[&LinkId::Endpoint(EndpointId(1))];
    assert!(matches!(link, Link::Endpoint { addresses, .. } if *addresses == both.addresses));
    let neighbours = BTreeMap::from([
        ((vni(), ip("10.0.0.2")), mac(2)),
        ((vni(), ip("fd00::2")), mac(2)),
        ((six, ip("fd00::3")), mac(3)),
    ]);
    assert_eq!(plane.neighbours, neighbours);
    let fdb = BTreeMap::from([
        ((vni(), mac(2)), vtep("192.0.2.2")),
        ((six, mac(3)), vtep("192.0.2.3")),
    ]);
    assert_eq!(plane.fdb, fdb);
}

#[test]
fn network_has_one_bridge_with_all_gateways_and_a_tunnel_per_subnet() {
    let mut overlay = with_ipv6();
    overlay.handle_join(EndpointId(1), local("fd00::1/64", 1));

    let links = overlay.desired().links;

    let gateways = BTreeSet::from([prefix("10.0.0.254/24"), prefix("fd00::ff/64")]);
    let bridge = &links[&LinkId::Bridge(vni())];
    assert!(matches!(bridge, Link::Bridge { gateways: has, .. } if *has == gateways));
    for n in [4096, 4097] {
        let tunnel = &links[&LinkId::Vxlan(Vni::new(n).unwrap())];
        assert_eq!(tunnel.port_of(), Some(vni()));
    }
    assert_eq!(links.len(), 4);
}

#[test]
fn conflict_of_one_address_does_not_affect_the_other_address() {
    let mut overlay = with_ipv6();
    overlay.handle_join(EndpointId(1), local("10.0.0.1/24", 1));
    overlay.handle_peer(EndpointId(2), Some(peer("10.0.0.3/24", 2, "192.0.2.2")));
    overlay.handle_peer(EndpointId(3), Some(both_families(3)));

    let plane = overlay.desired();

    assert_eq!(mac_of(&plane, "10.0.0.3"), Some(mac(2)));
    assert_eq!(mac_of(&plane, "fd00::3"), Some(mac(3)));
    overlay.handle_peer(EndpointId(2), None);
    assert_eq!(mac_of(&overlay.desired(), "10.0.0.3"), Some(mac(3)));
}

#[test]
fn mac_address_is_assigned_to_one_node() {
    let mut overlay = with_ipv6();
    overlay.handle_join(EndpointId(1), local("10.0.0.1/24", 1));
    overlay.handle_peer(EndpointId(2), Some(peer("10.0.0.2/24", 2, "192.0.2.2")));
    overlay.handle_peer(EndpointId(3), Some(peer("fd00::3/64", 2, "192.0.2.3")));
    overlay.handle_peer(EndpointId(4), Some(peer("10.0.0.4/24", 1, "192.0.2.4")));

    let fdb = overlay.desired().fdb;

    assert_eq!(fdb, BTreeMap::from([((vni(), mac(2)), vtep("192.0.2.2"))]));
}

#[test]
fn vteps_of_a_tunnel_have_the_same_family() {
    let mut overlay = joined();

    overlay.handle_peer(EndpointId(2), Some(peer("10.0.0.2/24", 2, "2001:db8::2")));

    assert_eq!(overlay.desired(), joined().desired());
}

#[test]
fn mtu_is_the_underlay_mtu_without_overhead() {
    let over = |vtep_: &str| Underlay {
        vtep: vtep(vtep_),
        is_own: true,
        mtu: 9000,
    };

    assert_eq!(over("192.0.2.1").settings().mtu, 8950);
    assert_eq!(over("2001:db8::1").settings().mtu, 8930);
    let source = over("192.0.2.1").settings().source;
    assert_eq!(source, vtep("192.0.2.1").0);
    let translated = Underlay::assumed(vtep("2001:db8::1")).settings();
    assert_eq!(translated.source, IpAddr::V6(Ipv6Addr::UNSPECIFIED));
}

/// Random events with few addresses, so that conflicts occur.
#[test]
fn changes_lead_to_the_complete_desired_state() {
    let mut partial = 0;
    for seed in 0..200 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (mut overlay, mut applied) = (with_ipv6(), DataplaneState::default());
        for _ in 0..60 {
            for _ in 0..rng.random_range(1..3) {
                random_event(&mut overlay, &mut rng);
            }
            match overlay.take_change() {
                Some(change) => {
                    partial += 1;
                    replace(&mut applied, change);
                }
                None => applied = overlay.desired(),
            }
            assert_eq!(applied, overlay.desired(), "seed {seed}");
            overlay.handle_applied();
        }
    }
    assert!(partial > 2_000, "{partial}");
}

fn random_event(overlay: &mut OverlayState, rng: &mut StdRng) {
    let (id, last) = (rng.random_range(1..12), rng.random_range(1..40));
    let endpoint = EndpointId(id);
    match rng.random_range(0..10) {
        0 => overlay.handle_join(endpoint, local(&format!("10.0.0.{last}/24"), last)),
        1 => overlay.handle_leave(endpoint),
        2 => overlay.set_mtu_limit(1_400 + u32::from(last % 2)),
        3..6 => overlay.handle_peer(endpoint, None),
        _ => {
            let node = format!("192.0.2.{}", rng.random_range(1..5));
            let vtep = vtep(&node);
            overlay.handle_peer(
                endpoint,
                Some(PeerRecord {
                    vtep,
                    ..both_families(last)
                }),
            );
        }
    }
}

/// Replaces the changed items of a state.
fn replace(applied: &mut DataplaneState, change: StateChange) {
    let StateChange { before, after } = change;
    applied.links.retain(|id, _| !before.links.contains_key(id));
    applied.fdb.retain(|key, _| !before.fdb.contains_key(key));
    let is_former = |key: &(Vni, IpAddr)| before.neighbours.contains_key(key);
    applied.neighbours.retain(|key, _| !is_former(key));
    applied.links.extend(after.links);
    applied.fdb.extend(after.fdb);
    applied.neighbours.extend(after.neighbours);
    applied.allowlists.extend(after.allowlists);
}

/// The state after a run with the local endpoint 7 and the remote endpoint 9.
fn left() -> DataplaneState {
    let mut before = overlay();
    before.handle_join(EndpointId(7), local("10.0.0.7/24", 7));
    before.handle_peer(EndpointId(9), Some(peer("10.0.0.9/24", 9, "192.0.2.9")));
    before.desired()
}

fn overlay() -> OverlayState {
    let subnet = Subnet {
        prefix: prefix("10.0.0.0/24"),
        gateway: "10.0.0.254".parse().unwrap(),
        vni: Vni::new(4096),
    };
    OverlayState::new(vtep("192.0.2.1"), TunnelSettings::default(), vec![subnet])
}

/// A network with an additional IPv6 subnet.
fn with_ipv6() -> OverlayState {
    let mut overlay = overlay();
    overlay.subnets.push(Subnet {
        prefix: prefix("fd00::/64"),
        gateway: "fd00::ff".parse().unwrap(),
        vni: Vni::new(4097),
    });
    overlay
}

/// Endpoint `n` on node `n`, with an address of each family.
fn both_families(n: u8) -> PeerRecord {
    PeerRecord {
        others: vec![prefix(&format!("fd00::{n}/64"))],
        ..peer(&format!("10.0.0.{n}/24"), n, &format!("192.0.2.{n}"))
    }
}

fn joined() -> OverlayState {
    let mut overlay = overlay();
    overlay.handle_join(EndpointId(1), local("10.0.0.1/24", 1));
    overlay
}

fn local(address: &str, last: u8) -> LocalEndpoint {
    LocalEndpoint {
        addresses: vec![prefix(address)],
        mac: mac(last),
    }
}

fn peer(address: &str, last: u8, end: &str) -> PeerRecord {
    PeerRecord {
        address: prefix(address),
        mac: mac(last),
        vtep: vtep(end),
        others: Vec::new(),
    }
}

fn prefix(text: &str) -> Prefix {
    Prefix(text.parse().unwrap())
}

fn vtep(text: &str) -> Vtep {
    Vtep(text.parse().unwrap())
}

fn mac(last: u8) -> Mac {
    Mac([2, 0, 0, 0, 0, last])
}

fn vni() -> Vni {
    Vni::new(4096).unwrap()
}

fn vtep_of(plane: &DataplaneState, last: u8) -> Option<Vtep> {
    plane.fdb.get(&(vni(), mac(last))).copied()
}

fn mac_of(plane: &DataplaneState, address: &str) -> Option<Mac> {
    let place = (vni(), address.parse().unwrap());
    plane.neighbours.get(&place).copied()
}
