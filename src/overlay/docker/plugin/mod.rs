//! Server of the Docker plugin protocols: Weft is a network driver and an IPAM driver of the engine.
//!
//! Each Docker network belongs to a Weft network: the one that the option `weft.network` names, or else the one of the same name.
//! [`engine`](crate::engine) creates whichever of the two is missing. This node answers a call from its own state. It
//! asks the leader only for a new network, a new address block and an address outside its blocks. Methods that the protocols do not
//! define get status 404, which the engine distinguishes from an error.
//!
//! **Invariants:** each error response has the fields `Err` and `Error`: the engine reads the first from a network driver, the second
//! from an IPAM driver, and treats a response without it as a success. A response never repeats the address or MAC of the request,
//! because the engine rejects that.

mod call;
mod former_member;
mod ipam;
mod last_address;
mod network;
mod new_network;
mod offers;
mod pool;
mod starting_node;

use axum::{
    Router, body::Bytes, extract::State, middleware::map_response_with_state, response::Response,
    routing::post,
};
use serde::Serialize;

#[doc(hidden)]
pub use self::{
    former_member::{handover_calls, release_calls, request_handover},
    starting_node::refused_calls,
};
use weft_controller::Controller;

use self::{call::PluginResponse, offers::OfferLocks, pool::UnusedPools};
use crate::{
    creations::Creations,
    engine::{ChangeNotifier, StartingContainers},
};

/// Shared state of the handlers.
#[derive(Clone)]
struct HandlerState {
    controller: Controller,
    changes: ChangeNotifier,
    creations: Creations,
    starting: StartingContainers,
    unused_pools: UnusedPools,
    offer_locks: OfferLocks,
}

/// Returns the routes of the plugin socket. Handlers parse the body themselves, because the engine sends no content type, and omits
/// an empty body.
pub fn router(
    controller: Controller,
    changes: ChangeNotifier,
    starting: StartingContainers,
) -> Router {
    capabilities()
        .merge(network::router())
        .merge(ipam::router())
        .route_layer(map_response_with_state(changes.clone(), notify_failure))
        .with_state(HandlerState {
            controller,
            creations: changes.creations().clone(),
            changes,
            starting,
            unused_pools: UnusedPools::default(),
            offer_locks: OfferLocks::default(),
        })
}

/// A refused call may leave a container stopped.
async fn notify_failure(State(changes): State<ChangeNotifier>, response: Response) -> Response {
    if !response.status().is_success() {
        changes.notify_failure();
    }
    response
}

/// Decodes a body as every request type, with the functions that the handlers use. Returns the number of types that accept it.
pub fn decode_any(body: &Bytes) -> usize {
    network::decode_any(body) + ipam::decode_any(body)
}

/// Returns the routes with which an engine queries the capabilities of the plugin.
fn capabilities<S: Clone + Send + Sync + 'static>() -> Router<S> {
    Router::new()
        .route(
            "/Plugin.Activate",
            post(async || PluginResponse(ActivateResponse::WEFT)),
        )
        .merge(network::capabilities())
        .merge(ipam::capabilities())
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ActivateResponse {
    implements: &'static [&'static str],
}

impl ActivateResponse {
    const WEFT: Self = Self {
        implements: &["NetworkDriver", "IpamDriver"],
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn body_is_decoded_as_all_request_types_with_its_fields() {
        let pool = r#"{"PoolID":"weft/3/10.0.0.0/24","Address":"10.0.0.1"}"#;
        let endpoint = r#"{"NetworkID":"1","EndpointID":"0123456789abcdef0123456789abcdef"}"#;
        let types = |body: &'static str| decode_any(&Bytes::from_static(body.as_bytes()));

        // Request types without required fields accept any object.
        let without_fields = types("{}");
        assert_eq!(types(pool), without_fields + 2);
        assert_eq!(types(endpoint), without_fields + 3);
        assert_eq!(types("7"), 0);
        assert_eq!(types("\u{0}"), 0);
    }
}
