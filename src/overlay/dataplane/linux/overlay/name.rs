//! Names of links, and their aliases, which contain the configuration with which they were created.
//!
//! The other end of a veth pair may be in a sandbox that cannot be read, so the alias of the inner end contains the
//! configuration.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::PoisonError,
};

use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_core::overlay::{Link, LinkId};

use crate::{
    core::model::{EndpointId, NetworkId, Prefix, Vni},
    link_name,
};

const BRIDGE: &str = "br-";
const VXLAN: &str = "vx-";
/// The same for nftables.
pub(crate) const TUNNEL_PREFIX: [u8; 3] =
    *VXLAN.as_bytes().first_chunk().expect("it has three bytes");
const ENDPOINT: &str = "weft";
/// Number of digits of the endpoint id in a link name.
const DIGITS: usize = 11;

/// The names of the endpoints' links in all networks. Both ends of a veth pair have the same name, and the outer ends
/// of all networks are in the host's namespace until they are moved into sandboxes.
///
/// **Invariant:** names are unique, although they contain only a part of the endpoint id.
#[derive(Default)]
pub(crate) struct LinkNames(Mutex<AssignedNames>);

#[derive(Default)]
struct AssignedNames {
    names: BTreeMap<(NetworkId, EndpointId), String>,
    in_use: BTreeSet<String>,
}

impl AssignedNames {
    fn insert(&mut self, of: (NetworkId, EndpointId), name: String) {
        self.remove(of);
        self.in_use.insert(name.clone());
        self.names.insert(of, name);
    }

    fn remove(&mut self, of: (NetworkId, EndpointId)) {
        if let Some(name) = self.names.remove(&of) {
            self.in_use.remove(&name);
        }
    }
}

impl LinkNames {
    /// Returns the name of an endpoint's link.
    pub(crate) fn of_endpoint(&self, network: NetworkId, endpoint: EndpointId) -> String {
        let assigned = self.assigned().names.get(&(network, endpoint)).cloned();
        assigned.unwrap_or_else(|| link_name(endpoint))
    }

    /// Returns the name of a link in the namespace of its network.
    pub(crate) fn of(&self, network: NetworkId, id: LinkId) -> String {
        match id {
            LinkId::Bridge(vni) => bridge(vni),
            LinkId::Vxlan(vni) => tunnel(vni),
            LinkId::Endpoint(endpoint) => self.of_endpoint(network, endpoint),
        }
    }

    /// Assigns a unique name to an endpoint's link that is not in `foreign_names`. An existing name is kept.
    pub(crate) fn assign(
        &self,
        (network, endpoint): (NetworkId, EndpointId),
        foreign_names: &BTreeSet<String>,
    ) -> String {
        let mut assigned = self.assigned();
        if let Some(name) = assigned.names.get(&(network, endpoint)) {
            return name.clone();
        }
        let is_free =
            |name: &String| !foreign_names.contains(name) && !assigned.in_use.contains(name);
        // There are fewer links than names, so this search ends.
        let mut names = (0..).map(|after| nth_name(endpoint, after));
        let name = names.find(is_free).unwrap_or_else(|| link_name(endpoint));
        assigned.insert((network, endpoint), name.clone());
        name
    }

    /// Replaces the names of a network by those of its existing links.
    pub(crate) fn note(
        &self,
        network: NetworkId,
        found: impl IntoIterator<Item = (EndpointId, String)>,
    ) {
        let mut assigned = self.assigned();
        let first = (network, EndpointId(0));
        let last = (network, EndpointId(u128::MAX));
        let former: Vec<_> = assigned
            .names
            .range(first..=last)
            .map(|(of, _)| *of)
            .collect();
        for of in former {
            assigned.remove(of);
        }
        for (endpoint, name) in found {
            assigned.insert((network, endpoint), name);
        }
    }

    /// Removes the name of a deleted link.
    pub(crate) fn release(&self, network: NetworkId, id: LinkId) {
        if let LinkId::Endpoint(endpoint) = id {
            self.assigned().remove((network, endpoint));
        }
    }

