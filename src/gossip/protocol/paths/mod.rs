//! The path to each member that the advertised addresses do not connect in both directions, for example because of NAT.
//!
//! A pair is assumed to be direct, and costs no packet, until there is evidence against it: a datagram from another address than the
//! advertised one, or connections that fail while the member is alive. Each node then calls the other on a stream. A node behind NAT does
//! that with every member. Only a new connection proves a direction, because a reply also passes a NAT.
//!
//! | calls that succeed | path | WireGuard's endpoint |
//! |---|---|---|
//! | both, at the advertised addresses | direct | |
//! | one | tunnel | the caller dials the other node, which follows its source address |
//! | none | relayed, or punched | a port of the pair, which the kernel redirects to the selected path (`selector`) |
//!
//! Datagrams and streams use the tunnel after a round trip through it. WireGuard needs the keys first, so they travel in a signed
//! [`NodeCard`]: in the calls, and in offers that other members forward.
//!
//! Across a NAT, and when the advertised address does not answer, the calls also go to further `addresses` of the member: those that
//! it lists in the table [`PUBLIC_ADDRESSES`](crate::tables::PUBLIC_ADDRESSES), and those in its messages.
//!
//! **Invariant:** only an answer replaces a path. Silence never does, because the kernel carries packets while a daemon is away.

mod addresses;
mod answer_timeout;
mod calls;
mod discovery;
mod greetings;
mod history;
mod input;
mod message;
mod pair;
mod plan;
mod relay;
mod retry;
mod selector;
#[cfg(test)]
mod tests;
mod tunnel_ends;
mod view;
mod wireguard_keys;
mod wireguard_peers;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::StdRng};

pub use self::{
    addresses::{LISTED_MAX, is_public},
    calls::{CALL_WITHIN, PathCall, PathCallResult},
    history::PathHistory,
    message::{BIND_PREFIX, NodeCard, PROBE_PREFIX},
    plan::{PairRoute, PathPlan, Redirect, RelayedPair, TunnelPlan},
    tunnel_ends::{ProbeKey, UnderlayRecord, WIREGUARD_PREFIX, wireguard_address, wireguard_node},
    view::{
        NatKind, PathFault, PathKind, PathTraffic, PathsRecord, PathsView, PeerPath, PublicAddress,
    },
    wireguard_keys::{WireguardKeys, WireguardPublicKey, WireguardRecord, WireguardSecret},
    wireguard_peers::{PeerChange, PeerConfig, PeerStatus, WireguardPeers},
};
use self::{
    discovery::NatDiscovery,
    pair::{PairAction, PairContext, PairState},
    relay::RelayBindings,
};
pub(crate) use self::{input::PathInput, message::PathMessage};
use crate::{
    membership::{MemberStatus, Membership},
    model::{Boot, Instant, NodeId, Vtep},
    wire::signature::Signer,
};

/// The capability of a node that has these paths.
pub const PATHS_CAPABILITY: &str = "paths";

/// Limit of pairs with state. Further members are only contacted directly.
const PAIRS_MAX: usize = 2_048;
/// Minimum interval at which all tunnels are verified.
const VERIFY_ALL_EVERY: Duration = Duration::from_secs(2);
/// The local ports of pairs: above those that Linux gives to other sockets.
pub const PORTS: std::ops::RangeInclusive<u16> = 61_000..=65_535;

/// What a node needs to use tunnels.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PathSettings {
    /// Its public keys.
    pub wireguard: WireguardRecord,
    /// The port on which it listens. The advertised one may be that of a router.
    pub port: u16,
    /// Whether the advertised address is one of this host.
    pub is_address_own: bool,
    /// Whether it relays for other members.
    pub relays: bool,
}

/// How a message is sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PathVia {
    /// Like gossip.
    Gossip,
    /// From the socket of gossip to this address.
    Address(SocketAddr),
    /// From the port of a pair, with this hop limit if there is one.
    Port(u16, SocketAddr, Option<u8>),
}

/// A change that concerns the other parts of the node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PathEvent {
    /// The tunnel to a member works, for the first time or again.
    Connected(NodeId),
    /// Whether a member needs more time to answer, because its path may change.
    Distant(NodeId, bool),
}

