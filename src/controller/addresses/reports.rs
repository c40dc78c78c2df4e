//! Report of used addresses after a recovery of the Raft state: the leader may have lost leases.
//!
//! Until all members have reported, the leader leases no addresses in existing networks. So no address of an endpoint is allocated
//! twice.

use std::{collections::BTreeSet, net::IpAddr};

use crate::{
    controller::{
        AddressLeases, ControllerError,
        context::{
            pending_removals::{FIRST_RETRY, LAST_RETRY},
            propose,
        },
    },
    core::{
        allocator::Action,
        model::{Hlc, NetworkId, Prefix},
        tables::{CLAIMS, Row},
    },
    runtime::{Backoff, Stopped},
};

impl AddressLeases {
    /// Reports the addresses of this node whenever the cluster log requests it.
    pub(crate) async fn follow_claims(self) -> Result<(), Stopped> {
        let mut watcher = self.handle.watch_table(CLAIMS);
        loop {
            let rows = watcher.next().await?.into_rows();
            let own = rows.into_iter().find(|row| row.key == self.context.node());
            let Some(Row { record: asked, .. }) = own else {
                continue;
            };
            let mut backoff = Backoff::new((FIRST_RETRY, LAST_RETRY));
            while let Err(error) = self.report_own_leases(asked).await {
                if matches!(error, ControllerError::Stopped) {
                    return Err(Stopped);
                }
                tracing::warn!(%error, "cannot report this node's addresses to the leader, retrying");
                backoff.wait().await;
            }
            tracing::info!(
                "the cluster was recovered: reported this node's addresses to the leader"
            );
        }
    }

    async fn report_own_leases(&self, recovered: Hlc) -> Result<(), ControllerError> {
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
