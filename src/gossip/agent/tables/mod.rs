//! Tables: reading, and entries that users write.

mod barrier;
mod built_in;
mod claims;
mod commit_delay;
mod expiry;
mod extensions;
mod locks;
pub mod pending_removals;
mod request;
mod restore;
pub mod temporary_entries;
mod writer;

use std::{sync::Arc, time::Duration};

use futures_util::future::try_join;
use serde::{Deserialize, Serialize};
use weft_protocol::{
    front_end::FrontEnd,
    model::{Key, NetworkId, TableName, Value},
    netdb::{EntryView, PutMode},
    watch::WatchFilter,
};
use weft_transport::{Stopped, Watcher};

pub(crate) use self::restore::put_until_done;
pub use self::{
    barrier::{Applied, LaggingMember, LogPosition},
    extensions::{EntryStore, Networks, Reply, WrittenNetwork},
    locks::EntryLocks,
    request::{KeyRange, PutOptions},
};
use self::{expiry::EntryExpiry, request::TableOperation, writer::TableWriter};
use crate::{Agent, AgentError};

/// A revision that no history contains. A watch from it begins with a new list.
const EXPIRED_REVISION: u64 = 0;

/// One table of `GET /v1/networks/{network}/tables`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TableSummary {
    /// The table.
    pub name: TableName,
    /// Number of visible entries.
    pub entries: u64,
}

/// Lists the tables of networks, and writes the entries of users. A network is given by its name or its id.
#[derive(Clone)]
pub struct Tables {
    agent: Agent,
    /// `None` if the node has only the built-in network.
    networks: Option<Arc<dyn Networks>>,
    writer: Arc<TableWriter>,
    expiry: Arc<EntryExpiry>,
}

impl Tables {
    pub fn new(
        agent: &Agent,
        store: Arc<dyn EntryStore>,
        networks: Option<Arc<dyn Networks>>,
    ) -> Self {
        Self {
            agent: agent.clone(),
            writer: TableWriter::new(agent.clone(), store.clone(), networks.clone()),
            expiry: EntryExpiry::new(agent.clone(), store, networks.clone()),
            networks,
        }
    }

    /// Removes expired entries and lost claims until the node stops.
    pub async fn run_expiry(self) -> Result<(), Stopped> {
        try_join(self.expiry.run(), claims::end_lost(&self.agent)).await?;
        Ok(())
    }

    /// Lists the tables of a network that have entries.
    pub async fn list(&self, network: &str) -> Result<Vec<TableSummary>, AgentError> {
        let network = self.readable_network(network).await?;
        let counted = self.agent.handle.query_network(network, None, |listing| {
            let tables = listing.tables(None).map(|(name, _)| TableSummary {
                name: name.clone(),
                entries: listing.entries_after(name, &[], None).count() as u64,
            });
            Vec::from_iter(tables.filter(|table| table.entries > 0))
        });
        let mut tables = counted.await?;
        tables.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(tables)
    }

    /// Lists a part of a table.
    pub async fn entries(
        &self,
        network: &str,
        table: TableName,
        range: KeyRange,
    ) -> Result<Vec<EntryView>, AgentError> {
        let network = self.readable_network(network).await?;
        let listed =
            self.agent
                .handle
                .query_network(network, Some(table.clone()), move |listing| {
                    let entries =
                        listing.entries_after(&table, &range.prefix, range.after.as_ref());
                    entries.take(range.limit.unwrap_or(usize::MAX)).collect()
                });
        Ok(listed.await?)
    }

    /// Returns one entry.
    pub async fn get(
        &self,
        network: &str,
        table: TableName,
        key: Key,
    ) -> Result<EntryView, AgentError> {
        let network = self.synced_network(network).await?;
        let get = || self.agent.handle.get(network, table.clone(), key.clone());
        if let Some(found) = get().await? {
            return Ok(found);
        }
        self.agent.handle.until_caught_up(Some(network)).await?;
        get().await?.ok_or(AgentError::NoSuchEntry)
    }

    /// Writes entries of one table, all or none.
    pub async fn put_all(
        &self,
        network: &str,
        table: TableName,
        entries: Vec<(Key, Value)>,
        options: PutOptions,
    ) -> Result<(), AgentError> {
        let condition = options.condition();
        let operation = TableOperation::put(entries, options)?;
        let written = match self.networks_for(network).await? {
            Some(networks) => {
                let found = networks.find_writable(network, operation.keys(&table));
                WrittenNetwork::Listed(found.await?)
            }
            None => WrittenNetwork::BuiltIn,
        };
        let readiness = &self.agent.readiness;
        if condition == Some(PutMode::Upsert) {
            readiness.wait_during_start(written.id()).await?;
        } else {
            readiness.require(written.id(), network).await?;
        }
        if condition.is_some() {
            self.agent.namesakes.until_predecessors_are_down().await?;
        } else {
            // A claim must be later than the entries that a returning member has written meanwhile.
            self.agent
                .handle
                .until_caught_up(Some(written.id()))
                .await?;
        }
        self.write(network, written, table, operation).await
    }