/// The paths of one node.
pub struct Paths {
    /// `None` while there is no state that an input could change.
    apply: Option<input::ApplyInput>,
    signer: Arc<dyn Signer>,
    /// `None` if this node cannot use tunnels.
    own: Option<NodeCard>,
    is_address_own: bool,
    /// The member whose connection a firewall has refused, until their pair is direct.
    closed_to: Option<NodeId>,
    /// See [`PathsView::is_behind_nat`].
    is_behind_nat: bool,
    /// Where a member has called this node, if that is not the advertised address.
    called_at: Option<SocketAddr>,
    /// The last public one of these addresses, for IPv4 and IPv6.
    called_publicly: [Option<SocketAddr>; 2],
    /// The public addresses that the members list.
    listed: BTreeMap<NodeId, Vec<SocketAddr>>,
    /// Whether this node checks every member.
    checks_all: bool,
    pairs: BTreeMap<NodeId, PairState>,
    /// The live members that this node can call and that relay, with their addresses.
    relays: BTreeMap<NodeId, SocketAddr>,
    /// The local port of each pair. That of this node's own id finds its public address.
    ports: BTreeMap<u16, NodeId>,
    bindings: RelayBindings,
    discovery: Option<NatDiscovery>,
    unresponsive: BTreeSet<NodeId>,
    /// The rejoin count and the incarnation of this node. They change after it was suspected.
    refutations: (u16, u16),
    verified_at: Option<Instant>,
    verify_at: Option<Instant>,
    /// Not later than the first deadline of a pair.
    next: Option<Instant>,
    version: u64,
    messages: VecDeque<(NodeId, PathVia, PathMessage)>,
    calls: VecDeque<PathCall>,
    events: VecDeque<PathEvent>,
    traffic: PathTraffic,
    rng: StdRng,
}

impl Paths {
    /// Creates the state of a node that uses no tunnels, until [`Self::enable`].
    pub(crate) fn new(signer: Arc<dyn Signer>, seed: u64) -> Self {
        Self {
            apply: None,
            signer,
            own: None,
            is_address_own: true,
            closed_to: None,
            is_behind_nat: false,
            called_at: None,
            called_publicly: [None; 2],
            listed: BTreeMap::new(),
            checks_all: false,
            pairs: BTreeMap::new(),
            relays: BTreeMap::new(),
            ports: BTreeMap::new(),
            bindings: RelayBindings::default(),
            discovery: None,
            unresponsive: BTreeSet::new(),
            refutations: (0, 0),
            verified_at: None,
            verify_at: None,
            next: None,
            version: 0,
            messages: VecDeque::new(),
            calls: VecDeque::new(),
            events: VecDeque::new(),
            traffic: PathTraffic::default(),
            rng: StdRng::seed_from_u64(seed),
        }
    }

    /// Continues with the results of earlier runs. Called before [`Self::enable`].
    pub(crate) fn restore_history(&mut self, history: &PathHistory) {
        self.apply = Some(input::apply);
        for (node, earlier) in history.pairs().take(PAIRS_MAX) {
            let pair = (self.pairs.entry(node)).or_insert_with(|| PairState::new(node));
            pair.restore_history(earlier);
        }
        // Without a member behind NAT, no node renews its list.
        if !history.separated.is_empty() {
            self.listed.clone_from(&history.listed);
        }
        self.version += 1;
    }

    /// Starts to use tunnels. `earlier` is what the previous run has left in the kernel, and the addresses that it has stored.
    pub(crate) fn enable(
        &mut self,
        now: Instant,
        members: &Membership,
        settings: PathSettings,
        earlier: PathPlan,
    ) {
        self.apply = Some(input::apply);
        let identity = members.as_member().identity;
        self.own = Some(NodeCard {
            node: identity.node,
            boot: identity.boot,
            sequence: 0,
            advertised: identity.addr,
            port: settings.port,
            wireguard: settings.wireguard,
            relays: settings.relays,
        });
        self.is_address_own = settings.is_address_own;
        self.version += 1;
        if settings.relays {
            self.bindings.restore(now, &earlier.relayed);
        }
        for (node, tunnel) in earlier.tunnels {
            self.ports
                .extend(tunnel.redirect.map(|redirect| (redirect.port, node)));
            self.change_pair(now, members, node, |pair| pair.restore(now, &tunnel));
            self.ports
                .retain(|_, owner| *owner != node || self.pairs.contains_key(&node));
        }
        for (node, address) in earlier.known_addresses {
            self.add_address(now, members, node, address);
        }
        let is_separated = |pair: &PairState| pair.history().is_separated;
        self.change_pairs(now, members, is_separated, |pair| pair.check(now));
        // A member may be down already, and need a call to its listed addresses.
        for node in Vec::from_iter(self.listed.keys().copied()) {
            self.change_pair(now, members, node, |_| {});
        }
        self.refresh(now, members);
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.own.is_some()
    }

