//! Transfer of addresses between nodes, when a network has no free address that the leader could lease.
//!
//! The node that needs an address asks the others without holding the lock of the network. So two nodes can ask each other at the
//! same time.
//!
//! **Invariant:** a node transfers an address only after every live node has received the removal of its last endpoint.

use std::{cmp::Reverse, collections::BTreeMap, future::Future, net::IpAddr, time::Duration};

use rand::seq::SliceRandom;
use tokio::time::{sleep, timeout};
use weft_state::{
    allocator::{
        AddressSearch, AllocatorError, LeaseClient, LeaseRequest, SearchStep, Transfer,
        TransferReply, WantedAddress,
    },
    ipam::AddressBlock,
    model::{BlockRecord, Family, NetworkId, NetworkRecord, NodeId},
    phrases::ADDRESS_IN_USE,
    tables::BLOCKS,
    wire::codec,
};
use weft_transport::{
    Stopped, clock,
    streams::{Service, StreamError},
};

use crate::{
    AddressLeases, ControllerError,
    addresses::APPLIED_WITHIN,
    calls::requests::{AddressQuery, MemberRequest},
    context::lookups::has_address,
};

/// Time limit for the search for a free address. It begins again when the cluster log advances, up to the second limit: other searches
/// then move leases, and their holders cannot answer yet.
const SEARCH_MAX: Duration = Duration::from_secs(10);
const CROWDED_SEARCH_MAX: Duration = Duration::from_secs(120);
/// Time limit for the answer of one node.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// How long a request of another node waits for an operation in the same network.
const LOCK_WITHIN: Duration = Duration::from_secs(2);
/// Nodes that support this version of [actions](weft_state::allocator::ACTIONS_VERSION) can transfer addresses.
const TRANSFER_VERSION: u8 = 5;
/// Pause before a request is repeated.
const RETRY_EVERY: Duration = Duration::from_millis(100);

