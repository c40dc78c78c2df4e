//! The paths of a pair in which neither node can call the other: two relays, and a hole through both NATs.
//!
//! All messages use one local port, as the redirected packets of WireGuard do. So a probe takes exactly their path, and keeps the
//! mappings of the NATs. Each node selects alone, and only a path that has answered. It prefers the punched one.
//!
//! A relay forwards only within one address family. If it accepts the binds of a node but passes no probe, the node also uses its
//! address in the other family. The kernel redirects only the packets of the selected family, so a node whose tunnel fails on a working
//! path selects one in the other family.
//!
//! To punch, both nodes first send with a low hop limit. These packets open their own NAT and expire before the other one. Linux would
//! otherwise track them as a connection to the router, and choose another port for the node behind it.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
    time::Duration,
};

use super::{
    PathMessage, PathVia, Redirect, answer_timeout::TIMEOUT_MIN, is_public, pair::PairAction,
    retry::RetryTimer,
};
use crate::model::{Instant, NodeId};

/// Interval of the probes of a working path. It is shorter than the 30 s for which many NATs keep a mapping.
const PROBE_EVERY: Duration = Duration::from_secs(20);
/// A node that receives a probe delays its own by this much more, so that only one of them probes.
const TURN: Duration = Duration::from_secs(2);
/// Limit of the delay until a probe is repeated, which follows the last round trip of its path. The timeout of the pair can be longer.
const REPEAT_MAX: Duration = Duration::from_millis(600);
/// Number of probes without an answer at which a path has failed, and at which a punched one is given up.
const FAILED_AT: u32 = 3;
const GIVEN_UP_AT: u32 = 10;
/// Number of probes without an answer at which the other family of the relays is tried. The member has had time to bind by then.
const BOTH_FAMILIES_AT: u32 = 8;
/// Number of failed handshakes on a working path at which a node leaves its family. They differ, so that two nodes do not swap.
const LEAVE_IPV6_AT: u32 = 3;
const LEAVE_IPV4_AT: u32 = 6;
/// Interval of the binds, which keep the pair in a relay.
const BIND_EVERY: Duration = Duration::from_mins(2);

/// The hop limits of the packets that open up to four levels of NAT, and the delay after each.
const OPENING_HOPS: RangeInclusive<u8> = 2..=5;
const OPEN_EVERY: Duration = Duration::from_millis(100);
/// Time in which the request of the other node belongs to the same punch.
const SAME_PUNCH_WITHIN: Duration = Duration::from_secs(1);
/// Delay until the next punch, which doubles. The mappings of the failed one must have expired.
const PUNCH_AGAIN: Duration = Duration::from_secs(45);
const PUNCH_AGAIN_MAX: Duration = Duration::from_mins(30);

#[derive(Debug)]
struct PathCandidate {
    address: SocketAddr,
    /// `None` for the punched path.
    relay: Option<NodeId>,
    /// The address of this node as the relay sees it.
    observed: Option<SocketAddr>,
    next_bind: Instant,
    probes: RetryTimer,
    probed_at: Option<Instant>,
    repeat_after: Duration,
    answered_at: Option<Instant>,
}

impl PathCandidate {
    fn new(now: Instant, address: SocketAddr, relay: Option<NodeId>) -> Self {
        Self {
            address,
            relay,
            observed: None,
            next_bind: now,
            probes: RetryTimer::new(now),
            probed_at: None,
            repeat_after: TIMEOUT_MIN,
            answered_at: None,
        }
    }

    fn is_working(&self) -> bool {
        self.answered_at.is_some() && self.probes.count() < FAILED_AT
    }

    /// Returns whether its last probe was answered.
    fn is_confirmed(&self) -> bool {
        self.answered_at.is_some() && self.probes.count() == 0
    }

    /// Returns whether a probe was repeated, and there is still no answer.
    fn is_silent(&self) -> bool {
        self.probes.count() > 1
    }

    /// Returns whether its relay has answered, but the member never has.
    fn is_bound_in_vain(&self) -> bool {
        self.observed.is_some()
            && self.answered_at.is_none()
            && self.probes.count() >= BOTH_FAMILIES_AT
    }

    /// Probes now, unless that is under way.
    fn probe(&mut self, now: Instant) {
        if self.probes.count() == 0 || self.probes.count() >= FAILED_AT {
            self.probes.hurry(now);
        }
    }
}

#[derive(Debug)]
struct HolePunch {
    next: Instant,
    again: Duration,
    requested_at: Option<Instant>,
    /// The address of the other node, the hop limit of the next packet, and its time.
    opening: Option<(SocketAddr, u8, Instant)>,
}

