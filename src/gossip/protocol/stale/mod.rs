//! Stale entries: the routes and names of a member that is down while its endpoints still answer.
//!
//! The kernel forwards packets without a daemon. So when the network database hides the entries of a member that is down, this node
//! keeps a copy of those that its data plane and its DNS servers use. It then sends echoes to the member's endpoints, which the
//! other kernel answers, as in the echo function of BFD (RFC 5880 §3.2).
//!
//! | echoes | conclusion | effect |
//! |---|---|---|
//! | all are answered | the daemon is away | the entries are kept, up to a time limit |
//! | one endpoint is silent | its container has ended | its names are hidden until it answers |
//! | none is answered | the host has failed | all entries are released |
//! | none is answered any more | the host or its link has failed | all names are hidden until it answers, up to the time limit |
//!
//! In the networks of other drivers, the driver checks the endpoints instead, if it can (`checked`).
//!
//! Only readers of [`EntryScope::WithStale`](crate::watch::EntryScope) see stale entries.
//!
//! **Invariant:** a visible entry has priority. It replaces the stale entry with its key, and a stale endpoint with one of its
//! addresses.

mod checked;
mod echoes;
mod groups;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

pub use self::checked::{CHECK_INTERVAL, CheckedTables};
use self::{
    checked::CheckedEntries,
    echoes::MemberEchoes,
    groups::{EntryGroups, GroupKey, change_of, read_peer},
};
use crate::{
    model::{
        EndpointId, EndpointRecord, Instant, Mac, NetworkId, NodeId, PeerRecord, TableEntry,
        TableName,
    },
    netdb::{EntryChange, EntryChangeKind, EntryView, RemovalReason},
    tables::{
        ENDPOINTS, NETWORKS, NODES, OVERLAY_PEERS, SERVICES, UNDERLAYS, WIREGUARD,
        describes_endpoints,
    },
    watch::WatchFilter,
};

/// Time for a restarted node to set up its networks, and to receive the entries of live members, before it sends echoes.
const AFTER_RESTART: Duration = Duration::from_secs(5);
/// Time for the entries of a returned member to arrive, before echoes check the remaining stale ones.
const AFTER_RETURN: Duration = Duration::from_secs(1);
/// Maximum time for which the stale entries of a returned member are kept.
const RETURN_MAX: Duration = Duration::from_secs(30);

/// A request that the kernel of another host answers if an endpoint exists.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Echo {
    /// The network.
    pub network: NetworkId,
    /// An endpoint of this node. The other host has a forwarding entry only for the endpoints that its daemon has known.
    pub from: PeerRecord,
    /// The stale endpoint.
    pub to: PeerRecord,
}

/// The answer to an [`Echo`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EchoReply {
    /// The network.
    pub network: NetworkId,
    /// The stale endpoint.
    pub from: Mac,
    /// The endpoint of this node.
    pub to: Mac,
}

/// A member that has stale entries and has not returned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AwayMember {
    /// The member.
    pub node: NodeId,
    /// Number of its endpoints that answer; zero before the first answer, and while its host is silent.
    pub endpoints: usize,
    /// Time until its entries are released.
    pub remaining: Duration,
}

/// Returns whether the entries of a table can become stale.
pub fn is_kept(network: NetworkId, table: &TableName) -> bool {
    match network {
        NetworkId::CLUSTER => {
            UNDERLAYS.is(table) || WIREGUARD.is(table) || NETWORKS.is(table) || SERVICES.is(table)
        }
        _ => ENDPOINTS.is(table) || OVERLAY_PEERS.is(table) || describes_endpoints(table),
    }
}

/// The stale entries of one node. Their number is limited by that of the entries in the network database.
#[derive(Debug)]
pub struct StaleEntries {
    own: NodeId,
    /// Zero: no entry becomes stale.
    limit: Duration,
    has_had_endpoint: bool,
    /// The endpoints of this node in overlay networks.
    locals: BTreeMap<NetworkId, BTreeMap<Mac, PeerRecord>>,
    members: BTreeMap<NodeId, StaleMember>,
    groups: EntryGroups,
    checked: CheckedEntries,
    /// Selects the sender of an echo while no sender is known to work.
    turn: usize,
    /// Set by [`Self::start`], so a program without endpoints does not contain that code.
    follow: Option<fn(&mut Self, Instant, &EntryChange) -> bool>,
}

