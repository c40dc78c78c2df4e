//! Gives up requests at a random moment, as a client does at its timeout or at ctrl-C.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use rand::{RngExt, rngs::StdRng};
use tokio::time::timeout;

/// One in this many requests has a short timeout. Each unknown outcome makes the check of its key less exact.
const GIVE_UP_ONE_IN: u32 = 25;
/// The longest of these timeouts: about the time of a write in a debug build.
const PATIENCE_MAX: Duration = Duration::from_millis(8);

/// Abandons requests, and counts them. Clones share the counter.
#[derive(Clone, Debug)]
pub(super) struct Impatience {
    is_enabled: bool,
    abandoned: Arc<AtomicU64>,
}

impl Impatience {
    pub(super) fn new(is_enabled: bool) -> Self {
        Self {
            is_enabled,
            abandoned: Arc::default(),
        }
    }

    pub(super) fn abandoned(&self) -> u64 {
        self.abandoned.load(Ordering::Relaxed)
    }

    /// Usually waits for a request. `None` if it was abandoned; it may then take effect at any later time.
    pub(super) async fn sometimes<T>(
        &self,
        rng: &mut StdRng,
        request: impl Future<Output = T>,
    ) -> Option<T> {
        if rng.random_ratio(1, GIVE_UP_ONE_IN) {
            self.after(PATIENCE_MAX.mul_f64(rng.random()), request)
                .await
        } else {
            Some(request.await)
        }
    }

    /// Closes the connection of a request that takes longer than `patience`, and then returns `None`.
    pub(super) async fn after<T>(
        &self,
        patience: Duration,
        request: impl Future<Output = T>,
    ) -> Option<T> {
        if !self.is_enabled {
            return Some(request.await);
        }
        let response = timeout(patience, request).await.ok();
        self.abandoned
            .fetch_add(u64::from(response.is_none()), Ordering::Relaxed);
        response
    }
}