impl HolePunch {
    fn new(at: Instant) -> Self {
        Self {
            next: at,
            again: PUNCH_AGAIN,
            requested_at: None,
            opening: None,
        }
    }

    fn record_request(&mut self, now: Instant) {
        self.requested_at = Some(now);
        self.next = now + self.again;
        self.again = (self.again * 2).min(PUNCH_AGAIN_MAX);
    }
}

/// The paths to one member.
#[derive(Debug)]
pub(super) struct PathSelector {
    peer: NodeId,
    port: u16,
    anchor: Option<IpAddr>,
    candidates: Vec<PathCandidate>,
    selected: Option<SocketAddr>,
    punch: HolePunch,
    /// The address of the member as a relay sees it, unless it sees this node there too.
    other_site: Option<IpAddr>,
    uses_both_families: bool,
    /// The handshakes that have failed in a row, although the selected path has answered.
    failed_handshakes: u32,
    actions: Vec<PairAction>,
}

impl PathSelector {
    pub(super) fn new(now: Instant, peer: NodeId, port: u16) -> Self {
        Self {
            peer,
            port,
            anchor: None,
            candidates: Vec::new(),
            selected: None,
            punch: HolePunch::new(now),
            other_site: None,
            uses_both_families: false,
            failed_handshakes: 0,
            actions: Vec::new(),
        }
    }

    /// Continues with the path that the previous run has selected.
    pub(super) fn restore(now: Instant, peer: NodeId, redirect: Redirect) -> Self {
        let mut candidate = PathCandidate::new(now, redirect.path, redirect.relay);
        candidate.answered_at = Some(now);
        Self {
            anchor: Some(redirect.anchor),
            candidates: vec![candidate],
            selected: Some(redirect.path),
            ..Self::new(now, peer, redirect.port)
        }
    }

    pub(super) fn port(&self) -> u16 {
        self.port
    }

    pub(super) fn other_site(&self) -> Option<IpAddr> {
        self.other_site
    }

    pub(super) fn redirect(&self) -> Option<Redirect> {
        let selected = self.selected()?;
        Some(Redirect {
            port: self.port,
            anchor: self.anchor?,
            path: selected.address,
            relay: selected.relay,
        })
    }

    /// Returns when the selected path has answered last, unless it has failed since.
    pub(super) fn answered_at(&self) -> Option<Instant> {
        let working = self.selected().filter(|selected| selected.is_working());
        working?.answered_at
    }

    /// Returns when the newest probe was sent on a path.
    pub(super) fn probed_at(&self, address: SocketAddr) -> Option<Instant> {
        let mut paths = self.candidates.iter();
        paths.find(|path| path.address == address)?.probed_at
    }

    pub(super) fn relays(&self) -> BTreeSet<NodeId> {
        BTreeSet::from_iter(self.candidates.iter().filter_map(|path| path.relay))
    }

    /// Returns whether [`Self::set_relays`] needs the addresses of both families.
    pub(super) fn uses_both_families(&self) -> bool {
        self.uses_both_families
    }

    /// Replaces the relays. The selected one stays, because its kernel forwards while its daemon is away.
    pub(super) fn set_relays(&mut self, now: Instant, relays: &[(NodeId, SocketAddr)]) {
        self.candidates.retain(|path| {
            let is_listed = |relay| relays.contains(&(relay, path.address));
            path.relay.is_none_or(is_listed) || Some(path.address) == self.selected
        });
        for &(relay, address) in relays {
            match self.find(address) {
                Some(path) => path.relay = Some(relay),
                None => (self.candidates).push(PathCandidate::new(now, address, Some(relay))),
            }
        }
    }

    /// Probes all paths now.
    pub(super) fn probe(&mut self, now: Instant) {
        for path in &mut self.candidates {
            path.probe(now);
        }
    }

    /// Handles a round trip through the tunnel.
    pub(super) fn handle_pong(&mut self) {
        self.failed_handshakes = 0;
    }

    /// Handles a handshake after which the tunnel still fails. The member may have selected the other family.
    pub(super) fn handle_failed_handshake(&mut self) {
        let selected = self.selected().filter(|selected| selected.is_confirmed());
        let Some(is_ipv6) = selected.map(|selected| selected.address.is_ipv6()) else {
            self.failed_handshakes = 0;
            return;
        };
        self.failed_handshakes += 1;
        let limit = if is_ipv6 {
            LEAVE_IPV6_AT
        } else {
            LEAVE_IPV4_AT
        };
        let other = (self.candidates.iter())
            .filter(|path| path.is_confirmed() && path.address.is_ipv6() != is_ipv6)
            .min_by_key(|path| path.relay.is_some());
        if let Some(other) = other.filter(|_| self.failed_handshakes >= limit) {
            self.set_selected(other.address);
        }
    }

