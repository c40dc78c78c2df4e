//! The network of a benchmark: its creation, its removal, and its removal after a failure.

use std::{net::Ipv4Addr, time::Duration};

use ipnet::Ipv4Net;
use tokio::time::{Instant, sleep};
use weft_cluster::{
    ControllerError, CreateIpam, CreateNetwork, SubnetRequest,
    calls::bench::{BENCH_NETWORK, BenchKind, BenchPlan, COORDINATOR_OPTION, coordinator_of},
    context::propose,
};
use weft_core::{
    allocator::Action,
    model::{Name, NetworkId, NetworkRecord, NodeId, Prefix},
    tables::NETWORKS,
};
use weft_driver::NULL_IPAM;
use weft_transport::Stopped;

use super::{BENCH_MAX, BenchError, Benchmarks};

/// How long the creation is retried without a leader.
const CREATE_WITHIN: Duration = Duration::from_secs(40);
/// How long this node waits until it has removed the network itself.
const REMOVED_WITHIN: Duration = Duration::from_secs(5);
/// Interval of the retries, and of the checks of an existing network.
pub(super) const CHECK_EVERY: Duration = Duration::from_millis(500);
/// How long a node may be down. Then the run continues without it, or its network is removed if it is the coordinator.
pub(super) const DOWN_FOR: Duration = Duration::from_secs(5);
/// Addresses to plan for each node, which leases a whole block.
const ADDRESSES_PER_NODE: u32 = 16;
/// Number of addresses in a subnet of the built-in default pools.
const DEFAULT_SUBNET: u32 = 256;

impl Benchmarks {
    /// Creates the network for a plan. Replaces the network of an earlier run of this node.
    pub(super) async fn create_network(
        &self,
        plan: &BenchPlan,
        nodes: u32,
    ) -> Result<NetworkId, BenchError> {
        let mut request = request(plan, self.context.node(), nodes);
        if let Some(earlier) = self.own_network().await? {
            self.remove_network(earlier.id).await?;
        }
        let deadline = Instant::now() + CREATE_WITHIN;
        let mut may_exist = false;
        loop {
            let error = match self.networks.create(request.clone()).await {
                Ok(network) => return Ok(network.id),
                Err(error) => error,
            };
            if matches!(error, ControllerError::NetworkExists(_)) {
                match self.own_network().await? {
                    // An attempt has succeeded after its time limit.
                    Some(own) if may_exist && own.driver == request.driver => return Ok(own.id),
                    Some(earlier) => self.remove_network(earlier.id).await?,
                    None => {}
                }
            } else if matches!(error, ControllerError::Refused(_)) && !request.subnets.is_empty() {
                // The pools have no larger subnet. The nodes then share the blocks of a default one.
                request.subnets.clear();
            } else if !matches!(
                error,
                ControllerError::NoLeader | ControllerError::Timeout(_)
            ) {
                return Err(error.into());
            }
            may_exist |= matches!(error, ControllerError::Timeout(_));
            if Instant::now() >= deadline {
                return Err(error.into());
            }
            sleep(CHECK_EVERY).await;
        }
    }

    /// Returns the network of a run of this node. Returns an error if another network has the name.
    async fn own_network(&self) -> Result<Option<NetworkRecord>, BenchError> {
        let Ok(network) = self.context.known_network(BENCH_NETWORK).await else {
            return Ok(None);
        };
        match coordinator_of(&network) {
            Some(node) if node == self.context.node() => Ok(Some(network)),
            Some(node) => Err(self.busy_with(node).await?),
            None => Err(BenchError::Busy(format!(
                "a benchmark needs the name of the network {BENCH_NETWORK}: remove that network first"
            ))),
        }
    }

    /// Returns an error if a live node other than this one coordinates a run in such a network.
    pub(super) async fn check_no_network(&self) -> Result<(), BenchError> {
        let network = self.context.known_network(BENCH_NETWORK).await.ok();
        let other = network
            .as_ref()
            .and_then(coordinator_of)
            .filter(|node| *node != self.context.node());
        match other {
            Some(node) if self.is_alive(node).await == Ok(true) => {
                Err(self.busy_with(node).await?)
            }
            Some(_) | None => Ok(()),
        }
    }

