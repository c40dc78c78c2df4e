//! The names that a client may resolve: those of the networks, the services and the [endpoints](weft_core::services::names).

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    ops::RangeInclusive,
};

use serde::{Deserialize, Serialize};
use weft_core::{
    model::{
        EndpointId, EndpointRecord, NetworkId, NetworkRecord, NodeId, ReadinessRecord,
        ServiceRecord,
    },
    services::{
        claims::ServiceClaim,
        names::{
            ALL_NETWORKS, AliasKind, EndpointNameIndex, IndexedEndpoint, readings,
            remove_hidden_hosts,
        },
    },
};

use super::DnsClient;

/// A name in lower case and its network.
type NameKey = (String, NetworkId);

/// Networks and endpoints by name and by address. Names compare without regard to ASCII case (RFC 4343). Its size is proportional to
/// the number of endpoints in the network database.
#[derive(Clone, Default, Debug)]
pub struct NameTable {
    networks: BTreeMap<NetworkId, NetworkRecord>,
    /// The names of two networks may differ only in case.
    by_network_name: BTreeMap<String, BTreeSet<NetworkId>>,
    endpoints: EndpointNameIndex,
    services: BTreeMap<NameKey, ServiceRecord>,
}

/// The endpoints that a search finds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum EndpointKinds {
    /// Containers and services.
    Containers,
    /// Also a host, unless one of these has its name.
    WithHosts,
}

/// The aliases of an endpoint.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Aliases {
    /// The endpoint.
    pub endpoint: EndpointId,
    /// The aliases.
    pub names: Vec<String>,
}

impl NameTable {
    /// Adds or updates a network.
    pub fn put_network(&mut self, record: NetworkRecord) {
        self.remove_network(record.id);
        let name = record.name.as_str().to_ascii_lowercase();
        let named = self.by_network_name.entry(name).or_default();
        named.insert(record.id);
        self.networks.insert(record.id, record);
    }

    /// Removes a network. Its endpoints remain until each is removed, but are not found.
    pub fn remove_network(&mut self, id: NetworkId) {
        if let Some(record) = self.networks.remove(&id) {
            let name = record.name.as_str().to_ascii_lowercase();
            remove_from(&mut self.by_network_name, &name, id);
        }
    }

    /// Adds or updates the endpoint of a container.
    pub fn put_endpoint(&mut self, record: EndpointRecord) {
        self.endpoints.put_record(None, record);
    }

    /// Adds or updates endpoints, each with its node. With `are_all`, removes the others.
    pub(super) fn put_endpoints(&mut self, records: Vec<(NodeId, EndpointRecord)>, are_all: bool) {
        if are_all {
            self.for_each_endpoint(EndpointNameIndex::remove_record);
        }
        for (node, record) in records {
            self.endpoints.put_record(Some(node), record);
        }
    }

    /// Removes an endpoint. Its aliases remain until they are removed, but are not found.
    pub fn remove_endpoint(&mut self, id: EndpointId) {
        self.endpoints.remove_record(id);
    }

    /// Replaces the aliases of an endpoint that are of this kind.
    pub fn put_aliases(&mut self, kind: AliasKind, aliases: Aliases) {
        self.endpoints
            .set_aliases(aliases.endpoint, kind, &aliases.names);
    }

    /// Removes the aliases of an endpoint that are of this kind.
    pub fn remove_aliases(&mut self, kind: AliasKind, id: EndpointId) {
        self.endpoints.remove_aliases(id, kind);
    }

    /// Replaces all aliases of this kind.
    pub fn set_aliases(&mut self, kind: AliasKind, all: Vec<Aliases>) {
        self.for_each_endpoint(|index, id| index.remove_aliases(id, kind));
        for aliases in all {
            self.put_aliases(kind, aliases);
        }
    }

    /// Replaces all networks.
    pub fn set_networks(&mut self, records: Vec<NetworkRecord>) {
        self.networks.clear();
        self.by_network_name.clear();
        for record in records {
            self.put_network(record);
        }
    }

