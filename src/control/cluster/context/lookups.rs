//! Lookups in the state of the cluster: networks, endpoints, nodes and drivers.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use weft_agent::members::capabilities;
use weft_contract::Joined;
use weft_state::{
    model::{EndpointId, EndpointRecord, Family, Name, NetworkId, NetworkRecord, NodeId},
    overlay::is_encrypted,
    tables::{ENDPOINTS, NETWORKS, Row},
};
use weft_store::StoredEndpoint;

use super::OVERLAY;
use crate::{Context, ControllerError, EndpointState, EndpointView, Sandbox};

impl Context {
    pub(crate) async fn endpoints_of(
        &self,
        network: NetworkId,
    ) -> Result<Vec<EndpointView>, ControllerError> {
        let context = self.clone();
        let own = self.store.query_endpoints(move |own| {
            Vec::from_iter(own.of_network(network).map(|own| context.view(own, None)))
        });
        let mut endpoints = own.await?;
        let rows = self.handle.rows(ENDPOINTS.of(network)).await?.into_iter();
        let of_others = rows.filter(|row| row.owner != self.node);
        endpoints.extend(of_others.map(|row| EndpointView {
            record: row.record,
            node: row.owner,
            state: EndpointState::Joined,
            sandbox: None,
        }));
        endpoints.sort_by(|a, b| (&a.record.name, a.node).cmp(&(&b.record.name, b.node)));
        Ok(endpoints)
    }

    /// Returns the addresses of [`Self::endpoints_of`], without copying the endpoints of this node.
    pub(crate) async fn used_addresses(
        &self,
        network: NetworkId,
    ) -> Result<BTreeSet<IpAddr>, ControllerError> {
        let own = self.store.query_endpoints(move |own| {
            Vec::from_iter(
                own.of_network(network)
                    .flat_map(|own| own.record.addresses()),
            )
        });
        let own = own.await?;
        let table = ENDPOINTS.of(network);
        let (entries, _) = self.handle.list_filtered(table.filter()).await?;
        // An invalid entry is no endpoint. Other readers of the table log it.
        let of_others = (entries.iter())
            .filter(|entry| entry.owner != self.node)
            .filter_map(|entry| table.read(entry).ok())
            .flat_map(|row| row.record.addresses());
        Ok(of_others
            .chain(own)
            .map(|address| address.0.addr())
            .collect())
    }

    #[doc(hidden)]
    pub fn view(&self, stored: &StoredEndpoint, joined: Option<Joined>) -> EndpointView {
        EndpointView {
            record: stored.record.clone(),
            node: self.node,
            state: match stored.joined {
                true => EndpointState::Joined,
                false => EndpointState::Created,
            },
            sandbox: joined.map(|joined| Sandbox {
                name: None,
                interface: joined.interface,
                gateways: joined.gateways,
                routes: joined.routes,
            }),
        }
    }

    /// Lists the networks, ordered by id. Works without a leader.
    pub async fn network_list(&self) -> Result<Vec<NetworkRecord>, ControllerError> {
        let rows = self.handle.rows(NETWORKS).await?;
        Ok(rows.into_iter().map(|row| row.record).collect())
    }

    /// Returns the network with a name or an id, or else all.
    #[doc(hidden)]
    pub async fn one_network_or_all(
        &self,
        wanted: Option<&str>,
    ) -> Result<Vec<NetworkRecord>, ControllerError> {
        match wanted {
            Some(wanted) => Ok(vec![self.network(wanted).await?]),
            None => self.network_list().await,
        }
    }

    /// As [`Self::network`], but does not wait for the list of networks.
    #[doc(hidden)]
    pub async fn known_network(&self, wanted: &str) -> Result<NetworkRecord, ControllerError> {
        let cached = self.network_ids.borrow().get(wanted).copied();
        if let Some(id) = cached
            && let Ok(record) = self.network_by_id(id).await
            && record.name.as_str() == wanted
        {
            return Ok(record);
        }
        let records = self.network_list().await?;
        let ids = records
            .iter()
            .map(|record| (record.name.to_string(), record.id));
        self.network_ids.send_replace(ids.collect());
        let found = select_network(&records, wanted).cloned();
        found.ok_or_else(|| ControllerError::NoSuchNetwork(wanted.to_owned()))
    }

    /// Finds a network by its id.
    pub async fn network_by_id(&self, id: NetworkId) -> Result<NetworkRecord, ControllerError> {
        let found = self.handle.record(NETWORKS, id).await?;
        found.ok_or_else(|| ControllerError::NoSuchNetwork(id.to_string()))
    }

