//! Publishes the stored entries, then runs the background tasks of all parts.

use std::{collections::BTreeSet, time::Duration};

use futures_util::{FutureExt, future::BoxFuture};
use tokio::{sync::mpsc, task::JoinSet, time::timeout};
use tokio_util::sync::CancellationToken;
use weft_raft::ClusterLogUpdate;
use weft_state::model::NetworkId;
use weft_transport::Stopped;

use super::{
    Cluster, ControllerError, Restores, context::local_store::LocalStore,
    members::firewall::watch_for_firewall,
};

/// Time limit for running operations when the node stops.
const DRAIN: Duration = Duration::from_secs(5);
/// How long a starting node waits for the list of networks before it publishes its stored entries.
const LIST_WITHIN: Duration = Duration::from_secs(3);

impl Cluster {
    /// Publishes the entries on disk, then follows the cluster until `shutdown`.
    ///
    /// `updates` contains the cluster log entries that Raft has committed.
    pub async fn run(
        self,
        updates: mpsc::Receiver<ClusterLogUpdate>,
        shutdown: CancellationToken,
    ) -> Result<(), ControllerError> {
        let monitor = self.context.monitor();
        let mut tasks = JoinSet::new();
        let early = [
            self.clone().forward_cluster_log(updates).boxed(),
            self.attachments.clone().feed_cluster_tables().boxed(),
            self.members
                .shared()
                .clone()
                .follow_former_records()
                .boxed(),
            // The comparison with the leader's state needs these.
            self.members.clone().follow_leader().boxed(),
            self.trust.removal.clone().follow_removed().boxed(),
            self.with_allocator(Restores::clone(&self.restores).run()),
        ];
        let of_trust = if self.context.has_tokens() {
            self.trust.keys.clone().ask_for_keys().boxed()
        } else {
            self.with_allocator(self.members.shared().clone().keep_registered_listed())
        };
        for task in early.into_iter().chain([of_trust]) {
            monitor.spawn_on(&mut tasks, task);
        }
        let restored = async {
            // Before the node is ready, so that its first signature covers them.
            self.networks.publish_routes().await?;
            self.restore_entries().await
        };
        match restored.await {
            // Stopped during the start. The cause of the stop is logged elsewhere.
            Err(ControllerError::Stopped) => return Ok(()),
            Err(_unfinished) if shutdown.is_cancelled() => return Ok(()),
            asserted => asserted?,
        }
        let background = [
            self.attachments.clone().follow_networks().boxed(),
            self.with_allocator(self.clone().announce_leadership()),
            self.members.clone().report_members().boxed(),
            self.members.clone().publish_paths().boxed(),
            self.members.clone().store_path_history().boxed(),
            watch_for_firewall(
                self.reachability.clone(),
                self.parts.handle.clone(),
                LocalStore::new(&self.parts.store),
            )
            .boxed(),
            self.publisher.clone().retry_removals().boxed(),
            self.tables.shared().clone().run_expiry().boxed(),
            self.addresses.clone().return_leases().boxed(),
            self.plugins.clone().check_plugins().boxed(),
            self.networks.clone().watch_pools().boxed(),
            self.reachability
                .clone()
                .report_unreachable_callers()
                .boxed(),
            self.attachments.clone().sweep().boxed(),
            self.with_allocator(self.ephemeral.clone().run()),
            self.with_allocator(Restores::clone(&self.restores).follow_received()),
        ];
        let with_tokens = self.context.has_tokens().then(|| {
            [
                self.tables.shared().clone().follow_built_in().boxed(),
                self.trust.keys.clone().follow_keys().boxed(),
                self.trust.authorities.clone().lead_ca_rotation().boxed(),
                self.trust.keys.clone().rotate_when_due().boxed(),
                self.trust.certificates.clone().renew_when_due().boxed(),
            ]
        });
        for task in background
            .into_iter()
            .chain(with_tokens.into_iter().flatten())
            .chain(self.features.extension()?.tasks())
        {
            monitor.spawn_on(&mut tasks, task);
        }
        let outcome = tokio::select! {
            () = shutdown.cancelled() => Ok(()),
            () = monitor.until_panic() => Err(ControllerError::Broken("a task of the controller panicked")),
        };

        if timeout(DRAIN, self.context.drain()).await.is_err() {
            tracing::warn!("operations were still running when the node stopped");
        }
        tasks.shutdown().await;
        outcome
    }

    /// Delays a task until the cluster has an allocator.
    fn with_allocator(
        &self,
        task: impl Future<Output = Result<(), Stopped>> + Send + 'static,
    ) -> BoxFuture<'static, Result<(), Stopped>> {
        let context = self.context.clone();
        let task = task.boxed();
        Box::pin(async move {
            context.until_allocator().await?;
            task.await
        })
    }

    /// Other nodes learn of the first leader only after its first commands, so they see the settings of the allocator.
    async fn announce_leadership(self) -> Result<(), Stopped> {
        self.allocator_start.until_complete().await?;
        self.members.announce_leadership().await
    }

    async fn forward_cluster_log(
        self,
        mut updates: mpsc::Receiver<ClusterLogUpdate>,
    ) -> Result<(), Stopped> {
        while let Some(ClusterLogUpdate {
            log_entries,
            floor,
            last,
            ..
        }) = updates.recv().await
        {
            let authority = self.trust.certificates.authority();
            let signer = self.parts.tls.signer();
            if let Err(error) = signer.hold_authority(authority.as_ref()) {
                tracing::error!(%error, "cannot sign the cluster log: this node does not send it to others");
            }
            self.parts
                .handle
                .cluster_log(log_entries, floor, last)
                .await?;
        }
        Ok(())
    }

    /// Publishes the stored entries again, then marks the node as ready. Other nodes see no change.
    async fn restore_entries(&self) -> Result<(), ControllerError> {
        let entries = self.restore_network_entries().await?;
        self.members.publish_start().await?;
        tracing::info!(entries, "restored entries from disk");
        Ok(())
    }

    /// Publishes the stored endpoints and table entries. Returns the number of entries.
    async fn restore_network_entries(&self) -> Result<usize, ControllerError> {
        let networks = self.store.access(|store| {
            let endpoints = store.endpoints()?.into_iter().map(|it| it.record.network);
            let entries = store.networks_with_entries()?;
            Ok(endpoints.chain(entries).collect::<BTreeSet<_>>())
        });
        let networks = networks.await?;
        let mut allocated = networks.clone();
        allocated.remove(&NetworkId::BUILT_IN);
        if !allocated.is_empty() {
            // A rollback of the leader may be undetected. Without the list, a node still serves its own entries.
            let listed = timeout(LIST_WITHIN, self.context.until_listed(&allocated));
            let ((), _) = tokio::join!(self.restores.until_compared(), listed);
        }
        let mut count = 0;
        for network in networks {
            count += self.restore_network(network).await?;
        }
        Ok(count)
    }

    /// Publishes the stored entries of a network with their stored times, so that the same values win as before.
    ///
    /// The API already serves requests. Without the lock, an entry that is removed meanwhile would be published again, and stay.
    async fn restore_network(&self, network: NetworkId) -> Result<usize, ControllerError> {
        let _lock = self.locks.lock(network).await;
        let _entries = self.locks.lock_entries(network).await;
        if self.attachments.is_replaced(network).await? {
            // The setup of the new network deletes them.
            return Ok(0);
        }
        let of_endpoints = self.publisher.stored_entries(network).await?;
        Ok(self.tables.shared().restore(network, of_endpoints).await?)
    }
}
