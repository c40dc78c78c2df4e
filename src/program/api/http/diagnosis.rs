//! Routes that check this node, the cluster, and the path of a connection.

use axum::{Json, extract::State};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use weft_cluster::{Code, Failure};
use weft_core::{diagnosis::trace::SourceError, model::Port};

use super::{
    cluster_events,
    extract::QueryString,
    route_table::Routes,
    routes::{Api, JsonResult},
};
pub use weft_controller::{ChangeSpread, PolicyTrace};
pub use weft_core::diagnosis::{
    Check, Diagnosis, Finding, Severity,
    cluster::ClusterStatus,
    replicas::Verification,
    trace::{StepResult, Trace, TraceStage},
};

/// The query of `GET /v1/trace`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TraceQuery {
    /// A container: `NAME[.NETWORK][@NODE]`, the id of its endpoint, or its address. Or a published port: `[NODE]:PORT[/udp]`.
    pub source: String,
    /// A container or a service, in the same forms. Empty for a published port.
    #[serde(default)]
    pub destination: String,
    /// The port of the destination. Without one, the probe is a ping.
    #[serde(default)]
    pub port: Option<Port>,
}

pub(super) fn routes() -> Routes {
    Routes::default()
        .get("/diagnosis", diagnose, "Diagnose node")
        .get("/trace", trace, "Trace connection")
        .get("/cluster/status", cluster_status, "Get cluster status")
        .get("/cluster/verification", verify, "Verify cluster")
        .get("/cluster/arrivals", arrivals, "List arrival times")
        .get("/watch/cluster", cluster_events::watch, "Watch cluster")
}

async fn diagnose(State(api): State<Api>) -> JsonResult<Diagnosis> {
    Ok(Json(Box::pin(api.controller.diagnose()).await?))
}

async fn trace(
    State(api): State<Api>,
    QueryString(query): QueryString<TraceQuery>,
) -> JsonResult<PolicyTrace> {
    let traced = api
        .controller
        .trace_with_policy(&query.source, &query.destination, query.port);
    Box::pin(traced).await?.map(Json).map_err(|error| {
        let code = match error {
            SourceError::Unknown(_) => Code::NoSuchEndpoint,
            SourceError::Ambiguous(_) => Code::Invalid,
        };
        Failure::new(code, error.to_string())
    })
}

async fn cluster_status(State(api): State<Api>) -> JsonResult<ClusterStatus> {
    Ok(Json(api.controller.cluster_status().await?))
}

async fn verify(State(api): State<Api>) -> JsonResult<Verification> {
    Ok(Json(api.controller.verify().await?))
}

async fn arrivals(State(api): State<Api>) -> JsonResult<Vec<ChangeSpread>> {
    Ok(Json(api.controller.arrivals().await?))
}
