//! Each node publishes the prefixes that it routes, and automatically chosen subnets avoid them.

use std::time::Duration;

use weft_state::{
    allocator::AVOIDED_PREFIXES_MAX,
    ipam::AddressSpace,
    model::{NetworkId, NodeId, Prefix},
    tables::{HOST_ADDRESSES, ROUTES, Table, TableRecord},
};
use weft_transport::{PutError, Stopped};

use super::Networks;

/// Maximum number of prefixes, and of addresses, that a node publishes. Private prefixes have priority.
pub const PUBLISHED_MAX: usize = 1_024;
/// Interval at which the prefixes of the host are read.
pub const READ_EVERY: Duration = Duration::from_secs(10);

/// The records that this node has published.
#[derive(Default)]
pub(super) struct PublishedPrefixes {
    routed: Option<Vec<Prefix>>,
    addresses: Option<Vec<Prefix>>,
}

impl Networks {
    /// Publishes the routes and addresses of this host if they have changed.
    #[doc(hidden)]
    pub async fn publish_routes(&self) -> Result<(), Stopped> {
        let mut published = self.published_prefixes.lock().await;
        let own = self.features.extension()?.read_prefixes().await;
        self.announce(ROUTES, own.routed, &mut published.routed)
            .await?;
        self.announce(HOST_ADDRESSES, own.addresses, &mut published.addresses)
            .await
    }

    /// Publishes a record of this node, unless it is the `announced` one.
    async fn announce<V: TableRecord + PartialEq>(
        &self,
        table: Table<NodeId, V>,
        record: V,
        announced: &mut Option<V>,
    ) -> Result<(), Stopped> {
        if announced.as_ref() == Some(&record) {
            return Ok(());
        }
        let entry = table.entry(&self.context.node(), &record);
        match self
            .handle
            .put_entry_deferred(NetworkId::CLUSTER, entry)
            .await
        {
            Ok(()) => *announced = Some(record),
            Err(PutError::Stopped(stopped)) => return Err(stopped),
            Err(PutError::Write(error)) => {
                tracing::debug!(table = table.as_str(), %error, "cannot publish the record of this node, retrying");
            }
        }
        Ok(())
    }

    /// Returns the known routes of all nodes, without prefixes that are part of another one.
    pub(crate) async fn routed(&self) -> Result<Vec<Prefix>, Stopped> {
        let rows = self.handle.rows(ROUTES).await?;
        let mut space = AddressSpace::default();
        for prefix in self.features.extension()?.read_prefixes().await.routed {
            space.cover(prefix);
        }
        for row in rows {
            row.record
                .into_iter()
                .take(PUBLISHED_MAX)
                .for_each(|prefix| space.cover(prefix));
        }
        let mut routed: Vec<Prefix> = space.iter().collect();
        if routed.len() > AVOIDED_PREFIXES_MAX {
            tracing::warn!(
                count = routed.len(),
                "too many routes in the cluster: new subnets avoid only the largest prefixes"
            );
            routed.sort_by_key(|prefix| prefix.0.prefix_len());
            routed.truncate(AVOIDED_PREFIXES_MAX);
        }
        Ok(routed)
    }
}
