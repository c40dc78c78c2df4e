//! The state of one pair: whether it needs a tunnel, how that is opened, and whether it works.
//!
//! A *check* calls the member and sends it offers, until the pair is direct or a ping has passed the tunnel. A working tunnel is only
//! *verified* with pings when there is a doubt. If they are lost, a check begins.

mod evidence;
mod report;

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use self::evidence::NatEvidence;
use super::{
    NodeCard, PairRoute, PathMessage, PathVia, TunnelPlan,
    answer_timeout::{AnswerTimeout, TIMEOUT_MIN},
    calls::PairCalls,
    history::PairHistory,
    message::Greeting,
    retry::RetryTimer,
    selector::PathSelector,
};
use crate::{
    membership::{MemberStatus, SwimMember},
    model::{Boot, Instant, NodeId, mix},
    paths::wireguard_address,
};

/// Time after an unanswered probe or stream until a direct pair is checked. A failed member is down by then.
const DOUBT_FOR: Duration = Duration::from_secs(3);
/// Time for the call in the other direction, if there is a NAT. Without one, only failed calls show the need for a tunnel.
const GRACE: Duration = Duration::from_millis(250);
/// For how long a message of the member counts.
const RECENT: Duration = Duration::from_secs(15);
/// The first interval of pings is the [`AnswerTimeout`]. That of offers and of handshakes is this many timeouts.
const TIMEOUTS_PER_EXCHANGE: u32 = 3;
/// The first interval of calls, and the limit of all intervals.
const CALL_EVERY: Duration = Duration::from_secs(1);
const REPEAT_MAX: Duration = Duration::from_secs(10);
/// Number of pings without an answer at which a check begins.
const FAILED_AT: u32 = 4;
/// Limit of the time for a handshake. WireGuard itself repeats it only after 5 s.
const HANDSHAKE_MAX: Duration = Duration::from_secs(5);
/// Minimum time for a route before another one is used, and the minimum number of timeouts.
const ROUTE_WITHIN: Duration = Duration::from_secs(2);
const TIMEOUTS_PER_ROUTE: u32 = 8;
/// Limits of the interval at which a pair with a working tunnel calls again, because it may have become direct.
const RECHECK_MIN: Duration = Duration::from_secs(2);
const RECHECK_MAX: Duration = Duration::from_secs(30);
const RECHECK_WITH_NAT: Duration = Duration::from_mins(5);
/// Number of relays of a pair.
const RELAYS: usize = 2;

/// What a pair needs to know of its node.
pub(super) struct PairContext<'a> {
    pub(super) now: Instant,
    pub(super) own: NodeCard,
    pub(super) is_behind_nat: bool,
    pub(super) member: Option<&'a SwimMember>,
    /// The public addresses that the members list.
    pub(super) listed: &'a BTreeMap<NodeId, Vec<SocketAddr>>,
    /// See [`Membership::slowdown`](crate::membership::Membership::slowdown).
    pub(super) slowdown: u32,
    pub(super) relays: &'a BTreeMap<NodeId, SocketAddr>,
    pub(super) new_port: &'a mut dyn FnMut() -> u16,
}

impl PairContext<'_> {
    fn listed_by(&self, node: NodeId) -> &[SocketAddr] {
        self.listed.get(&node).map_or(&[], Vec::as_slice)
    }

    /// Returns an address of a relay in the other family than this one.
    fn in_other_family(&self, relay: NodeId, address: SocketAddr) -> Option<SocketAddr> {
        let mut listed = self.listed_by(relay).iter().copied();
        listed.find(|other| other.is_ipv4() != address.is_ipv4())
    }
}

#[derive(Debug)]
pub(super) enum PairAction {
    Send(NodeId, PathVia, PathMessage),
    Call(SocketAddr),
    Offer(PathVia),
    /// With the number of earlier offers in this check.
    OfferThroughMembers(usize),
    Connected,
}

#[derive(Debug)]
struct PairCheck {
    since: Instant,
    /// The end of the time for calls in both directions; `None` when it has passed.
    grace: Option<Instant>,
    offers: RetryTimer,
}