/// Why another node cannot transfer any address.
#[derive(Debug, thiserror::Error)]
pub(super) enum NoTransfer {
    #[error(
        "it is down: start it, or remove it with `weft node rm`, which frees its addresses after five minutes; if its host is off, add `--powered-off` to free them at once"
    )]
    Down,
    #[error(transparent)]
    Older(ControllerError),
    #[error(transparent)]
    Call(#[from] StreamError),
    #[error(transparent)]
    Reply(#[from] codec::CodecError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

impl AddressLeases {
    /// Executes an operation that needs addresses of a network. If other nodes have leased all free addresses, requests one from them
    /// and repeats the operation.
    #[doc(hidden)]
    pub async fn with_free_address<T, F>(
        &self,
        network: &NetworkRecord,
        attempt: impl Fn() -> F,
    ) -> Result<T, ControllerError>
    where
        F: Future<Output = Result<T, ControllerError>>,
    {
        let begun = self.context.now();
        let (mut position, mut advanced_at) = (None, begun);
        loop {
            let error = match attempt().await {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            let ControllerError::Refused(reason) = cause(&error) else {
                return Err(error);
            };
            let (now, newest) = (
                self.context.now(),
                self.handle.cluster_log_position().await?,
            );
            if position
                .replace(newest)
                .is_some_and(|known| known != newest)
            {
                advanced_at = now;
            }
            let may_repeat = if let AllocatorError::NoFreeAddress(_) = reason {
                if now >= begun + CROWDED_SEARCH_MAX {
                    let text = format!(
                        "found no free address of network {} within {CROWDED_SEARCH_MAX:?}, while other nodes searched too: try again, or use a larger subnet",
                        network.name
                    );
                    let error = Box::new(error);
                    return Err(ControllerError::Named { text, error });
                }
                now < advanced_at + SEARCH_MAX && self.find_exhausted(network).await?
            } else if let AllocatorError::AddressLeased { address, holder } = reason {
                self.request_leased(network, *address, *holder, now >= begun + SEARCH_MAX)
                    .await?;
                true
            } else {
                false
            };
            if !may_repeat {
                return Err(error);
            }
        }
    }

    /// Requests an address from the node that has leased it. After success, or if the node may not have it any more, the address can
    /// be requested from the leader again.
    async fn request_leased(
        &self,
        network: &NetworkRecord,
        address: IpAddr,
        holder: NodeId,
        is_late: bool,
    ) -> Result<(), ControllerError> {
        let wanted = WantedAddress::Specific(address);
        let reason = match self.request_address(network.id, holder, wanted).await {
            Ok(TransferReply::Transferred(_)) => {
                // The next request confirms the leases, and finds this one.
                self.locks.lock(network.id).await.invalidate();
                return Ok(());
            }
            Ok(TransferReply::InUse) => {
                let by = self.endpoint_with(network.id, address).await?;
                let by = by.unwrap_or_else(|| "another endpoint".to_owned());
                return Err(ControllerError::Named {
                    text: format!("address {address}{ADDRESS_IN_USE}{by}; choose another address"),
                    error: Box::new(ControllerError::AddressInUse { address }),
                });
            }
            Ok(TransferReply::NotFound { .. } | TransferReply::Retry) if !is_late => {
                sleep(RETRY_EVERY).await;
                return Ok(());
            }
            Ok(TransferReply::NotFound { .. } | TransferReply::Retry) => {
                "other nodes do not answer: try again".to_owned()
            }
            Err(reason) => reason.to_string(),
        };
        let node = self.node_name(holder).await?;
        let refused = AllocatorError::AddressLeased { address, holder };
        Err(ControllerError::Named {
            text: format!(
                "address {address} is leased to node {node}, which cannot transfer it: {reason}"
            ),
            error: Box::new(ControllerError::Refused(refused)),
        })
    }

    /// Returns the name of a member, or else its id.
    async fn node_name(&self, node: NodeId) -> Result<String, ControllerError> {
        let name = self.context.admitted_names().await?.remove(&node);
        Ok(name.map_or_else(|| node.to_string(), |name| name.to_string()))
    }

    /// Returns the endpoint that has an address, as far as this node knows.
    async fn endpoint_with(
        &self,
        network: NetworkId,
        address: IpAddr,
    ) -> Result<Option<String>, ControllerError> {
        let endpoints = self.context.endpoints_of(network).await?;
        let mut endpoints = endpoints.into_iter();
        let found = endpoints.find(|endpoint| has_address(&endpoint.record, network, address));
        let Some(found) = found else { return Ok(None) };
        let node = self.node_name(found.node).await?;
        Ok(Some(format!(
            "endpoint {} on node {node}",
            found.record.name
        )))
    }

    /// Obtains an address of the family for which the leader had none. Returns whether the request can be repeated.
    async fn find_exhausted(&self, network: &NetworkRecord) -> Result<bool, ControllerError> {
        let exhausted = self.locks.lock(network.id).await.exhausted();
        let Some(family) = exhausted else {
            return Ok(false);
        };
        let (this, network) = (self.clone(), network.clone());
        self.context
            .run_to_completion(async move { this.find_address(&network, family).await })
            .await
    }

    /// Obtains a free address of a family for this node. Returns whether a request for any address can succeed now.
    async fn find_address(
        &self,
        network: &NetworkRecord,
        family: Family,
    ) -> Result<bool, ControllerError> {
        let released = self.locks.lock(network.id).await.oldest_release(family);
        let released = released.map(|since| self.context.now().saturating_duration_since(since));
        let mut search = AddressSearch::new(family, [], released);
        loop {
            if search.seeks_idle_address()
                && !search.update_nodes(self.nodes_with_leases(network, family).await?)
            {
                // This node may not have received the newest leases yet.
                self.context.confirm(APPLIED_WITHIN).await?;
                search.update_nodes(self.nodes_with_leases(network, family).await?);
            }
            match search.step() {
                SearchStep::Ask(node, wanted) => {
                    match self.request_address(network.id, node, wanted).await {
                        Ok(TransferReply::Transferred(address)) => {
                            let adopt = LeaseRequest::Adopt(address);
                            return self.extend_leases(network, adopt).await;
                        }
                        Ok(reply) => search.handle_reply(node, reply),
                        Err(reason) => {
                            tracing::debug!(network = %network.name, %node, %reason, "node transfers no address");
                        }
                    }
                }
                SearchStep::LeaseIdleBlock(idle) => {
                    let lease = LeaseRequest::IdleBlock(family, idle);
                    if self.extend_leases(network, lease).await? {
                        return Ok(true);
                    }
                }
                SearchStep::CutShort => {
                    self.locks.lock(network.id).await.allow_cut_short();
                    return Ok(true);
                }
                SearchStep::Failed if search.is_incomplete() => {
                    sleep(RETRY_EVERY).await;
                    return Ok(true);
                }
                SearchStep::Failed => return Ok(false),
            }
        }
    }

    /// Adds a lease to those of this node. Returns `false` if the leader has none.
    async fn extend_leases(
        &self,
        network: &NetworkRecord,
        requested: LeaseRequest,
    ) -> Result<bool, ControllerError> {
        let mut leases = self.locks.lock(network.id).await;
        match self.execute_request(&mut leases, network, requested).await {
            Ok(_) => Ok(true),
            Err(ControllerError::Refused(AllocatorError::NoFreeAddress(_))) => Ok(false),
            Err(error) => {
                leases.invalidate();
                Err(error)
            }
        }
    }

    /// Returns the other live nodes that have leased addresses of a family, those with the most free addresses first. Nodes with
    /// a similar number are in random order, so that concurrent searches ask different ones.
    ///
    /// Nodes without free addresses are included, because this node may not have received the removal of an endpoint yet.
    async fn nodes_with_leases(
        &self,
        network: &NetworkRecord,
        family: Family,
    ) -> Result<Vec<NodeId>, ControllerError> {
        let handle = &self.handle;
        let blocks = handle.rows(BLOCKS).await?.into_iter().map(|row| row.record);
        let blocks = blocks.filter(|block| block.network == network.id);
        let mut free: BTreeMap<NodeId, u128> = BTreeMap::new();
        for BlockRecord { prefix, node, .. } in blocks {
            let mut subnets = network.subnets.iter();
            let subnet = subnets.find(|subnet| subnet.prefix.0.contains(&prefix.0));
            if let Some(subnet) = subnet.filter(|subnet| Family::of(subnet.gateway) == family) {
                let block = AddressBlock::new(prefix, subnet.prefix, Some(subnet.gateway));
                *free.entry(node).or_default() += block.capacity();
            }
        }
        for endpoint in self.context.endpoints_of(network.id).await? {
            let addresses = endpoint.record.addresses();
            let addresses = addresses.filter(|prefix| Family::of(prefix.0.addr()) == family);
            if let Some(free) = free.get_mut(&endpoint.node) {
                *free = free.saturating_sub(addresses.count() as u128);
            }
        }
        let members = handle.live_members().await?.into_iter();
        let alive = members.filter(|(node, _)| *node != self.context.node());
        let mut nodes: Vec<(u128, NodeId)> = alive
            .filter_map(|(node, _)| Some((*free.get(&node)?, node)))
            .collect();
        nodes.shuffle(&mut clock::entropy());
        nodes.sort_by_key(|(free, _)| Reverse(free.checked_ilog2()));
        Ok(nodes.into_iter().map(|(_, node)| node).collect())
    }

    /// Requests an address from another node.
    pub(super) async fn request_address(
        &self,
        network: NetworkId,
        node: NodeId,
        wanted: WantedAddress,
    ) -> Result<TransferReply, NoTransfer> {
        let members = self.handle.live_members().await?;
        let Some((_, addr)) = members.into_iter().find(|(live, _)| *live == node) else {
            return Err(NoTransfer::Down);
        };
        if let Err(older) = self.members.check_versions(TRANSFER_VERSION).await {
            return Err(NoTransfer::Older(self.context.with_names(older).await));
        }
        let query = MemberRequest::TransferAddress(AddressQuery { network, wanted });
        let (dialer, query) = (&self.dialer, codec::encode(&query).into());
        let call = dialer.call(node, addr, Service::Keys, query, ANSWER_WITHIN);
        let reply = match call.await {
            Ok(answer) => codec::decode(&answer)?,
            Err(
                StreamError::Late { .. } | StreamError::Lost { .. } | StreamError::Overdue { .. },
            ) => TransferReply::Retry,
            Err(error) => return Err(error.into()),
        };
        if reply == TransferReply::Retry {
            // The address may have been transferred.
            self.locks.lock(network).await.invalidate();
        }
        Ok(reply)
    }

    /// Transfers an address of this node's leases to another node.
    pub(crate) async fn transfer(
        &self,
        record: &NetworkRecord,
        to: NodeId,
        wanted: WantedAddress,
    ) -> Result<TransferReply, ControllerError> {
        let network = record.id;
        // A block is not used until the leader has answered.
        self.members.check_versions(TRANSFER_VERSION).await?;
        if self.raft.leader().is_none() {
            return Ok(TransferReply::Retry);
        }
        let applied = self.context.now();
        let lock = || timeout(LOCK_WITHIN, self.locks.lock(network));
        let Ok(mut leases) = lock().await else {
            return Ok(TransferReply::Retry);
        };
        // The barrier involves every node of the network.
        if leases.may_have_released() {
            drop(leases);
            let confirmed = self.context.barrier(network, APPLIED_WITHIN).await?;
            if !confirmed.lacking.is_empty() {
                return Ok(TransferReply::Retry);
            }
            let Ok(again) = lock().await else {
                return Ok(TransferReply::Retry);
            };
            leases = again;
        }
        if leases.is_about_to_allocate(self.context.now()) {
            return Ok(TransferReply::Retry);
        }
        let requested = LeaseRequest::Transfer(Transfer {
            to,
            wanted,
            applied,
        });
        match self.execute_request(&mut leases, record, requested).await {
            Ok(Some(address)) => {
                tracing::debug!(network = %record.name, %address, node = %to, "address transferred to another node");
                Ok(TransferReply::Transferred(address))
            }
            Ok(None) if self.is_receiving_lease(network, &leases).await? => {
                Ok(TransferReply::Retry)
            }
            Ok(None) => {
                let family = match wanted {
                    WantedAddress::Specific(address) => Family::of(address),
                    WantedAddress::Idle(family) | WantedAddress::Released(family) => family,
                };
                let released = leases.oldest_release(family);
                let age = |since| {
                    self.context
                        .now()
                        .saturating_duration_since(since)
                        .as_millis()
                };
                Ok(TransferReply::NotFound {
                    released: released.map(|since| u64::try_from(age(since)).unwrap_or(u64::MAX)),
                })
            }
            Err(ControllerError::AddressInUse { .. }) => Ok(TransferReply::InUse),
            Err(ControllerError::Timeout(_) | ControllerError::NoLeader) => {
                Ok(TransferReply::Retry)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns whether the leader has recorded a lease of this node that it has not added yet.
    async fn is_receiving_lease(
        &self,
        network: NetworkId,
        leases: &LeaseClient,
    ) -> Result<bool, ControllerError> {
        let mut blocks = self
            .handle
            .rows(BLOCKS)
            .await?
            .into_iter()
            .map(|row| row.record);
        Ok(blocks.any(|block| {
            let is_own = block.network == network && block.node == self.context.node();
            is_own
                && !leases
                    .blocks()
                    .any(|known| block.prefix.0.contains(&known.0))
        }))
    }
}

/// Returns the error without the text that contains names.
fn cause(error: &ControllerError) -> &ControllerError {
    if let ControllerError::Named { error, .. } = error {
        return cause(error);
    }
    error
}