    /// Replaces the public keys of this node, and sends them to the members that have a tunnel.
    pub(crate) fn set_keys(&mut self, now: Instant, members: &Membership, keys: WireguardRecord) {
        let Some(own) = self.own.as_mut().filter(|own| own.wireguard != keys) else {
            return;
        };
        own.wireguard = keys;
        own.sequence += 1;
        self.change_pairs(now, members, PairState::has_tunnel, |pair| pair.check(now));
    }

    /// Adds an address at which a member was reached, although it advertises another one.
    pub(crate) fn add_address(
        &mut self,
        now: Instant,
        members: &Membership,
        node: NodeId,
        address: SocketAddr,
    ) {
        self.expect_return(members, node, None);
        self.change_pair(now, members, node, |pair| pair.add_address(now, address));
    }

    /// Replaces the public addresses that a member lists.
    pub(crate) fn set_listed(
        &mut self,
        now: Instant,
        members: &Membership,
        node: NodeId,
        mut addresses: Vec<SocketAddr>,
    ) {
        let own = self.own.filter(|own| own.node != node);
        let Some(own) = own.filter(|_| is_member(members, node)) else {
            return;
        };
        addresses.retain(|address| is_public(address.ip()));
        addresses.truncate(LISTED_MAX);
        let advertised = members.address(node).filter(|_| !addresses.is_empty());
        let before = self.listed.insert(node, addresses);
        self.version += u64::from(before.as_ref() != self.listed.get(&node));
        self.change_pair(now, members, node, |pair| {
            // Only a pair that is known to be direct can tell a later fault from a NAT.
            if let Some(advertised) = advertised {
                pair.check_once(now, [own.advertised, advertised]);
            }
        });
        self.refresh(now, members);
    }

    /// Handles a member that answers this node, but cannot connect to it, although no address is translated.
    pub(crate) fn handle_firewall(&mut self, now: Instant, members: &Membership, node: NodeId) {
        if self.is_enabled() {
            self.closed_to = Some(node);
            self.is_behind_nat = true;
            self.change_pair(now, members, node, |pair| pair.check_again(now));
            self.refresh(now, members);
        }
    }

    /// Finds out whether the advertised addresses connect this node with a member.
    pub(crate) fn check(&mut self, now: Instant, members: &Membership, node: NodeId) {
        self.change_pair(now, members, node, |pair| pair.check(now));
    }

    /// Handles the source address of an authentic datagram.
    pub(crate) fn handle_source(
        &mut self,
        now: Instant,
        members: &Membership,
        from: NodeId,
        source: SocketAddr,
    ) {
        let is_unusual = self.own.is_some()
            && wireguard_node(Vtep(source.ip())).is_none()
            && members.address(from).is_some_and(|known| known != source)
            && !self.pairs.get(&from).is_some_and(PairState::is_checked);
        if is_unusual {
            self.change_pair(now, members, from, |pair| pair.handle_source(now, source));
        }
    }

    /// Handles a member that is new, has returned or has restarted.
    pub(crate) fn handle_member_up(&mut self, now: Instant, members: &Membership, node: NodeId) {
        let checks_all = self.checks_all;
        if checks_all || self.pairs.contains_key(&node) {
            let boot = members.member(node).map(|member| member.identity.boot);
            self.change_pair(now, members, node, |pair| {
                pair.handle_member_up(now, boot, checks_all);
            });
            self.refresh(now, members);
        }
    }

    /// Handles a member that is down.
    pub(crate) fn handle_member_down(&mut self, now: Instant, members: &Membership, node: NodeId) {
        if self.pairs.contains_key(&node) {
            self.change_pair(now, members, node, PairState::clear_doubt);
            self.refresh(now, members);
        }
    }