    /// Adds the owner's name to an error that contains only its id.
    pub(super) async fn name_owner(&self, mut error: ControllerError) -> ControllerError {
        if let ControllerError::NotOwner { owner }
        | ControllerError::EntryExists { owner }
        | ControllerError::Older(owner) = &mut error
        {
            owner.name = self.agent.name_of(owner.node).await.unwrap_or_default();
        }
        error
    }

    /// Returns the names of the live nodes, from their own records.
    pub async fn node_names(&self) -> Result<BTreeMap<NodeId, Name>, ControllerError> {
        Ok(self.agent.node_names().await?)
    }

    /// Returns `ENDPOINT@NODE` for each endpoint.
    #[doc(hidden)]
    pub async fn endpoint_labels<const N: usize>(
        &self,
        rows: [&Row<EndpointId, EndpointRecord>; N],
    ) -> Result<[String; N], ControllerError> {
        let nodes = self.admitted_names().await?;
        Ok(rows.map(|row| {
            let node = nodes
                .get(&row.owner)
                .map_or_else(|| row.owner.to_string(), Name::to_string);
            format!("{}@{node}", row.record.name)
        }))
    }

    /// Returns the names of the admitted members. With a shared secret, these are the registered and the live nodes, but no light nodes:
    /// those have no part in networks.
    #[doc(hidden)]
    pub async fn admitted_names(&self) -> Result<BTreeMap<NodeId, Name>, ControllerError> {
        let mut names = self.registered_names().await?;
        if !self.has_tokens() {
            let mut live = self.node_names().await?;
            let capabilities = self.node_capabilities().await?;
            live.retain(|node, _| capabilities.contains_key(node));
            names.extend(live);
        }
        Ok(names)
    }

    /// Returns the names of nodes, or the id of a node without a name.
    #[doc(hidden)]
    pub async fn names_of(
        &self,
        nodes: BTreeSet<NodeId>,
    ) -> Result<BTreeSet<Name>, ControllerError> {
        let mut names = self.admitted_names().await?;
        let name = |node: NodeId| {
            let id = || Name::new(&node.to_string()).expect("hexadecimal digits are a name");
            names.remove(&node).unwrap_or_else(id)
        };
        Ok(nodes.into_iter().map(name).collect())
    }

    /// Returns the members in the state of the allocator.
    #[doc(hidden)]
    pub async fn registered_names(&self) -> Result<BTreeMap<NodeId, Name>, ControllerError> {
        Ok(self.agent.registered_names().await?)
    }

    /// Returns the capabilities of all live nodes but the light ones.
    #[doc(hidden)]
    pub async fn node_capabilities(&self) -> Result<BTreeMap<NodeId, Vec<Name>>, ControllerError> {
        let mut published = capabilities::of_live_nodes(&self.handle).await?;
        published.retain(|_, has| !capabilities::is_light(has));
        Ok(published)
    }
}

/// Selects a network by name, or else by id.
pub(super) fn select_network<'a>(
    records: &'a [NetworkRecord],
    wanted: &str,
) -> Option<&'a NetworkRecord> {
    let by_name = records.iter().find(|record| record.name.as_str() == wanted);
    by_name.or_else(|| {
        records
            .iter()
            .find(|record| record.id.to_string() == wanted)
    })
}

pub fn has_address(record: &EndpointRecord, network: NetworkId, address: IpAddr) -> bool {
    record.network == network && record.addresses().any(|has| has.0.addr() == address)
}

/// Returns whether it is an overlay network without encryption.
pub(crate) fn is_plain(network: &NetworkRecord) -> bool {
    network.driver.as_str() == OVERLAY && !is_encrypted(&network.options)
}

/// Returns the requested address for each family of the network.
pub fn address_requests(
    network: &NetworkRecord,
    wanted: &[IpAddr],
) -> Result<Vec<(Family, Option<IpAddr>)>, ControllerError> {
    let mut left = wanted.to_vec();
    let mut requests = Vec::new();
    for family in network.families() {
        let at = left
            .iter()
            .position(|address| Family::of(*address) == family);
        requests.push((family, at.map(|at| left.remove(at))));
    }
    match left.first() {
        None => Ok(requests),
        Some(address) => Err(ControllerError::NoSubnet {
            network: network.name.clone(),
            address: *address,
        }),
    }
}
