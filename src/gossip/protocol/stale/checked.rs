//! The stale entries of networks that have no echoes. Their driver checks which endpoints still answer.
//!
//! The entries of a driver have keys of its own, so they are kept and released together, for each member and network.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use super::{AwayMember, RETURN_MAX, groups::change_of, is_kept};
use crate::{
    model::{
        EndpointId, EndpointRecord, Hlc, Instant, Key, NetworkId, NodeId, TableEntry, TableName,
        Value,
    },
    netdb::{EntryChange, EntryView},
    tables::ENDPOINTS,
    watch::WatchFilter,
};

/// Time between two checks of a driver, and the length of a round.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of checks without an endpoint that answers, after which the host has failed.
const SILENT_MAX: u8 = 5;
/// Number of rounds without a check, after which the names are removed. The entries of the driver stay: it may only be restarting.
const UNCHECKED_MAX: u8 = 5;
/// Number of checks without an answer after which an endpoint loses its names.
const MISSES_MAX: u8 = 2;

/// The tables of the driver of each such network.
pub type CheckedTables = BTreeMap<NetworkId, BTreeSet<TableName>>;

type EntryPlace = (NetworkId, TableName, Key);

#[derive(Debug)]
pub(super) struct CheckedEntries {
    own: NodeId,
    tables: CheckedTables,
    /// Number of changes of `tables`.
    tables_version: u64,
    entries: BTreeMap<EntryPlace, CheckedEntry>,
    members: BTreeMap<(NetworkId, NodeId), CheckedMember>,
    next_round: Instant,
    changes: VecDeque<EntryChange>,
}

#[derive(Debug)]
struct CheckedEntry {
    owner: NodeId,
    value: Value,
    /// For the record of an endpoint: the consecutive checks that it has not answered.
    misses: u8,
}

#[derive(Debug)]
struct CheckedMember {
    expires: Instant,
    has_returned: bool,
    silent_checks: u8,
    unchecked_rounds: u8,
    answering: usize,
}

impl CheckedEntries {
    pub(super) fn new(own: NodeId) -> Self {
        Self {
            own,
            tables: CheckedTables::new(),
            tables_version: 0,
            entries: BTreeMap::new(),
            members: BTreeMap::new(),
            next_round: Instant::default(),
            changes: VecDeque::new(),
        }
    }

    pub(super) fn tables(&self) -> &CheckedTables {
        &self.tables
    }

    pub(super) fn tables_version(&self) -> u64 {
        self.tables_version
    }

    /// Sets the tables of a network's driver. With `None`, the driver does not check endpoints, and its entries are released.
    pub(super) fn set_tables(&mut self, network: NetworkId, tables: Option<BTreeSet<TableName>>) {
        if self.tables.get(&network) == tables.as_ref() {
            return;
        }
        self.tables_version += 1;
        match tables {
            Some(tables) => drop(self.tables.insert(network, tables)),
            None => {
                self.tables.remove(&network);
                self.release_where(|(of, _), _| *of == network);
            }
        }
    }

    /// Returns whether the entries of a table become stale here.
    pub(super) fn keeps(&self, network: NetworkId, table: &TableName) -> bool {
        let tables = self.tables.get(&network);
        tables.is_some_and(|tables| tables.contains(table) || is_kept(network, table))
    }

    /// Keeps an entry of a member that is down. If no other entry is stale, the first round ends at `first_round`.
    pub(super) fn insert(
        &mut self,
        network: NetworkId,
        owner: NodeId,
        entry: TableEntry,
        first_round: Instant,
        expires: Instant,
    ) {
        if self.members.is_empty() {
            self.next_round = first_round;
        }
        let member = self.members.get(&(network, owner));
        if member.is_none_or(|member| member.has_returned) {
            let down = CheckedMember {
                expires,
                has_returned: false,
                silent_checks: 0,
                unchecked_rounds: 0,
                answering: 0,
            };
            self.members.insert((network, owner), down);
        }
        let TableEntry { table, key, value } = entry;
        let entry = CheckedEntry {
            owner,
            value,
            misses: 0,
        };
        self.entries.insert((network, table, key), entry);
    }

    /// Removes the stale entry that a visible change replaces.
    pub(super) fn replace(&mut self, change: &EntryChange) {
        if !self.entries.is_empty() {
            let place = (change.network, change.table.clone(), change.key.clone());
            self.entries.remove(&place);
        }
    }

    pub(super) fn handle_return(&mut self, now: Instant, node: NodeId) {
        for ((_, owner), member) in &mut self.members {
            if *owner == node && !member.has_returned {
                member.expires = now + RETURN_MAX;
                member.has_returned = true;
            }
        }
    }

    pub(super) fn release(&mut self, node: NodeId) {
        self.release_where(|(_, owner), _| *owner == node);
    }

