//! Cleanup of endpoints in networks that were removed while this node was not running, or that a restored state lacks.

use std::{collections::BTreeSet, ops::ControlFlow, time::Duration};

use weft_contract::RegistryError;
use weft_state::{
    diagnosis::fault::{FaultCode, FaultSubject},
    hosts,
    model::{EndpointId, NetworkId, NetworkRecord},
    tables::NETWORKS,
};
use weft_store::{NetworkIntent, Store};
use weft_transport::Stopped;

use crate::{
    ControllerError, NetworkAttachments, calls::bench::coordinator_of, error::ignore_refusal,
};

/// Interval of the check. It is long enough for existing networks to be synced before.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// Time limit for this node's database to reach the state that the leader confirms.
const CONFIRM_MAX: Duration = Duration::from_secs(5);
/// Time limit for drivers to delete the networks of a node that has left the cluster.
const WITHDRAW_MAX: Duration = Duration::from_secs(5);

impl NetworkAttachments {
    /// Searches for such endpoints periodically, and deletes them from disk.
    pub(crate) async fn sweep(self) -> Result<(), Stopped> {
        loop {
            weft_transport::clock::next_tick(SWEEP_INTERVAL).await;
            let swept = async {
                self.sweep_now().await?;
                self.ipam.release_all_intents().await
            };
            match swept.await {
                Ok(()) => {}
                Err(ControllerError::Stopped) => return Err(Stopped),
                Err(error) => {
                    tracing::warn!(%error, "cannot check for endpoints of removed networks");
                }
            }
        }
    }

    #[doc(hidden)]
    pub async fn sweep_now(&self) -> Result<(), ControllerError> {
        let of_networks = self.store.access(|store| {
            let endpoints = store.endpoints()?.into_iter();
            let intended = store.endpoint_intents()?.into_iter();
            let set_up = store.network_intents(NetworkIntent::SetUp)?.into_iter();
            let allocated = store.network_intents(NetworkIntent::Allocate)?.into_iter();
            let asked = set_up.chain(allocated).map(|(network, _)| network);
            let asked = asked.chain(store.bound_networks()?.into_iter().map(|it| it.id));
            let addresses = store.address_intents()?.into_iter();
            let asked = asked.chain(addresses.map(|address| address.network));
            let of_endpoints = endpoints.map(|endpoint| endpoint.record).chain(intended);
            let networks = of_endpoints.map(|endpoint| endpoint.network).chain(asked);
            Ok(networks.collect::<BTreeSet<NetworkId>>())
        });
        let networks: BTreeSet<NetworkId> = of_networks
            .await?
            .into_iter()
            .chain(self.features.stored_networks().await?)
            .filter(|network| !self.context.setups().borrow().contains_key(network))
            .collect();
        for network in networks {
            if self.was_removed(network).await {
                self.forget_network(network).await?;
            }
        }
        Ok(())
    }

    /// If the id of a network meant another one before, deletes that one from this node. Binds the data of earlier releases.
    pub(super) async fn bind(&self, network: &NetworkRecord) -> Result<(), ControllerError> {
        let (id, record) = (network.id, network.clone());
        match self
            .store
            .access(move |store| store.bound_network(id))
            .await?
        {
            Some(bound) if bound.is_same(network) => return Ok(()),
            Some(_other) => self.forget_network(id).await?,
            None => {}
        }
        let has_endpoints = !self.store.own_endpoints(id).await?.is_empty();
        self.store
            .access(move |store| {
                if has_endpoints || store.networks_with_entries()?.contains(&id) {
                    store.bind_network(&record)?;
                }
                Ok(())
            })
            .await
    }

    /// Returns whether the stored data of an id belongs to another network than the one that is listed with this id.
    pub(crate) async fn is_replaced(&self, id: NetworkId) -> Result<bool, ControllerError> {
        let Some(listed) = self.handle.record(NETWORKS, id).await? else {
            return Ok(false);
        };
        let bound = self.store.access(move |store| store.bound_network(id));
        Ok(bound.await?.is_some_and(|bound| !bound.is_same(&listed)))
    }

    /// Withdraws the endpoints and deletes the entries of bound networks that the cluster does not have, so that a start does not
    /// publish them in a new network with the same id. Returns the other networks. The cluster log of this node must be up to date.
    pub(crate) async fn withdraw_lost_networks(
        &self,
    ) -> Result<Vec<NetworkRecord>, ControllerError> {
        let bound = self.store.access(Store::bound_networks).await?;
        let mut networks = self.context.network_list().await?;
        for lost in bound {
            if networks.iter().any(|network| network.is_same(&lost)) {
                continue;
            }
            networks.retain(|network| network.id != lost.id);
            let (id, _lock) = (lost.id, self.locks.lock(lost.id).await);
            // The network with the same id may have been set up meanwhile.
            if self
                .store
                .access(move |store| store.bound_network(id))
                .await?
                == Some(lost)
            {
                self.withdraw_endpoints(id).await?;
                let _entries = self.locks.lock_entries(id).await;
                self.forget_entries(id).await?;
            }
        }
        Ok(networks)
    }

    /// Withdraws the endpoints of a network that no longer exists. The caller has its lock.
    pub(super) async fn withdraw_endpoints(
        &self,
        network: NetworkId,
    ) -> Result<(), ControllerError> {
        let mut count = 0;
        for endpoint in self.store.own_endpoints(network).await? {
            let is_host = hosts::is_host(self.context.node(), endpoint.record.id);
            count += usize::from(endpoint.joined && !is_host);
            self.publisher.unpublish(endpoint).await?;
        }
        if count > 0 {
            let bound = self
                .store
                .access(move |store| store.bound_network(network))
                .await?;
            // A benchmark removes its endpoints this way.
            if bound.as_ref().and_then(coordinator_of).is_some() {
                return Ok(());
            }
            let name = bound.map_or_else(|| network.to_string(), |it| it.name.to_string());
            let message = format!(
                "network {name} was removed, or was created after the backup from which the cluster was restored; disconnected endpoints of this node: {count}"
            );
            let remedy = "create it again, and restart its containers";
            let fault = FaultCode::Disconnected.warning(FaultSubject::Network(network), message);
            self.context
                .report_disconnected(fault.with_remedy("; ", remedy));
        }
        Ok(())
    }