#[derive(Debug)]
pub(super) struct PairState {
    node: NodeId,
    card: Option<NodeCard>,
    calls: PairCalls,
    nat: NatEvidence,
    history: PairHistory,
    /// When a direct pair is checked, unless the member answers on a stream before.
    doubt: Option<Instant>,
    check: Option<PairCheck>,
    /// Whether a check has found the pair direct, or the member unable to use tunnels, since the member's start.
    is_checked: bool,
    is_unsupported: bool,
    /// Whether the member is down, and is called at its listed addresses.
    is_sought: bool,
    /// The source of the member's last datagram outside the tunnel. Only replies pass its NAT.
    source: Option<SocketAddr>,
    /// The time of its last message, and of the last one that asked for a tunnel.
    received_at: Option<Instant>,
    requested_at: Option<Instant>,
    /// The relays that it reaches.
    offered: Vec<NodeId>,
    /// `None` for a direct pair.
    route: Option<PairRoute>,
    route_since: Instant,
    /// Whether a dialed tunnel has failed since the member's start, although the calls succeeded. The pair then keeps a working port.
    is_dial_blocked: bool,
    /// Since when the calls allow a route without a port.
    callable_since: Option<Instant>,
    selector: Option<PathSelector>,
    is_used: bool,
    /// Whether streams use a tunnel that loses the datagrams of gossip. A member may need a stream to fetch their keys.
    is_forced: bool,
    pings: Option<RetryTimer>,
    pinged_at: Option<Instant>,
    answers: AnswerTimeout,
    /// The overload of this node at the last update.
    slowdown: u32,
    round: u32,
    next_round: Option<Instant>,
    actions: Vec<PairAction>,
}

impl PairState {
    pub(super) fn new(node: NodeId) -> Self {
        Self {
            node,
            card: None,
            calls: PairCalls::default(),
            nat: NatEvidence::default(),
            history: PairHistory::default(),
            doubt: None,
            check: None,
            is_checked: false,
            is_unsupported: false,
            is_sought: false,
            source: None,
            received_at: None,
            requested_at: None,
            offered: Vec::new(),
            route: None,
            route_since: Instant::default(),
            is_dial_blocked: false,
            callable_since: None,
            selector: None,
            is_used: false,
            is_forced: false,
            pings: None,
            pinged_at: None,
            answers: AnswerTimeout::default(),
            slowdown: 1,
            round: 0,
            next_round: None,
            actions: Vec::new(),
        }
    }

    /// Continues with the tunnel of the previous run.
    pub(super) fn restore(&mut self, now: Instant, tunnel: &TunnelPlan) {
        self.card = Some(tunnel.card);
        self.nat.is_member_behind_nat = tunnel.has_nat;
        self.selector =
            (tunnel.redirect).map(|redirect| PathSelector::restore(now, self.node, redirect));
        self.set_route(now, tunnel.route);
        self.is_used = tunnel.is_used;
        self.round = tunnel.round;
        self.check(now);
    }

    pub(super) fn add_address(&mut self, now: Instant, address: SocketAddr) {
        if self.calls.add_address(address) {
            self.check = None;
            self.check(now);
        }
    }

    /// Handles a probe or a stream without an answer.
    pub(super) fn doubt(&mut self, now: Instant) {
        if self.has_tunnel() {
            self.verify(now);
        } else if self.check.is_none() && !self.is_unsupported {
            self.doubt.get_or_insert(now + DOUBT_FOR);
        }
    }

    pub(super) fn clear_doubt(&mut self) {
        self.doubt = None;
    }

    /// Sends pings through the tunnel until one is answered.
    pub(super) fn verify(&mut self, now: Instant) {
        if self.has_tunnel() && self.pings.is_none() {
            self.pings = Some(RetryTimer::new(now));
            self.probe_paths(now);
        }
    }

    pub(super) fn probe_paths(&mut self, now: Instant) {
        if let Some(selector) = &mut self.selector {
            selector.probe(now);
        }
    }

    /// Begins a check, and sends an offer at once.
    pub(super) fn check(&mut self, now: Instant) {
        self.begin_check(now, now).offers.hurry(now);
    }

    /// Begins a check, unless there was one for these advertised addresses of this node and the member.
    pub(super) fn check_once(&mut self, now: Instant, advertised: [SocketAddr; 2]) {
        if !self.was_called() && self.history.direct != Some(advertised) {
            self.check(now);
        }
    }

    /// Begins a check without the results of earlier calls.
    pub(super) fn check_again(&mut self, now: Instant) {
        self.calls.forget();
        self.is_checked = false;
        self.restart_check(now);
    }