    /// Returns the stale endpoints of a network with their owners, also those without names.
    pub(super) fn endpoints(&self, network: NetworkId) -> Vec<(NodeId, EndpointRecord)> {
        let entries = self.entries.iter();
        let records = entries.filter(|((of, table, _), _)| *of == network && ENDPOINTS.is(table));
        let read =
            |entry: &CheckedEntry| Some((entry.owner, ENDPOINTS.read_record(&entry.value).ok()?));
        records.filter_map(|(_, entry)| read(entry)).collect()
    }

    /// Handles the result of a check: for each endpoint that was asked, whether it has answered.
    pub(super) fn handle_check(
        &mut self,
        network: NetworkId,
        results: &BTreeMap<EndpointId, bool>,
    ) {
        let mut answering = BTreeMap::<NodeId, usize>::new();
        for (endpoint, has_answered) in results {
            let place = (network, ENDPOINTS.name(), ENDPOINTS.key(endpoint));
            let Some(entry) = self.entries.get_mut(&place) else {
                continue;
            };
            let was_shown = entry.is_shown();
            entry.misses = if *has_answered {
                0
            } else {
                MISSES_MAX.min(entry.misses + 1)
            };
            if entry.is_shown() != was_shown {
                self.changes
                    .push_back(entry.change(self.own, place, !was_shown));
            }
            *answering.entry(entry.owner).or_default() += usize::from(*has_answered);
        }
        for (owner, count) in answering {
            if let Some(member) = self.members.get_mut(&(network, owner)) {
                member.answering = count;
                member.unchecked_rounds = 0;
                member.silent_checks = if count > 0 {
                    0
                } else {
                    member.silent_checks + 1
                };
            }
        }
        self.release_where(|_, member| member.silent_checks >= SILENT_MAX);
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        (!self.members.is_empty()).then_some(self.next_round)
    }

    /// Ends the current round, if that is due. Rounds are counted in calls, so a node that was frozen removes no names.
    pub(super) fn handle_timeout(&mut self, now: Instant) {
        if self.poll_timeout().is_none_or(|due| now < due) {
            return;
        }
        self.next_round = now + CHECK_INTERVAL;
        for member in self.members.values_mut() {
            member.unchecked_rounds = member.unchecked_rounds.saturating_add(1);
        }
        let mut with_endpoints = BTreeSet::new();
        for (place, entry) in self
            .entries
            .iter_mut()
            .filter(|((_, table, _), _)| ENDPOINTS.is(table))
        {
            with_endpoints.insert((place.0, entry.owner));
            if let Some(member) = self.members.get_mut(&(place.0, entry.owner))
                && member.unchecked_rounds >= UNCHECKED_MAX
                && entry.is_shown()
            {
                member.answering = 0;
                entry.misses = MISSES_MAX;
                self.changes
                    .push_back(entry.change(self.own, place.clone(), false));
            }
        }
        // The entries of a returned member are replaced one by one.
        self.release_where(|key, member| {
            member.expires <= now || !(member.has_returned || with_endpoints.contains(key))
        });
    }

    pub(super) fn poll_change(&mut self) -> Option<EntryChange> {
        self.changes.pop_front()
    }

    pub(super) fn list<'a>(
        &'a self,
        filter: &'a WatchFilter,
    ) -> impl Iterator<Item = EntryView> + 'a {
        let entries = self.entries.iter();
        let shown = entries.filter(|((network, table, key), entry)| {
            entry.is_shown() && filter.matches(*network, table, key)
        });
        shown.map(|((network, table, key), entry)| EntryView {
            network: *network,
            table: table.clone(),
            key: key.clone(),
            value: entry.value.clone(),
            owner: entry.owner,
            written: Hlc::default(),
            ours: false,
        })
    }

    /// Returns each member that has not returned, once for each of its networks.
    pub(super) fn away(&self, now: Instant) -> impl Iterator<Item = AwayMember> {
        let away = self
            .members
            .iter()
            .filter(|(_, member)| !member.has_returned);
        away.map(move |((_, node), member)| AwayMember {
            node: *node,
            endpoints: member.answering,
            remaining: member.expires.saturating_duration_since(now),
        })
    }

    fn release_where(
        &mut self,
        is_released: impl Fn(&(NetworkId, NodeId), &CheckedMember) -> bool,
    ) {
        let before = self.members.len();
        self.members.retain(|key, member| !is_released(key, member));
        if self.members.len() == before {
            return;
        }
        let has_no_member = |(network, ..): &EntryPlace, entry: &mut CheckedEntry| {
            !self.members.contains_key(&(*network, entry.owner))
        };
        for (place, entry) in self.entries.extract_if(.., has_no_member) {
            if entry.is_shown() {
                self.changes.push_back(entry.change(self.own, place, false));
            }
        }
    }
}

impl CheckedEntry {
    fn is_shown(&self) -> bool {
        self.misses < MISSES_MAX
    }

    fn change(
        &self,
        own: NodeId,
        (network, table, key): EntryPlace,
        is_shown: bool,
    ) -> EntryChange {
        change_of(
            &(network, key),
            self.owner,
            own,
            &(table, self.value.clone()),
            is_shown,
        )
    }
}
