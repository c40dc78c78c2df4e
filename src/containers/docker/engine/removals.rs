//! Removals of networks that the engine has begun, and not reported yet.
//!
//! Compose replaces a changed network: it removes it, and creates it again at once. The engine omits the network from its list when
//! the removal begins, and sends the event when it has ended. A copy that returned in between would take the name.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;

/// Time after which the event of a removal counts as lost.
const REPORTED_WITHIN: Duration = Duration::from_secs(1);

/// Follows the networks of Weft's driver, by the engine's ids.
#[derive(Default)]
pub(super) struct NetworkRemovals {
    existing: BTreeSet<String>,
    /// For each unreported removal, when a list first lacked its network.
    pending: BTreeMap<String, Instant>,
}

impl NetworkRemovals {
    /// Called with all networks that the engine lists.
    pub(super) fn handle_list(&mut self, listed: BTreeSet<String>, now: Instant) {
        self.pending
            .retain(|_, since| now.duration_since(*since) < REPORTED_WITHIN);
        let missing = self.existing.difference(&listed);
        self.pending.extend(missing.map(|id| (id.clone(), now)));
        self.existing = listed;
    }

    /// Called for a copy that this node has created. It may be removed before the next list.
    pub(super) fn handle_creation(&mut self, id: &str) {
        self.existing.insert(id.to_owned());
    }

    /// Called for the event of a removal.
    pub(super) fn handle_event(&mut self, id: &str) {
        self.existing.remove(id);
        self.pending.remove(id);
    }

    /// Returns whether a removal was unreported at the last list.
    pub(super) fn is_pending(&self) -> bool {
        !self.pending.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removal_is_pending_from_the_list_until_its_own_event() {
        let mut removals = NetworkRemovals::default();
        let now = Instant::now();
        removals.handle_list(["listed".to_owned()].into(), now);
        removals.handle_creation("created");

        removals.handle_event("listed");
        removals.handle_list(BTreeSet::new(), now);
        assert!(removals.is_pending());

        removals.handle_event("created");
        assert!(!removals.is_pending());
    }

    #[test]
    fn removal_without_an_event_expires() {
        let mut removals = NetworkRemovals::default();
        let now = Instant::now();
        removals.handle_creation("created");
        removals.handle_list(BTreeSet::new(), now);

        removals.handle_list(BTreeSet::new(), now + REPORTED_WITHIN);

        assert!(!removals.is_pending());
    }
}