#[derive(Debug)]
struct StaleMember {
    groups: BTreeSet<GroupKey>,
    echoes: MemberEchoes,
    /// For each network, the endpoint of this node that got the last reply.
    senders: BTreeMap<NetworkId, Mac>,
    expires: Instant,
    has_returned: bool,
}

impl StaleEntries {
    /// Creates the state of a node that keeps no entries, until [`Self::start`].
    pub(crate) fn new(own: NodeId) -> Self {
        Self {
            own,
            limit: Duration::ZERO,
            has_had_endpoint: false,
            locals: BTreeMap::new(),
            members: BTreeMap::new(),
            groups: EntryGroups::new(own),
            checked: CheckedEntries::new(own),
            turn: 0,
            follow: None,
        }
    }

    /// Keeps entries for at most `limit` from now on. `visible` are the current entries.
    ///
    /// `earlier` are the entries of the node's previous run. They are stale until their owners return. Without them, a restarted
    /// node would disconnect the members that are away.
    pub(crate) fn start(
        &mut self,
        now: Instant,
        limit: Duration,
        earlier: Vec<EarlierEntry>,
        visible: Vec<EntryView>,
    ) {
        self.limit = limit;
        self.follow = (!limit.is_zero()).then_some(Self::follow_change);
        // The previous run has kept entries in other tables only for drivers that check endpoints.
        let mut of_drivers = CheckedTables::new();
        for (network, _, entry) in &earlier {
            if *network != NetworkId::CLUSTER && !is_kept(*network, &entry.table) {
                of_drivers
                    .entry(*network)
                    .or_default()
                    .insert(entry.table.clone());
            }
        }
        for (network, tables) in of_drivers {
            self.checked.set_tables(network, Some(tables));
        }
        for (network, owner, entry) in earlier.into_iter().filter(|_| !limit.is_zero()) {
            if owner != self.own && self.checked.keeps(network, &entry.table) {
                self.checked
                    .insert(network, owner, entry, now + AFTER_RESTART, now + limit);
                continue;
            }
            if !is_kept(network, &entry.table) {
                continue;
            }
            let member = self.members.entry(owner);
            member.or_insert_with(|| StaleMember::new(MemberEchoes::paused(), now + limit));
            self.insert(network, owner, entry);
        }
        for it in visible {
            let created = change_of(
                &(it.network, it.key),
                it.owner,
                self.own,
                &(it.table, it.value),
                true,
            );
            self.handle_change(now, &created);
        }
        while self.groups.poll_change().is_some() {}
    }

    /// Handles a change of the visible entries. Returns whether it removes an entry that is now stale.
    pub(crate) fn handle_change(&mut self, now: Instant, change: &EntryChange) -> bool {
        self.follow.is_some_and(|follow| follow(self, now, change))
    }

    fn follow_change(&mut self, now: Instant, change: &EntryChange) -> bool {
        let EntryChange { network, owner, .. } = *change;
        if change.ours {
            self.handle_own_change(change);
        }
        let is_ready = network == NetworkId::CLUSTER && NODES.is(&change.table);
        if change.value.is_some() && (is_ready || owner == NodeId::CLUSTER) {
            self.handle_return(now, owner);
        }
        let is_hidden = change.kind == EntryChangeKind::Deleted(RemovalReason::OwnerDown);
        self.checked.replace(change);
        if is_hidden
            && self.checked.keeps(network, &change.table)
            && let Some(value) = change.previous.clone()
        {
            let entry = TableEntry {
                table: change.table.clone(),
                key: change.key.clone(),
                value,
            };
            self.checked.insert(
                network,
                owner,
                entry,
                now + CHECK_INTERVAL,
                now + self.limit,
            );
            return true;
        }
        if !is_kept(network, &change.table) {
            return false;
        }
        if !is_hidden {
            self.groups.replace(change);
            self.forget_removed();
            return false;
        }
        let can_ask = match network {
            NetworkId::CLUSTER => !self.locals.is_empty(),
            _ => self.locals.contains_key(&network),
        };
        let Some(value) = change.previous.clone().filter(|_| can_ask) else {
            return false;
        };
        let down = || StaleMember::new(MemberEchoes::urgent(now), now + self.limit);
        let member = self.members.entry(owner).or_insert_with(down);
        if member.has_returned || member.echoes.poll_timeout().is_none() {
            member.echoes.restart(now);
            (member.expires, member.has_returned) = (now + self.limit, false);
        }
        let (table, key) = (change.table.clone(), change.key.clone());
        self.insert(network, owner, TableEntry { table, key, value });
        true
    }

