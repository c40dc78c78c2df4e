//! Lookups in the state of the cluster: networks, endpoints, nodes and drivers.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use crate::{
    controller::{
        Context, ControllerError, EndpointState, EndpointView, Sandbox,
        context::table_names::{endpoints_table, networks_table, nodes_table},
    },
    core::{
        allocator::{MEMBERS_TABLE, MemberRecord},
        model::{
            EndpointId, EndpointRecord, Key, Name, NetworkId, NetworkRecord, NodeId, NodeRecord,
            TableName,
        },
        wire::codec,
    },
    driver::{Driver, Joined, RegistryError},
    store::{EndpointIndex, StoredEndpoint},
};

impl Context {
    pub(crate) async fn endpoints_of(
        &self,
        network: NetworkId,
    ) -> Result<Vec<EndpointView>, ControllerError> {
        let own = self.own_endpoints(network).await?;
        let mut endpoints: Vec<EndpointView> = own.iter().map(|own| self.view(own, None)).collect();
        let table = endpoints_table();
        let listed = self.parts.handle.list(network, Some(table)).await?;
        for entry in listed.into_iter().filter(|entry| !entry.ours) {
            match codec::decode(entry.value.as_bytes()) {
                Ok(record) => endpoints.push(EndpointView {
                    record,
                    node: entry.owner,
                    state: EndpointState::Joined,
                    sandbox: None,
                }),
                Err(malformed) => {
                    tracing::warn!(owner = %entry.owner, %network, %malformed, "invalid endpoint record, ignored");
                }
            }
        }
        endpoints.sort_by(|a, b| (&a.record.name, a.node).cmp(&(&b.record.name, b.node)));
        Ok(endpoints)
    }

