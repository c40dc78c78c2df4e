//! Computes the minimal steps from the actual to the desired state, in an order in which each can be executed.

use std::net::IpAddr;

use weft_core::overlay::{DataplaneState, Link, LinkId, VtepAllowlist};

use crate::core::model::{Mac, Vni, Vtep};

/// One change of the kernel state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Accept only the packets of these nodes from a tunnel.
    SetAllowlist {
        /// The VNI of the tunnel.
        vni: Vni,
        /// The accepted source VTEPs.
        allowlist: VtepAllowlist,
    },
    /// Remove the source filter of a tunnel.
    RemoveAllowlist(Vni),
    /// Create a link. A port needs its bridge.
    AddLink(LinkId, Link),
    /// Correct an existing link: MTU, bridge, addresses, state.
    UpdateLink(LinkId, Link),
    /// Delete a link. The kernel also deletes the forwarding and neighbour entries of a VXLAN interface. The ports of a
    /// deleted bridge remain.
    RemoveLink(LinkId),
    /// Create or replace a forwarding entry.
    SetFdb {
        /// The VNI of the tunnel.
        vni: Vni,
        /// The MAC address of the destination.
        mac: Mac,
        /// The node of the destination.
        vtep: Vtep,
    },
    /// Delete a forwarding entry.
    RemoveFdb {
        /// The VNI of the tunnel.
        vni: Vni,
        /// The MAC address.
        mac: Mac,
    },
    /// Create or replace a neighbour entry.
    SetNeighbour {
        /// The VNI of the tunnel.
        vni: Vni,
        /// The IP address.
        address: IpAddr,
        /// Its MAC address.
        mac: Mac,
    },
    /// Delete a neighbour entry.
    RemoveNeighbour {
        /// The VNI of the tunnel.
        vni: Vni,
        /// The IP address.
        address: IpAddr,
    },
}

/// Returns the steps that turn `actual` into `desired`: first removals, then source filters, links, and entries.
///
/// A changed entry is replaced in one step, so that its packets always have a destination. A link is corrected instead
/// of replaced where possible, because its other end may be in a sandbox. A tunnel never exists without its source
/// filter. But the filter of an existing tunnel changes last, because this takes longest.
pub fn steps(actual: &DataplaneState, desired: &DataplaneState) -> Vec<Step> {
    let mut steps = Vec::new();
    remove_entries(actual, desired, &mut steps);
    remove_links(actual, desired, &mut steps);
    let changed = desired.allowlists.iter();
    let changed = changed.filter(|(vni, allowlist)| actual.allowlists.get(vni) != Some(allowlist));
    let set = changed.map(|(&vni, allowlist)| {
        let allowlist = allowlist.clone();
        (
            is_tunnel_kept(vni, actual, desired),
            Step::SetAllowlist { vni, allowlist },
        )
    });
    let (widened, first): (Vec<_>, Vec<_>) = set.partition(|(stays, _)| *stays);
    steps.extend(first.into_iter().map(|(_, step)| step));
    add_links(actual, desired, &mut steps);
    add_entries(actual, desired, &mut steps);
    steps.extend(widened.into_iter().map(|(_, step)| step));
    for &vni in actual.allowlists.keys() {
        if !desired.allowlists.contains_key(&vni) {
            steps.push(Step::RemoveAllowlist(vni));
        }
    }
    steps
}

/// The necessary change of a link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LinkChange {
    Absent,
    Keep,
    Update,
    Make,
    Remake,
    Remove,
}

fn link_change(id: LinkId, actual: &DataplaneState, desired: &DataplaneState) -> LinkChange {
    match (actual.links.get(&id), desired.links.get(&id)) {
        (None, None) => LinkChange::Absent,
        (None, Some(_)) => LinkChange::Make,
        (Some(_), None) => LinkChange::Remove,
        (Some(is), Some(wanted)) if is == wanted && !actual.degraded.contains(&id) => {
            LinkChange::Keep
        }
        (Some(is), Some(wanted)) if is.can_become(wanted) => LinkChange::Update,
        (Some(_), Some(_)) => LinkChange::Remake,
    }
}

