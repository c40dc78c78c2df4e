//! Networks that another program has probably changed.

use std::{collections::BTreeMap, sync::PoisonError};

use tokio::sync::Notify;
use tracing_mutex::stdsync::{Mutex, MutexGuard};

use crate::core::model::NetworkId;

/// The networks that another program has probably changed.
#[derive(Default)]
pub(crate) struct ChangedNetworks {
    /// Whether the change is certain, or [`Expected`](super::expected::ExpectedObjects) must still differ.
    networks: Mutex<BTreeMap<NetworkId, bool>>,
    some: Notify,
}

impl ChangedNetworks {
    pub(crate) fn add(&self, network: NetworkId, is_certain: bool) {
        *self.lock().entry(network).or_default() |= is_certain;
        self.some.notify_one();
    }

    /// Waits until there is a network.
    pub(crate) async fn wait(&self) {
        while self.lock().is_empty() {
            self.some.notified().await;
        }
    }

    pub(crate) fn take(&self) -> Option<(NetworkId, bool)> {
        self.lock().pop_first()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NetworkId, bool>> {
        self.networks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
