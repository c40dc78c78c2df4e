//! Wakes the readers of a network when it changes. With one signal for all networks, each change would wake a task for every network.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

use tokio::sync::watch;

use crate::core::model::NetworkId;

/// Number of changes after which all readers are woken, so that their positions stay within the history. It holds about twice as many
/// changes of the maximum size.
const WAKE_ALL_EVERY: u64 = 64;

/// One signal for each network that has readers.
#[derive(Debug, Default)]
pub(super) struct ChangeSignals(Mutex<BTreeMap<NetworkId, watch::Sender<u64>>>);

impl ChangeSignals {
    pub(super) fn subscribe(&self, network: NetworkId) -> watch::Receiver<u64> {
        self.lock().entry(network).or_default().subscribe()
    }

    /// Signals the changes between two revisions, which belong to these networks.
    pub(super) fn notify(
        &self,
        (before, now): (u64, u64),
        networks: impl Iterator<Item = NetworkId>,
    ) {
        let mut signals = self.lock();
        if before / WAKE_ALL_EVERY != now / WAKE_ALL_EVERY {
            return signals.retain(|_, signal| signal.send(now).is_ok());
        }
        for signal in networks.filter_map(|network| signals.get(&network)) {
            signal.send_replace(now);
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NetworkId, watch::Sender<u64>>> {
        // A panic cannot leave the map invalid.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_of_other_networks_are_only_woken_to_keep_up_with_the_history() {
        let signals = ChangeSignals::default();
        let mut readers = [1, 2].map(|network| (signals.subscribe(NetworkId(network)), 0));

        for revision in 0..3 * WAKE_ALL_EVERY {
            signals.notify((revision, revision + 1), [NetworkId(1)].into_iter());
            for (reader, woken) in &mut readers {
                *woken += u64::from(reader.borrow_and_update().has_changed());
            }
        }

        assert_eq!(readers.map(|(_, woken)| woken), [3 * WAKE_ALL_EVERY, 3]);
    }
}