/// Returns whether a tunnel is kept. Otherwise the kernel deletes its entries together with it.
fn is_tunnel_kept(vni: Vni, actual: &DataplaneState, desired: &DataplaneState) -> bool {
    match link_change(LinkId::Vxlan(vni), actual, desired) {
        LinkChange::Keep | LinkChange::Update => true,
        LinkChange::Absent | LinkChange::Make | LinkChange::Remake | LinkChange::Remove => false,
    }
}

fn remove_links(actual: &DataplaneState, desired: &DataplaneState, steps: &mut Vec<Step>) {
    // Ports before their bridges.
    for &id in actual.links.keys().rev() {
        match link_change(id, actual, desired) {
            LinkChange::Remake | LinkChange::Remove => steps.push(Step::RemoveLink(id)),
            LinkChange::Absent | LinkChange::Keep | LinkChange::Update | LinkChange::Make => {}
        }
    }
}

fn add_links(actual: &DataplaneState, desired: &DataplaneState, steps: &mut Vec<Step>) {
    let is_new = |bridge: Vni| match link_change(LinkId::Bridge(bridge), actual, desired) {
        LinkChange::Make | LinkChange::Remake => true,
        LinkChange::Absent | LinkChange::Keep | LinkChange::Update | LinkChange::Remove => false,
    };
    // Bridges before their ports.
    for (&id, link) in &desired.links {
        match link_change(id, actual, desired) {
            LinkChange::Make | LinkChange::Remake => steps.push(Step::AddLink(id, link.clone())),
            LinkChange::Update => steps.push(Step::UpdateLink(id, link.clone())),
            LinkChange::Keep if link.port_of().is_some_and(is_new) => {
                steps.push(Step::UpdateLink(id, link.clone()));
            }
            LinkChange::Keep | LinkChange::Absent | LinkChange::Remove => {}
        }
    }
}

fn remove_entries(actual: &DataplaneState, desired: &DataplaneState, steps: &mut Vec<Step>) {
    for &(vni, address) in actual.neighbours.keys() {
        let wanted = desired.neighbours.contains_key(&(vni, address));
        if !wanted && is_tunnel_kept(vni, actual, desired) {
            steps.push(Step::RemoveNeighbour { vni, address });
        }
    }
    for &(vni, mac) in actual.fdb.keys() {
        let wanted = desired.fdb.contains_key(&(vni, mac));
        if !wanted
            && is_tunnel_kept(vni, actual, desired)
            && !crate::defects::is_active("keep-forwarding-entries")
        {
            steps.push(Step::RemoveFdb { vni, mac });
        }
    }
}

