//! The features that keep state in the namespace of a network, such as rules, settings and tracked connections.
//!
//! A feature registers for each network in which it is used. The data plane calls it before the first port of a new bridge exists,
//! and compares it after the ports were added. The driver's repair loop repeats that comparison.
//! A feature may also apply changes as they occur, but does not depend on that.

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError, Weak},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tokio::time::Instant;
use tracing_mutex::stdsync::{Mutex, MutexGuard};

use crate::core::model::NetworkId;

/// One feature in the namespace of one network. It reports its own errors.
pub trait NamespaceFeature: Send + Sync {
    /// Called after the bridge was created, before it has a port, and after the namespace was removed. It must not call the driver.
    fn handle_bridge_change(&self) -> BoxFuture<'_, ()>;

    /// Compares all its desired state with the kernel, and repairs the differences. Returns the time until the next comparison.
    fn reconcile(&self) -> BoxFuture<'_, Duration>;
}

/// The features of all networks. A feature stays registered until it is dropped.
#[derive(Default)]
pub struct NamespaceFeatures(Mutex<BTreeMap<NetworkId, Vec<RegisteredFeature>>>);

struct RegisteredFeature {
    feature: Weak<dyn NamespaceFeature>,
    due: Instant,
}

impl NamespaceFeatures {
    /// Adds a feature to a network. Its first comparison is due after `delay`.
    pub fn register(
        &self,
        network: NetworkId,
        feature: &Arc<impl NamespaceFeature + 'static>,
        delay: Duration,
    ) {
        let feature = Arc::downgrade(feature);
        let due = Instant::now() + delay;
        let mut networks = self.lock();
        let of_network = networks.entry(network).or_default();
        of_network.retain(RegisteredFeature::exists);
        of_network.push(RegisteredFeature { feature, due });
    }

    /// Runs the comparisons that are due until `deadline`, one after the other.
    pub async fn reconcile(&self, deadline: Instant) {
        let mut due = Vec::new();
        self.lock().retain(|network, of_network| {
            of_network.retain(RegisteredFeature::exists);
            let selected = of_network.iter().filter(|entry| entry.due <= deadline);
            due.extend(selected.map(|entry| (*network, entry.feature.clone())));
            !of_network.is_empty()
        });
        for (network, registered) in due {
            let Some(feature) = registered.upgrade() else {
                continue;
            };
            let delay = feature.reconcile().await;
            let mut networks = self.lock();
            let mut entries = networks.get_mut(&network).into_iter().flatten();
            if let Some(entry) = entries.find(|entry| entry.feature.ptr_eq(&registered)) {
                entry.due = Instant::now() + delay;
            }
        }
    }

    /// Returns the features of a network.
    pub(crate) fn of(&self, network: NetworkId) -> Vec<Arc<dyn NamespaceFeature>> {
        let networks = self.lock();
        let entries = networks.get(&network).into_iter().flatten();
        entries
            .filter_map(|entry| entry.feature.upgrade())
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NetworkId, Vec<RegisteredFeature>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RegisteredFeature {
    fn exists(&self) -> bool {
        self.feature.strong_count() > 0
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    #[derive(Default)]
    struct CountingFeature(AtomicUsize);

    impl NamespaceFeature for CountingFeature {
        fn handle_bridge_change(&self) -> BoxFuture<'_, ()> {
            Box::pin(async {})
        }

        fn reconcile(&self) -> BoxFuture<'_, Duration> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Box::pin(async { 10 * HOUR })
        }
    }

    #[tokio::test]
    async fn feature_is_compared_at_its_own_interval_until_it_is_dropped() {
        let features = NamespaceFeatures::default();
        let feature = Arc::<CountingFeature>::default();
        features.register(NetworkId(1), &feature, HOUR);

        for (hours, count) in [(0, 0), (2, 1), (2, 1), (11, 2)] {
            features.reconcile(Instant::now() + hours * HOUR).await;
            assert_eq!(feature.0.load(Ordering::Relaxed), count);
        }
        drop(feature);
        features.reconcile(Instant::now()).await;

        assert!(features.lock().is_empty());
    }
}
