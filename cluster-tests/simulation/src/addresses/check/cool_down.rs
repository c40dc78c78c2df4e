//! A dynamically assigned address was unused for the cool-down, unless the leader reported that no other address is free.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use weft_core::{
    ipam::COOL_DOWN,
    model::{Instant, NetworkId, Prefix},
};

use super::Violation;

/// The last release time of each address.
#[derive(Default, Debug)]
pub struct CoolDown {
    released: BTreeMap<(NetworkId, IpAddr), Instant>,
}

impl CoolDown {
    /// Records the release of an address.
    pub fn release(&mut self, at: (NetworkId, IpAddr), now: Instant) {
        self.released.insert(at, now);
    }

    /// Records an assignment. Returns the time since the address was released, or `None` if it is used for the first
    /// time.
    pub fn take(&mut self, at: (NetworkId, IpAddr), now: Instant) -> Option<Duration> {
        let released = self.released.remove(&at);
        released.map(|released| now.saturating_duration_since(released))
    }

    /// Exempts a block that the leader leased before the end of its cool-down because no other address was free.
    pub fn exempt(&mut self, network: NetworkId, prefix: Prefix) {
        self.released
            .retain(|(of, address), _| *of != network || !prefix.0.contains(address));
    }

    /// Checks a dynamically assigned address (not one that the user requested).
    pub fn check(at: (NetworkId, IpAddr), cool_down: Option<Duration>) -> Result<(), Violation> {
        match cool_down.filter(|cool_down| *cool_down < COOL_DOWN) {
            None => Ok(()),
            Some(cool_down) => Err(Violation {
                property: "a released address is not reused during its cool-down",
                seen: format!(
                    "{} of network {} was reused after {cool_down:?}",
                    at.1, at.0
                ),
            }),
        }
    }
}