fn add_entries(actual: &DataplaneState, desired: &DataplaneState, steps: &mut Vec<Step>) {
    for (&(vni, mac), &vtep) in &desired.fdb {
        let there = actual.fdb.get(&(vni, mac)) == Some(&vtep);
        if !there || !is_tunnel_kept(vni, actual, desired) {
            steps.push(Step::SetFdb { vni, mac, vtep });
        }
    }
    for (&(vni, address), &mac) in &desired.neighbours {
        let there = actual.neighbours.get(&(vni, address)) == Some(&mac);
        if !there || !is_tunnel_kept(vni, actual, desired) {
            steps.push(Step::SetNeighbour { vni, address, mac });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn equal_states_need_no_step() {
        let plane = plane(&[(2, 2), (3, 3)]);

        assert_eq!(steps(&plane, &plane), []);
    }

    #[test]
    fn moved_entry_is_replaced_in_one_step() {
        let step = Step::SetFdb {
            vni: vni(),
            mac: mac(2),
            vtep: vtep(9),
        };

        assert_eq!(steps(&plane(&[(2, 2)]), &plane(&[(2, 9)])), [step]);
    }

    #[test]
    fn entries_of_a_deleted_tunnel_are_not_deleted_separately() {
        let removed = [Step::RemoveLink(LinkId::Vxlan(vni()))];

        assert_eq!(
            steps(&plane(&[(2, 2)]), &DataplaneState::default()),
            removed
        );
    }

    #[test]
    fn correctable_link_is_not_replaced() {
        let desired = plane(&[(2, 2)]);
        let id = LinkId::Vxlan(vni());
        let (mut slower, mut down) = (desired.clone(), desired.clone());
        slower
            .links
            .insert(id, desired.links[&id].clone().with_mtu(1400));
        down.degraded.insert(id);

        for actual in [slower, down] {
            let repaired = [Step::UpdateLink(id, desired.links[&id].clone())];
            assert_eq!(steps(&actual, &desired), repaired);
        }
    }

    #[test]
    fn ports_are_reattached_to_a_replaced_bridge() {
        let mut desired = plane(&[]);
        let bridge = Link::Bridge {
            gateways: [crate::core::model::Prefix("10.0.0.254/24".parse().unwrap())].into(),
            mtu: 1450,
        };
        desired.links.insert(LinkId::Bridge(vni()), bridge.clone());

        let taken = steps(&plane(&[]), &desired);

        assert_eq!(taken[0], Step::AddLink(LinkId::Bridge(vni()), bridge));
        assert!(matches!(taken[1], Step::UpdateLink(LinkId::Vxlan(_), _)));
    }

    #[test]
    fn source_filter_is_set_before_its_tunnel_exists_and_removed_after_it() {
        let mut guarded = plane(&[(2, 2)]);
        let allowlist = VtepAllowlist {
            port: 4789,
            members: [vtep(2)].into(),
            is_encrypted: false,
        };
        guarded.allowlists.insert(vni(), allowlist.clone());

        let made = steps(&DataplaneState::default(), &guarded);
        let removed = steps(&guarded, &DataplaneState::default());

        let vni = vni();
        assert_eq!(made[0], Step::SetAllowlist { vni, allowlist });
        assert_eq!(removed.last(), Some(&Step::RemoveAllowlist(vni)));
    }

    #[test]
    fn replaced_tunnel_gets_its_entries_again() {
        let mut slower = plane(&[(2, 2)]);
        let link = Link::Vxlan {
            bridge: vni(),
            port: 4790,
            source: Ipv4Addr::UNSPECIFIED.into(),
            mtu: 1450,
        };
        slower.links.insert(LinkId::Vxlan(vni()), link.clone());

        let taken = steps(&plane(&[(2, 2)]), &slower);

        assert_eq!(taken.len(), 4);
        assert_eq!(taken[0], Step::RemoveLink(LinkId::Vxlan(vni())));
        assert_eq!(taken[1], Step::AddLink(LinkId::Vxlan(vni()), link));
    }

    /// Returns a state with one tunnel. For each pair `(n, m)` it has an endpoint `n` on node `m`.
    fn plane(peers: &[(u8, u8)]) -> DataplaneState {
        let link = Link::Vxlan {
            bridge: vni(),
            port: 4789,
            source: Ipv4Addr::UNSPECIFIED.into(),
            mtu: 1450,
        };
        let mut plane = DataplaneState::default();
        plane.links.insert(LinkId::Vxlan(vni()), link);
        for &(n, m) in peers {
            let address = IpAddr::from([10, 0, 0, n]);
            plane.fdb.insert((vni(), mac(n)), vtep(m));
            plane.neighbours.insert((vni(), address), mac(n));
        }
        plane
    }

    fn vni() -> Vni {
        Vni::new(4096).unwrap()
    }

    fn mac(n: u8) -> Mac {
        Mac([2, 0, 0, 0, 0, n])
    }

    fn vtep(m: u8) -> Vtep {
        Vtep(IpAddr::from([192, 0, 2, m]))
    }
}