    /// Replaces all endpoints.
    pub fn set_endpoints(&mut self, records: Vec<EndpointRecord>) {
        self.for_each_endpoint(EndpointNameIndex::remove_record);
        for record in records {
            self.put_endpoint(record);
        }
    }

    /// Adds or updates services. With `are_all`, removes the others.
    pub(super) fn put_services(&mut self, records: Vec<ServiceRecord>, are_all: bool) {
        if are_all {
            self.services.clear();
        }
        for record in records {
            let key = name_key(record.network, record.name.as_str());
            self.services.insert(key, record);
        }
    }

    pub(super) fn remove_service(&mut self, network: NetworkId, name: &str) {
        self.services.remove(&name_key(network, name));
    }

    /// Replaces all claims.
    pub(super) fn set_claims(&mut self, all: Vec<(EndpointId, ServiceClaim)>) {
        self.for_each_endpoint(|index, id| index.set_claim(id, None));
        for (endpoint, claim) in all {
            self.put_claim(endpoint, Some(claim));
        }
    }

    /// Replaces or removes the claim of an endpoint.
    pub(super) fn put_claim(&mut self, endpoint: EndpointId, claim: Option<ServiceClaim>) {
        self.endpoints.set_claim(endpoint, claim);
    }

    /// Replaces the readiness of all endpoints. Those that are not listed are ready.
    pub(super) fn set_readiness(&mut self, all: Vec<(EndpointId, ReadinessRecord)>) {
        self.for_each_endpoint(|index, id| index.set_readiness(id, ReadinessRecord::default()));
        for (endpoint, readiness) in all {
            self.put_readiness(endpoint, readiness);
        }
    }

    pub(super) fn put_readiness(&mut self, endpoint: EndpointId, readiness: ReadinessRecord) {
        self.endpoints.set_readiness(endpoint, readiness);
    }

    /// Returns whether a network has this name, which is in lower case.
    pub fn has_network(&self, name: &str) -> bool {
        self.by_network_name.contains_key(name)
    }

    /// Returns whether the client sees a network with this name, which is in lower case.
    pub(super) fn shows_network(&self, name: &str, client: &DnsClient) -> bool {
        let mut networks = self.by_network_name.get(name).into_iter().flatten();
        networks.any(|id| self.visible(*id, client).is_some())
    }

    /// Returns the network that an address belongs to.
    pub fn network_of(&self, address: IpAddr) -> Option<NetworkId> {
        let mut networks = self.networks.values();
        let found = networks.find(|network| has_address(network, address));
        found.map(|network| network.id)
    }

    /// Returns the gateways of the overlay network that has the address `source`, unless it also has `destination`. They forward to no
    /// other network.
    pub(super) fn dead_ends(&self, source: IpAddr, destination: IpAddr) -> Vec<IpAddr> {
        let networks = self.networks.values();
        let networks = networks.filter(|network| {
            network.driver.as_str() == "overlay"
                && has_address(network, source)
                && !has_address(network, destination)
        });
        networks
            .flat_map(|network| &network.subnets)
            .map(|subnet| subnet.gateway)
            .collect()
    }

    /// Returns the addresses of the service or the endpoints with this name, which is in lower case; `None` if the client sees none.
    ///
    /// `<endpoint>.<network>` has precedence over a name alone. Both parts may contain dots, and `.weft.internal` may follow.
    /// `tasks.<name>` has all backends of a service, or all endpoints with the name, ready or not, as in Docker Swarm.
    pub fn resolve(&self, name: &str, client: &DnsClient) -> Option<Vec<IpAddr>> {
        self.resolve_kinds(name, client, EndpointKinds::WithHosts)
    }

    pub(super) fn resolve_kinds(
        &self,
        name: &str,
        client: &DnsClient,
        kinds: EndpointKinds,
    ) -> Option<Vec<IpAddr>> {
        readings(name).find_map(|reading| {
            self.resolve_exactly(reading.name, client, reading.wants_all, kinds)
        })
    }

