//! Keeps packets for private addresses off the Internet while the private network of this host is down.
//!
//! The route to that network ends with its interface. The default route would then take these packets, and providers treat them as a scan.
//! But that route may also be the right one: the host may have moved, or a router may own the advertised address. So each address is
//! still called rarely, and the first answer ends the restriction.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{
        PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::time::Instant;
use tracing_mutex::stdsync::Mutex;

use super::host_address::{has_link, is_own, source_towards};
use crate::core::paths::is_public;

/// The pause between two calls to an address doubles within these limits.
const PAUSE_MIN: Duration = Duration::from_secs(15);
const PAUSE_MAX: Duration = Duration::from_mins(2);
/// Limit of the addresses that are called. Further ones are not.
const ATTEMPTS_MAX: usize = 4_096;

/// The interface with the private address that this node advertises.
#[derive(Debug)]
pub(crate) struct PrivateLink {
    address: IpAddr,
    /// Whether the last check has found the link down, and no answer has arrived since.
    is_restricted: AtomicBool,
    fallback: Mutex<FallbackRoute>,
}

/// What is known about the route that replaces the link.
#[derive(Debug, Default)]
struct FallbackRoute {
    has_answer: bool,
    /// The last call to each address, and the pause after it.
    attempts: BTreeMap<IpAddr, (Instant, Duration)>,
}

impl PrivateLink {
    /// Returns `None` for a public address.
    pub(crate) fn new(address: IpAddr) -> Option<Self> {
        (!is_public(address)).then(|| Self {
            address,
            is_restricted: AtomicBool::new(false),
            fallback: Mutex::default(),
        })
    }

    /// Returns whether a connection to this address may be opened now.
    pub(crate) fn admit_call(&self, to: IpAddr) -> bool {
        !self.is_misrouted(to) || self.with_fallback(|route| route.admit(Instant::now(), to))
    }

    /// Returns whether a datagram may be sent. It makes no system call until [`Self::admit_call`] has found the link down.
    pub(crate) fn admit_datagram(&self, to: IpAddr) -> bool {
        !self.is_restricted.load(Ordering::Relaxed) || !self.is_misrouted(to)
    }

    /// Records that a member has answered from this address.
    pub(crate) fn record_answer(&self, from: IpAddr) {
        if self.is_restricted.load(Ordering::Relaxed) && self.is_misrouted(from) {
            self.with_fallback(|route| {
                route.has_answer = true;
                self.is_restricted.store(false, Ordering::Relaxed);
            });
        }
    }

    /// Returns whether a packet to a private address would leave from a public one, on a route that has had no answer.
    fn is_misrouted(&self, to: IpAddr) -> bool {
        let source = (!is_public(to)).then(|| source_towards(to.to_canonical()));
        let Some(Ok(source)) = source else {
            return false;
        };
        let uses_link = source == self.address && source != to;
        let is_fallback = is_public(source) && self.is_down();
        (uses_link || is_fallback)
            && self.with_fallback(|route| {
                if uses_link {
                    *route = FallbackRoute::default();
                }
                let is_restricted = is_fallback && !route.has_answer;
                self.is_restricted.store(is_restricted, Ordering::Relaxed);
                is_restricted
            })
    }

    fn is_down(&self) -> bool {
        !has_link(self.address) || !is_own(self.address)
    }

    fn with_fallback<T>(&self, f: impl FnOnce(&mut FallbackRoute) -> T) -> T {
        f(&mut self.fallback.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl FallbackRoute {
    /// Returns whether a call to an address is due, and then schedules the next one.
    fn admit(&mut self, now: Instant, to: IpAddr) -> bool {
        let pause = match self.attempts.get(&to) {
            Some(&(last, pause)) if now < last + pause => return false,
            Some(&(_, pause)) => (2 * pause).min(PAUSE_MAX),
            None if self.attempts.len() >= ATTEMPTS_MAX => return false,
            None => PAUSE_MIN,
        };
        self.attempts.insert(to, (now, pause));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_address_is_called_ever_more_rarely() {
        let (mut route, start) = (FallbackRoute::default(), Instant::now());
        let [one, other] = [1, 2].map(|last| IpAddr::from([10, 0, 0, last]));

        let calls =
            (0..400).filter(|second| route.admit(start + Duration::from_secs(*second), one));

        assert_eq!(Vec::from_iter(calls), [0, 15, 45, 105, 225, 345]);
        assert!(route.admit(start + Duration::from_secs(400), other));
    }
}
