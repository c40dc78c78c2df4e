//! Plugin socket of a node that is no longer a member: the engine can only release its networks and addresses.

use std::{path::Path, time::Duration};

use axum::{Router, routing::post};
use serde::de::IgnoredAny;
use tokio_util::sync::CancellationToken;
use weft_plugin::{Client, PluginAddress};

use super::{
    call::{Empty, PluginCallError, PluginResponse},
    capabilities,
};

/// Not a part of the engine's protocol.
const HANDOVER_CALL: &str = "/Weft.HandOver";
const HANDOVER_WITHIN: Duration = Duration::from_secs(2);
/// Calls that release a resource.
const RELEASE_CALLS: [&str; 6] = [
    "/NetworkDriver.Leave",
    "/NetworkDriver.RevokeExternalConnectivity",
    "/NetworkDriver.DeleteEndpoint",
    "/NetworkDriver.DeleteNetwork",
    "/IpamDriver.ReleaseAddress",
    "/IpamDriver.ReleasePool",
];

/// As [`release_calls`], and cancels `requested` at [`request_handover`].
#[doc(hidden)]
pub fn handover_calls(requested: CancellationToken) -> Router {
    let hand_over = move || {
        requested.cancel();
        std::future::ready(PluginResponse(Empty {}))
    };
    release_calls().route(HANDOVER_CALL, post(hand_over))
}

/// Asks the process of a former member to close its plugin socket. Returns `false` if another program has the socket.
#[doc(hidden)]
pub async fn request_handover(socket: &Path) -> bool {
    let client = Client::new(PluginAddress::Unix(socket.to_owned()), HANDOVER_WITHIN);
    client.post::<IgnoredAny>(HANDOVER_CALL, &()).await.is_ok()
}

/// Returns the calls with which the engine removes Weft's networks.
#[doc(hidden)]
pub fn release_calls() -> Router {
    let released = || post(async || PluginResponse(Empty {}));
    let calls = RELEASE_CALLS
        .into_iter()
        .fold(capabilities(), |calls, call| calls.route(call, released()));
    calls.fallback(async || PluginCallError::NoMember)
}
