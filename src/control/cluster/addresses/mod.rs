//! Addresses of endpoints, allocated from blocks that the leader has leased to this node. Only a new block needs the leader.
//!
//! [`LeaseClient`] decides when to allocate, request and return addresses; this module executes it.

mod reports;
pub mod transfers;
mod unleased;

use std::{net::IpAddr, sync::Arc, time::Duration};

use futures_util::future::join_all;
use tokio::sync::Notify;
use weft_raft::Raft;
use weft_state::{
    allocator::{
        Action, ActionResult, AllocatorError, LeaseClient, LeaseReply, LeaseRequest, LeaseStep,
        ReturnableLease,
    },
    ipam::AddressError,
    model::{Family, NetworkId, NetworkRecord, Prefix, Subnet},
};
use weft_store::FormerAddress;
use weft_transport::{Handle, Stopped, clock::next_tick, streams::Dialer};

use super::{
    Context, ControllerError, Dependencies, MemberDirectory,
    context::{
        local_store::LocalStore, lookups::address_requests, network_locks::NetworkLocks, propose,
    },
};

/// Interval of the check for unused leases, and the same after a release or while a lease could not be returned.
const CHECK_EVERY: Duration = Duration::from_secs(10);
const RETURN_EVERY: Duration = Duration::from_secs(1);
/// How long an attempt to return leases waits until the other nodes know that the endpoints are gone.
pub(super) const APPLIED_WITHIN: Duration = Duration::from_secs(2);

/// Allocates the addresses of endpoints from the leases of this node.
#[derive(Clone)]
pub struct AddressLeases {
    context: Context,
    handle: Handle,
    raft: Raft,
    dialer: Dialer,
    store: LocalStore,
    locks: Arc<NetworkLocks>,
    members: Arc<MemberDirectory>,
    released: Arc<Notify>,
}

impl AddressLeases {
    pub(super) fn new(
        parts: &Dependencies,
        context: &Context,
        locks: &Arc<NetworkLocks>,
        members: &MemberDirectory,
    ) -> Self {
        Self {
            context: context.clone(),
            handle: parts.handle.clone(),
            raft: parts.raft.clone(),
            dialer: parts.dialer.clone(),
            store: LocalStore::new(&parts.store),
            locks: locks.clone(),
            members: Arc::new(members.clone()),
            released: Arc::default(),
        }
    }

    /// Allocates the addresses of a new endpoint: one for each family of the network, including the addresses in `wanted`. On
    /// failure, releases all of them.
    pub(super) async fn take_addresses(
        &self,
        leases: &mut LeaseClient,
        network: &NetworkRecord,
        wanted: &[IpAddr],
    ) -> Result<Vec<Prefix>, ControllerError> {
        let mut taken = Vec::new();
        for (family, wanted) in address_requests(network, wanted)? {
            match self.take_address(leases, network, family, wanted).await {
                Ok(address) => taken.extend(address),
                Err(error) => {
                    for address in taken {
                        self.release_address(leases, address);
                    }
                    return Err(error);
                }
            }
        }
        Ok(taken)
    }

    /// Allocates an address: the wanted one, or the next of this node's blocks, or the first of a new block.
    #[doc(hidden)]
    pub async fn take_address(
        &self,
        leases: &mut LeaseClient,
        network: &NetworkRecord,
        family: Family,
        wanted: Option<IpAddr>,
    ) -> Result<Option<Prefix>, ControllerError> {
        let requested = wanted.map_or(LeaseRequest::Any(family), LeaseRequest::Specific);
        let found = match self.execute_request(leases, network, requested).await {
            Err(error) if !leases.is_confirmed() && needs_leader(&error) => {
                let former = self.former_address(network.id, family, wanted);
                Some(former.await?.ok_or(error)?)
            }
            found => found?,
        };
        let address = found.ok_or(ControllerError::Broken(
            "the leader leased no address in the network",
        ))?;
        Ok(with_length(network, address))
    }

