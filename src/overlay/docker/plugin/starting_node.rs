//! Plugin socket of a node whose start waits without a limit.

use axum::Router;

use super::{call::PluginCallError, capabilities};

/// Returns the routes that refuse all operations. `step` returns what the start waits for.
#[doc(hidden)]
pub fn refused_calls(step: impl Fn() -> String + Clone + Send + Sync + 'static) -> Router {
    capabilities().fallback(move || std::future::ready(PluginCallError::Starting(step())))
}
