//! `/v1/cluster/authority`: the certificate authority (CA) of the cluster.

use axum::{Json, extract::State};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_cluster::Failure;
use weft_controller::Controller;

use super::{extract::Body, route_table::Routes};

pub use weft_controller::Authority;

/// `POST /v1/cluster/authority/rotate`: starts a rotation, or continues the current one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RotateAuthority {
    /// Whether to remove the previous CA immediately. Members that do not respond must join again.
    #[serde(default)]
    pub now: bool,
}

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/cluster/authority", authority, "Get authority")
        .post("/cluster/authority/rotate", rotate, "Rotate authority")
}

async fn authority(State(controller): State<Controller>) -> Result<Json<Authority>, Failure> {
    Ok(Json(controller.trust.authorities.change().await?))
}

async fn rotate(
    State(controller): State<Controller>,
    Body(requested): Body<RotateAuthority>,
) -> Result<Json<Authority>, Failure> {
    Ok(Json(
        controller.trust.authorities.rotate(requested.now).await?,
    ))
}
