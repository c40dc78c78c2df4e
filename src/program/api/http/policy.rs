//! Routes of network policies.

use axum::{Json, extract::State};
use schemars::JsonSchema;
use serde::Deserialize;

use super::{
    extract::QueryString,
    route_table::Routes,
    routes::{Api, JsonResult},
};
pub use weft_controller::DenialReport;
pub use weft_core::policy::{
    Denial, ListedContainer, NetworkDenials, Permission, PolicyListing, PolicyMode, PolicySource,
    PortRange,
};

/// The query of both routes.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct PolicyQuery {
    /// Only this network.
    network: Option<String>,
}

pub(super) fn routes() -> Routes {
    Routes::default().get("/policy", list, "List policies").get(
        "/policy/denied",
        denied,
        "List denied flows",
    )
}

async fn list(
    State(api): State<Api>,
    QueryString(query): QueryString<PolicyQuery>,
) -> JsonResult<Vec<PolicyListing>> {
    api.controller
        .context
        .require_entries(query.network.as_deref())
        .await?;
    let listed = api.controller.policies.list(query.network.as_deref());
    Ok(Json(listed.await?))
}

async fn denied(
    State(api): State<Api>,
    QueryString(query): QueryString<PolicyQuery>,
) -> JsonResult<DenialReport> {
    api.controller.context.require_network_list().await?;
    let report = api.controller.denials(query.network.as_deref());
    Ok(Json(Box::pin(report).await?))
}
