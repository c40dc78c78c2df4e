//! Access to the [stale entries](crate::core::stale) of the node.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{Handle, Stopped, clock::Clock};
use crate::core::{
    model::{EndpointId, EndpointRecord, NetworkId, NodeId, TableName},
    stale::{AwayMember, CheckedTables, EarlierEntry, Echo, EchoReply, StaleEntries},
    watch::EntryScope,
};

/// What the tasks that serve the stale entries wait for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct StaleWork {
    echoes_due: Option<tokio::time::Instant>,
    is_used: bool,
    needs_checks: bool,
    checked_tables_version: u64,
}

impl StaleWork {
    pub(super) fn of(stale: &StaleEntries, clock: &Clock) -> Self {
        Self {
            echoes_due: stale.poll_timeout().map(|at| clock.to_tokio(at)),
            is_used: stale.is_used(),
            needs_checks: stale.needs_checks(),
            checked_tables_version: stale.checked_tables_version(),
        }
    }
}

/// The result of [`Handle::exchange_echoes`].
#[derive(Debug)]
pub struct EchoExchange {
    /// The echoes to send.
    pub echoes: Vec<Echo>,
    /// As [`Handle::away_members`].
    pub away: Vec<AwayMember>,
    /// Whether there are stale entries.
    pub has_more: bool,
}

impl Handle {
    /// Returns a handle with another scope for [`Self::list_filtered`], [`Self::watch`], and the methods that use them.
    #[must_use]
    pub fn in_scope(&self, scope: EntryScope) -> Self {
        Self {
            scope,
            ..self.clone()
        }
    }

    /// See [`Node::keep_stale_entries`](crate::core::node::Node::keep_stale_entries). Returns [`Self::away_members`].
    pub async fn keep_stale_entries(
        &self,
        limit: Duration,
        earlier: Vec<EarlierEntry>,
    ) -> Result<Vec<AwayMember>, Stopped> {
        self.ask(move |node, now| {
            node.keep_stale_entries(now, limit, earlier);
            node.stale().away(now.instant)
        })
        .await
    }

    /// Waits until [`StaleEntries::is_used`].
    pub async fn until_stale_entries_used(&self) -> Result<(), Stopped> {
        let mut work = self.stale.clone();
        let used = work.wait_for(|work| work.is_used).await;
        used.map(drop).map_err(|_closed| Stopped)
    }

    /// Waits until [`Self::exchange_echoes`] is due, or until the last stale entry is gone if the previous exchange
    /// [had more](EchoExchange::has_more). Cancel-safe.
    pub async fn until_echoes_due(&self, had_more: bool) -> Result<(), Stopped> {
        let mut work = self.stale.clone();
        loop {
            let due = work.borrow_and_update().echoes_due;
            let changed = match due {
                Some(due) => tokio::time::timeout_at(due, work.changed()).await,
                None if had_more => return Ok(()),
                None => Ok(work.changed().await),
            };
            match changed {
                Ok(changed) => changed.map_err(|_closed| Stopped)?,
                Err(_elapsed) => return Ok(()),
            }
        }
    }

    /// See [`Node::exchange_echoes`](crate::core::node::Node::exchange_echoes).
    pub async fn exchange_echoes(&self, replies: Vec<EchoReply>) -> Result<EchoExchange, Stopped> {
        self.ask(move |node, now| EchoExchange {
            echoes: node.exchange_echoes(now, replies),
            away: node.stale().away(now.instant),
            has_more: node.stale().poll_timeout().is_some(),
        })
        .await
    }

    /// See [`Node::set_checked_tables`](crate::core::node::Node::set_checked_tables).
    pub async fn set_checked_tables(
        &self,
        network: NetworkId,
        tables: Option<BTreeSet<TableName>>,
    ) -> Result<(), Stopped> {
        self.ask(move |node, now| node.set_checked_tables(now, network, tables))
            .await
    }

    /// Returns [`StaleEntries::checked_tables`] with their version.
    pub async fn checked_tables(&self) -> Result<(CheckedTables, u64), Stopped> {
        self.ask(|node, _| {
            let stale = node.stale();
            (
                stale.checked_tables().clone(),
                stale.checked_tables_version(),
            )
        })
        .await
    }

    /// Waits until [`Self::checked_tables`] have a newer version. Cancel-safe.
    pub async fn until_checked_tables_changed(&self, version: u64) -> Result<(), Stopped> {
        let mut work = self.stale.clone();
        let changed = work
            .wait_for(|work| work.checked_tables_version > version)
            .await;
        changed.map(drop).map_err(|_closed| Stopped)
    }

    /// Waits until [`StaleEntries::needs_checks`], and returns the endpoints to check in one network. Cancel-safe.
    pub async fn endpoints_to_check(
        &self,
        network: NetworkId,
    ) -> Result<Vec<(NodeId, EndpointRecord)>, Stopped> {
        let mut work = self.stale.clone();
        let needed = work.wait_for(|work| work.needs_checks).await.map(drop);
        needed.map_err(|_closed| Stopped)?;
        self.ask(move |node, _| node.stale().endpoints_to_check(network))
            .await
    }

    /// See [`Node::handle_endpoint_check`](crate::core::node::Node::handle_endpoint_check).
    pub async fn report_endpoint_check(
        &self,
        network: NetworkId,
        results: BTreeMap<EndpointId, bool>,
    ) -> Result<(), Stopped> {
        self.ask(move |node, now| node.handle_endpoint_check(now, network, &results))
            .await
    }

    /// Returns the members that have stale entries and have not returned.
    pub async fn away_members(&self) -> Result<Vec<AwayMember>, Stopped> {
        self.ask(|node, now| node.stale().away(now.instant)).await
    }
}
