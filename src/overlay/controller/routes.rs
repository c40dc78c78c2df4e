//! The routes of this host, which automatically chosen subnets avoid. A route that overlaps an existing network is reported.
//!
//! All routing tables count, because VPNs use their own. Loopback, link-local and multicast routes are ignored, and so are routes that
//! are as general as a default route ([`is_general`]).

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
    time::Duration,
};

use ipnet::{IpNet, Ipv4Net};
use tokio::{
    sync::{Notify, watch},
    time::sleep,
};
use weft_cluster::{
    Cluster, Context, Networks,
    extension::HostPrefixes,
    networks::routes::{PUBLISHED_MAX, READ_EVERY},
};
use weft_core::{
    diagnosis::fault::{FaultCode, FaultSubject, NodeFault},
    ipam::AddressSpace,
    model::{NetworkRecord, Prefix},
    phrases::OF_NETWORK,
};
use weft_dataplane::{HostRoute, host_routes, listen_for_addresses};
use weft_dns::has_guests;
use weft_transport::{Stopped, clock::next_tick};

use crate::sandboxes::host_guard::HostGuard;

/// Time for the kernel to add the route of a new address.
const ROUTE_DELAY: Duration = Duration::from_millis(10);
/// Maximum number of reported subnets that overlap a route.
const OVERLAPS_MAX: usize = 16;
/// The private IPv4 ranges (RFC 1918).
const PRIVATE: [Ipv4Net; 3] = [
    Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 0, 0), 8),
    Ipv4Net::new_assert(Ipv4Addr::new(172, 16, 0, 0), 12),
    Ipv4Net::new_assert(Ipv4Addr::new(192, 168, 0, 0), 16),
];

/// Follows the routes of this host.
#[doc(hidden)]
pub struct HostRoutes {
    context: Context,
    networks: Networks,
    host_guard: HostGuard,
    /// Subnets of networks that overlap a route.
    overlaps: watch::Sender<Vec<NodeFault>>,
    changed: Notify,
}

impl HostRoutes {
    pub(crate) fn new(cluster: &Cluster, host_guard: &HostGuard) -> Arc<Self> {
        Arc::new(Self {
            context: cluster.context.clone(),
            networks: cluster.networks.clone(),
            host_guard: host_guard.clone(),
            overlaps: watch::Sender::default(),
            changed: Notify::new(),
        })
    }

    /// Publishes the routes and addresses of this host after each change.
    pub(crate) async fn follow(self: Arc<Self>) -> Result<(), Stopped> {
        let mut guarded = self.host_guard.interfaces.subscribe();
        let new_address = Arc::<Notify>::default();
        let _listener = listen_for_addresses(new_address.clone()).inspect_err(|error| {
            tracing::debug!(%error, "new addresses of this host are only found by periodic checks");
        });
        loop {
            self.networks.publish_routes().await?;
            tokio::select! {
                () = new_address.notified() => sleep(ROUTE_DELAY).await,
                () = next_tick(READ_EVERY) => {}
                () = self.changed.notified() => {}
                Ok(()) = guarded.changed() => {}
            }
        }
    }

    /// Reads the routes, and compares them with the networks.
    pub(crate) async fn read(&self) -> HostPrefixes {
        let mut routes = specific_routes().await;
        routes.retain(|route| !is_guarded(route, &self.host_guard));
        if let Ok(networks) = self.context.network_list().await {
            self.overlaps.send_replace(overlaps(&routes, &networks));
        }
        HostPrefixes {
            routed: prefixes(&routes),
            addresses: own_addresses(&routes),
        }
    }

    /// Describes the subnets that overlap a route.
    pub(crate) fn overlaps(&self) -> Vec<NodeFault> {
        self.overlaps.borrow().clone()
    }

    /// Publishes the routes at once, for example because the container engine has created a bridge.
    pub fn notify_changed(&self) {
        self.changed.notify_one();
    }
}

/// Returns the routes of this host that automatic subnets must avoid.
async fn specific_routes() -> Vec<HostRoute> {
    let routes = host_routes().await.unwrap_or_else(|error| {
        tracing::debug!(%error, "new subnets may overlap routes of this host");
        Vec::new()
    });
    let mut routes = routes;
    routes.retain(is_specific);
    routes
}

