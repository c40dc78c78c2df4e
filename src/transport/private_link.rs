//! Keeps packets for private addresses off the Internet while the private network of this host is down.
//!
//! The route to that network ends with its interface. The default route would then take these packets, and providers treat them as a scan.

use std::{
    net::IpAddr,
    sync::atomic::{AtomicBool, Ordering},
};

use super::host_address::{has_link, is_own, source_towards};
use crate::core::paths::is_public;

/// The interface with the private address that this node advertises.
#[derive(Debug)]
pub(crate) struct PrivateLink {
    address: IpAddr,
    was_down: AtomicBool,
}

impl PrivateLink {
    /// Returns `None` for a public address, and for one that a router may translate.
    pub(crate) fn new(address: IpAddr) -> Option<Self> {
        (!is_public(address) && is_own(address)).then(|| Self {
            address,
            was_down: AtomicBool::new(false),
        })
    }

    /// Returns whether a packet to this address would leave from a public one, because the link is down.
    pub(crate) fn check_route(&self, to: IpAddr) -> bool {
        let source = (!is_public(to)).then(|| source_towards(to.to_canonical()));
        let Some(Ok(source)) = source else {
            return false;
        };
        let is_misrouted = is_public(source) && self.is_down();
        if is_misrouted || source == self.address {
            self.was_down.store(is_misrouted, Ordering::Relaxed);
        }
        is_misrouted
    }

    /// As [`Self::check_route`], but without a system call until that has found the link down.
    pub(crate) fn is_misrouted(&self, to: IpAddr) -> bool {
        self.was_down.load(Ordering::Relaxed) && self.check_route(to)
    }

    fn is_down(&self) -> bool {
        !has_link(self.address) || !is_own(self.address)
    }
}