    /// Begins a check because the member has begun one. An immediate offer would make it begin another.
    fn join_check(&mut self, now: Instant) {
        self.received_at = Some(now);
        self.begin_check(now, now + self.exchange_time(now));
    }

    fn begin_check(&mut self, now: Instant, first_offer: Instant) -> &mut PairCheck {
        if self.check.is_none() {
            self.doubt = None;
            self.calls.request(now);
            self.verify(now);
        }
        self.check.get_or_insert(PairCheck {
            since: now,
            grace: Some(now + GRACE),
            offers: RetryTimer::new(first_offer),
        })
    }

    /// Handles a datagram that has not come from the advertised address.
    pub(super) fn handle_source(&mut self, now: Instant, source: SocketAddr) {
        self.source = Some(source);
        self.received_at = Some(now);
        if self.has_tunnel() {
            self.verify(now);
        } else {
            self.nat.is_member_translated = true;
            self.begin_check(now, now);
        }
    }

    /// Handles a member that is new, has returned or has restarted. With `checks_all`, a pair without a result is checked.
    pub(super) fn handle_member_up(&mut self, now: Instant, boot: Option<Boot>, checks_all: bool) {
        self.doubt = None;
        if boot.is_some_and(|boot| self.card.is_none_or(|card| card.boot < boot)) {
            self.handle_restart();
        }
        let is_failing = self.check.is_some();
        if is_failing && self.has_tunnel() {
            self.restart_check(now);
        } else if !self.is_checked && (checks_all || self.has_tunnel() || self.history.is_separated)
        {
            self.check(now);
        }
    }

    fn handle_restart(&mut self) {
        self.calls.forget();
        self.is_checked = false;
        self.is_unsupported = false;
        self.is_dial_blocked = false;
        self.nat.is_advertised_routed = false;
        self.requested_at = None;
    }

    /// Repeats a long check at its first, short intervals.
    fn restart_check(&mut self, now: Instant) {
        self.check = None;
        self.pings = None;
        self.next_round = None;
        self.check(now);
    }

    /// Sends an offer if the pair can use other relays now.
    pub(super) fn handle_relays_changed(
        &mut self,
        now: Instant,
        relays: &BTreeMap<NodeId, SocketAddr>,
    ) {
        let lacks_relay = self.selector.as_ref().is_some_and(|selector| {
            let mut usable = selector.relays();
            usable.retain(|relay| relays.contains_key(relay));
            usable.len() < RELAYS
        });
        if lacks_relay || (self.check.is_some() && self.needs_tunnel(now)) {
            self.check(now);
        }
    }

    /// Handles an authentic offer. Returns `false` if it is outdated.
    pub(super) fn handle_offer(&mut self, now: Instant, greeting: &Greeting) -> bool {
        let is_current = self.handle_greeting(now, greeting);
        // The offer that has caused the check of a direct pair may arrive after its end.
        if is_current && (!self.is_checked || greeting.needs_tunnel) {
            self.join_check(now);
        }
        is_current
    }

    /// Handles a call of the member, to the advertised address of this node or to another one.
    pub(super) fn handle_call(
        &mut self,
        now: Instant,
        greeting: &Greeting,
        is_advertised: bool,
        source: IpAddr,
    ) {
        if self.handle_greeting(now, greeting) {
            self.source = None;
            let card = greeting.card.card;
            self.nat.is_member_translated = source != card.advertised.ip();
            self.nat.is_advertised_routed |= !self.nat.is_member_translated;
            self.nat.call_source =
                (self.nat.is_member_translated).then(|| SocketAddr::new(source, card.port));
            self.calls.handle_call(now, is_advertised);
            self.join_check(now);
            if !self.calls.is_running() {
                self.calls.request(now);
            }
        }
    }

    /// Handles the reply to a call. `is_translated`: the member has seen another source than the advertised address.
    pub(super) fn handle_reply(
        &mut self,
        now: Instant,
        greeting: &Greeting,
        address: SocketAddr,
        is_translated: bool,
    ) {
        self.handle_greeting(now, greeting);
        self.received_at = Some(now);
        self.nat.is_own_translated = is_translated;
        let advertised = greeting.card.card.advertised;
        self.nat.is_advertised_routed |= address == advertised;
        let is_first = self.calls.reached(now).is_none();
        let took = self.calls.handle_reply(now, address, advertised);
        if let Some(check) = self.check.as_mut().filter(|_| is_first) {
            // The call back takes about as long.
            check.grace = Some(now + took.max(GRACE));
        }
        if let Some(pings) = self.pings.as_mut().filter(|_| is_first) {
            pings.hurry(now);
        }
    }

