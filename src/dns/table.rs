//! Index of all endpoint names, built from the records in the network database.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use serde::{Deserialize, Serialize};

use super::DnsClient;
use crate::core::model::{EndpointId, EndpointRecord, NetworkId, NetworkRecord, ServiceRecord};

/// The domain of all networks. Hosts need it, because the name of a network may be a public top-level domain.
pub(super) const DOMAIN: &str = ".weft.internal";

/// A name in lower case and its network.
type NameKey = (String, NetworkId);

/// Networks and endpoints by name and by address. Names compare without regard to ASCII case (RFC 4343). Its size is proportional to
/// the number of endpoints in the network database.
#[derive(Clone, Default, Debug)]
pub struct NameTable {
    networks: BTreeMap<NetworkId, NetworkRecord>,
    /// The names of two networks may differ only in case.
    by_network_name: BTreeMap<String, BTreeSet<NetworkId>>,
    endpoints: BTreeMap<EndpointId, EndpointRecord>,
    /// Further names of endpoints. They may arrive before or after the endpoint.
    aliases: BTreeMap<(EndpointId, AliasKind), Vec<NameKey>>,
    by_name: BTreeMap<NameKey, BTreeSet<EndpointId>>,
    by_address: BTreeMap<IpAddr, BTreeSet<EndpointId>>,
    /// The addresses of services.
    services: BTreeMap<NameKey, Vec<IpAddr>>,
    /// The endpoints that are unhealthy or draining.
    unready: BTreeSet<EndpointId>,
}

/// The table of the network database that an alias is from.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum AliasKind {
    /// `names`, which all versions read.
    Short,
    /// `weft.dns-names`: names that do not fit the first.
    Long,
}

