//! Passes the changes of the network database through the [stale entries](crate::stale) to the watch history.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{Node, NodeEvent};
use crate::{
    model::{EndpointId, NetworkId, NodeId, Now, TableName},
    netdb::{ATTACH_TABLE, EntryChange, LISTED_TABLE, READY_TABLE},
    stale::{EarlierEntry, Echo, EchoReply, StaleEntries},
    tables::CAPABILITIES,
    watch::{EntryScope, WatchFilter},
};

impl Node {
    /// Keeps the routes and names of members that are down, for at most `limit`. Must be called before the first reader of
    /// [`EntryScope::WithStale`] starts.
    ///
    /// `earlier` are the entries of the node's previous run, if it has left endpoints in the kernel.
    pub fn keep_stale_entries(&mut self, now: Now, limit: Duration, earlier: Vec<EarlierEntry>) {
        let (visible, _) = self.list(&WatchFilter::default());
        self.stale.start(now.instant, limit, earlier, visible);
    }

    /// Handles the replies that have arrived since the last call, and returns the echoes to send. Must be called at the time of
    /// [`StaleEntries::poll_timeout`].
    pub fn exchange_echoes(&mut self, now: Now, replies: Vec<EchoReply>) -> Vec<Echo> {
        for reply in replies {
            self.stale.handle_reply(reply);
        }
        let rtt = |node| self.membership.health(node).rtt.unwrap_or_default();
        let echoes = self.stale.poll_echoes(now.instant, rtt);
        self.record_changes(now);
        echoes
    }

    /// Sets the tables of a network's driver if it checks endpoints, so that their entries can become stale; otherwise `None`.
    pub fn set_checked_tables(
        &mut self,
        now: Now,
        network: NetworkId,
        tables: Option<BTreeSet<TableName>>,
    ) {
        self.stale.set_checked_tables(network, tables);
        self.record_changes(now);
    }

    /// Handles the result of a driver's check of [`StaleEntries::endpoints_to_check`]: for each endpoint, whether it has answered.
    pub fn handle_endpoint_check(
        &mut self,
        now: Now,
        network: NetworkId,
        results: &BTreeMap<EndpointId, bool>,
    ) {
        self.stale.handle_check(network, results);
        self.record_changes(now);
    }

    /// Returns the stale entries for queries.
    pub fn stale(&self) -> &StaleEntries {
        &self.stale
    }

    /// Releases the entries of a member that has left or was removed, also those that a pending change hides.
    pub(super) fn release_stale(&mut self, now: Now, node: NodeId) {
        self.record_changes(now);
        self.stale.release(node);
        self.record_changes(now);
    }

    pub(super) fn record_changes(&mut self, now: Now) {
        let before = self.history.revision();
        self.record_stale_changes();
        while let Some(change) = self.netdb.poll_change() {
            self.delays.record(now.wall, &change);
            let is_stale = self.stale.handle_change(now.instant, &change);
            self.record_stale_changes();
            if self.is_unwatched(&change) {
                continue;
            }
            let only = is_stale.then_some(EntryScope::Visible);
            self.history.record_for(only, change);
        }
        if self.history.revision() != before {
            self.emit(NodeEvent::Changed);
        }
    }

    /// Returns whether no watch can ask for a change. Each member has such entries, and the history would be a quarter of the memory.
    fn is_unwatched(&self, change: &EntryChange) -> bool {
        let unwatched = [
            ATTACH_TABLE,
            LISTED_TABLE,
            READY_TABLE,
            CAPABILITIES.as_str(),
        ];
        self.is_light
            && change.network == NetworkId::CLUSTER
            && unwatched.contains(&change.table.as_str())
    }

    fn record_stale_changes(&mut self) {
        while let Some(change) = self.stale.poll_change() {
            self.history.record_for(Some(EntryScope::WithStale), change);
        }
    }
}