    pub(super) fn handle_failed_call(&mut self, is_unsupported: bool) {
        self.calls.handle_failure();
        // A daemon also refuses calls while it stops.
        if is_unsupported && !self.has_tunnel() {
            self.is_unsupported = true;
            self.set_direct();
        }
    }

    /// Returns `false` if the card is older than the known one.
    fn handle_greeting(&mut self, now: Instant, greeting: &Greeting) -> bool {
        let card = greeting.card.card;
        let age = |card: NodeCard| (card.boot, card.sequence);
        if self.card.is_some_and(|known| age(known) > age(card)) {
            return false;
        }
        if self
            .card
            .replace(card)
            .is_some_and(|known| known.boot != card.boot)
        {
            self.handle_restart();
            if self.has_tunnel() {
                self.restart_check(now);
            }
        }
        self.is_unsupported = false;
        self.nat.is_member_behind_nat = greeting.is_behind_nat;
        self.requested_at = greeting.needs_tunnel.then_some(now);
        self.offered.clone_from(&greeting.relays);
        self.nat.called_at = greeting.called_at;
        true
    }

    /// Answers a ping, if this node has the current keys of the member.
    pub(super) fn handle_ping(&mut self, now: Instant, boot: Boot, sequence: u32) {
        let card = (self.card).filter(|card| (card.boot, card.sequence) == (boot, sequence));
        let Some(card) = card.filter(|_| self.has_tunnel()) else {
            return;
        };
        let via = PathVia::Address(inside_tunnel(card));
        let pong = PathMessage::Pong { sequence };
        self.actions.push(PairAction::Send(self.node, via, pong));
        // Not after the first ping: its answer is on the way.
        if let Some(pings) = self.pings.as_mut().filter(|pings| pings.count() > 1)
            && pings.next() > now + TIMEOUT_MIN / 2
        {
            pings.hurry(now);
        }
    }

    pub(super) fn handle_pong(&mut self, now: Instant) {
        if let Some(sent_at) = self.pinged_at {
            self.answers.record_answer(now, sent_at);
        }
        let Some(pings) = self.pings.take() else {
            return;
        };
        let had_failed = pings.count() >= FAILED_AT || self.check.is_some();
        if !self.is_used {
            tracing::info!(node = %self.node, "advertised addresses do not connect this node with a member, using a tunnel");
        }
        if had_failed || !self.is_used {
            self.actions.push(PairAction::Connected);
        }
        if self.route != Some(PairRoute::Port) && self.selector.take().is_some() {
            // WireGuard may have followed a late packet on the port.
            self.round += 1;
        }
        if let Some(selector) = &mut self.selector {
            selector.handle_pong();
        }
        if self.check.take().is_some() {
            self.calls.cancel();
        }
        self.received_at = Some(now);
        self.is_used = true;
        self.source = None;
        self.next_round = None;
    }

    /// Handles a message on the port of the pair. Returns whether the public address of this node has changed.
    pub(super) fn handle_on_port(
        &mut self,
        now: Instant,
        from: NodeId,
        source: SocketAddr,
        message: &PathMessage,
    ) -> bool {
        let Some(selector) = &mut self.selector else {
            return false;
        };
        match *message {
            PathMessage::Bound(observed) => {
                return selector.handle_bound(now, from, source, observed);
            }
            _ if from != self.node => {}
            PathMessage::Probe {
                is_relayed,
                is_urgent,
            } => selector.handle_probe(now, source, is_relayed, is_urgent),
            PathMessage::Answer => {
                if let Some(sent_at) = selector.probed_at(source) {
                    self.answers.record_answer(now, sent_at);
                }
                if selector.handle_answer(now, source) && self.pings.is_some() {
                    self.pings = Some(RetryTimer::new(now));
                }
            }
            PathMessage::Punch(address) => selector.handle_punch(now, source, address),
            PathMessage::Offer(_)
            | PathMessage::Forward(..)
            | PathMessage::Ping { .. }
            | PathMessage::Pong { .. }
            | PathMessage::Bind(_)
            | PathMessage::Open => {}
        }
        false
    }

