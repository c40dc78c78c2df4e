//! Finds a name by the rules of a container's runtime.
//!
//! Docker answers from the first network of the container that has the name. Podman answers from all of them. Both also know the names
//! in their own networks, such as bridges.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use serde::{Deserialize, Serialize};
use weft_core::{
    model::{Family, NetworkId, NetworkRecord, is_internal},
    services::names::readings,
};

use super::{DnsClient, NameTable, table::EndpointKinds};

/// The domain that Podman puts first in the search list of a container.
pub const PODMAN_DOMAIN: &str = "dns.podman";

/// One network of a Docker container. All names are in lower case.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SearchedNetwork {
    /// Its name in the engine.
    pub name: String,
    /// Where its names are.
    pub source: NameSource,
    /// The container's links: the name of the target for each alias.
    pub links: BTreeMap<String, String>,
    /// Whether it gives the container no route to other networks.
    pub is_internal: bool,
}

/// Where the names of a network are.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum NameSource {
    /// In the network database.
    Weft(NetworkId),
    /// In the engine, which answers for these.
    Engine(BTreeSet<String>),
}

/// The rules by which a client finds names.
#[derive(Clone, Copy, Debug)]
pub(super) enum SearchRules<'a> {
    /// All networks at once. For hosts.
    Plain,
    /// These networks in their order, then the client's other ones.
    Docker(&'a [SearchedNetwork]),
    /// All networks at once, also under [`PODMAN_DOMAIN`].
    Podman {
        /// Whether the query is addressed to Podman's own resolver.
        has_resolver: bool,
        /// The answer of that resolver, if it has the name.
        bridged: Option<&'a [IpAddr]>,
    },
}

/// The result of a search in one network.
enum SearchMatch {
    Addresses(Vec<IpAddr>),
    InEngine,
}

impl SearchRules<'_> {
    /// Returns the addresses of a name in lower case; `None` if another server must answer.
    pub(super) fn resolve(
        self,
        names: &NameTable,
        name: &str,
        client: &DnsClient,
    ) -> Option<Vec<IpAddr>> {
        match self {
            Self::Plain => names.resolve(name, client),
            Self::Docker(described) => {
                let search = OrderedSearch {
                    names,
                    client,
                    networks: with_other_networks(described, names, client),
                };
                let mut kinds = [EndpointKinds::Containers, EndpointKinds::WithHosts].into_iter();
                match kinds.find_map(|kinds| search.find(name, kinds))? {
                    SearchMatch::Addresses(addresses) => Some(addresses),
                    SearchMatch::InEngine => None,
                }
            }
            Self::Podman { bridged, .. } => {
                let name = without_podman_domain(name).unwrap_or(name);
                let Some(bridged) = bridged else {
                    return names.resolve(name, client);
                };
                let own = names.resolve_kinds(name, client, EndpointKinds::Containers);
                Some([&own.unwrap_or_default(), bridged].concat())
            }
        }
    }

    /// Resolves the alias of a link whose target is missing as an ordinary name.
    pub(super) fn resolve_without_links(
        self,
        names: &NameTable,
        name: &str,
        client: &DnsClient,
    ) -> Option<Vec<IpAddr>> {
        let Self::Docker(described) = self else {
            return None;
        };
        let mut search = OrderedSearch {
            names,
            client,
            networks: described.into(),
        };
        if described.iter().all(|network| network.links.is_empty())
            || search.find(name, EndpointKinds::Containers).is_some()
        {
            return None;
        }
        for network in search.networks.to_mut() {
            network.links.clear();
        }
        SearchRules::Docker(&search.networks).resolve(names, name, client)
    }

    /// Returns whether no other server can know a name.
    pub(super) fn is_final(self, name: &str) -> bool {
        matches!(
            self,
            Self::Podman {
                has_resolver: false,
                ..
            }
        ) && without_podman_domain(name).is_some()
    }
}

/// Returns `None` for a name outside of [`PODMAN_DOMAIN`].
pub(super) fn without_podman_domain(name: &str) -> Option<&str> {
    name.strip_suffix(PODMAN_DOMAIN)?.strip_suffix('.')
}

/// Appends the networks that the engine has not described yet, in its order without priorities.
fn with_other_networks<'a>(
    described: &'a [SearchedNetwork],
    names: &NameTable,
    client: &DnsClient,
) -> Cow<'a, [SearchedNetwork]> {
    let DnsClient::Container(all) = client else {
        return described.into();
    };
    let is_described = |id: NetworkId| {
        described
            .iter()
            .any(|network| network.source == NameSource::Weft(id))
    };
    let others = all.iter().filter(|id| !is_described(**id));
    let mut others: Vec<&NetworkRecord> =
        others.filter_map(|id| names.visible(*id, client)).collect();
    if others.is_empty() {
        return described.into();
    }
    others.sort_by_key(|network| {
        let is_internal = is_internal(&network.options);
        let has_ipv6 = network.families().any(|family| family == Family::V6);
        (is_internal, is_internal || !has_ipv6, network.name.as_str())
    });
    let others = others.into_iter().map(|network| SearchedNetwork {
        name: network.name.as_str().to_ascii_lowercase(),
        source: NameSource::Weft(network.id),
        links: BTreeMap::new(),
        is_internal: is_internal(&network.options),
    });
    described.iter().cloned().chain(others).collect()
}

struct OrderedSearch<'a> {
    names: &'a NameTable,
    client: &'a DnsClient,
    networks: Cow<'a, [SearchedNetwork]>,
}

impl OrderedSearch<'_> {
    /// The whole name has precedence over `NAME.NETWORK`, and a link over the names of containers.
    fn find(&self, name: &str, kinds: EndpointKinds) -> Option<SearchMatch> {
        readings(name).find_map(|reading| {
            let whole = reading.name;
            let splits = whole
                .rmatch_indices('.')
                .map(|(dot, _)| (&whole[..dot], Some(&whole[dot + 1..])));
            [(whole, None)]
                .into_iter()
                .chain(splits)
                .find_map(|(name, suffix)| {
                    let find =
                        |network, name: &str| self.find_in(network, name, reading.wants_all, kinds);
                    let networks = self.networks.iter();
                    let networks = networks.filter(|network| {
                        suffix.is_none_or(|suffix| self.is_named(network, suffix))
                    });
                    let linked = networks
                        .clone()
                        .find_map(|network| find(network, network.links.get(name)?));
                    let mut unlinked = networks.filter(|network| !network.links.contains_key(name));
                    linked.or_else(|| unlinked.find_map(|network| find(network, name)))
                })
        })
    }

    fn find_in(
        &self,
        network: &SearchedNetwork,
        name: &str,
        wants_all: bool,
        kinds: EndpointKinds,
    ) -> Option<SearchMatch> {
        match &network.source {
            NameSource::Weft(id) => {
                let found = self
                    .names
                    .find(name, self.client, *id..=*id, wants_all, kinds);
                found.map(SearchMatch::Addresses)
            }
            NameSource::Engine(names) => {
                (!wants_all && names.contains(name)).then_some(SearchMatch::InEngine)
            }
        }
    }

    /// A Weft network may have another name in the engine.
    fn is_named(&self, network: &SearchedNetwork, name: &str) -> bool {
        let record = match network.source {
            NameSource::Weft(id) => self.names.visible(id, self.client),
            NameSource::Engine(_) => None,
        };
        network.name == name
            || record.is_some_and(|record| record.name.as_str().eq_ignore_ascii_case(name))
    }
}
