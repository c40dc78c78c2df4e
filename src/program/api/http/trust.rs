//! `/v1/keys` and `DELETE /v1/members/{member}`: datagram keys, and removal of members.

use axum::{Json, extract::State};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_cluster::Failure;
use weft_controller::Controller;

use super::{
    extract::{Body, PathParams, QueryString},
    route_table::Routes,
};

pub use weft_controller::{Certificate, KeyRotationReport, Keys, RemovedMember};

/// `POST /v1/keys/rotate`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RotateKeys {
    /// Whether to reject the previous keys once all nodes have the new one.
    #[serde(default)]
    pub retire: bool,
}

/// `DELETE /v1/members/{member}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoveMember {
    /// Whether to keep the join token. The removed node may know it, and could join again.
    #[serde(default)]
    pub keep_token: bool,
}

/// [`RemoveMember`], with the parameters that were added after its release.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RemovalQuery {
    /// Whether to keep the join token. The removed node may know it, and could join again.
    #[serde(default)]
    keep_token: bool,
    /// Whether the node's host is powered off. Then its addresses are free at once, instead of after five minutes.
    #[serde(default)]
    powered_off: bool,
}

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/keys", keys, "Get keys")
        .post("/keys/rotate", rotate, "Rotate keys")
        .delete("/members/{member}", remove, "Remove member")
}

async fn keys(State(controller): State<Controller>) -> Result<Json<Keys>, Failure> {
    Ok(Json(controller.trust.keys.ring().await?))
}

async fn rotate(
    State(controller): State<Controller>,
    Body(requested): Body<RotateKeys>,
) -> Result<Json<KeyRotationReport>, Failure> {
    Ok(Json(controller.trust.keys.rotate(requested.retire).await?))
}

async fn remove(
    State(controller): State<Controller>,
    PathParams(member): PathParams<String>,
    QueryString(requested): QueryString<RemovalQuery>,
) -> Result<Json<RemovedMember>, Failure> {
    let keep_token = requested.keep_token;
    Ok(Json(if requested.powered_off {
        Box::pin(controller.remove_powered_off(&member, keep_token)).await?
    } else {
        controller.trust.removal.remove(&member, keep_token).await?
    }))
}
