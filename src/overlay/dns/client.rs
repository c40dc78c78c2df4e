//! Senders of DNS queries: which networks the container with a given address is in.
//!
//! The engine's follower writes the table as containers connect and disconnect. A query from a container that is not in the table yet
//! requests a lookup and waits for it. Concurrent queries share a lookup.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use ipnet::IpNet;
use tokio::{sync::watch, time::timeout};
use weft_core::model::NetworkId;

/// Maximum duration of a lookup. Resolvers repeat a query after 2 s or later.
const LOOKUP_MAX: Duration = Duration::from_secs(1);
/// Maximum number of addresses that are looked up at the same time. Queries from further addresses fail, and are repeated.
const REQUESTED_MAX: usize = 256;

/// The sender of a query.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DnsClient {
    /// A container: it resolves names of these networks only.
    Container(BTreeSet<NetworkId>),
    /// The host, or a machine that is no container of this host.
    Other,
    /// A container whose networks are not known yet.
    Pending,
}

/// A bridge of the container engine. Only containers send queries from its subnet, except for the host's own address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bridge {
    /// The subnet.
    pub subnet: IpNet,
    /// The host's address on the bridge.
    pub gateway: IpAddr,
}

/// The containers of this host by address. All clones share one table.
#[derive(Clone, Debug, Default)]
pub struct DnsClients {
    table: Arc<watch::Sender<ClientTable>>,
}

#[derive(Debug, Default)]
struct ClientTable {
    containers: BTreeMap<IpAddr, BTreeSet<NetworkId>>,
    bridges: Vec<Bridge>,
    /// Whether the subnet of a network with containers is not known yet.
    is_incomplete: bool,
    /// Whether the engine has stopped since it listed the containers.
    is_stale: bool,
    /// Addresses that queries wait for.
    requested: BTreeSet<IpAddr>,
}

impl ClientTable {
    fn get(&self, address: IpAddr) -> DnsClient {
        match self.containers.get(&address) {
            Some(networks) => DnsClient::Container(networks.clone()),
            None if self.is_on_bridge(address) => DnsClient::Pending,
            None if self.is_incomplete && !address.is_loopback() => DnsClient::Pending,
            None => DnsClient::Other,
        }
    }

    fn is_on_bridge(&self, address: IpAddr) -> bool {
        let mut bridges = self.bridges.iter();
        bridges.any(|bridge| bridge.subnet.contains(&address) && bridge.gateway != address)
    }
}

impl DnsClients {
    /// Returns the sender of a query from this address.
    pub fn get(&self, address: IpAddr) -> DnsClient {
        self.table.borrow().get(address.to_canonical())
    }

    /// Requests a lookup of an address and waits for its result; [`DnsClient::Pending`] if the engine does not answer in time.
    pub async fn look_up(&self, address: IpAddr) -> DnsClient {
        self.until_known(address, |client| *client != DnsClient::Pending)
            .await
    }

    /// As [`Self::look_up`], for an address on a bridge of the engine, which may not have listed its bridges yet.
    pub(super) async fn look_up_container(&self, address: IpAddr) -> DnsClient {
        let is_known = |client: &DnsClient| matches!(client, DnsClient::Container(_));
        let client = self.until_known(address, is_known).await;
        Some(client).filter(is_known).unwrap_or(DnsClient::Pending)
    }

    async fn until_known(
        &self,
        address: IpAddr,
        is_known: impl Fn(&DnsClient) -> bool,
    ) -> DnsClient {
        let address = address.to_canonical();
        self.table.send_if_modified(|table| {
            let has_room = table.requested.len() < REQUESTED_MAX;
            has_room && table.requested.insert(address)
        });
        let mut table = self.table.subscribe();
        let known = table.wait_for(|table| is_known(&table.get(address)));
        // The channel cannot close: `self` has the sender.
        if let Ok(Ok(table)) = timeout(LOOKUP_MAX, known).await {
            return table.get(address);
        }
        match self.table.borrow().is_on_bridge(address) {
            true => DnsClient::Pending,
            false => DnsClient::Other,
        }
    }

    /// Returns the addresses that queries wait for.
    #[doc(hidden)]
    pub fn requested_now(&self) -> BTreeSet<IpAddr> {
        self.table.borrow().requested.clone()
    }

    /// Waits until a query requests a lookup, and returns the addresses. They are requested until [`Self::replace`] names them.
    #[doc(hidden)]
    pub async fn requested(&self) -> BTreeSet<IpAddr> {
        let mut table = self.table.subscribe();
        // The channel cannot close: `self` has the sender.
        let requested = table.wait_for(|table| !table.requested.is_empty()).await;
        requested.map_or_else(|_closed| BTreeSet::new(), |table| table.requested.clone())
    }