    /// Forgets a member that has left or was removed.
    pub(crate) fn remove(&mut self, now: Instant, members: &Membership, node: NodeId) {
        self.listed.remove(&node);
        let has_relayed = self.bindings.remove(node);
        if self.pairs.remove(&node).is_some() || has_relayed {
            self.ports.retain(|_, owner| *owner != node);
            self.events.push_back(PathEvent::Distant(node, false));
            self.version += 1;
            self.refresh(now, members);
        }
    }

    /// Handles a probe or a stream that a member has not answered.
    pub(crate) fn handle_failure(&mut self, now: Instant, members: &Membership, node: NodeId) {
        if members.is_alive(node) {
            self.change_pair(now, members, node, |pair| pair.doubt(now));
            self.probe_through(now, members, node);
        }
    }

    /// Handles the reply of a member on a stream.
    pub(crate) fn handle_stream_reply(&mut self, node: NodeId) {
        if let Some(pair) = self.pairs.get_mut(&node) {
            pair.clear_doubt();
        }
    }

    /// Follows the failure detector, which notices a broken path first. `pinger` has needed other members to probe this node.
    pub(crate) fn follow(
        &mut self,
        now: Instant,
        members: &Membership,
        unresponsive: &BTreeSet<NodeId>,
        pinger: Option<NodeId>,
    ) {
        if self.pairs.is_empty() {
            return;
        }
        let before = std::mem::replace(&mut self.unresponsive, unresponsive.clone());
        for node in unresponsive.difference(&before) {
            if self.pairs.get(node).is_some_and(PairState::has_tunnel) {
                self.change_pair(now, members, *node, |pair| pair.verify(now));
            }
            self.probe_through(now, members, *node);
        }
        let own = members.as_member();
        let refutations = (own.identity.rejoin, own.incarnation);
        let was_suspected = std::mem::replace(&mut self.refutations, refutations) != refutations;
        let pinger = pinger.and_then(|node| self.pairs.get(&node));
        if was_suspected || pinger.is_some_and(PairState::has_tunnel) {
            self.verify_all(now);
        }
    }

    /// Handles a message. `port` is the local port of a pair, if it has arrived there.
    pub(crate) fn handle_message(
        &mut self,
        now: Instant,
        members: &Membership,
        from: NodeId,
        source: Option<SocketAddr>,
        port: Option<u16>,
        message: PathMessage,
    ) {
        let Some(own) = self.own else {
            return;
        };
        tracing::trace!(own = %own.node, %from, ?source, ?port, kind = ?message, "path message received");
        if let Some((port, source)) = port.zip(source) {
            return self.handle_on_port(now, members, from, source, port, &message);
        }
        match message {
            PathMessage::Offer(offer) => self.handle_offer(now, members, from, &offer),
            PathMessage::Forward(to, offer) if is_member(members, to) => {
                self.send(to, PathVia::Gossip, PathMessage::Offer(offer));
            }
            PathMessage::Ping { boot, sequence } => {
                self.change_pair(now, members, from, |pair| {
                    pair.handle_ping(now, boot, sequence);
                });
            }
            PathMessage::Pong { sequence } if sequence == own.sequence => {
                self.change_pair(now, members, from, |pair| pair.handle_pong(now));
            }
            PathMessage::Bind(peer) => {
                let Some(source) = source.filter(|_| peer == from || own.relays) else {
                    return;
                };
                if peer != from && is_member(members, from) && is_member(members, peer) {
                    self.version += u64::from(self.bindings.bind(now, from, peer, source));
                }
                self.send(from, PathVia::Address(source), PathMessage::Bound(source));
            }
            PathMessage::Forward(..)
            | PathMessage::Pong { .. }
            | PathMessage::Bound(_)
            | PathMessage::Probe { .. }
            | PathMessage::Answer
            | PathMessage::Punch(_)
            | PathMessage::Open => {}
        }
    }

    fn handle_on_port(
        &mut self,
        now: Instant,
        members: &Membership,
        from: NodeId,
        source: SocketAddr,
        port: u16,
        message: &PathMessage,
    ) {
        let Some(&node) = self.ports.get(&port) else {
            return;
        };
        let has_moved = match (&mut self.discovery, message) {
            (Some(discovery), PathMessage::Bound(observed)) if discovery.port() == port => {
                let before = discovery.public_address();
                let has_moved = discovery.handle_observed(now, from, *observed);
                self.version += u64::from(discovery.public_address() != before);
                has_moved
            }
            _ => {
                let handle = |pair: &mut PairState| pair.handle_on_port(now, from, source, message);
                self.change_pair(now, members, node, handle) == Some(true)
            }
        };
        if has_moved {
            self.verify_all(now);
        }
    }