    fn resolve_exactly(
        &self,
        name: &str,
        client: &DnsClient,
        wants_all: bool,
        kinds: EndpointKinds,
    ) -> Option<Vec<IpAddr>> {
        let mut dots = name.match_indices('.');
        let in_network = dots.find_map(|(dot, _)| {
            let networks = self.by_network_name.get(&name[dot + 1..])?.iter();
            let found = networks
                .filter_map(|id| self.find(&name[..dot], client, *id..=*id, wants_all, kinds));
            found.reduce(|all, more| [all, more].concat())
        });
        // For a machine that is in no network, an alias such as `auth.example.com` must not replace the public name.
        if in_network.is_some() || (*client == DnsClient::Other && name.contains('.')) {
            return in_network;
        }
        self.find(name, client, ALL_NETWORKS, wants_all, kinds)
    }

    /// Returns the names `<endpoint>.<network>` with this address; `None` if the client sees no network that it belongs to.
    pub fn names(&self, address: IpAddr, client: &DnsClient) -> Option<Vec<String>> {
        let endpoints = self.endpoints.with_address(address).into_iter();
        let records = endpoints.map(|endpoint| endpoint.record);
        let names = records.filter_map(|record| {
            let network = self.visible(record.network, client)?;
            Some(format!("{}.{}", record.name, network.name))
        });
        let names: Vec<String> = names.collect();
        let mut networks = self.networks.values();
        let is_ours = !names.is_empty()
            || networks.any(|network| {
                has_address(network, address) && self.visible(network.id, client).is_some()
            });
        is_ours.then_some(names)
    }

    /// Returns the addresses with this name in those of the networks that the client sees.
    ///
    /// Unless it `wants_all`, a service replaces the endpoints of its network, and an alias leaves out those that are not ready, if
    /// others are.
    pub(super) fn find(
        &self,
        name: &str,
        client: &DnsClient,
        networks: RangeInclusive<NetworkId>,
        wants_all: bool,
        kinds: EndpointKinds,
    ) -> Option<Vec<IpAddr>> {
        let is_visible = |network| self.visible(network, client).is_some();
        let keys = (name.to_owned(), *networks.start())..=(name.to_owned(), *networks.end());
        let services = self.services.range(keys).map(|(_, service)| service);
        let services = services.filter(|service| is_visible(service.network));
        let services: BTreeMap<_, _> = services.map(|service| (service.network, service)).collect();
        let has_no_service = |network| is_visible(network) && !services.contains_key(&network);
        let mut endpoints = self.endpoints.with_name(name, networks, has_no_service);
        remove_hidden_hosts(
            &mut endpoints,
            !services.is_empty() || kinds == EndpointKinds::Containers,
        );
        let mut found = Vec::new();
        for service in services.values() {
            if wants_all {
                endpoints.extend(self.endpoints.backends(service));
            } else {
                found.extend_from_slice(&service.addresses);
            }
        }
        if found.is_empty() && endpoints.is_empty() {
            return None;
        }
        if !wants_all && endpoints.iter().any(IndexedEndpoint::is_ready) {
            endpoints.retain(|endpoint| {
                endpoint.is_ready() || endpoint.record.name.as_str().eq_ignore_ascii_case(name)
            });
        }
        found.extend(endpoints.iter().flat_map(IndexedEndpoint::addresses));
        Some(found)
    }

    /// Replaces the addresses of a service by those of the client's own endpoint, if that has the same name.
    ///
    /// A container can then listen on its name, and check its own health while the service has no ready backend.
    pub(super) fn prefer_own(&self, name: &str, own: &[EndpointId], found: &mut Vec<IpAddr>) {
        for endpoint in own.iter().filter_map(|id| self.endpoints.get(*id)) {
            if let Some(service) = self.services.get(&name_key(endpoint.record.network, name))
                && found
                    .iter()
                    .any(|address| service.addresses.contains(address))
                && self.endpoints.names(endpoint.record.id).contains(name)
            {
                found.retain(|address| !service.addresses.contains(address));
                found.extend(endpoint.addresses());
            }
        }
    }

