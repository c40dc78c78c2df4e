//! The network of a benchmark of convergence. It exists only in the network database, so it needs no leader.
//!
//! The coordinator chooses its id and attaches to it. Each other node attaches on request, and stays attached as long as the
//! coordinator is. No node stores it on disk.

use std::time::Duration;

use rand::RngExt;
use tokio::time::{Instant, sleep};
use weft_cluster::{ControllerError, calls::bench::BENCH_NETWORK, context::entropy};
use weft_core::{
    model::{NetworkId, NodeId},
    netdb::WriteError,
};
use weft_transport::{PutError, Stopped};

use super::{
    BENCH_MAX, BenchError, BenchReply, Benchmarks,
    network::{CHECK_EVERY, DOWN_FOR},
};

/// The ids of these networks. The leader counts its ids from 1.
const IDS: std::ops::RangeFrom<u32> = 0xff00_0000..;

/// How long a live coordinator may seem detached: two checks, because it may go down between the two queries of one.
const DETACHED_FOR: Duration = Duration::from_millis(750);

/// Such a network, to which this node is attached.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct LeaderlessNetwork {
    pub(super) id: NetworkId,
    pub(super) coordinator: NodeId,
}

impl Benchmarks {
    /// Attaches this node to a new network, as its coordinator.
    pub(super) async fn create_leaderless(&self) -> Result<NetworkId, BenchError> {
        let network = LeaderlessNetwork {
            id: NetworkId(entropy().random_range(IDS.start..=u32::MAX)),
            coordinator: self.context.node(),
        };
        self.enter(network).await?;
        Ok(network.id)
    }

    /// Returns an error if another node runs a benchmark in such a network.
    pub(super) async fn check_no_leaderless(&self) -> Result<(), BenchError> {
        match self.leaderless_of_other(self.context.node()).await? {
            Some(other) => Err(self.busy_with(other).await?),
            None => Ok(()),
        }
    }

    /// Answers the request of a coordinator to attach.
    pub(super) async fn attach_leaderless(
        &self,
        network: LeaderlessNetwork,
    ) -> Result<BenchReply, BenchError> {
        if !IDS.contains(&network.id.0) {
            return Err(BenchError::Invalid(format!(
                "{} is not the id of a benchmark",
                network.id
            )));
        }
        if !self
            .is_coordinated(network)
            .await
            .map_err(ControllerError::from)?
        {
            return Ok(BenchReply::NotYet(
                "it does not know the network".to_owned(),
            ));
        }
        if let Some(other) = self.leaderless_of_other(network.coordinator).await? {
            return Ok(BenchReply::Failed(self.busy_with(other).await?.to_string()));
        }
        self.enter(network).await?;
        Ok(BenchReply::Started)
    }

    /// Detaches this node from a network, unless it has done that.
    pub(super) async fn detach_leaderless(&self, id: NetworkId) -> Result<(), ControllerError> {
        let mut recorder = self.recorder.lock().await;
        if self.is_in_leaderless(id) {
            recorder.take_if(|recorder| recorder.network == id);
            match self.handle.detach(id).await {
                Ok(()) | Err(PutError::Write(WriteError::NotAttached(_))) => {}
                Err(error) => return Err(error.into()),
            }
            self.tables.set_unlisted_network(None);
            self.leaderless.send_replace(None);
        }
        Ok(())
    }

    pub(super) fn is_in_leaderless(&self, id: NetworkId) -> bool {
        self.leaderless
            .borrow()
            .is_some_and(|network| network.id == id)
    }

    /// Detaches this node from each network when its run has ended, or its coordinator is down.
    pub(crate) async fn supervise_leaderless(self) -> Result<(), Stopped> {
        let mut current = self.leaderless.subscribe();
        loop {
            let found = current
                .wait_for(Option::is_some)
                .await
                .map(|network| *network);
            let Some(network) = found.map_err(|_closed| Stopped)? else {
                continue;
            };
            let began = Instant::now();
            let mut confirmed = began;
            while self.is_in_leaderless(network.id) {
                let patience = if self.is_alive(network.coordinator).await? {
                    DETACHED_FOR
                } else {
                    DOWN_FOR
                };
                if self.is_coordinated(network).await? && began.elapsed() < BENCH_MAX {
                    confirmed = Instant::now();
                } else if confirmed.elapsed() > patience
                    && let Err(error) = self.detach_leaderless(network.id).await
                {
                    tracing::warn!(%error, "cannot detach from the network of a benchmark, retrying");
                }
                sleep(CHECK_EVERY).await;
            }
        }
    }

    async fn enter(&self, network: LeaderlessNetwork) -> Result<(), ControllerError> {
        let earlier = *self.leaderless.borrow();
        if let Some(earlier) = earlier.filter(|earlier| *earlier != network) {
            self.detach_leaderless(earlier.id).await?;
        }
        // Before the attachment, so that it is also undone if this call is cancelled.
        self.leaderless.send_replace(Some(network));
        self.tables
            .set_unlisted_network(Some((BENCH_NETWORK, network.id)));
        Ok(self.handle.attach(network.id).await?)
    }

    /// Returns the coordinator of a current run of this node, unless it is `but`.
    async fn leaderless_of_other(&self, but: NodeId) -> Result<Option<NodeId>, ControllerError> {
        let current = *self.leaderless.borrow();
        let Some(network) = current.filter(|network| network.coordinator != but) else {
            return Ok(None);
        };
        Ok(self
            .is_coordinated(network)
            .await?
            .then_some(network.coordinator))
    }

    async fn is_coordinated(&self, network: LeaderlessNetwork) -> Result<bool, Stopped> {
        if network.coordinator == self.context.node() {
            return Ok(self.coordinating.available_permits() == 0);
        }
        Ok(self
            .handle
            .attached(network.id)
            .await?
            .contains(&network.coordinator))
    }
}
