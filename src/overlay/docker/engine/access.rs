//! What each part of the follower needs: the engine's API, and the controller.

use std::{
    collections::BTreeMap,
    sync::{Arc, PoisonError},
};

use tracing_mutex::stdsync::{Mutex, MutexGuard};
use weft_controller::Controller;
use weft_plugin::{CallError, Client};

use super::listing::EngineNetwork;

/// All clones share the warnings.
#[derive(Clone)]
pub(super) struct EngineAccess {
    pub(super) client: Client,
    /// The name of Weft's plugin in the engine.
    pub(super) driver: String,
    pub(super) controller: Controller,
    /// The last warning about each network, which is not repeated.
    warnings: Arc<Mutex<BTreeMap<String, String>>>,
}

impl EngineAccess {
    pub(super) fn new(client: Client, driver: String, controller: Controller) -> Self {
        Self {
            client,
            driver,
            controller,
            warnings: Arc::default(),
        }
    }

    /// Returns a network with its containers.
    pub(super) async fn inspect(&self, id: &str) -> Result<EngineNetwork, CallError> {
        self.client.get(&format!("/networks/{id}")).await
    }

    /// Logs a problem with a network of the engine, unless it was the last one.
    pub(super) fn warn(&self, network: &str, what: &str) {
        let last = self.warnings().insert(network.to_owned(), what.to_owned());
        if last.as_deref() != Some(what) {
            tracing::warn!(
                network,
                reason = what,
                "cannot synchronise the Docker engine, retrying"
            );
        }
    }

    /// Notes that the problem with a network has ended.
    pub(super) fn end_warning(&self, network: &str) {
        self.warnings().remove(network);
    }

    fn warnings(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        // Each change is a single insert or remove.
        self.warnings.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
