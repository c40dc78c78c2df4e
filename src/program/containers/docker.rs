//! The integration with Docker: [`plugin`] answers the engine's calls, [`engine`] follows the engine's networks and containers.

pub use weft_docker::engine;

/// Serves the calls of the engine on the plugin socket.
pub mod plugin {
    use tokio_util::sync::CancellationToken;
    use weft_api::http::{self, UnixServer};
    use weft_controller::Controller;
    #[doc(hidden)]
    pub use weft_docker::plugin::request_handover;
    pub use weft_docker::plugin::{decode_any, router};
    use weft_docker::{
        engine::{ChangeNotifier, StartingContainers},
        plugin::{handover_calls, release_calls},
    };

    /// Serves the plugin socket until `stop`, then completes current calls within a time limit and removes the socket.
    ///
    /// `changes` is notified of each endpoint that is created or joined. `starting` finds the containers that the engine is
    /// starting.
    pub async fn serve(
        server: UnixServer,
        controller: Controller,
        (changes, starting): (ChangeNotifier, StartingContainers),
        stop: CancellationToken,
    ) {
        http::serve_without_fallbacks(server, router(controller, changes, starting), stop).await;
    }

    /// Serves the plugin socket until `stop`, while the engine removes Weft's networks. The calls change no state, because the node has
    /// deleted it already.
    pub async fn serve_releases(server: UnixServer, stop: CancellationToken) {
        http::serve_without_fallbacks(server, release_calls(), stop).await;
    }

    /// As [`serve_releases`], and also ends at [`request_handover`].
    #[doc(hidden)]
    pub async fn serve_until_handover(server: UnixServer, stop: CancellationToken) {
        http::serve_without_fallbacks(server, handover_calls(stop.clone()), stop).await;
    }
}
