//! Tells the removal of a copy from the first step of its replacement by Compose.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;
use weft_core::model::NetworkId;

use super::network_lists::NetworkLists;

/// Compose 2.32 and later replace a network if this label differs from their file.
pub(super) const HASH_LABEL: &str = "com.docker.compose.config-hash";
/// Time for the second step of such a replacement in a copy of Weft. The first one looks like `docker network rm`, and Compose 5 would
/// silently use a copy that has returned.
const REPLACED_WITHIN: Duration = Duration::from_secs(5);

/// The copies that Compose may replace, each with the time since which it is missing.
#[derive(Default)]
pub(super) struct NetworkRemovals(BTreeMap<NetworkId, Option<Instant>>);

impl NetworkRemovals {
    /// Called with all networks that the engine lists.
    pub(super) fn handle_list(&mut self, lists: &NetworkLists, now: Instant) {
        self.0
            .retain(|_, since| now.duration_since(*since.get_or_insert(now)) < REPLACED_WITHIN);
        let hashed = lists
            .listed
            .iter()
            .filter(|network| network.labels.contains_key(HASH_LABEL));
        let copied = hashed.filter_map(|network| lists.ours.get(&network.id));
        self.0.extend(copied.map(|network| (*network, None)));
    }

    /// Returns the networks with a removed copy that Compose may replace soon.
    pub(super) fn may_be_replaced(&self) -> BTreeSet<NetworkId> {
        self.0.keys().copied().collect()
    }

    /// Ends the wait for the copies that are missing now.
    pub(super) fn forget_missing(&mut self) {
        self.0.retain(|_, missing_since| missing_since.is_none());
    }
}