    /// Handles the answer of a relay to a bind. Returns whether the address of this node has changed.
    pub(super) fn handle_bound(
        &mut self,
        now: Instant,
        relay: NodeId,
        source: SocketAddr,
        observed: SocketAddr,
    ) -> bool {
        let is_bound = |path: &&mut PathCandidate| {
            path.relay == Some(relay) && path.address.is_ipv4() == source.is_ipv4()
        };
        let Some(path) = self.candidates.iter_mut().find(is_bound) else {
            return false;
        };
        let before = path.observed.replace(observed);
        let has_moved = before.is_some_and(|before| before != observed);
        if has_moved {
            path.probes.hurry(now);
            self.punch = HolePunch::new(now);
        }
        has_moved
    }

    /// Answers a probe of the member.
    pub(super) fn handle_probe(
        &mut self,
        now: Instant,
        source: SocketAddr,
        is_relayed: bool,
        is_urgent: bool,
    ) {
        self.send(source, PathMessage::Answer);
        match self.find(source) {
            Some(path) if path.is_confirmed() && path.probes.next() > now => {
                path.probes = RetryTimer::new(now + PROBE_EVERY + TURN);
            }
            Some(path) => path.probe(now),
            None if is_relayed => {}
            // The NAT of the member has chosen another port than for the relay, and that of this node lets it pass.
            None => self.set_punched(now, source),
        }
        if is_urgent {
            self.probe(now);
        }
    }

    /// Handles the answer to a probe. Returns whether its path had failed, or is new.
    pub(super) fn handle_answer(&mut self, now: Instant, source: SocketAddr) -> bool {
        let Some(path) = self.find(source) else {
            return false;
        };
        let was_working = path.is_working();
        let was_silent = path.is_silent();
        if path.probes.count() > 0 {
            let waited = path.probes.waited(now);
            path.repeat_after = (waited + waited / 2).clamp(TIMEOUT_MIN, REPEAT_MAX);
        }
        path.answered_at = Some(now);
        // After a failure, the time until the answer is no round-trip time. Another probe measures it.
        let is_measured = !was_silent || path.repeat_after == TIMEOUT_MIN;
        let delay = if is_measured {
            PROBE_EVERY
        } else {
            SAME_PUNCH_WITHIN
        };
        path.probes = RetryTimer::new(now + delay);
        // If the selected path was silent too, the member may have been away, and still use it.
        let selected = self.selected.and_then(|address| self.find(address));
        if let Some(selected) = selected.filter(|selected| was_silent && selected.is_silent()) {
            selected.probes = RetryTimer::new(now);
        }
        !was_working
    }

    /// Handles the request of the member to punch, which has arrived through the relay at `source`.
    pub(super) fn handle_punch(&mut self, now: Instant, source: SocketAddr, address: SocketAddr) {
        let Some(observed) = self.find(source).and_then(|path| path.observed) else {
            return;
        };
        self.other_site = Some(address.ip()).filter(|ip| *ip != observed.ip());
        let requested = self.punch.requested_at;
        if requested.is_none_or(|at| at + SAME_PUNCH_WITHIN <= now) {
            self.punch.record_request(now);
            self.send(source, PathMessage::Punch(observed));
        }
        // A relay in the site of the member sees its private address.
        let is_foreign = is_public(observed.ip()) && !is_public(address.ip());
        if address.is_ipv4() == observed.is_ipv4() && !is_foreign {
            self.punch.opening = Some((address, *OPENING_HOPS.start(), now));
        }
    }

    /// Selects a path, and returns the messages to send. No probe is repeated within `timeout`.
    pub(super) fn update(&mut self, now: Instant, timeout: Duration) -> Vec<PairAction> {
        self.open(now);
        self.send_probes(now, timeout);
        self.select(now);
        self.uses_both_families |= self.answered_at().is_none()
            && self.candidates.iter().any(PathCandidate::is_bound_in_vain);
        if let Some((relay, observed)) = self.punching_relay().filter(|_| self.punch.next <= now) {
            self.punch.record_request(now);
            self.send(relay, PathMessage::Punch(observed));
        }
        std::mem::take(&mut self.actions)
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let probes = self.candidates.iter().map(|path| path.probes.next());
        let relays = self.candidates.iter().filter(|path| path.relay.is_some());
        let punch = self.punching_relay().map(|_| self.punch.next);
        probes
            .chain(relays.map(|path| path.next_bind))
            .chain(self.punch.opening.map(|(_, _, at)| at))
            .chain(punch)
            .min()
    }