    /// Returns a network if it exists and the client may resolve names in it.
    pub(super) fn visible(&self, network: NetworkId, client: &DnsClient) -> Option<&NetworkRecord> {
        let record = self.networks.get(&network)?;
        match client {
            DnsClient::Container(networks) => networks.contains(&network).then_some(record),
            DnsClient::Other | DnsClient::Pending => Some(record),
        }
    }

    fn for_each_endpoint(&mut self, change: impl Fn(&mut EndpointNameIndex, EndpointId)) {
        for id in self.endpoints.ids() {
            change(&mut self.endpoints, id);
        }
    }
}

fn name_key(network: NetworkId, name: &str) -> NameKey {
    (name.to_ascii_lowercase(), network)
}

fn has_address(network: &NetworkRecord, address: IpAddr) -> bool {
    let mut subnets = network.subnets.iter();
    subnets.any(|subnet| subnet.prefix.0.contains(&address))
}

fn remove_from<K: Ord, Id: Ord>(index: &mut BTreeMap<K, BTreeSet<Id>>, key: &K, id: Id) {
    if let Some(ids) = index.get_mut(key) {
        ids.remove(&id);
        if ids.is_empty() {
            index.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use weft_core::{
        model::{Mac, Name, Prefix, ServiceSpec, Subnet},
        services::hosts,
    };

    use super::*;
    use crate::search::{NameSource, SearchRules, SearchedNetwork};

    const ONE: NetworkId = NetworkId(1);
    const TWO: NetworkId = NetworkId(2);
    const UNHEALTHY: ReadinessRecord = ReadinessRecord {
        is_unhealthy: true,
        is_draining: false,
    };

    #[test]
    fn endpoints_with_one_name_are_found_together_and_removed_separately() {
        let mut table = table(&[(1, "app")]);
        table.put_endpoint(endpoint(1, 1, "Web", "10.0.1.2/24"));
        table.put_endpoint(endpoint(2, 1, "web", "10.0.1.3/24"));

        assert_eq!(resolved(&table, "web.app").len(), 2);
        table.remove_endpoint(EndpointId(1));
        assert_eq!(resolved(&table, "web.app"), ["10.0.1.3"]);
        table.remove_endpoint(EndpointId(2));
        assert_eq!(table.resolve("web.app", &DnsClient::Other), None);
    }

    #[test]
    fn changed_address_replaces_the_old_one() {
        let mut table = table(&[(1, "app")]);
        table.put_endpoint(endpoint(1, 1, "web", "10.0.1.2/24"));

        table.put_endpoint(endpoint(1, 1, "web", "10.0.1.9/24"));

        let names = |address: &str| table.names(address.parse().unwrap(), &DnsClient::Other);
        assert_eq!(names("10.0.1.9"), Some(vec!["web.app".into()]));
        assert_eq!(names("10.0.1.2"), Some(vec![]));
        assert_eq!(names("192.0.2.1"), None);
    }

    #[test]
    fn endpoint_with_two_families_is_found_by_either_address() {
        let mut table = table(&[(1, "app")]);
        let second = Prefix("fd00::2/64".parse().unwrap());
        table.put_endpoint(EndpointRecord {
            second: Some(second),
            ..endpoint(1, 1, "web", "10.0.1.2/24")
        });
        let both: [IpAddr; 2] = ["10.0.1.2".parse().unwrap(), second.0.addr()];

        assert_eq!(resolved(&table, "web.app"), ["10.0.1.2", "fd00::2"]);
        for address in both {
            let names = table.names(address, &DnsClient::Other);
            assert_eq!(names, Some(vec!["web.app".into()]));
        }
        table.remove_endpoint(EndpointId(1));
        assert_eq!(table.names(both[0], &DnsClient::Other), Some(vec![]));
        assert_eq!(table.names(both[1], &DnsClient::Other), None);
    }

    #[test]
    fn alias_is_found_while_its_endpoint_exists_in_either_order_of_arrival() {
        let mut table = table(&[(1, "app")]);
        table.put_aliases(AliasKind::Short, aliases(1, "Db"));

        assert_eq!(table.resolve("db.app", &DnsClient::Other), None);
        table.put_endpoint(endpoint(1, 1, "pg-1", "10.0.1.2/24"));
        table.put_endpoint(endpoint(2, 1, "pg-2", "10.0.1.3/24"));
        table.put_aliases(AliasKind::Short, aliases(2, "db"));
        assert_eq!(resolved(&table, "db.app").len(), 2);
        table.remove_aliases(AliasKind::Short, EndpointId(1));
        assert_eq!(resolved(&table, "db.app"), ["10.0.1.3"]);
        table.remove_endpoint(EndpointId(2));

        assert_eq!(table.resolve("db.app", &DnsClient::Other), None);
        assert_eq!(resolved(&table, "pg-1.app").len(), 1);
    }

    #[test]
    fn aliases_of_one_kind_do_not_replace_those_of_the_other() {
        let mut table = table(&[(1, "app")]);
        let long = format!("{}.{}", "x".repeat(63), "y".repeat(63));
        table.put_endpoint(endpoint(1, 1, "web", "10.0.1.2/24"));
        table.put_aliases(AliasKind::Short, aliases(1, "www"));
        table.put_aliases(AliasKind::Long, aliases(1, &long));

        table.set_aliases(AliasKind::Short, vec![aliases(1, "api")]);

        assert_eq!(resolved(&table, &format!("{long}.app")), ["10.0.1.2"]);
        assert_eq!(resolved(&table, "api"), ["10.0.1.2"]);
        assert_eq!(table.resolve("www", &DnsClient::Other), None);
    }

    #[test]
    fn container_resolves_names_of_its_own_networks_only() {
        let mut table = table(&[(1, "app"), (2, "shop")]);
        table.put_endpoint(endpoint(1, 1, "db", "10.0.1.2/24"));
        table.put_endpoint(endpoint(2, 2, "db", "10.0.2.2/24"));
        // A network whose record has not arrived.
        table.put_endpoint(endpoint(3, 3, "db", "10.0.3.2/24"));
        let in_shop = DnsClient::Container([TWO].into());
        let outside = DnsClient::Container(BTreeSet::new());

        let shop: IpAddr = "10.0.2.2".parse().unwrap();
        assert_eq!(table.resolve("db", &in_shop), Some(vec![shop]));
        assert_eq!(table.resolve("db.shop", &in_shop), Some(vec![shop]));
        assert_eq!(table.resolve("db.app", &in_shop), None);
        assert_eq!(table.names("10.0.1.2".parse().unwrap(), &in_shop), None);
        assert_eq!(table.resolve("db", &outside), None);
        assert_eq!(resolved(&table, "db"), ["10.0.1.2", "10.0.2.2"]);
        assert_eq!(table.network_of("10.0.2.9".parse().unwrap()), Some(TWO));
    }

    #[test]
    fn alias_does_not_replace_a_public_name_outside_its_network() {
        let mut table = table(&[(1, "app")]);
        table.put_endpoint(endpoint(1, 1, "proxy", "10.0.1.2/24"));
        table.put_aliases(AliasKind::Short, aliases(1, "auth.example.com"));
        let resolve = |client: &DnsClient| table.resolve("auth.example.com", client);

        assert_eq!(resolve(&DnsClient::Other), None);
        assert_eq!(resolve(&DnsClient::Container([TWO].into())), None);
        assert!(resolve(&DnsClient::Container([ONE].into())).is_some());
        assert_eq!(resolved(&table, "auth.example.com.app"), ["10.0.1.2"]);
    }

    #[test]
    fn names_are_removed_with_their_network() {
        let mut table = table(&[(1, "app"), (2, "db")]);
        table.put_endpoint(endpoint(1, 1, "web", "10.0.1.2/24"));

        assert_eq!(table.resolve("web.db", &DnsClient::Other), None);
        table.remove_network(ONE);
        assert!(!table.has_network("app"));
        assert_eq!(table.resolve("web.app", &DnsClient::Other), None);
        assert_eq!(table.resolve("web", &DnsClient::Other), None);
    }

    #[test]
    fn networks_that_differ_in_case_keep_their_names() {
        let mut table = table(&[(1, "app"), (2, "App")]);
        table.put_endpoint(endpoint(1, 1, "web", "10.0.1.2/24"));
        table.put_endpoint(endpoint(2, 2, "db", "10.0.2.2/24"));

        assert_eq!(resolved(&table, "web.app"), ["10.0.1.2"]);
        assert_eq!(resolved(&table, "db.app"), ["10.0.2.2"]);
        let in_first = DnsClient::Container([ONE].into());
        assert_eq!(table.resolve("db.app", &in_first), None);
        table.remove_network(TWO);
        assert_eq!(resolved(&table, "web.app"), ["10.0.1.2"]);
    }

    #[test]
    fn tasks_of_a_name_are_its_endpoints() {
        let mut table = table(&[(1, "app")]);
        table.put_endpoint(endpoint(1, 1, "web", "10.0.1.2/24"));
        table.put_endpoint(endpoint(2, 1, "web", "10.0.1.3/24"));

        for name in ["tasks.web", "tasks.web.app"] {
            assert_eq!(resolved(&table, name), ["10.0.1.2", "10.0.1.3"]);
        }
        let outside = DnsClient::Container([TWO].into());
        assert_eq!(table.resolve("tasks.web", &outside), None);
    }

    #[test]
    fn unready_endpoint_keeps_its_own_name_and_leaves_an_alias_that_others_have() {
        let mut table = table(&[(1, "app")]);
        for (id, name, address) in [(1, "a", "10.0.1.2/24"), (2, "b", "10.0.1.3/24")] {
            table.put_endpoint(endpoint(id, 1, name, address));
            table.put_aliases(AliasKind::Short, aliases(id, "db"));
        }

        table.put_readiness(EndpointId(1), UNHEALTHY);

        assert_eq!(resolved(&table, "db.app.weft.internal"), ["10.0.1.3"]);
        assert_eq!(resolved(&table, "a"), ["10.0.1.2"]);
        assert_eq!(resolved(&table, "tasks.db").len(), 2);
        table.put_readiness(EndpointId(2), UNHEALTHY);
        assert_eq!(resolved(&table, "db").len(), 2);
    }

    #[test]
    fn host_does_not_take_the_name_of_a_container_that_the_client_sees() {
        let mut table = table(&[(1, "app"), (2, "shop")]);
        put_host(&mut table, "db", "10.0.1.9/24");
        table.put_endpoint(endpoint(1, 2, "db", "10.0.2.2/24"));

        assert_eq!(resolved(&table, "db"), ["10.0.2.2"]);
        assert_eq!(resolved(&table, "db.app"), ["10.0.1.9"]);
        table.put_endpoint(endpoint(2, 1, "db", "10.0.1.2/24"));
        table.put_readiness(EndpointId(2), UNHEALTHY);
        assert_eq!(resolved(&table, "db.app"), ["10.0.1.2"]);
        assert_eq!(resolved(&table, "tasks.db.app"), ["10.0.1.2"]);
    }

    #[test]
    fn host_is_no_task_of_a_service_with_its_name() {
        let mut table = table(&[(1, "app")]);
        put_host(&mut table, "db", "10.0.1.9/24");
        let service = ServiceRecord {
            network: ONE,
            name: Name::new("db").unwrap(),
            addresses: vec!["10.0.1.100".parse().unwrap()],
            spec: ServiceSpec::default(),
        };

        table.put_services(vec![service], false);

        assert_eq!(resolved(&table, "db"), ["10.0.1.100"]);
        assert_eq!(table.resolve("tasks.db", &DnsClient::Other), None);
    }

    #[test]
    fn host_does_not_take_the_name_of_a_container_in_a_later_network_or_a_bridge() {
        let mut table = table(&[(1, "app"), (2, "shop")]);
        put_host(&mut table, "db", "10.0.1.9/24");
        let client = DnsClient::Container([ONE, TWO].into());
        let bridge = [SearchedNetwork {
            name: "zone".to_owned(),
            source: NameSource::Engine(["db".to_owned()].into()),
            links: BTreeMap::new(),
            is_internal: false,
        }];
        let addresses = |text: &str| Some(vec![text.parse::<IpAddr>().unwrap()]);
        let bridged = addresses("10.89.0.2");
        let podman = SearchRules::Podman {
            has_resolver: true,
            bridged: bridged.as_deref(),
        };
        let docker = SearchRules::Docker(&[]);

        assert_eq!(docker.resolve(&table, "db", &client), addresses("10.0.1.9"));
        assert_eq!(
            SearchRules::Docker(&bridge).resolve(&table, "db", &client),
            None
        );
        assert_eq!(podman.resolve(&table, "db", &client), bridged);
        table.put_endpoint(endpoint(1, 2, "db", "10.0.2.2/24"));
        assert_eq!(docker.resolve(&table, "db", &client), addresses("10.0.2.2"));
    }

    #[test]
    fn unhealthy_container_of_the_first_network_is_not_replaced_by_one_of_the_second() {
        let mut table = table(&[(1, "shop"), (2, "app")]);
        for (id, address) in [(1, "10.0.1.2/24"), (2, "10.0.2.2/24")] {
            table.put_endpoint(endpoint(id.into(), id, "pg", address));
            table.put_aliases(AliasKind::Short, aliases(id.into(), "db"));
        }
        let client = DnsClient::Container([ONE, TWO].into());

        table.put_readiness(EndpointId(2), UNHEALTHY);

        let found = SearchRules::Docker(&[]).resolve(&table, "db", &client);
        assert_eq!(found, Some(vec!["10.0.2.2".parse().unwrap()]));
    }

    /// Adds a host to the first network.
    fn put_host(table: &mut NameTable, name: &str, address: &str) {
        let node = NodeId(7);
        let record = endpoint(hosts::endpoint(node, ONE).0, 1, name, address);
        table.put_endpoints(vec![(node, record)], false);
    }

    fn table(networks: &[(u32, &str)]) -> NameTable {
        let mut table = NameTable::default();
        for (id, name) in networks {
            table.put_network(NetworkRecord {
                id: NetworkId(*id),
                name: Name::new(name).unwrap(),
                driver: Name::new("overlay").unwrap(),
                options: BTreeMap::new(),
                subnets: vec![Subnet {
                    prefix: Prefix(format!("10.0.{id}.0/24").parse().unwrap()),
                    gateway: format!("10.0.{id}.1").parse().unwrap(),
                    vni: None,
                }],
            });
        }
        table
    }

    fn endpoint(id: u128, network: u32, name: &str, address: &str) -> EndpointRecord {
        EndpointRecord {
            id: EndpointId(id),
            network: NetworkId(network),
            name: Name::new(name).unwrap(),
            address: Some(Prefix(address.parse().unwrap())),
            second: None,
            mac: "02:00:00:00:00:01".parse::<Mac>().unwrap(),
        }
    }

    fn aliases(endpoint: u128, name: &str) -> Aliases {
        Aliases {
            endpoint: EndpointId(endpoint),
            names: vec![name.to_owned()],
        }
    }

    /// Resolves a name as the host does.
    fn resolved(table: &NameTable, name: &str) -> Vec<String> {
        let found = table.resolve(name, &DnsClient::Other).unwrap();
        found.iter().map(IpAddr::to_string).collect()
    }
}
