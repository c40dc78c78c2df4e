//! Plugin socket of a node that is no longer a member: the engine can only release its networks and addresses.

use axum::{Router, routing::post};
use tokio_util::sync::CancellationToken;
use weft_api::http::{self, UnixServer};

use super::{
    call::{Empty, PluginCallError, PluginResponse},
    capabilities,
};

/// Calls that release a resource.
const RELEASE_CALLS: [&str; 6] = [
    "/NetworkDriver.Leave",
    "/NetworkDriver.RevokeExternalConnectivity",
    "/NetworkDriver.DeleteEndpoint",
    "/NetworkDriver.DeleteNetwork",
    "/IpamDriver.ReleaseAddress",
    "/IpamDriver.ReleasePool",
];

/// Serves the plugin socket until `stop`, while the engine removes Weft's networks. The calls change no state, because the node has
/// deleted it already.
pub async fn serve_releases(server: UnixServer, stop: CancellationToken) {
    let released = || post(async || PluginResponse(Empty {}));
    let calls = RELEASE_CALLS
        .into_iter()
        .fold(capabilities(), |calls, call| calls.route(call, released()));
    let calls: Router = calls.fallback(async || PluginCallError::NoMember);
    http::serve_without_fallbacks(server, calls, stop).await;
}