    /// Replaces the table. `looked_up` are requested addresses: those that no container has resolve names of no network.
    #[doc(hidden)]
    pub fn replace(
        &self,
        mut containers: BTreeMap<IpAddr, BTreeSet<NetworkId>>,
        bridges: Vec<Bridge>,
        is_incomplete: bool,
        looked_up: &BTreeSet<IpAddr>,
    ) {
        self.table.send_modify(|table| {
            table.bridges = bridges;
            table.is_stale = false;
            table.is_incomplete = is_incomplete;
            for address in looked_up {
                table.requested.remove(address);
                if table.is_on_bridge(*address) {
                    containers.entry(*address).or_default();
                }
            }
            table.containers = containers;
        });
    }

    /// Keeps the known containers and stops lookups: the engine is not running, so no container starts.
    #[doc(hidden)]
    pub fn stop_lookups(&self) {
        self.table.send_modify(|table| {
            table.bridges.clear();
            table.requested.clear();
            table.is_incomplete = false;
            table.is_stale = true;
        });
    }

    /// Forgets the containers of an engine that has stopped. Called when it starts a container before its API answers: their
    /// addresses may now belong to others.
    pub(super) fn forget_if_stale(&self) {
        self.table.send_if_modified(|table| {
            table.is_stale && !std::mem::take(&mut table.containers).is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use tokio::{task::JoinSet, time::Instant};

    use super::*;

    const APP: NetworkId = NetworkId(1);

    #[tokio::test(start_paused = true)]
    async fn unknown_container_is_looked_up_once_for_all_its_queries() {
        let clients = DnsClients::default();
        clients.replace(BTreeMap::new(), vec![bridge()], false, &BTreeSet::new());
        let container = ip("172.18.0.3");
        let mut queries = JoinSet::new();
        for _ in 0..3 {
            let clients = clients.clone();
            queries.spawn(async move { clients.look_up(container).await });
        }

        let requested = clients.requested().await;
        let known = BTreeMap::from([(container, BTreeSet::from([APP]))]);
        clients.replace(known, vec![bridge()], false, &requested);

        assert_eq!(requested, [container].into());
        let found = queries.join_all().await;
        assert_eq!(found, vec![DnsClient::Container([APP].into()); 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn lookup_ends_when_the_engine_does_not_answer() {
        let clients = DnsClients::default();
        clients.replace(BTreeMap::new(), vec![bridge()], true, &BTreeSet::new());
        let started = Instant::now();

        let on_bridge = clients.look_up(ip("172.18.0.3")).await;
        let elsewhere = clients.look_up(ip("192.0.2.1")).await;

        assert_eq!(
            (on_bridge, elsewhere),
            (DnsClient::Pending, DnsClient::Other)
        );
        assert_eq!(started.elapsed(), 2 * LOOKUP_MAX);
    }

    #[test]
    fn host_is_not_taken_for_a_container() {
        let clients = DnsClients::default();
        clients.replace(BTreeMap::new(), vec![bridge()], false, &BTreeSet::new());

        assert_eq!(clients.get(ip("172.18.0.1")), DnsClient::Other);
        assert_eq!(clients.get(ip("127.0.0.1")), DnsClient::Other);
        assert_eq!(clients.get(ip("192.0.2.1")), DnsClient::Other);
        assert_eq!(clients.get(ip("172.18.0.2")), DnsClient::Pending);
        assert_eq!(clients.get(ip("::ffff:172.18.0.2")), DnsClient::Pending);
    }

    #[test]
    fn address_without_a_container_is_not_looked_up_again() {
        let clients = DnsClients::default();
        let unused = ip("172.18.0.9");

        clients.replace(BTreeMap::new(), vec![bridge()], false, &[unused].into());

        assert_eq!(clients.get(unused), DnsClient::Container(BTreeSet::new()));
    }

    #[tokio::test(start_paused = true)]
    async fn container_of_a_starting_engine_is_neither_the_host_nor_a_former_container() {
        let clients = DnsClients::default();
        let address = ip("172.18.0.3");
        let known = BTreeMap::from([(address, BTreeSet::from([APP]))]);
        clients.replace(known, vec![bridge()], false, &BTreeSet::new());

        clients.stop_lookups();
        let live_restored = clients.look_up_container(address).await;
        clients.forget_if_stale();

        assert_eq!(live_restored, DnsClient::Container([APP].into()));
        assert_eq!(clients.look_up_container(address).await, DnsClient::Pending);
    }

    fn bridge() -> Bridge {
        Bridge {
            subnet: "172.18.0.0/16".parse().unwrap(),
            gateway: ip("172.18.0.1"),
        }
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }
}
