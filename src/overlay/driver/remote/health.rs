//! The faults of a plugin that a probe does not show: calls that it does not answer, and calls that it keeps failing.

use std::{collections::BTreeMap, sync::PoisonError, time::Duration};

use tokio::time::Instant;
use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_core::model::NetworkId;

/// A call that takes longer is a fault.
pub(super) const SLOW_AFTER: Duration = Duration::from_secs(5);

/// The calls of one plugin that are running, or that are being repeated.
#[derive(Default)]
pub(super) struct CallHealth(Mutex<WatchedCalls>);

#[derive(Default)]
struct WatchedCalls {
    next: u64,
    /// The method and start of each running call, oldest first.
    running: BTreeMap<u64, (String, Instant)>,
    /// Why the last events of a network were not delivered.
    undelivered: BTreeMap<NetworkId, String>,
}

/// A call counts as running until this value is dropped.
pub(super) struct RunningCall<'a>(&'a CallHealth, u64);

impl CallHealth {
    pub(super) fn begin(&self, method: &str) -> RunningCall<'_> {
        let mut calls = self.lock();
        let number = calls.next;
        calls.next += 1;
        calls
            .running
            .insert(number, (method.to_owned(), Instant::now()));
        RunningCall(self, number)
    }

    /// Records why the events of a network were not delivered; `None` if they were, or if the network is gone.
    pub(super) fn set_undelivered(&self, network: NetworkId, reason: Option<String>) {
        let undelivered = &mut self.lock().undelivered;
        match reason {
            Some(reason) => undelivered.insert(network, reason),
            None => undelivered.remove(&network),
        };
    }

    pub(super) fn fault(&self) -> Option<String> {
        let calls = self.lock();
        let oldest = calls.running.values().next();
        if let Some((method, _)) = oldest.filter(|(_, began)| began.elapsed() > SLOW_AFTER) {
            return Some(format!(
                "it has not answered {method} for more than {SLOW_AFTER:?}"
            ));
        }
        let reason = calls.undelivered.values().next()?;
        Some(format!(
            "it does not accept the entries of other nodes: {reason}"
        ))
    }

    fn lock(&self) -> MutexGuard<'_, WatchedCalls> {
        // Each change is a single insert or remove.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for RunningCall<'_> {
    fn drop(&mut self) {
        self.0.lock().running.remove(&self.1);
    }
}