/// The aliases of an endpoint.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Aliases {
    /// The network of the endpoint.
    pub network: NetworkId,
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

    /// Adds or updates an endpoint.
    pub fn put_endpoint(&mut self, record: EndpointRecord) {
        self.remove_endpoint(record.id);
        let key = name_key(record.network, record.name.as_str());
        self.by_name.entry(key).or_default().insert(record.id);
        for address in addresses(&record) {
            let endpoints = self.by_address.entry(address).or_default();
            endpoints.insert(record.id);
        }
        self.endpoints.insert(record.id, record);
    }

    /// Removes an endpoint. Its aliases remain until they are removed, but are not found.
    pub fn remove_endpoint(&mut self, id: EndpointId) {
        let Some(record) = self.endpoints.remove(&id) else {
            return;
        };
        let key = name_key(record.network, record.name.as_str());
        self.remove_unused(id, vec![key]);
        for address in addresses(&record) {
            remove_from(&mut self.by_address, &address, id);
        }
    }

    /// Replaces the aliases of an endpoint that are of this kind.
    pub fn put_aliases(&mut self, kind: AliasKind, aliases: Aliases) {
        let id = aliases.endpoint;
        self.remove_aliases(kind, id);
        let names = aliases.names.iter();
        let keys: Vec<NameKey> = names.map(|name| name_key(aliases.network, name)).collect();
        for key in &keys {
            self.by_name.entry(key.clone()).or_default().insert(id);
        }
        self.aliases.insert((id, kind), keys);
    }

    /// Removes the aliases of an endpoint that are of this kind.
    pub fn remove_aliases(&mut self, kind: AliasKind, id: EndpointId) {
        if let Some(keys) = self.aliases.remove(&(id, kind)) {
            self.remove_unused(id, keys);
        }
    }

    /// Replaces all aliases of this kind.
    pub fn set_aliases(&mut self, kind: AliasKind, all: Vec<Aliases>) {
        let before = self.aliases.keys().filter(|(_, of)| *of == kind);
        let before: Vec<EndpointId> = before.map(|(id, _)| *id).collect();
        for id in before {
            self.remove_aliases(kind, id);
        }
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
        let before: Vec<EndpointId> = self.endpoints.keys().copied().collect();
        for id in before {
            self.remove_endpoint(id);
        }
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
            self.services.insert(key, record.addresses);
        }
    }

    pub(super) fn remove_service(&mut self, network: NetworkId, name: &str) {
        self.services.remove(&name_key(network, name));
    }

    /// Adds endpoints that are not ready. With `are_all`, the others are ready.
    pub(super) fn put_unready(&mut self, endpoints: Vec<EndpointId>, are_all: bool) {
        if are_all {
            self.unready.clear();
        }
        self.unready.extend(endpoints);
    }

    pub(super) fn remove_unready(&mut self, endpoint: EndpointId) {
        self.unready.remove(&endpoint);
    }

    /// Returns whether a network has this name, which is in lower case.
    pub fn has_network(&self, name: &str) -> bool {
        self.by_network_name.contains_key(name)
    }

    /// Returns the network that an address belongs to.
    pub fn network_of(&self, address: IpAddr) -> Option<NetworkId> {
        let mut networks = self.networks.values();
        let found = networks.find(|network| has_address(network, address));
        found.map(|network| network.id)
    }

    /// Returns the addresses of the service or the endpoints with this name, which is in lower case; `None` if the client sees none.
    ///
    /// `<endpoint>.<network>` has precedence over a name alone. Both parts may contain dots, and `.weft.internal` may follow.
    /// `tasks.<name>` has all endpoints with the name, ready or not, as in Docker Swarm.
    pub fn resolve(&self, name: &str, client: &DnsClient) -> Option<Vec<IpAddr>> {
        let resolve = |name: &str| {
            self.resolve_exactly(name, client, false)
                .or_else(|| self.resolve_exactly(name.strip_prefix("tasks.")?, client, true))
        };
        resolve(name).or_else(|| resolve(name.strip_suffix(DOMAIN)?))
    }

    fn resolve_exactly(
        &self,
        name: &str,
        client: &DnsClient,
        wants_all: bool,
    ) -> Option<Vec<IpAddr>> {
        let mut dots = name.match_indices('.');
        let in_network = dots.find_map(|(dot, _)| {
            let networks = self.by_network_name.get(&name[dot + 1..])?.iter();
            let found =
                networks.filter_map(|id| self.find(&name[..dot], client, *id..=*id, wants_all));
            found.reduce(|all, more| [all, more].concat())
        });
        // For a machine that is in no network, an alias such as `auth.example.com` must not replace the public name.
        if in_network.is_some() || (*client == DnsClient::Other && name.contains('.')) {
            return in_network;
        }
        self.find(name, client, NetworkId(0)..=NetworkId(u32::MAX), wants_all)
    }

    /// Returns the names `<endpoint>.<network>` with this address; `None` if the client sees no network that it belongs to.
    pub fn names(&self, address: IpAddr, client: &DnsClient) -> Option<Vec<String>> {
        let endpoints = self.by_address.get(&address).into_iter().flatten();
        let records = endpoints.filter_map(|id| self.endpoints.get(id));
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
    fn find(
        &self,
        name: &str,
        client: &DnsClient,
        networks: std::ops::RangeInclusive<NetworkId>,
        wants_all: bool,
    ) -> Option<Vec<IpAddr>> {
        let (first, last) = networks.into_inner();
        let keys = (name.to_owned(), first)..=(name.to_owned(), last);
        let is_visible = |(_, network): &NameKey| self.visible(*network, client).is_some();
        let services = self.services.range(keys.clone());
        let services = services.filter(|(key, _)| !wants_all && is_visible(key));
        let mut found: Vec<IpAddr> = services.flat_map(|(_, it)| it).copied().collect();
        let named = self
            .by_name
            .range(keys)
            .filter(|(key, _)| is_visible(key) && (wants_all || !self.services.contains_key(key)));
        let endpoints = named.flat_map(|(_, endpoints)| endpoints);
        let records = endpoints.filter_map(|id| self.endpoints.get(id));
        if found.is_empty() {
            records.clone().next()?;
        }
        let is_ready = |record: &EndpointRecord| !self.unready.contains(&record.id);
        let wants_all = wants_all || !records.clone().any(is_ready);
        let records = records.filter(|record| {
            wants_all || is_ready(record) || record.name.as_str().eq_ignore_ascii_case(name)
        });
        found.extend(records.flat_map(addresses));
        Some(found)
    }

    /// Returns a network if it exists and the client may resolve names in it.
    fn visible(&self, network: NetworkId, client: &DnsClient) -> Option<&NetworkRecord> {
        let record = self.networks.get(&network)?;
        match client {
            DnsClient::Container(networks) => networks.contains(&network).then_some(record),
            DnsClient::Other | DnsClient::Pending => Some(record),
        }
    }

    /// Removes an endpoint from the index under these names, except for names that it still has.
    fn remove_unused(&mut self, id: EndpointId, keys: Vec<NameKey>) {
        for key in keys {
            let record = self.endpoints.get(&id);
            let is_name =
                record.is_some_and(|record| name_key(record.network, record.name.as_str()) == key);
            let mut kinds = [AliasKind::Short, AliasKind::Long].into_iter();
            let is_alias = kinds.any(|kind| {
                let aliases = self.aliases.get(&(id, kind));
                aliases.is_some_and(|aliases| aliases.contains(&key))
            });
            if !is_name && !is_alias {
                remove_from(&mut self.by_name, &key, id);
            }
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

fn addresses(record: &EndpointRecord) -> impl Iterator<Item = IpAddr> + use<> {
    record.addresses().map(|prefix| prefix.0.addr())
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
    use super::*;
    use crate::core::model::{Mac, Name, Prefix, Subnet};

    const ONE: NetworkId = NetworkId(1);
    const TWO: NetworkId = NetworkId(2);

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
        table.put_aliases(AliasKind::Short, aliases(1, 1, "Db"));

        assert_eq!(table.resolve("db.app", &DnsClient::Other), None);
        table.put_endpoint(endpoint(1, 1, "pg-1", "10.0.1.2/24"));
        table.put_endpoint(endpoint(2, 1, "pg-2", "10.0.1.3/24"));
        table.put_aliases(AliasKind::Short, aliases(2, 1, "db"));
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
        table.put_aliases(AliasKind::Short, aliases(1, 1, "www"));
        table.put_aliases(AliasKind::Long, aliases(1, 1, &long));

        table.set_aliases(AliasKind::Short, vec![aliases(1, 1, "api")]);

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
        table.put_aliases(AliasKind::Short, aliases(1, 1, "auth.example.com"));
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
            table.put_aliases(AliasKind::Short, aliases(id, 1, "db"));
        }

        table.put_unready(vec![EndpointId(1)], false);

        assert_eq!(resolved(&table, "db.app.weft.internal"), ["10.0.1.3"]);
        assert_eq!(resolved(&table, "a"), ["10.0.1.2"]);
        assert_eq!(resolved(&table, "tasks.db").len(), 2);
        table.put_unready(vec![EndpointId(2)], false);
        assert_eq!(resolved(&table, "db").len(), 2);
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

    fn aliases(endpoint: u128, network: u32, name: &str) -> Aliases {
        Aliases {
            network: NetworkId(network),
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