    /// Releases all entries of a member, for example because it has left or was removed.
    pub(crate) fn release(&mut self, node: NodeId) {
        self.checked.release(node);
        self.release_echoed(node);
    }

    /// Sets the tables of a network's driver if it checks endpoints; otherwise `None`.
    pub(crate) fn set_checked_tables(
        &mut self,
        network: NetworkId,
        tables: Option<BTreeSet<TableName>>,
    ) {
        self.checked.set_tables(network, tables);
    }

    /// Returns the tables of the drivers that check endpoints.
    pub fn checked_tables(&self) -> &CheckedTables {
        self.checked.tables()
    }

    /// Returns a number that changes with [`Self::checked_tables`].
    pub fn checked_tables_version(&self) -> u64 {
        self.checked.tables_version()
    }

    /// Returns whether a driver has stale endpoints to check.
    pub fn needs_checks(&self) -> bool {
        self.checked.poll_timeout().is_some()
    }

    /// Returns the stale endpoints that the driver of a network checks, with their owners.
    pub fn endpoints_to_check(&self, network: NetworkId) -> Vec<(NodeId, EndpointRecord)> {
        self.checked.endpoints(network)
    }

    /// Handles the result of a driver's check: for each endpoint, whether it has answered.
    pub(crate) fn handle_check(
        &mut self,
        network: NetworkId,
        results: &BTreeMap<EndpointId, bool>,
    ) {
        self.checked.handle_check(network, results);
    }

    /// Releases the entries of a member that depend on echoes.
    fn release_echoed(&mut self, node: NodeId) {
        for key in (self.members.remove(&node).into_iter()).flat_map(|member| member.groups) {
            self.groups.release_group(&key);
        }
        self.forget_removed();
    }

    /// Handles the answer to an echo.
    pub(crate) fn handle_reply(&mut self, reply: EchoReply) {
        let Some((owner, key)) = self.groups.find(reply.network, reply.from) else {
            return;
        };
        let Some(member) = self.members.get_mut(&owner) else {
            return;
        };
        member.senders.insert(reply.network, reply.to);
        for key in member.echoes.handle_reply(key) {
            self.groups.set_silent(&key, false);
        }
    }

