//! The plugin socket while the start waits for other hosts or an operator. The engine calls the plugin for each of Weft's networks
//! before it starts any container, so unanswered calls would hold up the host.

use std::convert::Infallible;

use tokio_util::sync::CancellationToken;
use weft_api::http::{UnixServer, serve_without_fallbacks};
use weft_docker::plugin::refused_calls;
use weft_lifecycle::StartProgress;

/// Refuses the calls of the engine during each long wait. At other times, they wait for the end of the start.
pub(super) async fn refuse_during_waits(
    socket: Option<UnixServer>,
    progress: &StartProgress,
) -> Infallible {
    while let Some(socket) = &socket {
        progress.until_long_wait().await;
        let Ok(shared) = socket.share().inspect_err(|error| {
            tracing::warn!(%error, "cannot answer the Docker engine during the start, so it waits");
        }) else {
            break;
        };
        let (stop, step) = (CancellationToken::new(), progress.clone());
        let refused =
            serve_without_fallbacks(shared, refused_calls(move || step.step()), stop.clone());
        tokio::join!(refused, async {
            progress.until_work().await;
            stop.cancel();
        });
    }
    std::future::pending().await
}