    fn send_probes(&mut self, now: Instant, timeout: Duration) {
        let is_lost = |path: &PathCandidate| path.probes.count() == 1 && path.probes.next() <= now;
        let is_urgent = self.selected().is_some_and(|selected| {
            is_lost(selected) || (2..=FAILED_AT).contains(&selected.probes.count())
        });
        if self.selected().is_some_and(is_lost) {
            self.probe(now);
        }
        for path in &mut self.candidates {
            let via = PathVia::Port(self.port, path.address, None);
            let is_due = path
                .probes
                .poll(now, path.repeat_after.max(timeout), PROBE_EVERY);
            let needs_bind = is_due && (path.is_silent() || path.observed.is_none());
            if let Some(relay) = path.relay.filter(|_| needs_bind || path.next_bind <= now) {
                path.next_bind = now + BIND_EVERY;
                let bind = PathMessage::Bind(self.peer);
                self.actions.push(PairAction::Send(relay, via, bind));
            }
            if is_due {
                path.probed_at = Some(now);
                let probe = PathMessage::Probe {
                    is_relayed: path.relay.is_some(),
                    is_urgent,
                };
                self.actions.push(PairAction::Send(self.peer, via, probe));
            }
        }
    }

    fn select(&mut self, now: Instant) {
        let paths = || self.candidates.iter();
        let best = (self.selected().into_iter().chain(paths()))
            .find(|path| path.relay.is_none() && path.is_confirmed())
            .or(self.selected().filter(|selected| selected.is_working()))
            .or_else(|| paths().find(|path| path.is_confirmed()));
        if let Some(address) = best.map(|path| path.address) {
            self.set_selected(address);
        }
        let is_given_up = |path: &mut PathCandidate| {
            let has_failed = path.relay.is_none() && path.probes.count() >= GIVEN_UP_AT;
            has_failed && Some(path.address) != self.selected
        };
        for path in self.candidates.extract_if(.., is_given_up) {
            if path.answered_at.is_some() {
                self.punch = HolePunch::new(now);
            }
        }
    }

    fn set_selected(&mut self, address: SocketAddr) {
        if self.selected.replace(address) != Some(address) {
            self.failed_handshakes = 0;
        }
        // The route to the anchor selects the source address, which must also suit the path.
        let kind = |ip: IpAddr| (ip.is_ipv4(), is_public(ip));
        self.anchor
            .take_if(|anchor| kind(*anchor) != kind(address.ip()));
        self.anchor.get_or_insert(address.ip());
    }

    /// Returns the relay through which to request a punch, and the address that it sees. `None` while there is a punched path.
    fn punching_relay(&self) -> Option<(SocketAddr, SocketAddr)> {
        let is_punched = self.candidates.iter().any(|path| path.relay.is_none());
        let relay = self.selected().filter(|relay| relay.is_working())?;
        (!is_punched && self.punch.opening.is_none()).then_some((relay.address, relay.observed?))
    }

    fn open(&mut self, now: Instant) {
        let Some((address, hops, _)) = self.punch.opening.take_if(|(_, _, at)| *at <= now) else {
            return;
        };
        if !OPENING_HOPS.contains(&hops) {
            return self.set_punched(now, address);
        }
        let via = PathVia::Port(self.port, address, Some(hops));
        self.actions
            .push(PairAction::Send(self.peer, via, PathMessage::Open));
        self.punch.opening = Some((address, hops + 1, now + OPEN_EVERY));
    }

    /// Adds a punched path. It replaces those that do not work.
    fn set_punched(&mut self, now: Instant, address: SocketAddr) {
        self.candidates.retain(|path| {
            let is_kept = path.is_working() || Some(path.address) == self.selected;
            path.relay.is_some() || is_kept
        });
        match self.find(address) {
            Some(path) => path.probe(now),
            None => self.candidates.push(PathCandidate::new(now, address, None)),
        }
    }

    fn selected(&self) -> Option<&PathCandidate> {
        let mut paths = self.candidates.iter();
        paths.find(|path| Some(path.address) == self.selected)
    }

    fn find(&mut self, address: SocketAddr) -> Option<&mut PathCandidate> {
        let mut paths = self.candidates.iter_mut();
        paths.find(|path| path.address == address)
    }

    fn send(&mut self, to: SocketAddr, message: PathMessage) {
        let via = PathVia::Port(self.port, to, None);
        self.actions.push(PairAction::Send(self.peer, via, message));
    }
}
