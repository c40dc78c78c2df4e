//! Lookups in the state of the cluster: networks, endpoints, nodes and drivers.

use std::{collections::BTreeMap, net::IpAddr};

use crate::{
    controller::{
        Context, ControllerError, EndpointState, EndpointView, Sandbox,
        context::table_names::{endpoints_table, networks_table, nodes_table},
    },
    core::{
        allocator::{MEMBERS_TABLE, MemberRecord},
        model::{
            EndpointRecord, Key, Name, NetworkId, NetworkRecord, NodeId, NodeRecord, TableName,
        },
        wire::codec,
    },
    driver::Joined,
    store::StoredEndpoint,
};

impl Context {
    pub(crate) async fn endpoints_of(
        &self,
        network: NetworkId,
    ) -> Result<Vec<EndpointView>, ControllerError> {
        let own = self.store.own_endpoints(network).await?;
        let mut endpoints: Vec<EndpointView> = own.iter().map(|own| self.view(own, None)).collect();
        let table = endpoints_table();
        let listed = self.handle.list(network, Some(table)).await?;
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

    pub(crate) fn view(&self, stored: &StoredEndpoint, joined: Option<Joined>) -> EndpointView {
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
        let listed = self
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
            .handle
            .get(NetworkId::CLUSTER, networks_table(), key)
            .await?;
        let found = entry.and_then(|entry| codec::decode(entry.value.as_bytes()).ok());
        found.ok_or_else(|| ControllerError::NoSuchNetwork(id.to_string()))
    }

    /// Adds the owner's name to an error that contains only its id.
    pub(super) async fn name_owner(&self, mut error: ControllerError) -> ControllerError {
        if let ControllerError::NotOwner { owner }
        | ControllerError::EntryExists { owner }
        | ControllerError::Older(owner) = &mut error
            && let Ok(mut names) = self.node_names().await
        {
            owner.name = names.remove(&owner.node);
        }
        error
    }

    /// Returns the names of the live nodes, from their own records.
    pub async fn node_names(&self) -> Result<BTreeMap<NodeId, Name>, ControllerError> {
        let records = self.node_records().await?.into_iter();
        Ok(records.map(|(node, record)| (node, record.name)).collect())
    }

    /// Returns the names under which the members were admitted.
    pub(crate) async fn admitted_names(&self) -> Result<BTreeMap<NodeId, Name>, ControllerError> {
        let table = TableName::new(MEMBERS_TABLE).expect("letters are a table name");
        let listed = self.handle.list(NetworkId::CLUSTER, Some(table)).await?;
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
        let listed = self.handle.list(NetworkId::CLUSTER, table).await?;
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
