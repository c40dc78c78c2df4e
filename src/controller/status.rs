//! This node: its status, and leaving the cluster.

use std::{collections::BTreeMap, time::Duration};

use super::{Controller, ControllerError, DiskView, StatusView, encryption};
use crate::core::model::{Name, NetworkId};

/// How long a node keeps running after its leave message, so that all members receive it.
const LEAVE_GRACE: Duration = Duration::from_secs(1);

/// The data plane of this driver is part of the node's status.
pub(super) const OVERLAY: &str = "overlay";

/// The version of the program.
pub(super) const VERSION: &str = env!("CARGO_PKG_VERSION");

impl Controller {
    /// Returns a summary of the node's state.
    pub async fn status(&self) -> Result<StatusView, ControllerError> {
        let endpoints = self.context.disk(|store| store.endpoints()).await?.len();
        let problems = self.networks.engine_problems.borrow().clone();
        let networks = self.context.network_list().await?.into_iter();
        let names: BTreeMap<NetworkId, Name> =
            networks.map(|network| (network.id, network.name)).collect();
        let engine_problems = names
            .iter()
            .filter_map(|(id, name)| Some((name.clone(), problems.get(id)?.clone())));
        let engine_problems = engine_problems.collect();
        let overlay = Name::new(OVERLAY).expect("letters are a name");
        let encryption = encryption::view(&self.context, &overlay).await;
        let mut faults = self.reachability.faults.all();
        if encryption
            .as_ref()
            .is_some_and(|view| view.is_needed && view.implementation.is_err())
        {
            faults
                .problems
                .push("WireGuard fails: encrypted networks have no connectivity".to_owned());
        }
        let overlay = self.context.parts.registry.driver(&overlay);
        let dataplane_warnings = self.drivers.dataplane_warnings().await?;
        Ok(StatusView {
            node: self.context.parts.node,
            name: self.context.parts.name.clone(),
            cluster: self.context.parts.cluster,
            version: VERSION,
            leader: self.context.parts.raft.leader(),
            raft: self.context.parts.raft.status(),
            runtime: self.context.parts.handle.status().await?,
            networks: self.context.setups.borrow().clone(),
            endpoints,
            removals: self.context.removals.len(),
            disk: DiskView {
                file: self.context.parts.store.path().to_owned(),
                full: self.context.parts.store.is_full(),
            },
            certificate: self.trust.certificates.current(),
            engine: self.engine.state.borrow().clone(),
            engine_problems,
            dataplane: overlay.and_then(|driver| driver.dataplane_health()),
            dataplane_warnings,
            network_names: names,
            faults,
            encryption,
        })
    }

    /// Leaves the cluster permanently: removes the endpoints, then the membership, then the data on disk. The daemon must exit
    /// afterwards; see [`Self::left`]. Returns whether a leader has confirmed the removal. With `force`, it is proposed only once.
    pub async fn leave(&self, force: bool) -> Result<bool, ControllerError> {
        let this = self.clone();
        self.context
            .finish(async move { this.leave_now(force).await })
            .await
    }

    /// Waits until this node has left the cluster.
    pub async fn left(&self) {
        self.left.cancelled().await;
    }

    async fn leave_now(&self, force: bool) -> Result<bool, ControllerError> {
        for network in self.context.network_list().await? {
            let _lock = self.context.locks.lock(network.id).await;
            for endpoint in self.context.own_endpoints(network.id).await? {
                self.publisher.unpublish(endpoint).await?;
            }
        }
        let node = self.context.parts.node;
        let members = self.context.parts.handle.members().await?;
        let mut others = members.iter().filter(|member| member.node != node);
        self.trust.removal.leaving.cancel();
        let mut is_removed = false;
        if !force || others.any(|member| member.state.is_alive()) {
            // Without a leader, this would only delay the leave.
            if self.context.parts.raft.leader().is_some() {
                self.addresses.return_all().await?;
            }
            if self.context.parts.raft.status().voters.len() > 1
                && !self.context.parts.raft.transfer_leadership(node).await
            {
                tracing::warn!(
                    "cannot transfer leadership before leaving: no other voter took over"
                );
            }
            match self.trust.removal.remove_self(force).await {
                Ok(()) => {
                    is_removed = true;
                    self.members.hand_over_vote().await;
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot remove this node from the member list: its name remains in use");
                }
            }
        }
        self.context.parts.handle.leave().await?;
        tokio::time::sleep(LEAVE_GRACE).await;
        self.context.parts.raft.shutdown().await;
        self.attachments.withdraw_from_drivers().await;
        let cluster = self.context.parts.cluster;
        self.context
            .disk(move |store| {
                store.set_left(cluster)?;
                store.clear()
            })
            .await?;
        self.left.cancel();
        Ok(is_removed)
    }
}
