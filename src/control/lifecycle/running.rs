//! A running member: its background tasks, the reasons for its end, and its stop.

use std::{net::IpAddr, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tokio::{
    sync::{mpsc, oneshot},
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use weft_agent::{
    address::{AddressMonitor, Advertised},
    search::{self, MemberSearch, SeedSearch},
    threads::ProtocolThreads,
};
use weft_cluster::{Cluster, Code, ControllerError};
use weft_raft::ClusterLogUpdate;
use weft_state::{
    model::{Boot, Hlc},
    tables::NODES,
};

use crate::{
    DaemonError, MemberSettings, MemberTasks, StartingMember, boot_check,
    duplicate_id::PendingCheck,
    first_contact,
    known_members::{self, StoredMembers},
    last_error, recovery, rejoin,
};

/// Time that a node which has left continues to gossip, so that all members receive its departure.
const LEAVE_GRACE: Duration = Duration::from_secs(1);
/// How long a stopping node waits for its disk before it hands over its leadership.
const STORED_WITHIN: Duration = Duration::from_secs(1);
/// Maximum duration of the shutdown.
const STOP_MAX: Duration = Duration::from_secs(15);

/// Reason for the end of the daemon.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitReason {
    /// A signal stopped it; the node is still a member.
    Signal,
    /// The node has left the cluster.
    Left,
    /// The node was removed from the cluster.
    Removed,
    /// The node must start again with this address: other nodes reach the host there, or they know a later start of the node.
    Moved(IpAddr),
    /// The node is the only voter, and lacks decisions up to this time: it must recover its state and start again.
    RolledBack(Hlc),
}

impl ExitReason {
    /// Returns whether the node is no longer a member.
    pub fn is_permanent(self) -> bool {
        match self {
            Self::Signal | Self::Moved(_) | Self::RolledBack(_) => false,
            Self::Left | Self::Removed => true,
        }
    }
}

/// What the container network does when its member stops.
#[doc(hidden)]
pub trait StopSteps: Send + Sync {
    /// Called while the services still run, if the node is no longer a member.
    fn before_removal(&self) -> BoxFuture<'_, ()>;

    /// Called then after the drivers have deleted their networks.
    fn after_removal(&self) -> BoxFuture<'_, ()>;

    /// Called after all tasks have ended, if the node remains a member.
    fn after_stop(&self) -> BoxFuture<'_, ()>;
}

/// A member that has started.
#[doc(hidden)]
pub struct RunningMember {
    pub cluster: Arc<Cluster>,
    pub advertised: Advertised,
    pub tasks: MemberTasks,
    pub stop_steps: Option<Box<dyn StopSteps>>,
    /// `None` in a cluster with tokens.
    pub(crate) seed_search: Option<Arc<SeedSearch>>,
    /// Receives the next address, when it must change.
    moved: oneshot::Receiver<IpAddr>,
    /// Cancelled when the node needs a greater boot number, or another id.
    outdated_boot: CancellationToken,
    /// Receives the error of a check of the identity after the start.
    refused: oneshot::Receiver<DaemonError>,
    _threads: Arc<ProtocolThreads>,
}

impl StartingMember {
    /// Starts the search for members and the other background tasks. `run` is [`Cluster::run`], or calls it.
    pub fn run<F>(
        self,
        cluster: &Arc<Cluster>,
        run: impl FnOnce(mpsc::Receiver<ClusterLogUpdate>, CancellationToken) -> F,
    ) -> RunningMember
    where
        F: Future<Output = Result<(), ControllerError>> + Send + 'static,
    {
        let (moves, moved) = oneshot::channel();
        let (refusals, refused) = oneshot::channel();
        let mut member = RunningMember {
            cluster: cluster.clone(),
            advertised: self.advertised,
            tasks: self.tasks,
            stop_steps: None,
            seed_search: None,
            moved,
            outdated_boot: CancellationToken::new(),
            refused,
            _threads: self.threads,
        };
        let search = MemberSearch {
            reachability: cluster.reachability.clone(),
            host: self.settings.address.host.clone(),
            handle: self.handle.clone(),
            dialer: self.dialer,
            seeds: self.seeds,
            advertised: self.advertised,
        };
        member.search_members(search, self.unchecked, refusals);
        let tasks = &mut member.tasks;
        tasks.spawn(
            cluster
                .trust
                .removal
                .clone()
                .follow_rejections(self.removed),
        );
        let run = run(self.cluster_log, tasks.stop.clone());
        tasks.serve("the controller", async move {
            if let Err(error) = run.await {
                tracing::error!(%error, "the controller failed");
            }
        });
        let stored = Arc::new(StoredMembers(self.store.clone()));
        tasks.tracker.spawn(search::remember(
            self.handle,
            stored,
            self.last_others,
            tasks.stop.clone(),
        ));
        if let Some(boot) = self.unconfirmed_boot {
            member.check_boot(boot);
        }
        member.follow_address(&self.settings, moves);
        if cluster.context.has_tokens() {
            let address = self.advertised.address;
            member.tasks.spawn(rejoin::when_expired(
                cluster.clone(),
                self.store,
                self.settings,
                address,
            ));
        }
        member
    }
}

impl RunningMember {
    fn search_members(
        &mut self,
        search: MemberSearch,
        unchecked: Option<PendingCheck>,
        refusals: oneshot::Sender<DaemonError>,
    ) {
        let has_tokens = !self.cluster.parts.tls.has_shared_secret();
        if !has_tokens {
            let seed_search = Arc::new(SeedSearch::new(
                search.clone(),
                Arc::new(StoredMembers(self.cluster.parts.store.clone())),
                self.outdated_boot.clone(),
            ));
            self.seed_search = Some(seed_search.clone());
            let check = Arc::downgrade(&seed_search);
            self.cluster.allocator_start.set_seed_check(check);
            self.tasks.spawn(async move { seed_search.run().await });
        }
        self.tasks.spawn(async move {
            if let Some(check) = unchecked
                && let Err(error) = check.complete(&search).await
            {
                // The receiver is dropped only when the daemon stops.
                let _ = refusals.send(error);
            } else if has_tokens && let Err(stopped) = search.run().await {
                tracing::debug!(%stopped, "stopped the search for members");
            }
        });
    }

    fn check_boot(&self, boot: Boot) {
        let dialer = self.cluster.parts.dialer.clone();
        let handle = self.cluster.parts.handle.clone();
        let store = self.cluster.parts.store.clone();
        let removal = self.cluster.trust.removal.clone();
        let outdated = self.outdated_boot.clone();
        self.tasks.spawn(async move {
            // The check fails only when the daemon stops.
            if let Ok(true) = boot_check::needs_restart(&handle, &dialer, &store, boot).await
                && let Some(_guard) = removal.until_not_leaving().await
            {
                outdated.cancel();
            }
        });
    }

    fn follow_address(&self, settings: &MemberSettings, moves: oneshot::Sender<IpAddr>) {
        let follower = AddressMonitor::new(
            self.cluster.context.agent(),
            &self.cluster.reachability,
            self.advertised,
            settings.address.clone(),
            &settings.membership,
        );
        let stop = self.tasks.stop.clone();
        let removal = self.cluster.trust.removal.clone();
        self.tasks.tracker.spawn(async move {
            // A restart would interrupt a leave, and the node could neither complete it nor return.
            if let Some(Ok(next)) = stop.run_until_cancelled(follower.run()).await
                && let Some(_guard) = removal.until_not_leaving().await
            {
                // The receiver is dropped only when the daemon stops.
                let _ = moves.send(next);
            }
        });
    }

    /// Waits until the node has published its entries. One that `has_joined` also waits until the members reach it, and leaves again
    /// if they cannot.
    pub async fn until_up(
        self,
        has_joined: bool,
        has_wireguard: bool,
    ) -> Result<Self, DaemonError> {
        let (handle, node) = (&self.cluster.parts.handle, self.cluster.parts.node);
        let published = handle.until_record(NODES, node, |_, _| false);
        published.await.map_err(anyhow::Error::from)?;
        if let Some(search) = &self.seed_search {
            search.until_contacted().await;
        }
        if !has_joined {
            return Ok(self);
        }
        let refused = first_contact::until_connected(handle, &self.cluster, has_wireguard);
        let Some(failure) = refused.await.map_err(anyhow::Error::from)? else {
            return Ok(self);
        };
        let left = self.cluster.leave_with_guard((), true).await;
        left.map_err(anyhow::Error::from)?;
        Box::pin(self.stop(ExitReason::Left)).await?;
        Err(failure.into())
    }

    /// Waits until the node has left or was removed, or a service has failed.
    pub async fn until_ended(&mut self) -> Result<ExitReason, DaemonError> {
        tokio::select! {
            () = self.cluster.left() => {
                tracing::info!("this node has left the cluster");
                Ok(ExitReason::Left)
            }
            () = self.cluster.trust.removal.until_removed() => {
                tracing::info!("no longer a member: removing the networks of the cluster from this host");
                Ok(ExitReason::Removed)
            }
            Ok(next) = &mut self.moved => {
                let former = self.advertised.address.ip();
                tracing::warn!(%former, address = %next, "other nodes reach this host at another address, restarting the daemon with it");
                Ok(ExitReason::Moved(next))
            }
            () = self.outdated_boot.cancelled() => {
                tracing::warn!("this node may have used its boot number before, because its disk or its clock was set back; restarting the daemon");
                Ok(ExitReason::Moved(self.advertised.address.ip()))
            }
            Ok(error) = &mut self.refused, if !self.refused.is_terminated() => {
                last_error::record(self.cluster.parts.store.directory(), &error);
                if matches!(&error, DaemonError::Refused(failure) if failure.code == Code::Removed) {
                    return Ok(ExitReason::Removed);
                }
                Err(error)
            }
            until = self.cluster.restores.until_recovery_is_due() => Ok(ExitReason::RolledBack(until)),
            cause = self.cluster.parts.raft.until_failed() => {
                let error = anyhow::anyhow!("Raft has stopped on this node: {cause}").into();
                last_error::record(self.cluster.parts.store.directory(), &error);
                Err(error)
            }
            Some(ended) = self.tasks.services.join_next() => {
                let what = ended.unwrap_or("a service");
                Err(anyhow::anyhow!("{what} stopped unexpectedly; see the log").into())
            }
        }
    }

    /// Stops all parts: the servers first, the event loop last. A leader transfers its leadership, and a node without a data
    /// directory leaves.
    pub async fn stop(self, ended: ExitReason) -> Result<(), DaemonError> {
        let (store, node) = (self.cluster.parts.store.clone(), self.cluster.parts.node);
        if ended == ExitReason::Signal
            && node.is_ephemeral()
            && let Err(error) = self.cluster.leave_as_ephemeral().await
        {
            tracing::debug!(%error, "cannot leave the cluster: the other members remove this node");
        }
        let front = self.cluster.context.agent().front_end();
        if ended == ExitReason::Removed {
            last_error::record(
                self.cluster.parts.store.directory(),
                &known_members::removed(front),
            );
        } else if ended == ExitReason::Left && self.cluster.parts.tls.has_shared_secret() {
            last_error::write(
                self.cluster.parts.store.directory(),
                "this node has left its cluster: `weft up --secret-file FILE` makes it a member again; the settings of a file do so only after you delete the data directory",
            );
        } else if ended == ExitReason::Left {
            last_error::write(
                self.cluster.parts.store.directory(),
                "this node has left its cluster: `weft init` or `weft up --join` makes it a member again; the setting `join` does so only after you delete the data directory",
            );
        }
        if timeout(STOP_MAX, self.stop_in_order(ended)).await.is_err() {
            tracing::warn!("the shutdown timed out; stored data is consistent");
        }
        if ended == ExitReason::Left {
            // A service that ended last may have written to the store.
            store.clear()?;
        }
        match ended {
            ExitReason::Signal | ExitReason::Left => Ok(()),
            ExitReason::Moved(next) => known_members::store_address(&store, node, next),
            ExitReason::RolledBack(until) => recovery::recover_only_voter(&store, node, until),
            ExitReason::Removed => {
                // A cluster that is restored from an earlier backup would accept this node.
                store.add_removed_nodes(&[node])?;
                Err(known_members::removed(front))
            }
        }
    }

    async fn stop_in_order(mut self, ended: ExitReason) {
        let of_removal = self.stop_steps.as_ref().filter(|_| ended.is_permanent());
        let of_stop = self.stop_steps.as_ref().filter(|_| !ended.is_permanent());
        if let Some(steps) = of_removal {
            steps.before_removal().await;
        }
        if !ended.is_permanent() {
            // An older position only detects fewer rollbacks.
            let _unstored = timeout(STORED_WITHIN, self.cluster.restores.store_received()).await;
        }
        self.tasks.stop.cancel();
        match ended {
            ExitReason::Signal | ExitReason::Moved(_) | ExitReason::RolledBack(_) => {}
            // The drivers were notified before the data was removed.
            ExitReason::Left => sleep(LEAVE_GRACE).await,
            ExitReason::Removed => self.cluster.attachments.withdraw_from_drivers().await,
        }
        if let Some(steps) = of_removal {
            steps.after_removal().await;
        }
        self.cluster.parts.raft.shutdown().await;
        self.tasks.stop_loop.cancel();
        while self.tasks.services.join_next().await.is_some() {}
        self.tasks.tracker.close();
        self.tasks.tracker.wait().await;
        if let Some(steps) = of_stop {
            steps.after_stop().await;
        }
    }
}