fn is_specific(route: &HostRoute) -> bool {
    !is_special(route.destination) && !is_general(route) && !is_of_endpoint(route)
}

/// Returns a subnet of a network and the destination of a route that the host would lose by joining it.
pub(crate) fn overlapping_route(
    network: &NetworkRecord,
    routes: &[HostRoute],
    guard: &HostGuard,
) -> Option<(Prefix, Prefix)> {
    let foreign = routes
        .iter()
        .filter(|it| is_specific(it) && !is_guarded(it, guard));
    foreign.map(|route| route.destination).find_map(|route| {
        let mut subnets = network.subnets.iter().map(|subnet| subnet.prefix);
        let subnet = subnets.find(|it| it.0.contains(&route.0) || route.0.contains(&it.0))?;
        Some((subnet, route))
    })
}

/// Returns whether the route belongs to an endpoint in the host's namespace with a name that a user has chosen.
fn is_guarded(route: &HostRoute, guard: &HostGuard) -> bool {
    let interface = route.interface.as_ref();
    interface.is_some_and(|name| guard.interfaces.borrow().contains(name))
}

/// Returns the destinations without those that are part of another one.
fn prefixes(routes: &[HostRoute]) -> Vec<Prefix> {
    let mut space = AddressSpace::default();
    for route in routes {
        space.cover(route.destination);
    }
    let mut all: Vec<Prefix> = space.iter().collect();
    if all.len() > PUBLISHED_MAX {
        all.sort_by_key(|prefix| !is_private(*prefix));
        all.truncate(PUBLISHED_MAX);
    }
    all
}

/// Returns the addresses of the host, and the subnets of its guests. The kernel creates a route for each, and listing the interfaces
/// would cost more with many containers.
fn own_addresses(routes: &[HostRoute]) -> Vec<Prefix> {
    let own = routes.iter().filter(|route| {
        let is_single = route.destination.0.prefix_len() == route.destination.0.max_prefix_len();
        let is_for_guests = route.interface.as_deref().is_some_and(has_guests);
        route.is_connected && is_single != is_for_guests
    });
    let own: BTreeSet<Prefix> = own.map(|route| route.destination).collect();
    own.into_iter().take(PUBLISHED_MAX).collect()
}

/// Returns whether the route belongs to the interface of an endpoint that has joined the namespace of the host.
fn is_of_endpoint(route: &HostRoute) -> bool {
    let id = route
        .interface
        .as_ref()
        .and_then(|name| name.strip_prefix("weft"));
    id.is_some_and(|id| match id.strip_prefix('-') {
        Some(network) => !network.starts_with("uplink") && !network.starts_with("wg"),
        None => id.len() == 11 && id.bytes().all(|digit| digit.is_ascii_hexdigit()),
    })
}

fn is_special(prefix: Prefix) -> bool {
    match prefix.0.addr() {
        IpAddr::V4(address) => {
            address.is_loopback() || address.is_link_local() || address.is_multicast()
        }
        IpAddr::V6(address) => {
            address.is_loopback() || address.is_unicast_link_local() || address.is_multicast()
        }
    }
}

/// Returns whether a route is as general as a default route: it covers a whole private range or more, and does not belong to an
/// interface's own subnet. Examples are `0.0.0.0/1` of a VPN and a static route to `10.0.0.0/8`. Such a route does not show which
/// addresses are in use, and would leave no automatic subnet.
fn is_general(route: &HostRoute) -> bool {
    let covers = match route.destination.0 {
        IpNet::V4(net) => net.prefix_len() < 8 || PRIVATE.iter().any(|range| net.contains(range)),
        IpNet::V6(net) => net.prefix_len() <= 8,
    };
    covers && !route.is_connected
}

/// Returns whether a warning of the data plane concerns the subnets of this network. The status in the API has only the texts.
pub fn is_warning_of_network(warning: &str, network: &str) -> bool {
    warning.contains(&format!("{OF_NETWORK}{network} "))
}

fn is_private(prefix: Prefix) -> bool {
    match prefix.0.addr() {
        IpAddr::V4(address) => address.is_private(),
        IpAddr::V6(address) => address.is_unique_local(),
    }
}