    /// Removes an entry of this node.
    pub async fn remove(
        &self,
        network: &str,
        table: TableName,
        key: Key,
    ) -> Result<(), AgentError> {
        let written = self.written_network(network).await?;
        let removed = self
            .write(
                network,
                written,
                table.clone(),
                TableOperation::Remove(key.clone()),
            )
            .await;
        if !matches!(removed, Err(AgentError::NoSuchEntry)) {
            return removed;
        }
        let owner = self.get(network, table, key).await?.owner;
        if owner == self.agent.node {
            // A later request has written it.
            return Err(AgentError::NoSuchEntry);
        }
        let error = AgentError::NotOwner {
            owner: owner.into(),
        };
        Err(self.agent.name_owner(error).await)
    }

    /// Waits at most `limit` until every live member of a network has all changes of this node, and these are at least `min_nodes`.
    /// Also returns the number of members that have acknowledged them.
    pub async fn applied(
        &self,
        network: &str,
        limit: Duration,
        min_nodes: usize,
    ) -> Result<(Applied, usize), AgentError> {
        let id = self.written_network(network).await?.id();
        self.agent.readiness.require_restored(id, network).await?;
        self.agent.counted_barrier(id, limit, min_nodes).await
    }

    /// Watches a network, one of its tables, or a key prefix, from a revision or from now on.
    pub async fn watch(
        &self,
        network: &str,
        table: Option<TableName>,
        prefix: Vec<u8>,
        from: Option<u64>,
    ) -> Result<Watcher, AgentError> {
        let network = self.readable_network(network).await?;
        let from = match from {
            // The name may have belonged to another network at that revision.
            Some(after) if !self.agent.handle.can_resume(network, after).await? => {
                Some(EXPIRED_REVISION)
            }
            from => from,
        };
        let filter = WatchFilter {
            network: Some(network),
            table,
            prefix,
        };
        Ok(self.agent.handle.watch(filter, from))
    }

    /// Finds a network, and waits until this node shows the entries of all live members.
    async fn readable_network(&self, wanted: &str) -> Result<NetworkId, AgentError> {
        let network = self.synced_network(wanted).await?;
        self.agent.handle.until_caught_up(Some(network)).await?;
        Ok(network)
    }

    async fn synced_network(&self, wanted: &str) -> Result<NetworkId, AgentError> {
        let network = match self.networks_for(wanted).await? {
            Some(networks) => networks.find_readable(wanted).await?,
            None => NetworkId::BUILT_IN,
        };
        self.agent.readiness.require(network, wanted).await?;
        Ok(network)
    }

    /// Returns what finds a network. For the built-in one, it attaches this node and returns `None`.
    async fn networks_for(&self, wanted: &str) -> Result<Option<&dyn Networks>, AgentError> {
        if wanted == NetworkId::BUILT_IN_NAME {
            return self.carry_built_in().await.map(|()| None);
        }
        let networks = self.networks.as_deref();
        networks
            .map(Some)
            .ok_or_else(|| AgentError::NoSuchNetwork(wanted.to_owned()))
    }

    async fn written_network(&self, wanted: &str) -> Result<WrittenNetwork, AgentError> {
        Ok(match self.networks_for(wanted).await? {
            Some(networks) => WrittenNetwork::Listed(networks.find_written(wanted).await?),
            None => WrittenNetwork::BuiltIn,
        })
    }

    async fn write(
        &self,
        name: &str,
        network: WrittenNetwork,
        table: TableName,
        operation: TableOperation,
    ) -> Result<(), AgentError> {
        match self.writer.write(network, table, operation).await {
            Err(error @ AgentError::NotAttached(_)) => Err(AgentError::Named {
                text: not_attached_text(name, self.agent.front_end()),
                error: Box::new(error),
            }),
            written => written,
        }
    }
}

/// Returns the text of [`AgentError::NotAttached`] for a network with a known name.
pub fn not_attached_text(network: &str, front: &FrontEnd) -> String {
    let hint = format!("; `weft network inspect {network}` shows its state");
    format!(
        "this node has not attached to network {network} yet: try again{}",
        front.for_daemon(&hint)
    )
}
