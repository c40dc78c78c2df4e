//! `/v1/cluster/authority`: the certificate authority (CA) of the cluster.

use std::time::Duration;

use axum::{Json, extract::State};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{error::Failure, extract::Body, route_table::Routes, trust::hex};
use crate::{
    controller::{AuthorityChange, Controller},
    core::model::Name,
    runtime::clock,
};

/// `GET /v1/cluster/authority`: the CAs, and the progress of a rotation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Authority {
    /// SHA-256 of the active CA's certificate. Join tokens contain it.
    pub signs: String,
    /// The next CA. It becomes active once all live members trust it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
    /// The previous CA, while it is still trusted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former: Option<String>,
    /// Time since the previous CA was replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_for_ms: Option<u64>,
    /// Members that the rotation waits for: live members that have not responded, then unreachable ones with an old certificate.
    pub waits_for: Vec<Name>,
}

/// `POST /v1/cluster/authority/rotate`: starts a rotation, or continues the current one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RotateAuthority {
    /// Whether to remove the previous CA immediately. Members that do not respond must join again.
    #[serde(default)]
    pub now: bool,
}

impl From<AuthorityChange> for Authority {
    fn from(change: AuthorityChange) -> Self {
        let ago = |since: u64| Duration::from_millis(clock::wall().0.saturating_sub(since));
        let millis = |ago: Duration| u64::try_from(ago.as_millis()).unwrap_or(u64::MAX);
        Self {
            signs: hex(&change.signs),
            next: change.next.map(|digest| hex(&digest)),
            former: change.former.map(|(digest, _)| hex(&digest)),
            former_for_ms: change.former.map(|(_, since)| millis(ago(since.0))),
            waits_for: change.waits_for.into_iter().collect(),
        }
    }
}

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/cluster/authority", authority, "Get authority")
        .post("/cluster/authority/rotate", rotate, "Rotate authority")
}

async fn authority(State(controller): State<Controller>) -> Result<Json<Authority>, Failure> {
    Ok(Json(controller.trust.authorities.change().await?.into()))
}

async fn rotate(
    State(controller): State<Controller>,
    Body(requested): Body<RotateAuthority>,
) -> Result<Json<Authority>, Failure> {
    Ok(Json(
        controller
            .trust
            .authorities
            .rotate(requested.now)
            .await?
            .into(),
    ))
}