/// Describes the subnets of overlay networks that overlap a route, each with one of the routes. Other drivers may create such routes
/// themselves.
fn overlaps(routes: &[HostRoute], networks: &[NetworkRecord]) -> Vec<NodeFault> {
    let mut space = AddressSpace::default();
    let mut owners: BTreeMap<Prefix, &NetworkRecord> = BTreeMap::new();
    for network in networks {
        for subnet in network.subnets.iter().filter(|subnet| subnet.vni.is_some()) {
            space.cover(subnet.prefix);
            owners.insert(subnet.prefix, network);
        }
    }
    let mut found = BTreeMap::new();
    for route in routes {
        if let Some(subnet) = space.overlap(route.destination) {
            found.entry(subnet).or_insert(route);
        }
    }
    let described = found.into_iter().filter_map(|(subnet, route)| {
        let interface = route.interface.as_ref();
        let interface = interface.map(|name| format!(" over {name}"));
        let network = owners.get(&subnet)?;
        let message = format!(
            "subnet {subnet}{OF_NETWORK}{} overlaps the route of this host to {}{}: containers in the network cannot reach that \
             destination",
            network.name,
            route.destination,
            interface.unwrap_or_default(),
        );
        let fault = FaultCode::RouteOverlap.warning(FaultSubject::Network(network.id), message);
        Some(fault.with_remedy("; ", "remove the route, or use a network with another subnet"))
    });
    described.take(OVERLAPS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use weft_core::model::{Name, NetworkId, Subnet, Vni};

    use super::*;
    use crate::is_warning_of_network;

    #[test]
    fn general_routes_do_not_block_automatic_subnets() {
        for general in [
            "0.0.0.0/1",
            "128.0.0.0/1",
            "8.0.0.0/7",
            "10.0.0.0/8",
            "172.16.0.0/12",
            "192.168.0.0/16",
            "2000::/3",
            "fd00::/8",
        ] {
            assert!(is_general(&route(general, false)), "{general}");
            assert!(!is_general(&route(general, true)), "{general}");
        }
        for specific in ["10.20.0.0/16", "11.0.0.0/8", "100.64.0.0/10", "fd00:1::/48"] {
            assert!(!is_general(&route(specific, false)), "{specific}");
        }
    }

    #[test]
    fn route_of_an_endpoint_in_the_host_namespace_is_recognised() {
        let over = |name: &str| HostRoute {
            interface: Some(name.to_owned()),
            ..route("10.0.0.0/24", true)
        };

        assert!(is_of_endpoint(&over("weftc24b78495ff")));
        assert!(!is_of_endpoint(&over("weft0")));
        assert!(!is_of_endpoint(&over("eth0")));
    }

    #[test]
    fn contained_prefixes_are_published_once() {
        let routes = ["10.1.2.3/32", "10.1.0.0/16", "fd00::/64"].map(|text| route(text, false));

        let published = prefixes(&routes);

        assert_eq!(published, [prefix("10.1.0.0/16"), prefix("fd00::/64")]);
    }

    #[test]
    fn overlap_is_described_with_network_subnet_and_route() {
        let network = |name: &str, subnet: &str, vni| NetworkRecord {
            id: NetworkId(1),
            name: Name::new(name).unwrap(),
            driver: Name::new("overlay").unwrap(),
            options: BTreeMap::new(),
            subnets: vec![Subnet {
                prefix: prefix(subnet),
                gateway: "10.0.0.1".parse().unwrap(),
                vni: Vni::new(vni),
            }],
        };
        let networks = [
            network("app", "10.0.5.0/24", 4096),
            network("db", "10.0.6.0/24", 4097),
            // The subnet of another driver.
            network("lan", "10.0.7.0/24", 0),
        ];
        let routes = ["10.0.5.128/25", "10.0.5.1/32", "10.0.7.0/24"].map(|text| route(text, true));

        let found = overlaps(&routes, &networks);

        assert_eq!(found.len(), 1);
        assert!(is_warning_of_network(&found[0].text(), "app"));
        assert!(!is_warning_of_network(&found[0].text(), "db"));
        for part in ["10.0.5.0/24", "network app", "10.0.5.128/25 over tun0"] {
            assert!(found[0].message.contains(part), "{found:?}");
        }
    }

    fn route(destination: &str, is_connected: bool) -> HostRoute {
        HostRoute {
            destination: prefix(destination),
            interface: Some("tun0".to_owned()),
            is_connected,
        }
    }

    fn prefix(text: &str) -> Prefix {
        Prefix(text.parse().unwrap())
    }
}
