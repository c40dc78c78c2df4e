//! Report of used addresses after a recovery of the Raft state: the leader may have lost leases.
//!
//! Until all members have reported, the leader leases no addresses in existing networks. So no address of an endpoint is allocated
//! twice.

use std::{collections::BTreeSet, net::IpAddr};

use weft_state::{
    allocator::{Action, AllocatorError, TransferReply, WantedAddress},
    model::{Hlc, NetworkId, NetworkRecord, Prefix},
    tables::BLOCKS,
};

use crate::{AddressLeases, ControllerError, context::propose, ipam::NetworkIpam};

impl AddressLeases {
    /// Stops assigning addresses from the leases that this node knows, until the leader has confirmed them.
    pub(crate) async fn distrust_leases(&self) {
        for network in self.locks.networks() {
            if let Some(mut leases) = self.locks.lock_known(network).await {
                leases.invalidate();
            }
        }
    }

    /// Leases the used addresses of a network that the leader has not leased to this node. Returns those that another node uses, or
    /// may use. The cluster log of this node must be up to date.
    pub(crate) async fn lease_used(
        &self,
        network: &NetworkRecord,
    ) -> Result<Vec<IpAddr>, ControllerError> {
        if NetworkIpam::of(network).is_some() || network.subnets.is_empty() {
            return Ok(Vec::new());
        }
        let (network, node) = (network.id, self.context.node());
        // Their leases may be lost, and they are assigned without a leader.
        let forgotten = self
            .store
            .access(move |store| store.forget_former(network, None));
        forgotten.await?;
        let mut own = self.handle.rows(BLOCKS).await?;
        own.retain(|row| (row.record.network, row.record.node) == (network, node));
        let is_leased =
            |address: &IpAddr| own.iter().any(|row| row.record.prefix.0.contains(address));
        let used: BTreeSet<IpAddr> = self.used_addresses(network).await?.into_iter().collect();
        let mut conflicts = Vec::new();
        for address in used.into_iter().filter(|address| !is_leased(address)) {
            if !self.lease_again(network, address).await? {
                conflicts.push(address);
            }
        }
        self.locks.lock(network).await.invalidate();
        Ok(conflicts)
    }

    /// Returns whether this node has the lease of the address afterwards.
    async fn lease_again(
        &self,
        network: NetworkId,
        address: IpAddr,
    ) -> Result<bool, ControllerError> {
        let lease = Action::LeaseAddress {
            network,
            node: self.context.node(),
            address,
        };
        match propose(&self.raft, lease).await {
            Ok(_) => Ok(true),
            Err(ControllerError::Refused(
                refused @ AllocatorError::AddressLeased { holder, .. },
            )) => {
                let wanted = WantedAddress::Specific(address);
                match self.request_address(network, holder, wanted).await {
                    Ok(TransferReply::Transferred(_)) => Ok(true),
                    Ok(TransferReply::InUse) | Err(_) => Ok(false),
                    Ok(TransferReply::Retry | TransferReply::NotFound { .. }) => {
                        Err(ControllerError::Refused(refused))
                    }
                }
            }
            Err(ControllerError::Refused(
                AllocatorError::AddressReserved(_) | AllocatorError::BadAddress { .. },
            )) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Reports the blocks and addresses of this node to the leader, which has requested them at the time `recovered`.
    pub(crate) async fn report_own_leases(&self, recovered: Hlc) -> Result<(), ControllerError> {
        let owned = self.owned_prefixes().await?;
        let node = self.context.node();
        let claim = Action::ReportLeases {
            node,
            recovered,
            owned,
        };
        propose(&self.raft, claim).await?;
        // The leases have new numbers now.
        for network in self.locks.networks() {
            self.renew_leases(network).await?;
        }
        Ok(())
    }

    /// Returns the address blocks of this node, and its used addresses outside of them. The result stays complete: the leader
    /// leases no new blocks before it has the report.
    async fn owned_prefixes(&self) -> Result<Vec<(NetworkId, Prefix)>, ControllerError> {
        let mut blocks = BTreeSet::new();
        for network in self.locks.networks() {
            let owned = self.locks.blocks(network).await;
            blocks.extend(owned.into_iter().map(|prefix| (network, prefix)));
        }
        let endpoints = self.store.access(|store| store.endpoints()).await?;
        let of_endpoints = endpoints.iter().flat_map(|endpoint| {
            let addresses = endpoint.record.addresses();
            addresses.map(|address| (endpoint.record.network, address.0.addr()))
        });
        let of_engines = self.store.access(|store| store.engine_addresses()).await?;
        let is_beside = |(network, address): &(NetworkId, IpAddr)| {
            let has =
                |(of, block): &(NetworkId, Prefix)| of == network && block.0.contains(address);
            !blocks.iter().any(has)
        };
        let beside = of_endpoints.chain(of_engines).filter(is_beside);
        let beside: BTreeSet<(NetworkId, Prefix)> = beside
            .map(|(network, address)| (network, Prefix(address.into())))
            .collect();
        Ok(blocks.into_iter().chain(beside).collect())
    }
}