    /// Handles a local port that another program uses.
    pub(crate) fn handle_port_in_use(&mut self, now: Instant, members: &Membership, port: u16) {
        let Some(node) = self.ports.remove(&port) else {
            return;
        };
        self.discovery.take_if(|discovery| discovery.port() == port);
        self.change_pair(now, members, node, |pair| pair.replace_port(now));
        self.refresh(now, members);
    }

    /// Performs the actions that are due.
    pub(crate) fn handle_timeout(&mut self, now: Instant, members: &Membership) {
        if self.verify_at.take_if(|at| *at <= now).is_some() {
            self.verified_at = Some(now);
            if let Some(discovery) = &mut self.discovery {
                discovery.ask(now);
            }
            self.change_pairs(now, members, PairState::has_tunnel, |pair| pair.verify(now));
        }
        let is_due = |pair: &PairState| pair.poll_timeout().is_some_and(|at| at <= now);
        self.change_pairs(now, members, is_due, |_| {});
        self.next = self
            .pairs
            .values()
            .filter_map(PairState::poll_timeout)
            .min();
        let is_alive = |node| members.is_alive(node);
        self.version += u64::from(self.bindings.expire(now, is_alive));
        if let Some((own, discovery)) = self.own.zip(self.discovery.as_mut()) {
            for (server, address) in discovery.poll_queries(now) {
                let via = PathVia::Port(discovery.port(), address, None);
                self.messages
                    .push_back((server, via, PathMessage::Bind(own.node)));
            }
        }
    }

