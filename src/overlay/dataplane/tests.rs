//! Properties: the steps lead from any actual state to any desired one, and their number is limited.

use std::net::{IpAddr, Ipv4Addr};

use proptest::{collection::btree_map, prelude::*, sample::select};
use weft_core::overlay::{Link, LinkId, VtepAllowlist};

use super::*;
use crate::core::model::{Vni, Vtep};

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn steps_change_any_state_to_any_other(actual in plane(), desired in plane()) {
        let desired = DataplaneState { degraded: Default::default(), ..desired };
        let memory = Memory::default();
        memory.put(NETWORK, actual.clone());

        let taken = steps(&actual, &desired);
        let count = taken.len();
        let done = memory.apply_now(NETWORK, taken);

        prop_assert_eq!(done, Ok(()));
        let reached = memory.plane(NETWORK);
        prop_assert_eq!(steps(&reached, &desired), vec![]);
        prop_assert_eq!(reached, desired.clone());
        prop_assert!(count <= most(&actual, &desired), "{} steps", count);
    }

    #[test]
    fn link_is_never_replaced_for_a_correctable_difference(
        actual in plane(),
        broken in any::<u8>(),
    ) {
        let mut desired = actual.clone();
        desired.degraded.clear();
        for (at, link) in desired.links.values_mut().enumerate() {
            if broken & (1 << (at % 8)) != 0 {
                *link = link.clone().with_mtu(1300);
            }
        }

        let taken = steps(&actual, &desired);

        let remakes = |step: &&Step| matches!(step, Step::RemoveLink(_) | Step::AddLink(..));
        prop_assert_eq!(taken.iter().find(remakes), None);
    }
}

#[test]
fn new_member_needs_three_steps() {
    let few = large(1_999);
    let many = large(2_000);

    assert_eq!(steps(&few, &many).len(), 3);
}

const NETWORK: NetworkId = NetworkId(1);

/// Returns the maximum number of steps: one for each difference, two for a replaced link, and one for each port of a
/// replaced bridge.
fn most(actual: &DataplaneState, desired: &DataplaneState) -> usize {
    let links = actual.links.len() + 2 * desired.links.len();
    let entries =
        |plane: &DataplaneState| plane.fdb.len() + plane.neighbours.len() + plane.allowlists.len();
    if actual == desired {
        return 0;
    }
    links + entries(actual) + entries(desired)
}

/// Returns a state that is possible in the kernel: ports without a bridge are marked as incorrect, and entries have a
/// tunnel.
fn plane() -> impl Strategy<Value = DataplaneState> {
    let links = btree_map(id(), 0_u8..3, 0..8);
    let entries = btree_map((0_u32..2, 0_u8..6), 0_u8..4, 0..12);
    let allowlists = btree_map(0_u32..2, 0_u8..4, 0..2);
    (links, entries, allowlists, any::<u16>()).prop_map(|(links, entries, allowlists, degraded)| {
        let mut plane = DataplaneState::default();
        for (id, kind) in links {
            plane.links.insert(id, link(id, kind));
        }
        let all = plane.links.clone();
        let has_bridge = |vni: Vni| all.contains_key(&LinkId::Bridge(vni));
        for (at, (id, link)) in all.iter().enumerate() {
            let is_lost = link.port_of().is_some_and(|vni| !has_bridge(vni));
            if is_lost {
                plane.links.remove(id);
            } else if degraded & (1 << at) != 0 {
                plane.degraded.insert(*id);
            }
        }
        for ((n, mac), to) in entries {
            if plane.links.contains_key(&LinkId::Vxlan(vni(n))) {
                plane
                    .fdb
                    .insert((vni(n), Mac([2, 0, 0, 0, 0, mac])), vtep(to));
                let address = IpAddr::from([10, 0, 0, mac]);
                let mac = Mac([2, 0, 0, 0, 0, to]);
                plane.neighbours.insert((vni(n), address), mac);
            }
        }
        for (n, member) in allowlists {
            let allowlist = VtepAllowlist {
                port: 4789,
                members: [vtep(member)].into(),
                is_encrypted: false,
            };
            plane.allowlists.insert(vni(n), allowlist);
        }
        plane
    })
}

fn id() -> impl Strategy<Value = LinkId> {
    let bridges = (0..2).map(|n| LinkId::Bridge(vni(n)));
    let tunnels = (0..2).map(|n| LinkId::Vxlan(vni(n)));
    let endpoints = (0..4).map(|n| LinkId::Endpoint(EndpointId(n)));
    select(bridges.chain(tunnels).chain(endpoints).collect::<Vec<_>>())
}

/// Returns one of three variants of a link: two differ only in correctable properties, the third must be replaced.
fn link(id: LinkId, kind: u8) -> Link {
    let mtu = if kind == 1 { 1400 } else { 1450 };
    let other = u8::from(kind == 2);
    match id {
        LinkId::Bridge(_) => Link::Bridge {
            gateways: [prefix(1 + other)].into(),
            mtu,
        },
        LinkId::Vxlan(of) => Link::Vxlan {
            bridge: of,
            port: 4789 + u16::from(other),
            source: Ipv4Addr::UNSPECIFIED.into(),
            mtu,
        },
        LinkId::Endpoint(endpoint) => Link::Endpoint {
            bridge: vni(u32::from(endpoint.0 % 2 == 1)),
            mac: Mac([2, 0, 0, 0, 0, other]),
            addresses: vec![prefix(10)],
            mtu,
        },
    }
}

fn large(peers: u32) -> DataplaneState {
    let mut plane = DataplaneState::default();
    let tunnel = LinkId::Vxlan(vni(0));
    plane.links.insert(tunnel, link(tunnel, 0));
    let mut allowlist = VtepAllowlist {
        port: 4789,
        members: Default::default(),
        is_encrypted: false,
    };
    for n in 0..peers {
        let [_, a, b, c] = n.to_be_bytes();
        let (mac, vtep) = (Mac([2, 0, 0, a, b, c]), Vtep(IpAddr::from([192, 0, b, c])));
        plane.fdb.insert((vni(0), mac), vtep);
        let address = IpAddr::from([10, a, b, c]);
        plane.neighbours.insert((vni(0), address), mac);
        allowlist.members.insert(vtep);
    }
    plane.allowlists.insert(vni(0), allowlist);
    plane
}

fn vni(n: u32) -> Vni {
    Vni::new(4096 + n).unwrap()
}

fn vtep(n: u8) -> Vtep {
    Vtep(IpAddr::from([192, 0, 2, n]))
}

fn prefix(n: u8) -> Prefix {
    Prefix(format!("10.0.0.{n}/24").parse().unwrap())
}