    /// Returns an address that a removed endpoint of this node had, and that is not in use.
    ///
    /// After a start without a leader, these are the only addresses that a node can assign: their lease was not returned, so it is
    /// still this node's. A container that is restarted with its host does not have to wait for other hosts.
    async fn former_address(
        &self,
        network: NetworkId,
        family: Family,
        wanted: Option<IpAddr>,
    ) -> Result<Option<IpAddr>, ControllerError> {
        let mut former = self.former_addresses(network, family).await?;
        former.reverse();
        // A container whose address a user has chosen accepts no other one.
        former.sort_by_key(|former| former.is_fixed);
        let mut addresses = former.into_iter().map(|former| former.address);
        Ok(addresses.find(|address| wanted.is_none_or(|wanted| wanted == *address)))
    }

    /// Returns the addresses of a family that removed endpoints of this node had, and that are not in use.
    #[doc(hidden)]
    pub async fn former_addresses(
        &self,
        network: NetworkId,
        family: Family,
    ) -> Result<Vec<FormerAddress>, ControllerError> {
        self.store
            .access(move |store| {
                let mut unused = Vec::new();
                for former in store.former_addresses()? {
                    let address = former.address;
                    if former.network == network
                        && Family::of(address) == family
                        && store.query_endpoints(|own| own.at(network, address).is_none())?
                        && !store.is_engine_address(network, address)?
                    {
                        unused.push(former);
                    }
                }
                Ok(unused)
            })
            .await
    }

    /// Starts the cool-down of a removed endpoint's address. A lease for this address alone is returned when all nodes know of the
    /// removal.
    #[doc(hidden)]
    pub fn release_address(&self, leases: &mut LeaseClient, address: Prefix) {
        leases.release(address.0.addr(), self.context.now());
        self.released.notify_one();
    }

    /// Executes a lease request, with the leader if necessary. Returns the address that was allocated or transferred.
    async fn execute_request(
        &self,
        leases: &mut LeaseClient,
        network: &NetworkRecord,
        requested: LeaseRequest,
    ) -> Result<Option<IpAddr>, ControllerError> {
        let node = self.context.node();
        let mut step = leases.step((network.id, node), requested, self.context.now());
        loop {
            let question = match step {
                LeaseStep::Send(question) => question,
                LeaseStep::Allocated { address, .. } | LeaseStep::Transferred(address) => {
                    return Ok(Some(address));
                }
                LeaseStep::Rejected(refused) => return Err(address_error(network, refused)),
                LeaseStep::Done => return Ok(None),
            };
            let used = self.used_addresses(network.id).await?;
            let (answer, refused) = match self.propose_lease(question).await {
                Ok(outcome) => (LeaseReply::Applied(outcome), None),
                Err(error) => (lease_answer(&error), Some(error)),
            };
            step = leases.handle_answer(
                (network, node),
                (requested, answer),
                &used,
                self.context.now(),
            );
            if let (LeaseStep::Done, Some(refused)) = (&step, refused) {
                let is_alone = matches!(refused, ControllerError::NoLeader);
                return Err(if is_alone {
                    no_leader_error(leases, network, requested)
                } else {
                    refused
                });
            }
        }
    }

    /// Proposes an action, or the most similar earlier one while a node runs an older version: it may become a voter, and would then
    /// have to read the log.
    async fn propose_lease(&self, action: Action) -> Result<ActionResult, ControllerError> {
        if let Action::SplitLease {
            network,
            prefix,
            kept,
            ..
        } = &action
        {
            self.forget_former_outside(*network, *prefix, kept).await?;
        }
        let earlier = action.earlier();
        let proposed = match self.members.check_versions(action.version()).await {
            Ok(()) => propose(&self.raft, action).await,
            Err(older) => Err(older),
        };
        match (proposed, earlier) {
            (Err(ControllerError::Older(_)), Some(earlier)) => propose(&self.raft, earlier).await,
            (proposed, _) => proposed,
        }
    }

