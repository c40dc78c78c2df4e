//! Lists of entries. The event loop only makes a copy that shares its memory, so no list delays the failure detector.

use std::panic::resume_unwind;

use tokio::task::spawn_blocking;

use super::{Handle, Stopped, tasks::TaskGroup};
use crate::core::{
    model::{NetworkId, TableName},
    netdb::{EntryView, NetworkListing},
    watch::{EntryScope, WatchFilter},
};

/// Tables with more keys are read in a thread that may block.
const READ_IN_TASK_MAX: usize = 8_192;

impl Handle {
    /// Returns the visible entries of a network, optionally of one table.
    pub async fn list(
        &self,
        network: NetworkId,
        table: Option<TableName>,
    ) -> Result<Vec<EntryView>, Stopped> {
        let filter = WatchFilter {
            network: Some(network),
            table,
            ..WatchFilter::default()
        };
        Ok(self.list_filtered(filter).await?.0)
    }

    /// Returns the visible entries that match a filter, and the revision from which to request changes.
    pub async fn list_filtered(
        &self,
        filter: WatchFilter,
    ) -> Result<(Vec<EntryView>, u64), Stopped> {
        let scope = self.scope;
        let copied = self.ask(move |node, _| {
            let mut stale = Vec::new();
            if scope == EntryScope::WithStale {
                stale.extend(node.stale().list(&filter));
            }
            (
                node.listings(&filter),
                stale,
                node.history().revision(),
                filter,
            )
        });
        let (listings, stale, revision, filter) = copied.await?;
        let keys = stored_keys(&listings, filter.table.as_ref());
        read(keys, move || {
            let visible = listings
                .iter()
                .flat_map(|listing| listing.entries(filter.table.as_ref(), &filter.prefix));
            (visible.chain(stale).collect(), revision)
        })
        .await
    }

    /// Calls `query` with a copy of a network, of which it reads one table or all. Returns the default if that does not exist.
    #[doc(hidden)]
    pub async fn query_network<T: Default + Send + 'static>(
        &self,
        network: NetworkId,
        table: Option<TableName>,
        query: impl FnOnce(&NetworkListing) -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        let listing = self
            .ask(move |node, _| node.netdb().listing(network, None))
            .await?;
        let keys = stored_keys(listing.as_slice(), table.as_ref());
        read(keys, move || {
            listing.as_ref().map(query).unwrap_or_default()
        })
        .await
    }
}

fn stored_keys(listings: &[NetworkListing], table: Option<&TableName>) -> usize {
    let tables = listings.iter().flat_map(|listing| listing.tables(table));
    tables.map(|(_, keys)| keys).sum()
}

async fn read<T: Send + 'static>(
    keys: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Stopped> {
    if keys <= READ_IN_TASK_MAX || TaskGroup::current().is_simulated() {
        return Ok(work());
    }
    let result = spawn_blocking(work).await;
    result.map_err(|error| {
        error
            .try_into_panic()
            .map_or(Stopped, |panic| resume_unwind(panic))
    })
}