    /// Queries the endpoints of this node. Needs another thread only if they are not in memory.
    pub(crate) async fn query_endpoints<T: Send + 'static>(
        &self,
        query: impl Fn(&EndpointIndex) -> T + Send + 'static,
    ) -> Result<T, ControllerError> {
        if let Some(found) = self.parts.store.try_query_endpoints(&query) {
            return Ok(found);
        }
        self.disk(move |store| store.query_endpoints(query)).await
    }

    /// Returns the stored endpoints of this node in a network.
    pub(crate) async fn own_endpoints(
        &self,
        network: NetworkId,
    ) -> Result<Vec<StoredEndpoint>, ControllerError> {
        self.query_endpoints(move |own| own.of_network(network).cloned().collect())
            .await
    }

    pub(crate) async fn own_records(
        &self,
        network: NetworkId,
    ) -> Result<Vec<EndpointRecord>, ControllerError> {
        let own = self.own_endpoints(network).await?.into_iter();
        Ok(own.map(|endpoint| endpoint.record).collect())
    }

    pub(crate) async fn own_endpoint_by_id(
        &self,
        network: NetworkId,
        id: EndpointId,
    ) -> Result<Option<StoredEndpoint>, ControllerError> {
        let found = self
            .query_endpoints(move |own| own.get(id).cloned())
            .await?;
        Ok(found.filter(|found| found.record.network == network))
    }

    pub(crate) async fn own_endpoint_named(
        &self,
        network: NetworkId,
        name: Name,
    ) -> Result<Option<StoredEndpoint>, ControllerError> {
        self.query_endpoints(move |own| own.named(network, &name).next().cloned())
            .await
    }

    pub(crate) async fn own_endpoint_at(
        &self,
        network: NetworkId,
        address: IpAddr,
    ) -> Result<Option<StoredEndpoint>, ControllerError> {
        self.query_endpoints(move |own| own.at(network, address).cloned())
            .await
    }

    /// Finds an endpoint of this node by name, or else by id.
    pub(crate) async fn own_endpoint(
        &self,
        network: &NetworkRecord,
        wanted: &str,
    ) -> Result<StoredEndpoint, ControllerError> {
        let (id, name) = (wanted.parse().ok(), Name::new(wanted).ok());
        if let Some(name) = name
            && let Some(found) = self.own_endpoint_named(network.id, name).await?
        {
            return Ok(found);
        }
        if let Some(id) = id
            && let Some(found) = self.own_endpoint_by_id(network.id, id).await?
        {
            return Ok(found);
        }
        let all = self.endpoints_of(network.id).await?;
        let elsewhere = all.iter().find(|other| {
            other.record.name.as_str() == wanted || other.record.id.to_string() == wanted
        });
        Err(match elsewhere {
            Some(other) => ControllerError::NotOwner {
                owner: other.node.into(),
            },
            None => ControllerError::NoSuchEndpoint {
                network: network.name.clone(),
                endpoint: wanted.to_owned(),
            },
        })
    }

    /// Returns the driver of a network. `None` if its plugin was uninstalled: then its state is gone too.
    pub(crate) async fn installed_driver(
        &self,
        network: &NetworkRecord,
    ) -> Result<Option<Arc<dyn Driver>>, ControllerError> {
        match self.driver(network).await {
            Ok(driver) => Ok(Some(driver)),
            Err(ControllerError::Registry(RegistryError::NotFound(_))) => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(crate) async fn driver(
        &self,
        network: &NetworkRecord,
    ) -> Result<Arc<dyn Driver>, ControllerError> {
        Ok(self.parts.registry.get(&network.driver, self.now()).await?)
    }

    pub(crate) fn view(&self, stored: &StoredEndpoint, joined: Option<Joined>) -> EndpointView {
        EndpointView {
            record: stored.record.clone(),
            node: self.parts.node,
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

    /// Returns whether an engine has reserved the address. Then it is not free after the removal of its endpoint.
    pub(crate) async fn is_reserved(
        &self,
        network: NetworkId,
        address: IpAddr,
    ) -> Result<bool, ControllerError> {
        self.disk(move |store| store.is_engine_address(network, address))
            .await
    }

    /// Lists the networks, ordered by id. Works without a leader.
    pub async fn network_list(&self) -> Result<Vec<NetworkRecord>, ControllerError> {
        let listed = self
            .parts
            .handle
            .list(NetworkId::CLUSTER, Some(networks_table()))
            .await?;
        let records = listed
            .iter()
            .filter_map(|entry| codec::decode(entry.value.as_bytes()).ok());
        Ok(records.collect())
    }

    /// Finds a network by name, or else by id.
    pub async fn network(&self, wanted: &str) -> Result<NetworkRecord, ControllerError> {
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
        let by_name = |record: &&NetworkRecord| record.name.as_str() == wanted;
        let by_id = |record: &&NetworkRecord| record.id.to_string() == wanted;
        let found = records
            .iter()
            .find(by_name)
            .or_else(|| records.iter().find(by_id));
        let found = found.cloned();
        found.ok_or_else(|| ControllerError::NoSuchNetwork(wanted.to_owned()))
    }

    /// Finds a network by its id.
    pub async fn network_by_id(&self, id: NetworkId) -> Result<NetworkRecord, ControllerError> {
        let key = Key::new(id.0.to_be_bytes()).expect("an id is short");
        let entry = self
            .parts
            .handle
            .get(NetworkId::CLUSTER, networks_table(), key)
            .await?;
        let found = entry.and_then(|entry| codec::decode(entry.value.as_bytes()).ok());
        found.ok_or_else(|| ControllerError::NoSuchNetwork(id.to_string()))
    }

    /// Adds the owner's name to an error that contains only its id.
    pub(crate) async fn name_owner(&self, mut refused: ControllerError) -> ControllerError {
        if let ControllerError::NotOwner { owner }
        | ControllerError::EntryExists { owner }
        | ControllerError::Older(owner) = &mut refused
            && let Ok(mut names) = self.node_names().await
        {
            owner.name = names.remove(&owner.node);
        }
        refused
    }

    /// Returns the names of the live nodes, from their own records.
    pub async fn node_names(&self) -> Result<BTreeMap<NodeId, Name>, ControllerError> {
        let records = self.node_records().await?.into_iter();
        Ok(records.map(|(node, record)| (node, record.name)).collect())
    }

    /// Returns the names under which the members were admitted.
    pub(crate) async fn admitted_names(&self) -> Result<BTreeMap<NodeId, Name>, ControllerError> {
        let table = TableName::new(MEMBERS_TABLE).expect("letters are a table name");
        let listed = self
            .parts
            .handle
            .list(NetworkId::CLUSTER, Some(table))
            .await?;
        let names = listed.into_iter().filter_map(|entry| {
            let node = entry
                .key
                .as_bytes()
                .try_into()
                .map(u64::from_be_bytes)
                .ok()?;
            let record: MemberRecord = codec::decode(entry.value.as_bytes()).ok()?;
            Some((NodeId(node), record.name))
        });
        Ok(names.collect())
    }

    pub(crate) async fn node_records(
        &self,
    ) -> Result<BTreeMap<NodeId, NodeRecord>, ControllerError> {
        let table = Some(nodes_table());
        let listed = self.parts.handle.list(NetworkId::CLUSTER, table).await?;
        let records = listed.into_iter().filter_map(|entry| {
            let record = codec::decode(entry.value.as_bytes()).ok()?;
            Some((entry.owner, record))
        });
        Ok(records.collect())
    }
}

pub(crate) fn has_address(record: &EndpointRecord, network: NetworkId, address: IpAddr) -> bool {
    record.network == network && record.addresses().any(|has| has.0.addr() == address)
}
