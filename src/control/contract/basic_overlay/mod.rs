//! The driver `overlay` without a kernel, and what it shares with the one that programs tunnels: options and peer records.

mod options;
mod records;

use std::{collections::BTreeMap, net::IpAddr};

use futures_util::future::{BoxFuture, ready};
use tokio::sync::watch;

pub use self::{
    options::{check_changes, check_names, settings},
    records::{addresses_of, cannot_encrypt, check_subnets, interest, joined},
};
use crate::{
    Capability, Driver, DriverError, Joined, Options, Scope, TableEvent, TableInterest,
    core::{
        model::{
            EndpointId, EndpointRecord, Key, NetworkId, NetworkRecord, Prefix, TableName, Value,
            Vtep,
        },
        overlay::{Underlay, is_encrypted},
    },
    null::done,
};

/// Gives endpoints their addresses and peer records, and carries no packets.
#[derive(Debug)]
pub struct OverlayWithoutKernel {
    vtep: Vtep,
    networks: watch::Sender<BTreeMap<NetworkId, NetworkRecord>>,
}

impl OverlayWithoutKernel {
    /// Creates the driver of the node with this address.
    pub fn new(address: IpAddr) -> Self {
        Self {
            vtep: Vtep(address),
            networks: watch::Sender::default(),
        }
    }

    fn set_network(&self, network: &NetworkRecord) -> Result<(), DriverError> {
        settings(&network.options, Underlay::assumed(self.vtep))?;
        check_subnets(network)?;
        self.networks
            .send_modify(|all| drop(all.insert(network.id, network.clone())));
        Ok(())
    }

    fn network_of(&self, endpoint: &EndpointRecord) -> Result<NetworkRecord, DriverError> {
        let found = self.networks.borrow().get(&endpoint.network).cloned();
        found.ok_or(DriverError::NoNetwork(endpoint.network))
    }
}

impl Driver for OverlayWithoutKernel {
    fn capability(&self) -> Capability {
        Capability {
            data_scope: Scope::Global,
            connectivity_scope: Scope::Global,
        }
    }

    fn check_options(&self, options: &Options) -> Result<(), DriverError> {
        check_names(options)?;
        settings(options, Underlay::assumed(self.vtep)).map(drop)
    }

    /// Subscribes to the peer records only so that users cannot write their table.
    fn create_network<'a>(
        &'a self,
        network: &'a NetworkRecord,
    ) -> BoxFuture<'a, Result<Vec<TableInterest>, DriverError>> {
        Box::pin(ready(self.set_network(network).map(|()| vec![interest()])))
    }

    fn update_network<'a>(
        &'a self,
        network: &'a NetworkRecord,
    ) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(ready(self.set_network(network)))
    }

    fn delete_network(&self, network: NetworkId) -> BoxFuture<'_, Result<(), DriverError>> {
        self.networks.send_modify(|all| drop(all.remove(&network)));
        done()
    }

    fn create_endpoint<'a>(
        &'a self,
        endpoint: &'a EndpointRecord,
    ) -> BoxFuture<'a, Result<Vec<Prefix>, DriverError>> {
        Box::pin(async {
            addresses_of(&self.network_of(endpoint)?, endpoint)?;
            Ok(Vec::new())
        })
    }

    fn delete_endpoint(
        &self,
        _: NetworkId,
        _: EndpointId,
    ) -> BoxFuture<'_, Result<(), DriverError>> {
        done()
    }

    fn join<'a>(
        &'a self,
        endpoint: &'a EndpointRecord,
    ) -> BoxFuture<'a, Result<Joined, DriverError>> {
        Box::pin(async {
            let network = self.network_of(endpoint)?;
            let addresses = addresses_of(&network, endpoint)?;
            if is_encrypted(&network.options) {
                return Err(cannot_encrypt(&network, "it has no data plane"));
            }
            Ok(joined(None, self.vtep, &network, endpoint, &addresses))
        })
    }

    fn leave(&self, _: NetworkId, _: EndpointId) -> BoxFuture<'_, Result<(), DriverError>> {
        done()
    }

    fn event_notify<'a>(&'a self, _: &'a [TableEvent]) -> BoxFuture<'a, Result<(), DriverError>> {
        done()
    }

    fn decode_table_entry(
        &self,
        _: &TableName,
        _: &Key,
        _: &Value,
    ) -> Option<(EndpointId, BTreeMap<String, String>)> {
        None
    }

    fn inspect(&self, _: NetworkId) -> BoxFuture<'_, serde_json::Value> {
        Box::pin(ready(serde_json::Value::Null))
    }
}
