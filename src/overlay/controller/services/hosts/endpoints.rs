//! The endpoint of this host in each network: with an interface for a member, and without one while the host only publishes ports.

use std::{net::IpAddr, path::Path};

use weft_cluster::{
    Context, ControllerError, EndpointNames, EndpointRequest, Endpoints, SandboxRequest,
    ServiceError,
    context::local_store::LocalStore,
    endpoints::properties::{record, set_record},
};
use weft_core::{
    model::{DnsName, EndpointId, HostRecord, Name, NetworkId, NetworkRecord},
    services::hosts,
    tables::HOSTS,
};
use weft_dataplane::{HostRoute, Inspector, OpenSandbox};
use weft_driver::SandboxPlace;
use weft_store::StoredEndpoint;

use crate::{
    dataplane::DataplaneSlot, routes::overlapping_route, sandboxes::host_guard::HostGuard,
};

/// The namespace of the daemon.
const HOST_NAMESPACE: &str = "/proc/self/ns/net";

pub(super) struct HostEndpoints {
    context: Context,
    store: LocalStore,
    endpoints: Endpoints,
    guard: HostGuard,
    dataplane: DataplaneSlot,
}

impl HostEndpoints {
    pub(super) fn new(
        context: &Context,
        store: &LocalStore,
        endpoints: &Endpoints,
        guard: &HostGuard,
        dataplane: &DataplaneSlot,
    ) -> Self {
        Self {
            context: context.clone(),
            store: store.clone(),
            endpoints: endpoints.clone(),
            guard: guard.clone(),
            dataplane: dataplane.clone(),
        }
    }

    /// Returns the endpoint, unless the host only publishes ports.
    pub(super) async fn of_member(
        &self,
        network: NetworkId,
    ) -> Result<Option<StoredEndpoint>, ControllerError> {
        let stored = self.stored(network).await?;
        Ok(stored.filter(|stored| stored.record.name != self.ports_name()))
    }

    /// Returns whether a user has joined the host. A membership for the published ports of release 0.3.0 becomes such a one.
    pub(super) async fn is_joined(
        &self,
        network: NetworkId,
        has_only_ports: bool,
    ) -> Result<bool, ControllerError> {
        let Some(stored) = self.stored(network).await? else {
            return Ok(false);
        };
        if record(&stored, HOSTS).is_some() {
            return Ok(true);
        }
        let is_former = has_only_ports
            && stored.record.name != self.ports_name()
            && !self
                .store
                .access(|store| store.host_memberships())
                .await?
                .contains(&network);
        if is_former {
            self.set_record(network, Some(HostRecord::default()))
                .await?;
        }
        Ok(is_former)
    }

    /// Gives the host its interface in a network, unless it has one with its routes.
    pub(super) async fn enter(
        &self,
        network: &NetworkRecord,
        wanted: &[IpAddr],
        routes: &[HostRoute],
    ) -> Result<StoredEndpoint, ControllerError> {
        let name = network.name.as_str();
        let mut stored = self.stored(network.id).await?;
        let lacks_address = |stored: &StoredEndpoint| {
            let has =
                |wanted: &IpAddr| stored.record.addresses().any(|own| own.0.addr() == *wanted);
            !wanted.iter().all(has)
        };
        if let Some(member) = self.of_member(network.id).await? {
            if lacks_address(&member) {
                let text = format!(
                    "is in network {name} with another address: run `weft host leave {name}` first"
                );
                return Err(ServiceError::Membership(text).into());
            }
            if is_connected(network, &member, routes) && self.changed_mtu(network).await.is_none() {
                self.note_membership(network.id, true).await?;
                return Ok(member);
            }
        }
        if let Some((subnet, route)) = overlapping_route(network, routes, &self.guard) {
            let network = network.name.clone();
            return Err(ServiceError::Overlap {
                network,
                subnet,
                route,
            }
            .into());
        }
        if stored.take_if(|stored| lacks_address(stored)).is_some() {
            self.remove(network).await?;
        }
        self.note_membership(network.id, true).await?;
        if stored.is_none() {
            self.create(network, self.context.own_name().clone(), wanted)
                .await?;
        }
        let request = SandboxRequest {
            place: SandboxPlace {
                path: HOST_NAMESPACE.into(),
                name: Some(hosts::interface(network)),
            },
            has_default_route: false,
        };
        let id = self.id(network.id).to_string();
        Box::pin(self.endpoints.enter(name, &id, request)).await?;
        if self.of_member(network.id).await?.is_none() {
            self.rename(network.id, self.context.own_name()).await?;
        }
        let entered = self.stored(network.id).await?;
        entered.ok_or_else(|| ControllerError::NoSuchNetwork(name.to_owned()))
    }

    /// Returns the MTU of the host's interface if it is not that of the network.
    pub(super) async fn changed_mtu(&self, network: &NetworkRecord) -> Option<u32> {
        let dataplane = self.dataplane.get()?;
        let inside = Inspector::open(Some(dataplane.namespace(network.id).ok()??));
        let link = dataplane.link_name(network.id, self.id(network.id));
        let desired = inside.await.ok()?.mtu(&link).await?;
        let host = Inspector::open(None).await.ok()?;
        let actual = host.mtu(&hosts::interface(network)).await;
        actual.filter(|actual| *actual != desired)
    }

