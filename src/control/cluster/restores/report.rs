//! The report of a node after a recovery: it repeats the lost decisions that it knows, and removes endpoints that conflict with
//! later ones.
//!
//! The leases are reported last. Until all members have reported theirs, the leader leases no addresses. So no new container starts in a
//! network before its encryption and its policy are back.

use std::net::IpAddr;

use weft_state::{
    allocator::Action,
    diagnosis::fault::{FaultCode, FaultSubject},
    model::{EndpointRecord, NetworkRecord},
    tables::{CLAIMS, MEMBERS},
};
use weft_store::Store;

use super::{CONFIRM_WITHIN, ComparisonProgress, Restores};
use crate::{
    ControllerError,
    context::{lookups::has_address, propose},
    networks::encryption,
};

impl Restores {
    /// Each step can be repeated.
    pub(super) async fn report(&self) -> Result<(), ControllerError> {
        self.until_fresh().await?;
        let networks = self.attachments.withdraw_lost_networks().await?;
        self.trust.removal.repeat_removals().await?;
        for network in &networks {
            self.repeat_options(network).await?;
        }
        let node = self.context.node();
        if self.handle.record(MEMBERS, node).await?.is_none() {
            self.addresses.distrust_leases().await;
            self.register().await?;
        }
        let recovered = self.handle.record(CLAIMS, node).await?;
        if let Some(recovered) = recovered {
            self.addresses.report_own_leases(recovered).await?;
        }
        self.until_fresh().await?;
        let mut conflicts = Vec::new();
        for network in &networks {
            for address in self.addresses.lease_used(network).await? {
                let endpoint = self.withdraw(network, address).await?;
                conflicts.extend(endpoint.map(|endpoint| (network, endpoint)));
            }
        }
        // The drivers of a starting node have the networks only afterwards.
        self.progress.send_replace(ComparisonProgress::Done);
        for (network, endpoint) in conflicts {
            self.context.ready(network.clone()).await?;
            self.endpoints
                .remove_now(network, &endpoint.id.to_string())
                .await?;
            let id = network.id;
            self.store
                .access(move |store| store.forget_former(id, None))
                .await?;
        }
        self.attachments.sweep_now().await?;
        if recovered.is_some() || self.context.has_tokens() {
            tracing::info!(
                "the cluster was recovered: reported this node's addresses to the leader"
            );
        }
        Ok(())
    }

    pub(super) async fn until_fresh(&self) -> Result<(), ControllerError> {
        let fresh = self.context.confirm(CONFIRM_WITHIN).await?;
        fresh
            .is_confirmed()
            .then_some(())
            .ok_or(ControllerError::NoLeader)
    }

    /// Repeats the encryption and the policy of a network.
    async fn repeat_options(&self, network: &NetworkRecord) -> Result<(), ControllerError> {
        let mut newest = network.clone();
        self.features.after_restore(&mut newest).await?;
        let options = encryption::pin(&self.store, newest).await?.options;
        if options == network.options {
            return Ok(());
        }
        let id = network.id;
        let was = network.options.clone();
        propose(&self.raft, Action::ReplaceOptions { id, was, options }).await?;
        tracing::info!(network = %network.name, "repeated the encryption or the policy of the network: the recovered state lacked it");
        Ok(())
    }

    /// Withdraws the endpoint with an address that another node has, and returns it.
    async fn withdraw(
        &self,
        network: &NetworkRecord,
        address: IpAddr,
    ) -> Result<Option<EndpointRecord>, ControllerError> {
        let id = network.id;
        self.store
            .access(move |store| store.remove_engine_address(id, address))
            .await?;
        let mut endpoints = self.store.access(Store::endpoints).await?.into_iter();
        let Some(endpoint) = endpoints.find(|endpoint| has_address(&endpoint.record, id, address))
        else {
            return Ok(None);
        };
        let record = self.publisher.unpublish(endpoint).await?.record;
        let message = format!(
            "endpoint {} of network {} was removed: after a restore from a backup, its address {address} was assigned on another node",
            record.name, network.name
        );
        let fault = FaultCode::Disconnected.warning(FaultSubject::Endpoint(record.id), message);
        self.context
            .report_disconnected(fault.with_remedy("; ", "restart its container"));
        Ok(Some(record))
    }
}