    /// Gives up the local port, which another program uses.
    pub(super) fn replace_port(&mut self, now: Instant) {
        self.selector = None;
        if self.route == Some(PairRoute::Port) {
            self.set_route(now, PairRoute::Listen);
        }
        self.check(now);
    }

    /// Decides after an input or a deadline, and returns what to do.
    pub(super) fn update(&mut self, context: &mut PairContext<'_>) -> Vec<PairAction> {
        let now = context.now;
        self.nat.is_own_behind_nat = context.is_behind_nat;
        self.slowdown = context.slowdown;
        let state = context.member.map(|member| member.state);
        if self.doubt.take_if(|at| *at <= now).is_some()
            && state == Some(MemberStatus::Alive)
            && context.slowdown == 1
        {
            self.check(now);
        }
        let is_wanted = self.is_used
            || state.is_some_and(MemberStatus::is_alive)
            || self.known_address().is_some()
            || self.is_sought
            || self.received_at.is_some_and(|at| now < at + RECENT);
        if !is_wanted && self.check.is_some() {
            self.set_direct();
            self.is_checked = false;
        }
        if let Some(check) = &mut self.check {
            check.grace.take_if(|until| *until <= now);
        }
        self.update_selector(context);
        self.select_route(now, context.own.advertised);
        self.ping(now, context.own);
        let advertised = self.advertised(context.member);
        if let Some(advertised) = advertised {
            self.update_history(context.own.advertised, advertised);
        }
        self.seek(context);
        self.call(context, advertised);
        self.offer(now);
        std::mem::take(&mut self.actions)
    }

    /// Begins one check when a direct member with further addresses is down. It may only have lost its private network.
    fn seek(&mut self, context: &PairContext<'_>) {
        let is_down = context
            .member
            .is_some_and(|member| member.state == MemberStatus::Down);
        let is_sought = is_down && self.nat.was_direct && !context.listed_by(self.node).is_empty();
        if is_sought && !self.is_sought {
            // A call that has succeeded just before the fault would end the check.
            self.check_again(context.now);
        }
        self.is_sought = is_sought;
    }

    fn update_selector(&mut self, context: &mut PairContext<'_>) {
        let now = context.now;
        let offered = self.offered.iter().filter(|relay| **relay != self.node);
        let relays = offered.filter_map(|relay| Some((*relay, *context.relays.get(relay)?)));
        let mut relays: Vec<_> = relays.take(RELAYS).collect();
        let is_needed = self.check.is_some()
            && self.is_requested(now)
            && (self.route.is_none() && self.callers_route(now).is_none() || self.is_overdue(now));
        if is_needed && !relays.is_empty() && self.selector.is_none() {
            self.selector = Some(PathSelector::new(now, self.node, (context.new_port)()));
        }
        let timeout = self.timeout(now);
        if let Some(selector) = &mut self.selector {
            if selector.uses_both_families() {
                for (relay, address) in relays.clone() {
                    let other = context.in_other_family(relay, address);
                    relays.extend(other.map(|other| (relay, other)));
                }
            }
            selector.set_relays(now, &relays);
            self.actions.extend(selector.update(now, timeout));
        }
    }

    fn select_route(&mut self, now: Instant, own: SocketAddr) {
        let Some(card) = self.card else {
            return;
        };
        if self.calls.reached(now) == Some(card.advertised) && self.calls.is_called_directly(now) {
            if self.is_used {
                tracing::info!(node = %self.node, "advertised addresses connect this node with a member again");
            }
            self.history.direct = Some([own, card.advertised]);
            return self.set_direct();
        }
        if !self.needs_tunnel(now) {
            return;
        }
        let answered = self.selector.as_ref().and_then(PathSelector::answered_at);
        let port = answered.map(|_| PairRoute::Port);
        let called = self.callers_route(now);
        self.callable_since = called.map(|_| self.callable_since.unwrap_or(now));
        let route = match self.route {
            None => called.or(port),
            Some(PairRoute::Port) => {
                called.filter(|_| !self.is_dial_blocked || self.is_overdue(now))
            }
            Some(PairRoute::Dial(_) | PairRoute::Listen) => {
                // At the end of an outage, the port may answer before the handshake of the dialed tunnel is complete.
                let is_just_callable =
                    (self.callable_since).is_some_and(|since| now < since + self.route_time(now));
                let port = port.filter(|_| self.is_overdue(now) && !is_just_callable);
                self.is_dial_blocked |= port.is_some() && called.is_some();
                port.or(called)
            }
        };
        if let Some(route) = route.filter(|route| Some(*route) != self.route) {
            self.set_route(now, route);
        }
    }

