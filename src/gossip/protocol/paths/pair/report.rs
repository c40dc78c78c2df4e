//! What the state of a pair means for the kernel, for the rest of the node, and for users.

use std::{net::SocketAddr, time::Duration};

use super::{PairCheck, PairState, RECENT, inside_tunnel};
use crate::{
    model::Instant,
    paths::{
        PairRoute, PathFault, PathKind, PeerPath, TunnelPlan, history::PairHistory,
        selector::PathSelector,
    },
};

/// Duration of a check after which it is reported.
const FAULT_AFTER: Duration = Duration::from_secs(5);

/// What the rest of the node depends on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::paths) struct PairSummary {
    plan: Option<TunnelPlan>,
    known_address: Option<SocketAddr>,
    history: PairHistory,
    pub(in crate::paths) port: Option<u16>,
    pub(in crate::paths) is_distant: bool,
    /// The address of the member, if it relays and this node can call it.
    pub(in crate::paths) relay_address: Option<SocketAddr>,
    /// The address of the member, if it lies outside this node's NAT.
    pub(in crate::paths) outside: Option<SocketAddr>,
    /// Whether the member is direct and behind NAT, so that this node is likely behind it too.
    pub(in crate::paths) shares_nat: bool,
    /// Whether a NAT separates the nodes, and neither can call the other.
    pub(in crate::paths) is_uncalled: bool,
}

impl PairState {
    fn dialed(&self) -> Option<SocketAddr> {
        match self.route? {
            PairRoute::Dial(address) => Some(address),
            PairRoute::Listen | PairRoute::Port => None,
        }
    }

    pub(in crate::paths) fn plan(&self) -> Option<TunnelPlan> {
        let card = self.card?;
        // Streams follow the datagrams. During a check they avoid the tunnel, which may need a stream to get its keys.
        let is_working = self.is_used && self.check.is_none();
        let direct = (self.dialed()).filter(|_| !is_working && !self.calls.has_failed());
        let tunnel = (self.is_used || self.is_forced).then(|| inside_tunnel(card));
        Some(TunnelPlan {
            card,
            route: self.route?,
            redirect: self.selector.as_ref().and_then(PathSelector::redirect),
            round: self.round,
            is_used: self.is_used,
            has_nat: self.history.is_separated,
            streams: direct.or(tunnel),
        })
    }

    pub(in crate::paths) fn summary(&self) -> PairSummary {
        let relays = self.card.is_some_and(|card| card.relays);
        let called = self.dialed().or(self.calls.last_reached());
        PairSummary {
            plan: self.plan(),
            known_address: self.known_address(),
            history: self.history,
            port: self.selector.as_ref().map(PathSelector::port),
            is_distant: self.is_used || (self.check.is_some() && self.may_have_nat()),
            relay_address: called.filter(|_| relays),
            outside: called.filter(|_| self.has_tunnel() && self.is_own_nat_between()),
            shares_nat: self.is_checked && self.nat.is_member_behind_nat,
            is_uncalled: self.has_lasting_obstacle()
                && (self.uses_port() || !self.has_tunnel() && self.requested_at.is_some()),
        }
    }

    pub(in crate::paths) fn view(&self, now: Instant, is_alive: bool) -> PeerPath {
        let has_nat = self.has_lasting_obstacle();
        let kind = match self.route {
            Some(PairRoute::Port) if self.is_used => {
                self.relay().map_or(PathKind::Punched, PathKind::Relayed)
            }
            Some(_) if self.is_used => PathKind::Tunnel,
            _ if has_nat && self.needs_tunnel(now) => PathKind::Missing,
            _ => PathKind::Direct,
        };
        let is_old = |check: &PairCheck| check.since + FAULT_AFTER <= now;
        let is_faulty = self.check.as_ref().is_some_and(is_old) && kind != PathKind::Direct;
        PeerPath {
            kind,
            has_nat,
            is_dialed: self.dialed().is_some(),
            is_unsupported: self.is_unsupported,
            is_pending: has_nat && is_alive && self.check.is_some() && !self.is_used && !is_faulty,
            fault: self.fault(now, is_alive).filter(|_| is_faulty),
        }
    }

    /// Returns `None` if the member may be down.
    fn fault(&self, now: Instant, is_alive: bool) -> Option<PathFault> {
        let answered = self.selector.as_ref().and_then(PathSelector::answered_at);
        if let Some((called, card)) = self.calls.last_reached().zip(self.card) {
            let endpoint = SocketAddr::new(called.ip(), card.wireguard.endpoint.port());
            Some(PathFault::TunnelToMember(endpoint))
        } else if answered.is_some() || self.calls.is_called_within(now, RECENT) {
            Some(PathFault::TunnelFromMember)
        } else {
            is_alive.then_some(PathFault::NoRelay)
        }
    }
}
