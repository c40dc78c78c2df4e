//! Plugin socket of a node whose start waits without a limit.

use axum::Router;
use tokio_util::sync::CancellationToken;
use weft_api::http::{self, UnixServer};

use super::{call::PluginCallError, capabilities};

/// Refuses all operations until `stop`. `step` returns what the start waits for.
#[doc(hidden)]
pub async fn serve_refusals(
    server: UnixServer,
    step: impl Fn() -> String + Clone + Send + Sync + 'static,
    stop: CancellationToken,
) {
    let refuse = move || std::future::ready(PluginCallError::Starting(step()));
    let calls: Router = capabilities().fallback(refuse);
    http::serve_without_fallbacks(server, calls, stop).await;
}
