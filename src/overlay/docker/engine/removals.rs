//! Finds out how the engine's network with the name of a network of the cluster was removed.
//!
//! A prune, `docker network rm`, and the first step of a replacement by Compose all have the same event. Only later events show the
//! difference.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;
use weft_core::model::NetworkId;

use super::network_lists::NetworkLists;

/// Compose 2.32 and later replace a network if this label differs from their file.
pub(super) const HASH_LABEL: &str = "com.docker.compose.config-hash";
/// Time for the event that follows a removal: the second step of such a replacement, or the end of a prune.
const FOLLOWED_WITHIN: Duration = Duration::from_secs(5);

/// How a network was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Removal {
    /// Not known yet.
    Recent,
    Pruned,
    /// By `docker network rm` or by Compose.
    ByCommand,
}

#[derive(Default)]
pub(super) struct NetworkRemovals {
    /// The networks of the cluster with a name that the engine has had while this daemon ran.
    namesakes: BTreeMap<NetworkId, LastNamesake>,
    /// The ids of the engine's networks in the last list.
    listed: BTreeSet<String>,
}

struct LastNamesake {
    is_copy: bool,
    has_hash: bool,
    /// `None` while it exists. The time is the beginning of the wait for a further event.
    removal: Option<(Removal, Instant)>,
}

impl NetworkRemovals {
    /// Called with all networks that the engine lists.
    pub(super) fn handle_list(&mut self, lists: &NetworkLists, now: Instant) {
        let has_shrunk = self.listed.iter().any(|id| !lists.has(id));
        self.listed = lists
            .listed
            .iter()
            .map(|listed| listed.id.clone())
            .collect();
        let mut before = std::mem::take(&mut self.namesakes);
        for record in lists.records() {
            let namesake = match lists.named(record.name.as_str()) {
                Some(listed) => Some(LastNamesake {
                    is_copy: lists.ours.contains_key(&listed.id),
                    has_hash: listed.labels.contains_key(HASH_LABEL),
                    removal: None,
                }),
                None => before
                    .remove(&record.id)
                    .map(|last| last.still_missing(has_shrunk, now)),
            };
            self.namesakes
                .extend(namesake.map(|namesake| (record.id, namesake)));
        }
    }

    /// Called at the end of a prune.
    pub(super) fn handle_prune(&mut self) {
        for namesake in self.namesakes.values_mut() {
            if let Some((removal @ Removal::Recent, _)) = &mut namesake.removal {
                *removal = Removal::Pruned;
            }
        }
    }

    /// Returns `None` if the engine has the name of a network, or if this daemon has not seen the removal.
    pub(super) fn removal(&self, network: NetworkId) -> Option<Removal> {
        let (removal, _) = self.namesakes.get(&network)?.removal?;
        Some(removal)
    }

    /// Returns the networks with a removed copy that Compose may replace soon. Compose 5 would silently use a copy that has returned.
    pub(super) fn may_be_replaced(&self) -> BTreeSet<NetworkId> {
        let replaceable = self.namesakes.iter().filter(|(network, last)| {
            last.is_copy && last.has_hash && self.removal(**network) == Some(Removal::Recent)
        });
        replaceable.map(|(network, _)| *network).collect()
    }
}

impl LastNamesake {
    fn still_missing(mut self, has_list_shrunk: bool, now: Instant) -> Self {
        let (removal, since) = self.removal.get_or_insert((Removal::Recent, now));
        // A long prune must not give the name of a bridge to Weft.
        if has_list_shrunk && !self.is_copy {
            *since = now;
        }
        if *removal == Removal::Recent && now.duration_since(*since) >= FOLLOWED_WITHIN {
            *removal = Removal::ByCommand;
        }
        self
    }
}
