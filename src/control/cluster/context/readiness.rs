//! Lets requests wait until this node has the list of networks, so that it never denies one that it has not received yet.

use std::collections::BTreeSet;

use tokio::time::{Instant, timeout, timeout_at};
use weft_agent::readiness::WAIT_MAX;
use weft_state::{
    model::{Name, NetworkId, NetworkRecord},
    tables::NETWORKS,
};
use weft_store::Store;
use weft_transport::{Stopped, SyncProgress};

use super::lookups::select_network;
use crate::{Context, ControllerError};

impl Context {
    /// Finds a network by name, or else by id. Reports that it does not exist only if this node has the list of networks.
    pub async fn network(&self, wanted: &str) -> Result<NetworkRecord, ControllerError> {
        self.find_network(wanted, WithoutList::Fail).await
    }

    /// As [`Self::network`]. A node that cannot get the list also finds the networks in which it has entries.
    #[doc(hidden)]
    pub async fn network_or_stored(&self, wanted: &str) -> Result<NetworkRecord, ControllerError> {
        self.find_network(wanted, WithoutList::UseStored).await
    }

    async fn find_network(
        &self,
        wanted: &str,
        without_list: WithoutList,
    ) -> Result<NetworkRecord, ControllerError> {
        self.check_has_networks(wanted).await?;
        let deadline = Instant::now() + WAIT_MAX;
        // The progress before the last lookup. Most lookups succeed without it.
        let mut seen: Option<SyncProgress> = None;
        let mut has_list = false;
        loop {
            match self.known_network(wanted).await {
                Err(ControllerError::NoSuchNetwork(_)) if !has_list => {}
                found => return found,
            }
            if let Some(seen) = seen {
                if seen.is_complete && without_list == WithoutList::UseStored {
                    let bound = self.store.access(Store::bound_networks).await?;
                    if let Some(stored) = select_network(&bound, wanted) {
                        return Ok(stored.clone());
                    }
                }
                self.wait_for_list(seen, deadline).await?;
            }
            let progress = self.handle.sync_progress(NetworkId::CLUSTER).await?;
            has_list = progress.is_complete && self.has_network_list().await?;
            seen = Some(progress);
        }
    }

    /// Waits until the list of networks may have changed, or fails after the deadline.
    async fn wait_for_list(
        &self,
        seen: SyncProgress,
        deadline: Instant,
    ) -> Result<(), ControllerError> {
        if Instant::now() >= deadline {
            let readiness = &self.agent.readiness;
            let error = readiness.not_synced(NetworkId::CLUSTER, "the list of networks");
            return Err(error.into());
        }
        // After the deadline, the caller looks once more.
        let changed = timeout_at(deadline, self.handle.until_progress(seen)).await;
        Ok(changed.unwrap_or(Ok(()))?)
    }

    /// Waits until a network that the leader has confirmed is in the list of this node, or until the time limit.
    #[doc(hidden)]
    pub async fn until_network_arrives(&self, name: &Name) -> Result<(), ControllerError> {
        let mut networks = self.handle.watch_table(NETWORKS);
        let arrived = async {
            while !networks
                .next()
                .await?
                .into_rows()
                .iter()
                .any(|row| row.record.name == *name)
            {}
            Ok(())
        };
        timeout(WAIT_MAX, arrived).await.unwrap_or(Ok(()))
    }

    async fn has_network_list(&self) -> Result<bool, Stopped> {
        Ok(!self.finds_allocator().await? || self.handle.cluster_log_position().await? > 0)
    }

    /// Waits until this node has the list of networks, and fails after the time limit.
    #[doc(hidden)]
    pub async fn require_network_list(&self) -> Result<(), ControllerError> {
        let deadline = Instant::now() + WAIT_MAX;
        loop {
            let seen = self.handle.sync_progress(NetworkId::CLUSTER).await?;
            if self.has_network_list().await? {
                return Ok(());
            }
            self.wait_for_list(seen, deadline).await?;
        }
    }

    /// Waits until the list of networks has these ids, or is synced without them.
    pub(crate) async fn until_listed(&self, ids: &BTreeSet<NetworkId>) -> Result<(), Stopped> {
        for id in ids {
            self.handle
                .until_record(NETWORKS, *id, |node, now| {
                    node.is_complete(now, NetworkId::CLUSTER)
                })
                .await?;
        }
        Ok(())
    }

    /// Waits until this node has the entries of one network, or of all, and fails after the time limit.
    #[doc(hidden)]
    pub async fn require_entries(&self, wanted: Option<&str>) -> Result<(), ControllerError> {
        let deadline = Instant::now() + WAIT_MAX;
        self.require_network_list().await?;
        let readiness = &self.agent.readiness;
        // Each round selects again, because a network may be removed meanwhile.
        'round: loop {
            let networks = self.one_network_or_all(wanted).await?;
            for network in &networks {
                if readiness.is_complete(network.id).await? {
                    continue;
                }
                if Instant::now() >= deadline {
                    let subject = format!("network {}", network.name);
                    return Err(self.agent.readiness.not_synced(network.id, &subject).into());
                }
                let id = network.id;
                let changed = async {
                    readiness.until_restored().await;
                    let key = NETWORKS.key(&id);
                    self.handle
                        .until(move |node, now| {
                            let record = node.netdb().get(
                                NetworkId::CLUSTER,
                                NETWORKS.as_str(),
                                key.as_bytes(),
                            );
                            record.is_none() || node.is_complete(now, id)
                        })
                        .await
                };
                timeout_at(deadline, changed).await.unwrap_or(Ok(()))?;
                continue 'round;
            }
            let only = wanted.and(networks.first()).map(|network| network.id);
            return Ok(self.handle.until_caught_up(only).await?);
        }
    }
}

/// What a lookup does on a node that has neither a peer nor the list of networks. Only voters and learners store that list.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WithoutList {
    Fail,
    UseStored,
}
