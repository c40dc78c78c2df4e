//! Addresses of the containers of this host, for the DNS server: a container resolves names of its own networks only.
//!
//! A container sends its queries from its address on the bridge that has its default route, which is not an address of Weft. The plugin
//! calls do not name it, so it is read from the engine when a container connects to a network. That is before its process starts.
//!
//! Each event updates the table at once as far as it can; then the networks that the event concerns are inspected. Events that arrive
//! during an inspection are applied again to its result, which may be older.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    net::IpAddr,
    sync::{Arc, PoisonError},
    time::Duration,
};

use futures_util::{StreamExt, stream};
use tokio::{sync::Notify, time::sleep};
use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_controller::Controller;
use weft_core::model::NetworkId;
use weft_dns::{Bridge, DnsClients};
use weft_plugin::{CallError, Client};

use super::{
    ReconcileError,
    listing::{EngineEvent, EngineNetwork, GATEWAY_BRIDGE},
    names::UNCONNECTED_PREFIX,
    process::EngineProcess,
};

/// Maximum number of networks that are inspected at the same time.
const INSPECTED_MAX: usize = 16;
/// Pause after the engine failed to show a network.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The containers of this host and their addresses. All clones share one table.
#[derive(Clone, Default)]
pub(super) struct ContainerAddresses {
    clients: DnsClients,
    state: Arc<Mutex<AddressState>>,
    changed: Arc<Notify>,
}

/// Its size is proportional to the number of containers on this host.
#[derive(Default)]
struct AddressState {
    /// Whether the networks of the engine were listed.
    is_listed: bool,
    /// By the engine's id, except for [`GATEWAY_BRIDGE`]: the engine sends no event with its id.
    networks: BTreeMap<String, InspectedNetwork>,
    /// Networks to inspect.
    outdated: BTreeSet<String>,
    /// Containers that were connected since the last inspection. Their queries wait.
    connecting: BTreeSet<String>,
    /// Events since the inspection that is in progress began.
    recent: Vec<AddressEvent>,
}

/// A network of the engine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct InspectedNetwork {
    /// Its Weft network, if any.
    weft: Option<NetworkId>,
    bridges: Vec<Bridge>,
    is_internal: bool,
    /// The addresses of each container.
    containers: BTreeMap<String, Vec<IpAddr>>,
}

/// What an event changes.
#[derive(Clone, PartialEq, Eq, Debug)]
enum AddressEvent {
    NetworkCreated(String),
    NetworkRemoved(String),
    Connected { network: String, container: String },
    Disconnected { network: String, container: String },
    Ended(String),
}

impl AddressEvent {
    fn of(event: &EngineEvent) -> Option<Self> {
        let id = event.actor.id.clone();
        let container = || event.actor.attributes.get("container").cloned();
        match (event.kind.as_str(), event.action.as_str()) {
            ("network", "create") => Some(Self::NetworkCreated(id)),
            ("network", "destroy") => Some(Self::NetworkRemoved(id)),
            ("network", "connect") => Some(Self::Connected {
                network: id,
                container: container()?,
            }),
            ("network", "disconnect") => Some(Self::Disconnected {
                network: id,
                container: container()?,
            }),
            ("container", "die" | "destroy") => Some(Self::Ended(id)),
            _ => None,
        }
    }
}

impl AddressState {
    fn apply(&mut self, change: AddressEvent) {
        match change {
            AddressEvent::NetworkCreated(id) => {
                self.outdated.insert(id);
            }
            AddressEvent::NetworkRemoved(id) => {
                self.networks.remove(&id);
                self.outdated.remove(&id);
            }
            AddressEvent::Connected { network, container } => {
                self.connecting.insert(container);
                self.outdated.extend([network, GATEWAY_BRIDGE.to_owned()]);
            }
            // The container may have another default route now.
            AddressEvent::Disconnected { network, container } => {
                for id in [network.as_str(), GATEWAY_BRIDGE] {
                    if let Some(network) = self.networks.get_mut(id) {
                        network.containers.remove(&container);
                    }
                }
                self.outdated.insert(GATEWAY_BRIDGE.to_owned());
            }
            AddressEvent::Ended(container) => {
                self.connecting.remove(&container);
                for network in self.networks.values_mut() {
                    network.containers.remove(&container);
                }
            }
        }
    }