    /// Returns the route that the recent calls allow.
    fn callers_route(&self, now: Instant) -> Option<PairRoute> {
        let is_calling_back = self.calls.is_running() && self.calls.last_reached().is_some();
        let listens = self.calls.is_called(now) && !is_calling_back;
        let dialed = self.calls.reached(now).map(PairRoute::Dial);
        dialed.or(listens.then_some(PairRoute::Listen))
    }

    fn set_route(&mut self, now: Instant, route: PairRoute) {
        tracing::debug!(node = %self.node, ?route, "route of the tunnel changed");
        self.route = Some(route);
        self.route_since = now;
        self.is_checked = false;
        self.pings = Some(RetryTimer::new(now));
        self.next_round = None;
        if let Some(check) = &mut self.check {
            check.offers.hurry(now);
        }
    }

    fn set_direct(&mut self) {
        self.route = None;
        self.selector = None;
        self.check = None;
        self.pings = None;
        self.next_round = None;
        self.source = None;
        self.requested_at = None;
        self.is_used = false;
        self.is_forced = false;
        self.is_checked = true;
        self.nat.is_member_translated = false;
        self.nat.is_own_translated = false;
        self.calls.cancel();
    }

    /// Returns whether the route has failed for long enough to use another one. That time doubles with each change.
    fn is_overdue(&self, now: Instant) -> bool {
        let Some(check) = self.check.as_ref().filter(|_| self.pings.is_some()) else {
            return false;
        };
        let before = self.route_since.saturating_duration_since(check.since);
        self.route_since.max(check.since) + before.max(self.route_time(now)) <= now
    }

    /// Returns the time for an answer.
    fn timeout(&self, now: Instant) -> Duration {
        self.answers.get(now, self.slowdown)
    }

    /// Returns the time for an offer or a handshake, after which it is repeated.
    fn exchange_time(&self, now: Instant) -> Duration {
        self.timeout(now) * TIMEOUTS_PER_EXCHANGE
    }

    /// Returns the time in which a route must work.
    fn route_time(&self, now: Instant) -> Duration {
        ROUTE_WITHIN.max(self.timeout(now) * TIMEOUTS_PER_ROUTE)
    }

    fn ping(&mut self, now: Instant, own: NodeCard) {
        let timeout = self.timeout(now);
        let Some((card, pings)) = self.card.zip(self.pings.as_mut()) else {
            return;
        };
        if pings.poll(now, timeout, REPEAT_MAX) {
            self.pinged_at = Some(now);
            let ping = PathMessage::Ping {
                boot: own.boot,
                sequence: own.sequence,
            };
            let via = PathVia::Address(inside_tunnel(card));
            self.actions.push(PairAction::Send(self.node, via, ping));
        }
        let waited = pings.waited(now);
        if pings.count() >= FAILED_AT {
            self.begin_check(now, now);
        }
        self.is_forced |= self.has_nat() && waited >= self.route_time(now);
        let answered = self.selector.as_ref().and_then(PathSelector::answered_at);
        let can_shake_hands = match self.route {
            Some(PairRoute::Dial(_)) => self.calls.reached(now).is_some(),
            Some(PairRoute::Port) => answered.is_some(),
            Some(PairRoute::Listen) | None => false,
        };
        if !can_shake_hands {
            self.next_round = None;
            return;
        }
        if self.next_round.take_if(|at| *at <= now).is_some() {
            self.round = self.round.wrapping_add(1);
            if let Some(selector) = &mut self.selector {
                selector.handle_failed_handshake();
            }
            self.probe_paths(now);
        }
        // Handshakes that both nodes start at the same moment fail.
        let jitter = mix(own.node.0 ^ u64::from(self.round)) % 100;
        let delay = (self.exchange_time(now) + waited / 2).min(HANDSHAKE_MAX);
        self.next_round
            .get_or_insert(now + delay + delay * jitter as u32 / 200);
    }

    /// Returns the newest address that the member has advertised.
    fn advertised(&self, member: Option<&SwimMember>) -> Option<SocketAddr> {
        let known = member.map(|member| (member.identity.boot, member.identity.addr));
        let newest = known.max(self.card.map(|card| (card.boot, card.advertised)));
        newest.map(|(_, address)| address)
    }