    /// Forgets the former addresses in a block, except those in the parts that this node keeps.
    async fn forget_former_outside(
        &self,
        network: NetworkId,
        block: Prefix,
        kept: &[Prefix],
    ) -> Result<(), ControllerError> {
        let former = self.store.access(|store| store.former_addresses()).await?;
        for former in former.into_iter().filter(|of| of.network == network) {
            let address = former.address;
            let is_kept = kept.iter().any(|part| part.0.contains(&address));
            if block.0.contains(&address) && !is_kept {
                let single = Some(Prefix(address.into()));
                self.store
                    .access(move |store| store.forget_former(network, single))
                    .await?;
            }
        }
        Ok(())
    }

    /// Confirms this node's leases in a network with the leader.
    async fn renew_leases(&self, network: NetworkId) -> Result<(), ControllerError> {
        let Some(mut leases) = self.locks.lock_known(network).await else {
            return Ok(());
        };
        leases.invalidate();
        match self.context.network_by_id(network).await {
            Ok(record) if record.subnets.is_empty() => Ok(()),
            Ok(record) => {
                let renewed = self.execute_request(&mut leases, &record, LeaseRequest::Confirm);
                renewed.await.map(drop)
            }
            Err(ControllerError::NoSuchNetwork(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns the addresses that local endpoints have or an engine has reserved.
    async fn used_addresses(&self, network: NetworkId) -> Result<Vec<IpAddr>, ControllerError> {
        self.store
            .access(move |store| {
                let mut used: Vec<IpAddr> = store.query_endpoints(|own| {
                    let addresses = own
                        .of_network(network)
                        .flat_map(|endpoint| endpoint.record.addresses());
                    addresses.map(|address| address.0.addr()).collect()
                })?;
                let reserved = store.engine_addresses()?.into_iter();
                used.extend(
                    reserved
                        .filter(|(of, _)| *of == network)
                        .map(|(_, address)| address),
                );
                Ok(used)
            })
            .await
    }

    /// Returns unused leases when all nodes know of the removed endpoints: single addresses, and blocks after the cool-down of
    /// their addresses.
    pub(super) async fn return_leases(self) -> Result<(), Stopped> {
        let mut pause = CHECK_EVERY;
        loop {
            tokio::select! {
                () = next_tick(pause) => {}
                () = self.released.notified() => next_tick(RETURN_EVERY).await,
            }
            pause = CHECK_EVERY;
            for network in self.locks.networks() {
                if !self.returnable(network).await.is_empty() {
                    self.return_leases_of(network).await?;
                    pause = RETURN_EVERY;
                }
            }
        }
    }

    async fn returnable(&self, network: NetworkId) -> Vec<ReturnableLease> {
        match self.locks.lock_known(network).await {
            Some(mut leases) => leases.returnable(self.context.now()),
            None => Vec::new(),
        }
    }

    #[doc(hidden)]
    pub async fn return_leases_of(&self, network: NetworkId) -> Result<(), Stopped> {
        let returnable = self.returnable(network).await;
        if returnable.is_empty() {
            return Ok(());
        }
        // No node may still assign the address to the removed endpoint when the next one gets it.
        match self.context.barrier(network, APPLIED_WITHIN).await {
            Ok(applied) if applied.lacking.is_empty() => {}
            Ok(_) => return Ok(()),
            Err(ControllerError::Stopped) => return Err(Stopped),
            Err(error) => {
                tracing::debug!(%network, %error, "leases are not returned yet: other nodes did not confirm the removal");
                return Ok(());
            }
        }
        for lease in returnable {
            // Without a leader, the node keeps the lease and can use it.
            if self.raft.leader().is_some() {
                self.return_lease(network, lease).await;
            }
        }
        Ok(())
    }

    /// Returns all leases of this node, which is leaving and has removed its endpoints. After the removal of a node that still has
    /// leases, its addresses cannot be assigned during their cool-down.
    pub(super) async fn return_all(&self) -> Result<(), ControllerError> {
        let networks = self.context.network_list().await?;
        let of_networks = networks.iter().map(async |network| {
            if let Err(error) = self.return_all_of(network.id).await {
                tracing::debug!(network = %network.name, %error, "the leases were not returned");
            }
        });
        join_all(of_networks).await;
        Ok(())
    }

    async fn return_all_of(&self, network: NetworkId) -> Result<(), ControllerError> {
        let node = self.context.node();
        let leases = self.propose_lease(Action::RenewLeases { network, node });
        let ActionResult::Leases { blocks, .. } = leases.await? else {
            return Ok(());
        };
        // No node may still assign an address to a removed endpoint when the next one gets it.
        let applied = self.context.barrier(network, APPLIED_WITHIN).await?;
        if !applied.lacking.is_empty() {
            return Ok(());
        }
        for (prefix, lease) in blocks {
            self.propose_lease(Action::ReturnLease {
                network,
                node,
                prefix,
                lease,
            })
            .await?;
        }
        Ok(())
    }

    async fn return_lease(&self, network: NetworkId, lease: ReturnableLease) {
        let Some(mut leases) = self.locks.lock_known(network).await else {
            return;
        };
        let returned = async {
            let prefix = lease.prefix;
            self.store
                .access(move |store| store.forget_former(network, Some(prefix)))
                .await?;
            let record = self.context.network_by_id(network).await?;
            let requested = LeaseRequest::Return(lease);
            self.execute_request(&mut leases, &record, requested).await
        };
        if let Err(error) = returned.await {
            let prefix = lease.prefix;
            tracing::debug!(%network, %prefix, %error, "unknown whether the lease was returned");
        }
    }
}

/// Converts the error of a proposal to its meaning for the leases of this node.
fn lease_answer(error: &ControllerError) -> LeaseReply {
    if let ControllerError::Refused(AllocatorError::NoFreeAddress(_)) = error {
        LeaseReply::NothingFree
    } else if is_definite_failure(error) {
        LeaseReply::Rejected
    } else {
        LeaseReply::Unknown
    }
}

/// Returns whether a request for an address failed only because this node does not reach a leader.
pub fn needs_leader(error: &ControllerError) -> bool {
    matches!(
        error,
        ControllerError::NoLeader
            | ControllerError::LeasesUnknown(_)
            | ControllerError::NoAddressAlone { .. }
            | ControllerError::Timeout(_)
    )
}

/// Returns the error for a request that needs a leader.
fn no_leader_error(
    leases: &LeaseClient,
    network: &NetworkRecord,
    requested: LeaseRequest,
) -> ControllerError {
    let name = network.name.clone();
    match requested {
        _ if !leases.is_confirmed() => ControllerError::LeasesUnknown(name),
        LeaseRequest::Any(family) => ControllerError::NoAddressAlone {
            network: name,
            reason: leases.no_address_reason(family),
        },
        LeaseRequest::Specific(_)
        | LeaseRequest::Return(_)
        | LeaseRequest::Confirm
        | LeaseRequest::IdleBlock(..)
        | LeaseRequest::Adopt(_)
        | LeaseRequest::Transfer(_) => ControllerError::NoLeader,
    }
}

fn address_error(network: &NetworkRecord, refused: AddressError) -> ControllerError {
    match refused {
        AddressError::InUse(address) => ControllerError::AddressInUse { address },
        AddressError::OutOfRange { address, .. } => {
            ControllerError::Refused(AllocatorError::BadAddress {
                address,
                network: network.id,
            })
        }
        AddressError::Exhausted(_) => {
            ControllerError::Broken("an address block rejected its own address")
        }
    }
}

/// Returns whether a failed proposal has certainly not changed the state, and will not do so later.
fn is_definite_failure(error: &ControllerError) -> bool {
    matches!(
        error,
        ControllerError::NoLeader
            | ControllerError::Refused(_)
            | ControllerError::Older(_)
            | ControllerError::NoSuchNetwork(_)
    )
}

pub fn with_length(network: &NetworkRecord, address: IpAddr) -> Option<Prefix> {
    let inside = |subnet: &&Subnet| subnet.prefix.0.contains(&address);
    let length = network.subnets.iter().find(inside)?.prefix.0.prefix_len();
    ipnet::IpNet::new(address, length).ok().map(Prefix)
}