    /// Returns whether a network was removed. A network that is missing in this node's database counts only if the leader confirms
    /// that the database is up to date.
    pub async fn was_removed(&self, network: NetworkId) -> bool {
        let Ok(fresh) = self.context.confirm(CONFIRM_MAX).await else {
            return false;
        };
        let is_fresh = fresh.agreed.is_some_and(|agreed| fresh.here >= agreed);
        let networks = self.context.network_list().await;
        is_fresh && networks.is_ok_and(|known| known.iter().all(|known| known.id != network))
    }

    /// Deletes the networks of this node from drivers that outlive the daemon. Called when the node is no longer a member.
    pub async fn withdraw_from_drivers(&self) {
        match tokio::time::timeout(WITHDRAW_MAX, self.withdraw_now()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot delete this node's networks from a driver after the node has left the cluster");
            }
            Err(_late) => tracing::warn!(
                "timeout while deleting this node's networks from drivers after the node has left the cluster: drivers may keep them"
            ),
        }
    }

    async fn withdraw_now(&self) -> Result<(), ControllerError> {
        let set_up = self
            .store
            .access(|store| store.network_intents(NetworkIntent::SetUp));
        for (network, _) in set_up.await? {
            let _lock = self.locks.lock(network).await;
            let endpoints = self.known_to_drivers(network).await?;
            self.delete_from_driver(network, &endpoints).await?;
        }
        Ok(())
    }

    /// Returns the endpoints of a network that a driver may know.
    async fn known_to_drivers(
        &self,
        network: NetworkId,
    ) -> Result<Vec<EndpointId>, ControllerError> {
        let mut known = self.store.access(|store| store.endpoint_intents()).await?;
        known.retain(|endpoint| endpoint.network == network);
        let own = self.store.own_records(network).await?;
        Ok(own.iter().chain(&known).map(|of| of.id).collect())
    }

    /// Deletes a network from a driver that may have known it before this daemon started. The driver's name is stored on disk.
    async fn delete_from_driver(
        &self,
        network: NetworkId,
        endpoints: &[EndpointId],
    ) -> Result<(), ControllerError> {
        if let Some(name) = self
            .allocators
            .intended_driver(NetworkIntent::SetUp, network)
            .await?
        {
            let driver = self.registry.get(&name, self.context.now()).await;
            match driver {
                Ok(driver) => {
                    for endpoint in endpoints {
                        ignore_refusal(driver.forget_join(network, *endpoint).await)?;
                        ignore_refusal(driver.forget_endpoint(network, *endpoint).await)?;
                    }
                    ignore_refusal(driver.forget_network(network).await)?;
                }
                // The driver is not installed any more, and its state is gone with it.
                Err(RegistryError::NotFound(_)) => {}
                Err(error) => return Err(error.into()),
            }
            self.store
                .access(move |store| store.remove_network_intent(NetworkIntent::SetUp, network))
                .await?;
        }
        Ok(())
    }

    /// Deletes a network and its endpoints from all drivers. Drivers without stored calls know the network only from this process,
    /// if at all.
    async fn forget_in_drivers(
        &self,
        network: NetworkId,
        endpoints: &[EndpointId],
    ) -> Result<(), ControllerError> {
        self.delete_from_driver(network, endpoints).await?;
        self.allocators.free_allocation(network).await?;
        let mut drivers = Vec::new();
        self.registry.walk(|_, driver| {
            drivers.push(driver.clone());
            ControlFlow::Continue(())
        });
        for driver in drivers {
            if let Err(error) = driver.delete_network(network).await {
                tracing::debug!(%network, %error, "a driver failed to delete a removed network");
            }
        }
        Ok(())
    }

    pub(super) async fn unbind(&self, network: NetworkId) -> Result<(), ControllerError> {
        self.features.remove(network).await?;
        self.store
            .access(move |store| {
                store.remove_network_intent(NetworkIntent::Encrypt, network)?;
                store.remove_network_intent(NetworkIntent::SetUp, network)?;
                store.unbind_network(network)
            })
            .await
    }

    async fn forget_network(&self, network: NetworkId) -> Result<(), ControllerError> {
        let _lock = self.locks.lock(network).await;
        let mut intended = self.store.access(|store| store.endpoint_intents()).await?;
        intended.retain(|endpoint| endpoint.network == network);
        let all = self.known_to_drivers(network).await?;
        self.withdraw_endpoints(network).await?;
        for endpoint in self.store.own_endpoints(network).await? {
            tracing::info!(endpoint = %endpoint.record.name, %network, "endpoint deleted with its network");
            let id = endpoint.record.id;
            self.store
                .access(move |store| store.remove_endpoint(id))
                .await?;
        }
        let _entries = self.locks.lock_entries(network).await;
        self.forget_entries(network).await?;
        self.forget_in_drivers(network, &all).await?;
        for endpoint in intended {
            self.store
                .access(move |store| store.remove_endpoint_intent(endpoint.id))
                .await?;
        }
        // Their addresses were released with the pools.
        for asked in self.store.access(|store| store.address_intents()).await? {
            if asked.network == network {
                self.ipam.remove_intent(asked).await?;
            }
        }
        self.unbind(network).await?;
        self.detach(network).await
    }
}