    /// Begins an inspection and returns the networks to inspect. Queries wait for the `requested` addresses.
    fn begin(&mut self, requested: &BTreeSet<IpAddr>) -> BTreeSet<String> {
        self.recent.clear();
        for (id, network) in &self.networks {
            let has_one = |bridge: &Bridge| requested.iter().any(|one| bridge.subnet.contains(one));
            let is_concerned = network.weft.is_some() || network.bridges.iter().any(has_one);
            if !requested.is_empty() && is_concerned {
                self.outdated.insert(id.clone());
            }
        }
        self.outdated.clone()
    }

    /// Takes the result of an inspection; `None` for a network that does not exist.
    fn finish(&mut self, inspected: Vec<(String, Option<InspectedNetwork>)>) {
        self.connecting.clear();
        for (id, network) in inspected {
            self.outdated.remove(&id);
            match network {
                Some(network) => self.networks.insert(id, network),
                None => self.networks.remove(&id),
            };
        }
        for change in std::mem::take(&mut self.recent) {
            self.apply(change);
        }
    }

    /// Returns the networks of Weft of each container, by address.
    fn containers(&self) -> BTreeMap<IpAddr, BTreeSet<NetworkId>> {
        let mut networks_of: BTreeMap<&str, BTreeSet<NetworkId>> = BTreeMap::new();
        for network in self.networks.values() {
            for container in network.containers.keys() {
                let networks = networks_of.entry(container).or_default();
                networks.extend(network.weft);
            }
        }
        let known = self
            .networks
            .values()
            .flat_map(|network| &network.containers);
        let known = known.filter(|(container, _)| !self.connecting.contains(*container));
        let known = known.flat_map(|(container, addresses)| {
            let networks = &networks_of[container.as_str()];
            addresses.iter().map(|address| (*address, networks.clone()))
        });
        known.collect()
    }

    /// Returns whether the subnet of a network with containers is not known yet.
    fn is_incomplete(&self) -> bool {
        let mut outdated = self.outdated.iter();
        outdated.any(|id| !self.networks.contains_key(id))
    }
}

impl ContainerAddresses {
    pub(super) fn new(clients: DnsClients) -> Self {
        Self {
            clients,
            ..Self::default()
        }
    }

    /// Applies an event of the engine.
    pub(super) fn handle_event(&self, event: &EngineEvent) {
        if let Some(change) = AddressEvent::of(event) {
            let mut state = self.lock();
            state.recent.push(change.clone());
            state.apply(change);
            self.publish(&state, &BTreeSet::new());
            self.changed.notify_one();
        }
    }

    /// Forgets what is known of an engine that stopped. The DNS server keeps the addresses: containers may run on.
    pub(super) fn clear(&self) {
        *self.lock() = AddressState::default();
        self.clients.stop_lookups();
    }

    /// Returns a container that is in a network of Weft and has a route to the host, and the host's address on that route.
    pub(super) fn connected_container(&self) -> Option<(String, IpAddr)> {
        let state = self.lock();
        let mut bridges = state
            .networks
            .values()
            .filter(|network| !network.is_internal);
        bridges.find_map(|network| {
            let gateway = network.bridges.first()?.gateway;
            let mut containers = network.containers.keys();
            let found = containers.find(|container| {
                let mut networks = state.networks.values();
                networks.any(|network| {
                    network.weft.is_some() && network.containers.contains_key(*container)
                })
            });
            Some((found?.clone(), gateway))
        })
    }

    /// Inspects a network again, because it now belongs to a Weft network.
    pub(super) fn refresh(&self, network: &str) {
        self.lock().outdated.insert(network.to_owned());
        self.changed.notify_one();
    }

    /// Keeps the addresses up to date. It does not end by itself.
    pub(super) async fn follow(
        &self,
        client: &Client,
        process: &EngineProcess,
        controller: &Controller,
        driver: &str,
    ) {
        loop {
            let Err(error) = self
                .inspect_outdated(client, process, controller, driver)
                .await;
            tracing::debug!(%error, "cannot read the addresses of containers yet");
            sleep(RETRY_AFTER).await;
        }
    }