    /// Gives the host an endpoint without an interface. A member keeps its addresses.
    pub(super) async fn keep_for_ports(
        &self,
        network: &NetworkRecord,
    ) -> Result<(), ControllerError> {
        let name = network.name.as_str();
        let id = self.id(network.id);
        match self.stored(network.id).await? {
            None => self.create(network, self.ports_name(), &[]).await?,
            Some(stored) => {
                let is_placed = self
                    .store
                    .access(move |store| store.sandbox(id))
                    .await?
                    .is_some();
                if stored.joined && !is_placed && stored.record.name == self.ports_name() {
                    return Ok(());
                }
                self.endpoints.leave(name, &id.to_string()).await?;
                self.store
                    .access(move |store| store.remove_sandbox(id))
                    .await?;
                self.rename(network.id, &self.ports_name()).await?;
            }
        }
        Box::pin(self.endpoints.join(name, &id.to_string())).await?;
        self.note_membership(network.id, false).await
    }

    /// Removes the endpoint, if it exists.
    pub(super) async fn remove(&self, network: &NetworkRecord) -> Result<(), ControllerError> {
        if let Some(stored) = self.stored(network.id).await? {
            let id = stored.record.id.to_string();
            self.endpoints.remove(network.name.as_str(), &id).await?;
            self.note_membership(network.id, false).await?;
        }
        Ok(())
    }

    /// Stores that a user has joined the host, or removes that.
    pub(super) async fn set_record(
        &self,
        network: NetworkId,
        record: Option<HostRecord>,
    ) -> Result<(), ControllerError> {
        if self.of_member(network).await?.is_some() {
            self.note_membership(network, true).await?;
        }
        let change = |endpoint: &mut _| set_record(endpoint, HOSTS, record.as_ref());
        self.endpoints
            .change_entries(network, self.id(network), change)
            .await
    }

    async fn create(
        &self,
        network: &NetworkRecord,
        name: Name,
        addresses: &[IpAddr],
    ) -> Result<(), ControllerError> {
        let request = EndpointRequest {
            name,
            aliases: Vec::new(),
            addresses: addresses.to_vec(),
            mac: None,
            id: Some(self.id(network.id)),
        };
        Box::pin(self.endpoints.create_with(network.name.as_str(), request))
            .await
            .map(drop)
    }

    /// If a container of this node has the name, it becomes an alias, and the id is the name.
    async fn rename(&self, network: NetworkId, name: &Name) -> Result<(), ControllerError> {
        let endpoint = self.id(network);
        let names = [name.to_string(), endpoint.to_string()];
        for count in [1, 2] {
            let names = EndpointNames {
                endpoint,
                names: names[..count]
                    .iter()
                    .filter_map(|name| DnsName::new(name).ok())
                    .collect(),
                is_complete: true,
            };
            if self
                .endpoints
                .rename(network, vec![names])
                .await?
                .contains(&endpoint)
            {
                break;
            }
        }
        Ok(())
    }

    async fn note_membership(
        &self,
        network: NetworkId,
        is_member: bool,
    ) -> Result<(), ControllerError> {
        self.store
            .access(move |store| store.set_host_membership(network, is_member))
            .await
    }

    async fn stored(&self, network: NetworkId) -> Result<Option<StoredEndpoint>, ControllerError> {
        self.store
            .own_endpoint_by_id(network, self.id(network))
            .await
    }

    fn id(&self, network: NetworkId) -> EndpointId {
        hosts::endpoint(self.context.node(), network)
    }

    fn ports_name(&self) -> Name {
        hosts::ports_name(self.context.node())
    }
}

/// Opens the namespace of the host.
pub(super) fn host_namespace() -> Option<OpenSandbox> {
    OpenSandbox::at(Path::new(HOST_NAMESPACE)).ok().flatten()
}

/// Returns whether the host has its interface in a network, with its MAC address and the routes of its subnets.
pub(super) fn is_connected(
    network: &NetworkRecord,
    endpoint: &StoredEndpoint,
    routes: &[HostRoute],
) -> bool {
    let interface = Some(hosts::interface(network));
    let is_routed = |gateway: IpAddr| {
        let mut own = routes.iter().filter(|route| route.interface == interface);
        own.any(|route| route.destination.0.contains(&gateway))
    };
    // After an error, the routes decide alone.
    let mut links = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let has_other_mac = links.any(|link| {
        let mac = link
            .address
            .and_then(|address| address.as_link_addr()?.addr());
        Some(link.interface_name) == interface
            && mac.is_some_and(|mac| mac != endpoint.record.mac.0)
    });
    endpoint.joined && !has_other_mac && gateways(network, endpoint).all(is_routed)
}

/// Returns the gateways of the subnets in which an endpoint has its addresses.
pub(super) fn gateways(
    network: &NetworkRecord,
    endpoint: &StoredEndpoint,
) -> impl Iterator<Item = IpAddr> {
    endpoint.record.addresses().filter_map(|address| {
        let mut subnets = network.subnets.iter();
        Some(
            subnets
                .find(|subnet| subnet.prefix.0.contains(&address.0.addr()))?
                .gateway,
        )
    })
}