    fn assigned(&self) -> MutexGuard<'_, AssignedNames> {
        // If a thread panicked while it updated the names, a wrong name is corrected: the kernel rejects it, and the
        // next attempt assigns another.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the name of a bridge.
pub(crate) fn bridge(vni: Vni) -> String {
    format!("{BRIDGE}{vni}")
}

/// Returns the name of a VXLAN interface.
pub(crate) fn tunnel(vni: Vni) -> String {
    format!("{VXLAN}{vni}")
}

/// Returns an alternative name for an endpoint's link: the number in the default name plus `after`.
fn nth_name(endpoint: EndpointId, after: u128) -> String {
    let shift = u128::BITS - 4 * DIGITS as u32;
    link_name(EndpointId(endpoint.0.wrapping_add(after << shift)))
}

/// Returns the link id for a name. Only the first digits of an endpoint id are known, which is enough to delete the
/// link.
pub(crate) fn id_of(name: &str) -> Option<LinkId> {
    let vni = |text: &str| text.parse().ok().and_then(Vni::new);
    if let Some(text) = name.strip_prefix(BRIDGE) {
        return Some(LinkId::Bridge(vni(text)?));
    }
    if let Some(text) = name.strip_prefix(VXLAN) {
        return Some(LinkId::Vxlan(vni(text)?));
    }
    let digits = name.strip_prefix(ENDPOINT)?;
    if digits.len() != DIGITS {
        return None;
    }
    let whole = format!("{digits:0<32}");
    whole.parse::<EndpointId>().ok().map(LinkId::Endpoint)
}

/// Returns the alias for a link: the part of its configuration that the kernel does not report.
pub(crate) fn alias(id: LinkId, link: &Link) -> String {
    match link {
        Link::Bridge { .. } => "weft bridge".to_owned(),
        Link::Vxlan {
            bridge,
            port,
            source,
            ..
        } => format!("weft port {port} source {source} bridge {bridge}"),
        Link::Endpoint {
            bridge,
            mac,
            addresses,
            ..
        } => {
            let endpoint = match id {
                LinkId::Endpoint(endpoint) => endpoint.to_string(),
                LinkId::Bridge(_) | LinkId::Vxlan(_) => String::new(),
            };
            let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
            let addresses = addresses.join(",");
            format!("weft endpoint {endpoint} vni {bridge} mac {mac} address {addresses}")
        }
    }
}

/// Decodes the name, alias and MTU of a link. `None` if it is not a link of Weft. The addresses of bridges are not
/// included.
///
/// Also supports links of older versions, which had one bridge for each subnet: the alias of a bridge contained its
/// gateway, and the alias of a tunnel no bridge.
pub(crate) fn read(name: &str, alias: Option<&str>, mtu: u32) -> Option<(LinkId, Option<Link>)> {
    let id = id_of(name)?;
    let words: Vec<&str> = alias.unwrap_or_default().split(' ').collect();
    let read = match (id, words.as_slice()) {
        (LinkId::Bridge(_), ["weft", "bridge"] | ["weft", "gateway", _]) => {
            let gateways = BTreeSet::new();
            Some((id, Link::Bridge { gateways, mtu }))
        }
        (LinkId::Vxlan(vni), ["weft", "port", port, "source", source, rest @ ..]) => {
            let bridge = match rest {
                ["bridge", bridge] => bridge.parse().ok().and_then(Vni::new),
                [] => Some(vni),
                _ => None,
            };
            let parts = port.parse().ok().zip(source.parse().ok()).zip(bridge);
            parts.map(|((port, source), bridge)| {
                let tunnel = Link::Vxlan {
                    bridge,
                    port,
                    source,
                    mtu,
                };
                (id, tunnel)
            })
        }
        (
            LinkId::Endpoint(_),
            [
                "weft",
                "endpoint",
                endpoint,
                "vni",
                vni,
                "mac",
                mac,
                "address",
                address,
            ],
        ) => read_endpoint(endpoint, vni, mac, address, mtu),
        (LinkId::Bridge(_) | LinkId::Vxlan(_) | LinkId::Endpoint(_), _) => None,
    };
    Some(match read {
        Some((id, link)) => (id, Some(link)),
        None => (id, None),
    })
}

fn read_endpoint(
    endpoint: &str,
    bridge: &str,
    mac: &str,
    addresses: &str,
    mtu: u32,
) -> Option<(LinkId, Link)> {
    let link = Link::Endpoint {
        bridge: bridge.parse().ok().and_then(Vni::new)?,
        mac: mac.parse().ok()?,
        addresses: addresses.split(',').map(prefix).collect::<Option<_>>()?,
        mtu,
    };
    Some((LinkId::Endpoint(endpoint.parse().ok()?), link))
}

fn prefix(text: &str) -> Option<Prefix> {
    text.parse().ok().map(Prefix)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::model::Mac;

    #[test]
    fn link_configuration_is_read_from_name_and_alias() {
        let vni = Vni::MAX;
        let links = [
            (
                LinkId::Bridge(vni),
                Link::Bridge {
                    gateways: BTreeSet::new(),
                    mtu: 1430,
                },
            ),
            (
                LinkId::Vxlan(vni),
                Link::Vxlan {
                    bridge: vni,
                    port: 4789,
                    source: "192.0.2.1".parse().unwrap(),
                    mtu: 1450,
                },
            ),
            (
                LinkId::Endpoint(EndpointId(u128::MAX)),
                Link::Endpoint {
                    bridge: vni,
                    mac: Mac([2, 0, 0, 0, 0, 0xff]),
                    addresses: vec![
                        Prefix("10.0.0.2/24".parse().unwrap()),
                        Prefix(
                            "fd00:1111:2222:3333:4444:5555:6666:7777/64"
                                .parse()
                                .unwrap(),
                        ),
                    ],
                    mtu: 1450,
                },
            ),
        ];
        for (id, link) in links {
            let (name, alias) = (name_of(id), alias(id, &link));

            assert!(name.len() <= 15, "{name}");
            assert!(alias.len() < 256, "{alias}");
            let found = read(&name, Some(&alias), link.mtu());
            assert_eq!(found, Some((id, Some(link))));
        }
    }

    #[test]
    fn links_of_versions_with_one_bridge_per_subnet_are_read() {
        let vni = Vni::MAX;
        let tunnel = Link::Vxlan {
            bridge: vni,
            port: 4789,
            source: "192.0.2.1".parse().unwrap(),
            mtu: 1450,
        };
        let bridge = Link::Bridge {
            gateways: BTreeSet::new(),
            mtu: 1450,
        };
        for (id, alias, link) in [
            (
                LinkId::Vxlan(vni),
                "weft port 4789 source 192.0.2.1",
                tunnel,
            ),
            (LinkId::Bridge(vni), "weft gateway 10.0.0.254/24", bridge),
        ] {
            assert_eq!(
                read(&name_of(id), Some(alias), 1450),
                Some((id, Some(link)))
            );
        }
    }

    #[test]
    fn unfinished_link_is_recognised() {
        let endpoint = EndpointId(0xabcd << 112);
        let unfinished = link_name(endpoint);

        let (id, link) = read(&unfinished, None, 1450).unwrap();

        assert_eq!(name_of(id), unfinished);
        assert_eq!(link, None);
    }

    #[test]
    fn endpoints_with_the_same_id_prefix_get_different_names() {
        let names = LinkNames::default();
        let network = NetworkId(1);
        // The default name of the last one is the next alternative name of the others, and it is in another network.
        let ids = [
            (network, EndpointId(u128::MAX)),
            (network, EndpointId(u128::MAX - 1)),
            (network, EndpointId(u128::MAX - 2)),
            (NetworkId(2), EndpointId(7)),
        ];
        let foreign = BTreeSet::from(["weft00000000001".to_owned()]);

        let given = ids.map(|id| names.assign(id, &foreign));

        let expected = [
            "weftfffffffffff",
            "weft00000000000",
            "weft00000000002",
            "weft00000000003",
        ];
        assert_eq!(given, expected);
        assert_eq!(ids.map(|id| names.assign(id, &foreign)), given);
        names.release(network, LinkId::Endpoint(ids[1].1));
        assert_eq!(names.of_endpoint(network, ids[1].1), link_name(ids[1].1));
        assert_eq!(names.assign(ids[1], &foreign), given[1]);
        names.note(network, [(ids[0].1, given[2].clone())]);
        assert_eq!(names.of_endpoint(network, ids[0].1), given[2]);
        assert_eq!(names.of_endpoint(NetworkId(2), ids[3].1), given[3]);
    }

    #[test]
    fn links_of_other_programs_are_ignored() {
        for foreign in [
            "lo",
            "eth0",
            "br-lan",
            "vx-",
            "weft0",
            "weftzzzzzzzzzzz",
            "vx-0",
        ] {
            assert_eq!(read(foreign, Some("weft"), 1500), None, "{foreign}");
        }
    }

    fn name_of(id: LinkId) -> String {
        LinkNames::default().of(NetworkId(1), id)
    }
}