    async fn inspect_outdated(
        &self,
        client: &Client,
        process: &EngineProcess,
        controller: &Controller,
        driver: &str,
    ) -> Result<Infallible, ReconcileError> {
        process.until_accepting().await;
        let listed: Vec<EngineNetwork> = client.get("/networks").await?;
        {
            let mut state = self.lock();
            let ids = listed
                .into_iter()
                .map(|network| match network.name.as_str() {
                    GATEWAY_BRIDGE => network.name,
                    _ => network.id,
                });
            state.outdated.extend(ids);
            state.is_listed = true;
        }
        loop {
            let requested = self.clients.requested_now();
            let ids = self.lock().begin(&requested);
            if ids.is_empty() && requested.is_empty() {
                tokio::select! {
                    () = self.changed.notified() => {}
                    _ = self.clients.requested() => {}
                }
                continue;
            }
            process.until_accepting().await;
            let known = &controller.engine.networks().await?;
            let inspected = stream::iter(ids).map(|id| async move {
                let path = format!("/networks/{id}");
                match client.get::<EngineNetwork>(&path).await {
                    Ok(network) => {
                        let weft = network.is_of(driver).then(|| known.get(&id).copied());
                        Ok((id, Some(inspect(&network, weft.flatten()))))
                    }
                    // The engine answered: it has no such network.
                    Err(CallError::Failed { .. }) => Ok((id, None)),
                    Err(error) => Err(error),
                }
            });
            let inspected: Vec<Result<_, CallError>> =
                inspected.buffer_unordered(INSPECTED_MAX).collect().await;
            let failed = inspected.iter().any(Result::is_err);
            {
                let mut state = self.lock();
                state.finish(inspected.into_iter().flatten().collect());
                self.publish(&state, &requested);
            }
            if failed {
                sleep(RETRY_AFTER).await;
            }
        }
    }

    fn publish(&self, state: &AddressState, looked_up: &BTreeSet<IpAddr>) {
        if state.is_listed {
            let bridges = state.networks.values();
            let bridges = bridges.flat_map(|network| network.bridges.iter().copied());
            let is_incomplete = state.is_incomplete();
            let containers = state.containers();
            self.clients
                .replace(containers, bridges.collect(), is_incomplete, looked_up);
        }
    }

    fn lock(&self) -> MutexGuard<'_, AddressState> {
        // No code that holds the lock panics halfway through a change.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn inspect(network: &EngineNetwork, weft: Option<NetworkId>) -> InspectedNetwork {
    let containers = network.containers.iter();
    let containers = containers
        .filter(|(id, _)| !id.starts_with(UNCONNECTED_PREFIX))
        .map(|(id, endpoint)| (id.clone(), endpoint.addresses().collect()));
    InspectedNetwork {
        weft,
        bridges: network.bridges().collect(),
        is_internal: network.internal,
        containers: containers.collect(),
    }
}

#[cfg(test)]
mod tests {
    use weft_dns as dns;

    use super::*;

    const APP: NetworkId = NetworkId(1);
    const SHOP: NetworkId = NetworkId(2);
    /// An address that two containers have, one after the other.
    const REUSED: &str = "172.18.0.3";

    #[test]
    fn address_of_an_ended_container_is_not_attributed_to_it() {
        let addresses = listed();
        addresses.inspect([app(&["a"]), shop(&[]), gateway(&[("a", REUSED)])]);
        assert_eq!(
            addresses.client(REUSED),
            dns::DnsClient::Container([APP].into())
        );

        addresses.event("container", "die", "a", None);
        let between = addresses.client(REUSED);
        addresses.event("network", "connect", "shop", Some("b"));
        let connecting = addresses.client(REUSED);
        addresses.inspect([shop(&["b"]), gateway(&[("b", REUSED)])]);

        assert_eq!(
            (between, connecting),
            (dns::DnsClient::Pending, dns::DnsClient::Pending)
        );
        assert_eq!(
            addresses.client(REUSED),
            dns::DnsClient::Container([SHOP].into())
        );
    }

    #[test]
    fn event_during_an_inspection_is_newer_than_its_result() {
        let addresses = listed();
        addresses.inspect([app(&[]), shop(&[]), gateway(&[])]);
        addresses.event("network", "connect", "app", Some("a"));
        addresses.lock().begin(&BTreeSet::new());

        addresses.event("container", "die", "a", None);
        addresses.finish([app(&["a"]), gateway(&[("a", REUSED)])]);

        assert_eq!(addresses.client(REUSED), dns::DnsClient::Pending);
    }

