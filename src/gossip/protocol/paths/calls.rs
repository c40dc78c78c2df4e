//! Which node of a pair can call the other.

use std::{net::SocketAddr, time::Duration};

use super::addresses::{AddressRank, MemberAddresses};
use crate::model::{Instant, NodeId};

/// Time limit of a call.
pub const CALL_WITHIN: Duration = Duration::from_secs(3);
/// For how long a call shows that its direction works.
const FRESH_FOR: Duration = Duration::from_secs(5);
/// Number of failed calls in a row after which a direction counts as closed.
const FAILURES_MAX: u32 = 2;

/// A request to send on a stream, to this address instead of through a tunnel.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PathCall {
    /// The member.
    pub to: NodeId,
    /// The address to connect to.
    pub address: SocketAddr,
    /// The request.
    pub request: Vec<u8>,
}

/// The result of a [`PathCall`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PathCallResult {
    /// The reply of the member.
    Answered(Vec<u8>),
    /// The member has refused the request.
    Unsupported,
    /// The member has not answered at this address.
    Failed,
}

/// The calls in both directions.
#[derive(Debug, Default)]
pub(super) struct PairCalls {
    addresses: MemberAddresses,
    /// The last own call that has succeeded.
    reached: Option<(SocketAddr, Instant)>,
    /// The last call of the member, and whether it came to the advertised address.
    called: Option<(bool, Instant)>,
    running: usize,
    started: Instant,
    failures: u32,
    next: Option<Instant>,
}

impl PairCalls {
    /// Adds an address at which the member was reached. Returns whether it is new.
    pub(super) fn add_address(&mut self, address: SocketAddr) -> bool {
        let is_new = self.addresses.set_known(address);
        if is_new {
            self.reached = None;
        }
        is_new
    }

    /// Sets the addresses that are only called rarely.
    pub(super) fn set_rare_addresses(
        &mut self,
        now: Instant,
        candidates: &[SocketAddr],
        foreign: Option<SocketAddr>,
    ) {
        self.addresses.set_foreign(foreign);
        if self.addresses.set_candidates(candidates) && self.known_address().is_some() {
            // The new address may have replaced the known one.
            self.next = Some(now);
        }
    }

    /// Returns the other address of the member, if a call there has succeeded.
    pub(super) fn known_address(&self) -> Option<SocketAddr> {
        self.addresses.known()
    }

    /// Discards the results, because the member has restarted.
    pub(super) fn forget(&mut self) {
        self.addresses.retry();
        self.reached = None;
        self.called = None;
        self.failures = 0;
    }

    /// Calls now, unless a call has just succeeded.
    pub(super) fn request(&mut self, now: Instant) {
        self.next = self.reached(now).is_none().then_some(now);
    }

    /// Sets the time of the next call, unless one is running or scheduled.
    pub(super) fn schedule(&mut self, at: Instant) {
        if self.running == 0 {
            self.next.get_or_insert(at);
        }
    }

    pub(super) fn cancel(&mut self) {
        self.next = None;
    }

    /// Returns the addresses to call now.
    pub(super) fn poll(&mut self, now: Instant, advertised: Option<SocketAddr>) -> Vec<SocketAddr> {
        let reached = self.last_reached();
        let mut new = self.addresses.poll_new(now, advertised, reached);
        if self.running > 0 {
            // The running calls may last until their time limit.
            self.running += new.len();
            return new;
        }
        if self.next.take_if(|at| *at <= now).is_none() && new.is_empty() {
            return Vec::new();
        }
        let mut addresses = self.addresses.poll_round(now, advertised, reached);
        new.retain(|address| !addresses.contains(address));
        addresses.append(&mut new);
        self.running = addresses.len();
        self.started = now;
        addresses
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.next.filter(|_| self.running == 0)
    }

    /// Handles a successful call. Returns how long it took.
    pub(super) fn handle_reply(
        &mut self,
        now: Instant,
        address: SocketAddr,
        advertised: SocketAddr,
    ) -> Duration {
        self.running = self.running.saturating_sub(1);
        let rank = |address| AddressRank::of(address, Some(advertised));
        let reached = self.reached(now).filter(|_| !self.has_failed());
        self.failures = 0;
        if reached.is_none_or(|reached| reached == address || rank(reached) < rank(address)) {
            self.addresses.handle_reply(address, advertised);
            self.reached = Some((address, now));
        }
        now.saturating_duration_since(self.started)
    }

    pub(super) fn handle_failure(&mut self) {
        self.running = self.running.saturating_sub(1);
        if self.running == 0 && self.reached.is_none_or(|(_, at)| at < self.started) {
            self.failures = self.failures.saturating_add(1);
        }
    }

    pub(super) fn handle_call(&mut self, now: Instant, is_advertised: bool) {
        if is_advertised || !self.is_called_directly(now) {
            self.called = Some((is_advertised, now));
        }
    }

    /// Returns the address at which this node has just reached the member.
    pub(super) fn reached(&self, now: Instant) -> Option<SocketAddr> {
        let reached = self.reached.filter(|(_, at)| now < *at + FRESH_FOR);
        reached.map(|(address, _)| address)
    }

    /// Returns the address of the last call, if that has succeeded.
    pub(super) fn last_reached(&self) -> Option<SocketAddr> {
        let reached = self.reached.filter(|_| self.failures == 0);
        reached.map(|(address, _)| address)
    }

    /// Returns whether the member has just called.
    pub(super) fn is_called(&self, now: Instant) -> bool {
        self.is_called_within(now, FRESH_FOR)
    }

    pub(super) fn is_called_within(&self, now: Instant, limit: Duration) -> bool {
        self.called.is_some_and(|(_, at)| now < at + limit)
    }

    /// Returns whether the member has just called the advertised address.
    pub(super) fn is_called_directly(&self, now: Instant) -> bool {
        self.is_called(now) && self.called.is_some_and(|(is_advertised, _)| is_advertised)
    }

    /// Returns whether the last call has failed.
    pub(super) fn has_failed(&self) -> bool {
        self.failures > 0
    }

    /// Returns whether so many calls have failed that overload is no likely cause.
    pub(super) fn have_failed(&self) -> bool {
        self.failures >= FAILURES_MAX
    }

    pub(super) fn is_running(&self) -> bool {
        self.running > 0
    }
}