    fn call(&mut self, context: &PairContext<'_>, advertised: Option<SocketAddr>) {
        let now = context.now;
        let candidates = self.candidates(context);
        (self.calls).set_rare_addresses(now, &candidates, self.history.foreign);
        let addresses = self.calls.poll(now, advertised);
        self.actions
            .extend(addresses.into_iter().map(PairAction::Call));
        let age = |since| now.saturating_duration_since(since);
        // A firewall may be opened at any time, and a call that it drops costs little.
        let may_open = self.route == Some(PairRoute::Listen) && self.nat.is_advertised_routed;
        let delay = match &self.check {
            Some(check) => (age(check.since) / 16).clamp(CALL_EVERY, REPEAT_MAX),
            None if !self.has_tunnel() => return,
            None if self.history.is_separated && self.has_nat() && !may_open => RECHECK_WITH_NAT,
            None => (age(self.route_since) / 8).clamp(RECHECK_MIN, RECHECK_MAX),
        };
        self.calls.schedule(now + delay);
    }

    fn offer(&mut self, now: Instant) {
        let needs_tunnel = self.needs_tunnel(now);
        let first_interval = self.exchange_time(now);
        let is_offering = needs_tunnel || self.source.is_some();
        let Some(check) = &mut self.check else {
            return;
        };
        if !is_offering {
            // A deadline without a message would wake the node for ever.
            check.offers = RetryTimer::new(check.grace.unwrap_or(now + CALL_EVERY));
            return;
        }
        if !check.offers.poll(now, first_interval, REPEAT_MAX) {
            return;
        }
        let outside = self.source.or(self.calls.reached(now));
        if self.is_used || outside.is_none() {
            self.actions.push(PairAction::Offer(PathVia::Gossip));
        }
        self.actions
            .extend(outside.map(|address| PairAction::Offer(PathVia::Address(address))));
        if needs_tunnel {
            let turn = check.offers.count() as usize - 1;
            self.actions.push(PairAction::OfferThroughMembers(turn));
        }
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let check = self.check.as_ref();
        let deadlines = [
            self.doubt,
            check.and_then(|check| check.grace),
            check.map(|check| check.offers.next()),
            self.calls.poll_timeout(),
            self.pings.as_ref().map(RetryTimer::next),
            self.next_round,
            self.selector.as_ref().and_then(PathSelector::poll_timeout),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Returns whether this node or the member has found that the advertised addresses do not connect them.
    pub(super) fn needs_tunnel(&self, now: Instant) -> bool {
        self.has_tunnel()
            || self.check.as_ref().is_some_and(|check| {
                let is_late = self.may_have_nat() && check.grace.is_none();
                is_late || self.calls.have_failed() || self.is_requested(now)
            })
    }

    fn is_requested(&self, now: Instant) -> bool {
        self.requested_at.is_some_and(|at| now < at + RECENT)
    }

    pub(super) fn has_tunnel(&self) -> bool {
        self.route.is_some()
    }

    pub(super) fn uses_port(&self) -> bool {
        self.route == Some(PairRoute::Port)
    }

    pub(super) fn is_checked(&self) -> bool {
        self.is_checked
    }

    /// Returns whether a check has ended or is running.
    pub(super) fn was_called(&self) -> bool {
        self.is_checked || self.check.is_some() || self.has_tunnel()
    }

    /// Returns whether it has no state that is worth keeping.
    pub(super) fn is_unused(&self) -> bool {
        let is_waiting = self.doubt.is_some() || self.calls.is_running();
        !self.was_called()
            && !is_waiting
            && self.card.is_none()
            && self.history == PairHistory::default()
    }

    pub(super) fn card(&self) -> Option<&NodeCard> {
        self.card.as_ref()
    }

    pub(super) fn known_address(&self) -> Option<SocketAddr> {
        self.calls.known_address()
    }

    /// Returns the relay of the selected path.
    pub(super) fn relay(&self) -> Option<NodeId> {
        self.selector.as_ref()?.redirect()?.relay
    }

    pub(super) fn datagram_address(&self) -> Option<SocketAddr> {
        self.card.filter(|_| self.is_used).map(inside_tunnel)
    }
}

fn inside_tunnel(card: NodeCard) -> SocketAddr {
    SocketAddr::new(wireguard_address(card.node).into(), card.port)
}