    #[test]
    fn container_on_an_ordinary_bridge_is_known_with_its_networks() {
        let addresses = listed();
        let bridge = |containers| ("lan".to_owned(), Some(bridge("172.19.0.0/16", containers)));

        addresses.inspect([
            app(&["a"]),
            gateway(&[]),
            bridge(&[("a", "172.19.0.2"), ("outside", "172.19.0.3")]),
        ]);

        let both = ["172.19.0.2", "172.19.0.3"].map(|address| addresses.client(address));
        let expected = [[APP].into(), BTreeSet::new()].map(dns::DnsClient::Container);
        assert_eq!(both, expected);
        let gateway = "172.19.0.1".parse().unwrap();
        assert_eq!(
            addresses.connected_container(),
            Some(("a".to_owned(), gateway))
        );
    }

    #[test]
    fn sender_is_looked_up_while_the_subnet_of_a_new_network_is_unknown() {
        let addresses = listed();
        addresses.inspect([app(&[])]);
        assert_eq!(addresses.client(REUSED), dns::DnsClient::Other);

        // The engine makes its bridge for the first container.
        addresses.event("network", "connect", "app", Some("a"));
        let before = addresses.client(REUSED);
        addresses.inspect([app(&["a"]), gateway(&[("a", REUSED)])]);

        assert_eq!(before, dns::DnsClient::Pending);
        assert_eq!(
            addresses.client(REUSED),
            dns::DnsClient::Container([APP].into())
        );
    }

    fn listed() -> ContainerAddresses {
        let addresses = ContainerAddresses::default();
        addresses.lock().is_listed = true;
        addresses
    }

    impl ContainerAddresses {
        fn event(&self, kind: &str, action: &str, id: &str, container: Option<&str>) {
            let attributes = container.map(|container| serde_json::json!({"container": container}));
            let event = serde_json::json!({
                "Type": kind, "Action": action, "Actor": {"ID": id, "Attributes": attributes},
            });
            self.handle_event(&serde_json::from_value(event).unwrap());
        }

        /// Begins and completes an inspection.
        fn inspect<const N: usize>(&self, inspected: [(String, Option<InspectedNetwork>); N]) {
            self.lock().begin(&BTreeSet::new());
            self.finish(inspected);
        }

        fn finish<const N: usize>(&self, inspected: [(String, Option<InspectedNetwork>); N]) {
            let mut state = self.lock();
            state.finish(inspected.into());
            self.publish(&state, &BTreeSet::new());
        }

        fn client(&self, address: &str) -> dns::DnsClient {
            self.clients.get(address.parse().unwrap())
        }
    }

    fn app(containers: &[&str]) -> (String, Option<InspectedNetwork>) {
        ("app".to_owned(), Some(weft(APP, containers)))
    }

    fn shop(containers: &[&str]) -> (String, Option<InspectedNetwork>) {
        ("shop".to_owned(), Some(weft(SHOP, containers)))
    }

    fn gateway(containers: &[(&str, &str)]) -> (String, Option<InspectedNetwork>) {
        let network = bridge("172.18.0.0/16", containers);
        (GATEWAY_BRIDGE.to_owned(), Some(network))
    }

    fn weft(id: NetworkId, containers: &[&str]) -> InspectedNetwork {
        let containers = containers.iter().map(|id| ((*id).to_owned(), Vec::new()));
        InspectedNetwork {
            weft: Some(id),
            containers: containers.collect(),
            ..InspectedNetwork::default()
        }
    }

    fn bridge(subnet: &str, containers: &[(&str, &str)]) -> InspectedNetwork {
        let subnet: ipnet::IpNet = subnet.parse().unwrap();
        let containers = containers
            .iter()
            .map(|(id, address)| ((*id).to_owned(), vec![address.parse().unwrap()]));
        InspectedNetwork {
            bridges: vec![Bridge {
                subnet,
                gateway: subnet.hosts().next().unwrap(),
            }],
            containers: containers.collect(),
            ..InspectedNetwork::default()
        }
    }
}
