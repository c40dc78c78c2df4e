//! What a stopping daemon does to the Docker engine and the kernel.

use std::{path::PathBuf, sync::Arc};

use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use weft_containers::docker::engine::EngineConfig;
use weft_dataplane::Kernel;
use weft_driver::Overlay;
use weft_lifecycle::StopSteps;
use weft_store::Store;

use crate::{drivers::remove_stale_names, engine_cleanup};

/// The engine of the Docker integration.
pub(super) struct FollowedEngine {
    pub(super) config: EngineConfig,
    /// Stops the synchronisation with it before all other services.
    pub(super) stop: CancellationToken,
}

pub(super) struct HostCleanup {
    pub(super) overlay: Arc<Overlay>,
    pub(super) engine: Option<FollowedEngine>,
    pub(super) store: Store,
    pub(super) socket: PathBuf,
}

impl StopSteps for HostCleanup {
    /// Removes this node's networks from the engine. The engine calls the plugin for that, so the plugin must still be served.
    fn before_removal(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if let Some(engine) = &self.engine {
                engine.stop.cancel();
                engine_cleanup::withdraw(&engine.config, &self.store).await;
            }
        })
    }

    fn after_removal(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.overlay.clear().await;
            if self.overlay.carries() {
                Kernel::disconnect_stale_taps().await;
                remove_stale_names(&self.socket).await;
            }
        })
    }

    fn after_stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            if let Err(error) = self.overlay.shared_dataplane().hand_over().await {
                tracing::warn!(%error, "cannot prepare the source filters for a rollback: an earlier release would write them again");
            }
        })
    }
}
