//! Comparison of the desired and the actual data plane state as text, so that an operator sees missing, stale and different
//! items.

use std::collections::BTreeMap;

use super::{ComparedItem, DataplaneState, Link, LinkId, StateItemKind, VtepAllowlist};

/// Compares all items of both states, sorted by kind and name. If no item differs, reconciliation has no step to execute.
pub fn compare(desired: &DataplaneState, actual: &DataplaneState) -> Vec<ComparedItem> {
    let mut actual = describe(actual);
    let mut all = Vec::new();
    for ((kind, name), wanted) in describe(desired) {
        let place = (kind, name);
        all.push(ComparedItem {
            actual: actual.remove(&place),
            kind,
            name: place.1,
            desired: Some(wanted),
        });
    }
    all.extend(actual.into_iter().map(|((kind, name), is)| ComparedItem {
        kind,
        name,
        desired: None,
        actual: Some(is),
    }));
    all.sort_by(|one, other| (one.kind, &one.name).cmp(&(other.kind, &other.name)));
    all
}

fn describe(plane: &DataplaneState) -> BTreeMap<(StateItemKind, String), String> {
    let mut all = BTreeMap::new();
    for (id, link) in &plane.links {
        let mut words = describe_link(link);
        if plane.degraded.contains(id) {
            words.push_str(", down or in no bridge");
        }
        all.insert((StateItemKind::Link, named(*id)), words);
        if let Link::Bridge { gateways, .. } = link {
            for gateway in gateways {
                all.insert((StateItemKind::Address, gateway.to_string()), named(*id));
            }
        }
    }
    for ((vni, mac), vtep) in &plane.fdb {
        let name = format!("vxlan {vni} {mac}");
        all.insert((StateItemKind::Fdb, name), vtep.0.to_string());
    }
    for ((vni, address), mac) in &plane.neighbours {
        let name = format!("vxlan {vni} {address}");
        all.insert((StateItemKind::Neighbour, name), mac.to_string());
    }
    for (
        vni,
        VtepAllowlist {
            port,
            members,
            is_encrypted,
        },
    ) in &plane.allowlists
    {
        let members: Vec<String> = members.iter().map(|vtep| vtep.0.to_string()).collect();
        let from = match members.is_empty() {
            true => "no node".to_owned(),
            false => members.join(", "),
        };
        let through = if *is_encrypted {
            " through WireGuard"
        } else {
            ""
        };
        let words = format!("UDP port {port} from {from}{through}");
        all.insert(
            (StateItemKind::VtepAllowlist, format!("vxlan {vni}")),
            words,
        );
    }
    all
}

fn named(id: LinkId) -> String {
    match id {
        LinkId::Bridge(vni) => format!("bridge {vni}"),
        LinkId::Vxlan(vni) => format!("vxlan {vni}"),
        LinkId::Endpoint(endpoint) => format!("endpoint {endpoint}"),
    }
}

fn describe_link(link: &Link) -> String {
    match link {
        Link::Bridge { gateways: _, mtu } => format!("mtu {mtu}"),
        Link::Vxlan {
            bridge,
            port,
            source,
            mtu,
        } => format!("UDP port {port} from {source}, bridge {bridge}, mtu {mtu}"),
        Link::Endpoint {
            bridge,
            mac,
            addresses,
            mtu,
        } => {
            let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
            let addresses = addresses.join(" ");
            format!("{mac} {addresses}, bridge {bridge}, mtu {mtu}")
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, net::IpAddr};

    use super::*;
    use crate::model::EndpointRecord;
    use crate::model::{EndpointId, Mac, Name, NetworkId, Prefix, Vni, Vtep};

    #[test]
    fn missing_stale_and_different_items_are_distinguished() {
        let (desired, mut actual) = (plane(2), plane(2));
        assert!(!compare(&desired, &actual).iter().any(ComparedItem::differs));
        let (vni, mac) = (vni(), Mac([2; 6]));
        actual.fdb.insert((vni, mac), vtep(9));
        actual.neighbours.clear();
        actual.allowlists.insert(
            vni,
            VtepAllowlist {
                port: 4789,
                members: BTreeSet::new(),
                is_encrypted: false,
            },
        );
        actual.degraded.insert(LinkId::Bridge(vni));

        let all = compare(&desired, &actual);

        let differing: Vec<(StateItemKind, Option<&str>, Option<&str>)> = all
            .iter()
            .filter(|one| one.differs())
            .map(|one| (one.kind, one.desired.as_deref(), one.actual.as_deref()))
            .collect();
        assert_eq!(
            differing,
            [
                (
                    StateItemKind::Link,
                    Some("mtu 1450"),
                    Some("mtu 1450, down or in no bridge")
                ),
                (StateItemKind::Fdb, Some("192.0.2.2"), Some("192.0.2.9")),
                (StateItemKind::Neighbour, Some("02:02:02:02:02:02"), None),
                (
                    StateItemKind::VtepAllowlist,
                    Some("UDP port 4789 from 192.0.2.2"),
                    Some("UDP port 4789 from no node")
                ),
            ]
        );
        let stale = compare(&DataplaneState::default(), &plane(2));
        assert!(stale.iter().all(|one| one.desired.is_none()));
        assert_eq!(stale.len(), 5);
    }

    #[test]
    fn endpoint_has_its_link_and_the_entries_that_point_to_it() {
        let mut plane = plane(2);
        let link = Link::Endpoint {
            bridge: vni(),
            mac: Mac([2; 6]),
            addresses: Vec::new(),
            mtu: 1450,
        };
        for id in [1, 2] {
            plane
                .links
                .insert(LinkId::Endpoint(EndpointId(id)), link.clone());
        }
        let endpoint = |id: u128, last: u8| EndpointRecord {
            id: EndpointId(id),
            network: NetworkId(1),
            name: Name::new("web").unwrap(),
            address: Some(Prefix(format!("10.0.0.{last}/24").parse().unwrap())),
            second: None,
            mac: Mac([last; 6]),
        };
        let all = compare(&plane, &plane);
        let kinds = |endpoint: &EndpointRecord| -> Vec<StateItemKind> {
            let its = all.iter().filter(|one| one.is_of(endpoint));
            its.map(|one| one.kind).collect()
        };

        assert_eq!(
            kinds(&endpoint(1, 2)),
            [
                StateItemKind::Link,
                StateItemKind::Fdb,
                StateItemKind::Neighbour
            ]
        );
        assert_eq!(kinds(&endpoint(2, 3)), [StateItemKind::Link]);
        assert_eq!(kinds(&endpoint(3, 20)), []);
    }

    fn plane(member: u8) -> DataplaneState {
        let (vni, mac) = (vni(), Mac([2; 6]));
        let mut plane = DataplaneState::default();
        let bridge = Link::Bridge {
            gateways: [Prefix("10.0.0.254/24".parse().unwrap())].into(),
            mtu: 1450,
        };
        plane.links.insert(LinkId::Bridge(vni), bridge);
        plane.fdb.insert((vni, mac), vtep(member));
        plane
            .neighbours
            .insert((vni, IpAddr::from([10, 0, 0, 2])), mac);
        let members = [vtep(member)].into();
        plane.allowlists.insert(
            vni,
            VtepAllowlist {
                port: 4789,
                members,
                is_encrypted: false,
            },
        );
        plane
    }

    fn vtep(n: u8) -> Vtep {
        Vtep(IpAddr::from([192, 0, 2, n]))
    }

    fn vni() -> Vni {
        Vni::new(4096).unwrap()
    }
}