    pub(super) async fn busy_with(
        &self,
        coordinator: NodeId,
    ) -> Result<BenchError, ControllerError> {
        let name = self.context.admitted_names().await?.remove(&coordinator);
        let name = name.map_or_else(|| coordinator.to_string(), |name| name.to_string());
        Ok(BenchError::Busy(format!(
            "node {name} runs a benchmark: try again when it has ended"
        )))
    }

    /// Removes the network even if it has endpoints: each node then removes its own.
    pub(super) async fn remove_network(&self, id: NetworkId) -> Result<(), ControllerError> {
        match propose(&self.raft, Action::RemoveNetwork { id }).await {
            Ok(_) | Err(ControllerError::NoSuchNetwork(_)) => {}
            Err(error) => return Err(error),
        }
        let context = &self.context;
        context
            .until(id, REMOVED_WITHIN, |setup| setup.is_none())
            .await;
        Ok(())
    }

    /// Supervises each network of a benchmark until it is removed.
    pub(crate) async fn supervise_networks(self) -> Result<(), Stopped> {
        let mut watcher = self.handle.watch_table(NETWORKS);
        loop {
            for row in watcher.next().await?.into_rows() {
                if let Some(coordinator) = coordinator_of(&row.record) {
                    self.supervise(row.key, coordinator).await?;
                    let mut recorder = self.recorder.lock().await;
                    recorder.take_if(|recorder| recorder.network == row.key);
                }
            }
        }
    }

    /// Waits until a network is removed. Removes it if its run has ended, or its coordinator is down.
    async fn supervise(&self, network: NetworkId, coordinator: NodeId) -> Result<(), Stopped> {
        let began = Instant::now();
        let mut seen_alive = began;
        while self.handle.record(NETWORKS, network).await?.is_some() {
            if self.is_alive(coordinator).await? {
                seen_alive = Instant::now();
            }
            let is_abandoned = match coordinator == self.context.node() {
                true => self.coordinating.available_permits() > 0,
                false => seen_alive.elapsed() > DOWN_FOR || began.elapsed() > BENCH_MAX,
            };
            if is_abandoned && self.remove_network(network).await.is_ok() {
                tracing::info!(%network, "the benchmark was interrupted, its network is removed");
            }
            sleep(CHECK_EVERY).await;
        }
        Ok(())
    }

    pub(super) async fn is_alive(&self, node: NodeId) -> Result<bool, Stopped> {
        let mut members = self.handle.members().await?.into_iter();
        Ok(members.any(|member| member.node == node && member.state.is_alive()))
    }
}

fn request(plan: &BenchPlan, coordinator: NodeId, nodes: u32) -> CreateNetwork {
    let name = |text: &str| Name::new(text).expect("these constants are names");
    let mut request = CreateNetwork::overlay(name(BENCH_NETWORK));
    request.options = [(COORDINATOR_OPTION.to_owned(), coordinator.to_string())].into();
    let addresses = (nodes + 1) * ADDRESSES_PER_NODE + 2 * plan.count;
    match plan.kind {
        // Entries need no subnet, no interface, and no network in a container engine.
        BenchKind::Convergence => {
            request.driver = name("null");
            request.ipam = Some(CreateIpam {
                driver: name(NULL_IPAM),
                options: Default::default(),
            });
        }
        BenchKind::Endpoints if addresses > DEFAULT_SUBNET => {
            let length = addresses.leading_zeros() as u8;
            let any = Ipv4Net::new(Ipv4Addr::UNSPECIFIED, length).ok();
            request.subnets.push(SubnetRequest {
                prefix: any.map(|any| Prefix(any.into())),
                ..SubnetRequest::default()
            });
        }
        BenchKind::Endpoints => {}
    }
    request
}