    /// Returns when the next round of echoes, or a time limit, is due.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let members = self.members.values();
        let due = members.flat_map(|member| [member.echoes.poll_timeout(), Some(member.expires)]);
        due.chain([self.checked.poll_timeout()]).flatten().min()
    }

    /// Evaluates the replies since the last call, and returns the echoes that are due.
    ///
    /// Losses are counted in calls, not in time, so a caller that is late does not take a member for dead.
    pub(crate) fn poll_echoes(
        &mut self,
        now: Instant,
        rtt: impl Fn(NodeId) -> Duration,
    ) -> Vec<Echo> {
        self.checked.handle_timeout(now);
        let mut echoes = Vec::new();
        for node in self.members.keys().copied().collect::<Vec<_>>() {
            let Some(member) = self.members.get_mut(&node) else {
                continue;
            };
            let round = member.echoes.poll_round(now, rtt(node));
            let is_needed = !member.has_returned || !member.groups.is_empty();
            let Some(round) = round.filter(|_| is_needed && now < member.expires) else {
                self.release_echoed(node);
                continue;
            };
            for key in &round.silent {
                self.groups.set_silent(key, true);
            }
            echoes.extend(round.asked.iter().filter_map(|key| self.echo(node, key)));
        }
        echoes
    }

    /// Returns the next change of the stale entries. An entry that becomes stale or visible has none.
    pub(crate) fn poll_change(&mut self) -> Option<EntryChange> {
        self.groups
            .poll_change()
            .or_else(|| self.checked.poll_change())
    }

    /// Returns the stale entries that match a filter.
    pub fn list<'a>(&'a self, filter: &'a WatchFilter) -> impl Iterator<Item = EntryView> + 'a {
        self.groups.list(filter).chain(self.checked.list(filter))
    }

    /// Returns the other members that have stale entries and have not returned.
    pub fn away(&self, now: Instant) -> Vec<AwayMember> {
        let members = self.members.iter().filter(|(node, member)| {
            !member.has_returned && ![self.own, NodeId::CLUSTER].contains(node)
        });
        let away = members.map(|(node, member)| AwayMember {
            node: *node,
            endpoints: member.echoes.answering(),
            remaining: member.expires.saturating_duration_since(now),
        });
        let mut all = BTreeMap::<NodeId, AwayMember>::new();
        for member in away.chain(self.checked.away(now)) {
            let sum = all
                .entry(member.node)
                .and_modify(|sum| sum.endpoints += member.endpoints);
            sum.or_insert(member);
        }
        all.into_values().collect()
    }

    /// Returns whether the next run of this node needs its entries: it keeps stale entries, and has had an endpoint.
    pub fn is_used(&self) -> bool {
        self.has_had_endpoint
    }

    fn handle_own_change(&mut self, change: &EntryChange) {
        if change.network == NetworkId::CLUSTER {
            return;
        }
        self.has_had_endpoint |= ENDPOINTS.is(&change.table);
        if !OVERLAY_PEERS.is(&change.table) {
            return;
        }
        let locals = self.locals.entry(change.network).or_default();
        if let Some(before) = change.previous.as_ref().and_then(read_peer) {
            locals.remove(&before.mac);
        }
        let now = change.value.as_ref().and_then(read_peer);
        locals.extend(now.map(|peer| (peer.mac, peer)));
        if locals.is_empty() {
            self.locals.remove(&change.network);
        }
    }

    /// Handles the entry that an owner writes after all others. For the cluster log, any entry counts.
    fn handle_return(&mut self, now: Instant, owner: NodeId) {
        if owner == self.own {
            return self.release(owner);
        }
        self.checked.handle_return(now, owner);
        if let Some(member) = self.members.get_mut(&owner).filter(|it| !it.has_returned) {
            (member.expires, member.has_returned) = (now + RETURN_MAX, true);
            member.echoes.continue_at(now + AFTER_RETURN);
        }
        if owner == NodeId::CLUSTER {
            // A restarted node needs the records of the networks to send echoes.
            let others = self
                .members
                .iter_mut()
                .filter(|(node, _)| **node != self.own);
            for (_, member) in others.filter(|(_, it)| it.echoes.poll_timeout().is_none()) {
                member.echoes.continue_at(now + AFTER_RESTART);
            }
        }
    }

    /// Adds an entry of an owner in `members`.
    fn insert(&mut self, network: NetworkId, owner: NodeId, entry: TableEntry) {
        let key = (network, entry.key.clone());
        self.groups.insert(network, owner, entry);
        self.forget_removed();
        if let Some(member) = self.members.get_mut(&owner) {
            if network != NetworkId::CLUSTER {
                member.echoes.add(key.clone());
            }
            member.groups.insert(key);
        }
    }

    fn forget_removed(&mut self) {
        while let Some((owner, key)) = self.groups.poll_removed() {
            if let Some(member) = self.members.get_mut(&owner) {
                member.groups.remove(&key);
                member.echoes.remove(&key);
            }
        }
    }

    /// Returns the echo for an endpoint; `None` if either node has no endpoint in an overlay network.
    fn echo(&mut self, owner: NodeId, key: &GroupKey) -> Option<Echo> {
        let network = key.0;
        let locals = self.locals.get(&network)?;
        let known = self.members.get(&owner)?.senders.get(&network);
        self.turn = self.turn.wrapping_add(1);
        let from = known.and_then(|mac| locals.get(mac));
        let from = from.or_else(|| locals.values().nth(self.turn % locals.len()))?;
        Some(Echo {
            network,
            from: from.clone(),
            to: self.groups.peer(key)?.clone(),
        })
    }
}

/// An entry of the previous run of a node, with its network and its owner.
pub type EarlierEntry = (NetworkId, NodeId, TableEntry);

impl StaleMember {
    fn new(echoes: MemberEchoes, expires: Instant) -> Self {
        Self {
            groups: BTreeSet::new(),
            echoes,
            senders: BTreeMap::new(),
            expires,
            has_returned: false,
        }
    }
}