    /// Returns the next deadline for [`Self::handle_timeout`].
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let discovery = self.discovery.as_ref().map(NatDiscovery::poll_timeout);
        let deadlines = [
            self.next,
            self.verify_at,
            self.bindings.poll_timeout(),
            discovery,
        ];
        deadlines.into_iter().flatten().min()
    }

    pub(crate) fn poll_message(&mut self) -> Option<(NodeId, PathVia, PathMessage)> {
        self.messages.pop_front()
    }

    pub(crate) fn poll_call(&mut self) -> Option<PathCall> {
        self.calls.pop_front().inspect(|_| self.traffic.calls += 1)
    }

    /// Counts the datagram of a message.
    pub(crate) fn record_sent(&mut self, bytes: usize) {
        self.traffic.datagrams += 1;
        self.traffic.bytes += bytes as u64;
    }

    /// Returns what the paths have sent since the start.
    pub fn traffic(&self) -> PathTraffic {
        self.traffic
    }

    pub(crate) fn poll_event(&mut self) -> Option<PathEvent> {
        self.events.pop_front()
    }

    /// Returns the address for datagrams to a member, unless they go to the advertised one.
    pub(crate) fn datagram_address(&self, node: NodeId) -> Option<SocketAddr> {
        self.pairs.get(&node)?.datagram_address()
    }

    /// Returns whether an address of a member is a private one of another site, to which no datagram is sent.
    pub(crate) fn is_foreign(&self, node: NodeId, address: SocketAddr) -> bool {
        let pair = self.pairs.get(&node);
        pair.is_some_and(|pair| pair.history().foreign == Some(address))
    }

    /// Returns a number that changes with [`Self::plan`], [`Self::history`] and [`Self::observed_addresses`].
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns what the kernel, the sockets and the streams must do.
    pub fn plan(&self) -> PathPlan {
        let tunnels = self.pairs.iter();
        PathPlan {
            tunnels: tunnels
                .filter_map(|(node, pair)| Some((*node, pair.plan()?)))
                .collect(),
            relayed: self.bindings.pairs(),
            ports: self.ports.keys().copied().collect(),
            known_addresses: self.known_addresses().collect(),
        }
    }

    /// Returns the paths for users.
    pub fn view(&self, now: Instant, members: &Membership) -> PathsView {
        let pairs = self.pairs.iter();
        let discovery = self.discovery.as_ref().filter(|_| self.is_behind_nat);
        PathsView {
            peers: pairs
                .map(|(node, pair)| (*node, pair.view(now, members.is_alive(*node))))
                .collect(),
            is_behind_nat: self.is_behind_nat,
            public: discovery.and_then(NatDiscovery::public_address),
            is_udp_blocked: discovery.is_some_and(|discovery| discovery.is_silent(now)),
            relayed_pairs: self.bindings.pair_count(),
        }
    }

    /// Returns the results that a node stores.
    pub fn history(&self) -> PathHistory {
        let mut history = PathHistory::default();
        for (node, pair) in &self.pairs {
            history.insert(*node, pair.history());
        }
        history.listed.clone_from(&self.listed);
        history
            .listed
            .retain(|node, _| history.direct.contains_key(node));
        history
    }

    /// Returns the addresses at which members have called or seen this node.
    pub fn observed_addresses(&self) -> BTreeSet<SocketAddr> {
        let public = self
            .discovery
            .as_ref()
            .and_then(NatDiscovery::public_address);
        let seen = (public.zip(self.own)).map(|(public, own)| (public.address, own.port).into());
        self.called_publicly
            .into_iter()
            .flatten()
            .chain(seen)
            .collect()
    }

    fn known_addresses(&self) -> impl Iterator<Item = (NodeId, SocketAddr)> {
        let pairs = self.pairs.iter();
        pairs.filter_map(|(node, pair)| Some((*node, pair.known_address()?)))
    }

    /// Verifies all tunnels soon, because the address or the mappings of this node's NAT may have changed.
    fn verify_all(&mut self, now: Instant) {
        let earliest = self.verified_at.map(|at| at + VERIFY_ALL_EVERY);
        self.verify_at = Some(now.max(earliest.unwrap_or(now)));
    }

    fn probe_through(&mut self, now: Instant, members: &Membership, relay: NodeId) {
        let uses_it = |pair: &PairState| pair.relay() == Some(relay);
        self.change_pairs(now, members, uses_it, |pair| pair.probe_paths(now));
    }

    fn change_pairs(
        &mut self,
        now: Instant,
        members: &Membership,
        is_selected: impl Fn(&PairState) -> bool,
        change: impl Fn(&mut PairState),
    ) {
        let selected = self.pairs.iter().filter(|(_, pair)| is_selected(pair));
        for node in Vec::from_iter(selected.map(|(node, _)| *node)) {
            self.change_pair(now, members, node, &change);
        }
    }

    /// Passes an input to a pair, and performs its actions. `None` if this node has no such pair.
    fn change_pair<T>(
        &mut self,
        now: Instant,
        members: &Membership,
        node: NodeId,
        change: impl FnOnce(&mut PairState) -> T,
    ) -> Option<T> {
        let own = self.own.filter(|own| own.node != node)?;
        let member = members.member(node);
        let known = self.pairs.get(&node);
        let has_left = left_in(members, node).is_some_and(|boot| {
            known.is_none_or(|pair| pair.card().is_some_and(|card| card.boot <= boot))
        });
        if has_left || members.is_removed(node) {
            self.remove(now, members, node);
            return None;
        }
        if known.is_none() && self.pairs.len() >= PAIRS_MAX {
            return None;
        }
        let pair = (self.pairs.entry(node)).or_insert_with(|| PairState::new(node));
        let before = pair.summary();
        let result = change(pair);
        let mut new_port = || new_port(&mut self.ports, &mut self.rng, node);
        let actions = pair.update(&mut PairContext {
            now,
            own,
            is_behind_nat: self.is_behind_nat,
            member,
            listed: &self.listed,
            slowdown: members.slowdown(),
            relays: &self.relays,
            new_port: &mut new_port,
        });
        let after = pair.summary();
        self.next = self.next.into_iter().chain(pair.poll_timeout()).min();
        if pair.is_unused() {
            self.pairs.remove(&node);
        }
        for action in actions {
            self.perform(now, members, node, action);
        }
        if before != after {
            tracing::trace!(own = %own.node, %node, ?after, "pair changed");
            if before.is_distant != after.is_distant {
                self.events
                    .push_back(PathEvent::Distant(node, after.is_distant));
            }
            self.ports
                .retain(|port, owner| *owner != node || after.port == Some(*port));
            self.version += 1;
            self.refresh(now, members);
        }
        Some(result)
    }

    fn perform(&mut self, now: Instant, members: &Membership, node: NodeId, action: PairAction) {
        match action {
            PairAction::Send(to, via, message) => self.send(to, via, message),
            PairAction::Connected => self.events.push_back(PathEvent::Connected(node)),
            PairAction::Call(address) => {
                let request = self.call_message(now, node, address);
                self.calls.extend(request.map(|request| PathCall {
                    to: node,
                    address,
                    request,
                }));
            }
            PairAction::Offer(via) => {
                if let Some(offer) = self.offer(now, node, false) {
                    self.send(node, via, PathMessage::Offer(offer));
                }
            }
            PairAction::OfferThroughMembers(turn) => {
                self.offer_through_members(now, members, node, turn);
            }
        }
    }

    /// Derives the state of this node from that of its pairs.
    fn refresh(&mut self, now: Instant, members: &Membership) {
        let Some(own) = self.own else {
            return;
        };
        let summaries = self
            .pairs
            .iter()
            .map(|(node, pair)| (*node, pair.summary()));
        let summaries: Vec<_> = summaries.collect();
        self.closed_to
            .take_if(|node| self.pairs.get(node).is_none_or(PairState::is_checked));
        self.is_behind_nat =
            self.closed_to.is_some() || summaries.iter().any(|(_, pair)| pair.outside.is_some());
        let mut servers: Vec<_> = (summaries.iter())
            .filter_map(|(node, pair)| Some((*node, pair.outside?)))
            .collect();
        if servers.is_empty() && summaries.iter().any(|(_, pair)| pair.is_uncalled) {
            servers = self.public_neighbours(own.advertised);
        }
        servers.sort_by_key(|(node, _)| !members.is_alive(*node));
        if servers.is_empty() {
            self.discovery = None;
            self.ports.retain(|_, owner| *owner != own.node);
        } else {
            let start =
                || NatDiscovery::new(now, new_port(&mut self.ports, &mut self.rng, own.node));
            (self.discovery.get_or_insert_with(start)).set_servers(now, servers);
        }
        let relays: BTreeMap<_, _> = (summaries.iter())
            .filter(|(node, _)| members.is_alive(*node))
            .filter_map(|(node, pair)| Some((*node, pair.relay_address?)))
            .collect();
        let checks_all = self.is_behind_nat
            || !self.is_address_own
            || summaries.iter().any(|(_, pair)| pair.shares_nat);
        let had_checked_all = std::mem::replace(&mut self.checks_all, checks_all);
        if relays != self.relays {
            self.relays = relays;
            // Later, because this may be called while a pair changes.
            for pair in self.pairs.values_mut() {
                pair.handle_relays_changed(now, &self.relays);
            }
            self.next = Some(now);
        }
        if checks_all && !had_checked_all {
            for node in members.alive().take(PAIRS_MAX) {
                let pair = (self.pairs.entry(node)).or_insert_with(|| PairState::new(node));
                pair.handle_member_up(now, None, true);
            }
            self.next = Some(now);
        }
    }

    /// Returns the public addresses of the direct members. A datagram to one passes the 1:1 NAT of a cloud, and so shows the public
    /// address of a node that reaches no member outside.
    fn public_neighbours(&self, own: SocketAddr) -> Vec<(NodeId, SocketAddr)> {
        let neighbours = self.listed.iter().filter_map(|(node, listed)| {
            let is_direct = self.pairs.get(node).is_some_and(PairState::is_checked);
            let mut listed = listed.iter().filter(|_| is_direct);
            Some((
                *node,
                *listed.find(|address| address.is_ipv4() == own.is_ipv4())?,
            ))
        });
        neighbours.collect()
    }

    fn send(&mut self, to: NodeId, via: PathVia, message: PathMessage) {
        self.messages.push_back((to, via, message));
    }
}

fn is_member(members: &Membership, node: NodeId) -> bool {
    let member = members.member(node);
    member.is_some_and(|member| member.state != MemberStatus::Left) && !members.is_removed(node)
}

/// Returns the start of its program in which a member has left.
fn left_in(members: &Membership, node: NodeId) -> Option<Boot> {
    let member = members.member(node)?;
    (member.state == MemberStatus::Left).then_some(member.identity.boot)
}

/// There are more ports than pairs.
fn new_port(ports: &mut BTreeMap<u16, NodeId>, rng: &mut StdRng, owner: NodeId) -> u16 {
    let mut port = rng.random_range(PORTS);
    while ports.contains_key(&port) {
        port = rng.random_range(PORTS);
    }
    ports.insert(port, owner);
    port
}
