//! Routes of services, of this host as a member of networks, and of the documents for Prometheus and Traefik.

use axum::{Json, extract::State, response::NoContent};
use schemars::JsonSchema;
use serde::Deserialize;
use weft_cluster::Failure;

use super::{
    extract::{Body, PathParams, QueryString},
    responses::{Created, JsonObject},
    route_table::Routes,
    routes::{Api, JsonResult},
};
pub use weft_controller::{
    CreateService, DrainedEndpoint, JoinHost, JoinedHost, Service, ServiceBackend, UpdateEndpoint,
};
use weft_core::services::discovery::{self, PrometheusTarget};

/// The query of the discovery documents.
#[derive(Deserialize, JsonSchema)]
pub(super) struct DiscoveryQuery {
    /// Only the containers of this network.
    network: Option<String>,
}

pub(super) fn routes() -> Routes {
    let all = "/networks/{network}/services";
    let one = format!("{all}/{{service}}");
    Routes::default()
        .get("/services", list_all, "List all services")
        .get(all, list, "List services")
        .post(all, create, "Create service")
        .get(&one, inspect, "Inspect service")
        .delete(&one, remove, "Remove service")
        .post(&format!("{one}/retry"), retry, "Retry service")
        .put("/networks/{network}/host", join, "Join host")
        .delete("/networks/{network}/host", leave, "Leave host")
        .merge(discovery_routes())
}

/// Returns the routes that the metrics server has, too.
pub(super) fn discovery_routes() -> Routes {
    Routes::default()
        .get(
            "/discovery/prometheus",
            prometheus,
            "List Prometheus targets",
        )
        .get("/discovery/traefik", traefik, "Get Traefik configuration")
}

async fn list_all(State(api): State<Api>) -> JsonResult<Vec<Service>> {
    api.controller.context.require_entries(None).await?;
    Ok(Json(api.controller.services.list(None).await?))
}

async fn list(
    State(api): State<Api>,
    PathParams(network): PathParams<String>,
) -> JsonResult<Vec<Service>> {
    api.controller
        .context
        .require_entries(Some(&network))
        .await?;
    Ok(Json(api.controller.services.list(Some(&network)).await?))
}

async fn create(
    State(api): State<Api>,
    PathParams(network): PathParams<String>,
    Body(requested): Body<CreateService>,
) -> Result<Created<Service>, Failure> {
    Ok(Created(
        api.controller.services.create(&network, requested).await?,
    ))
}

async fn inspect(
    State(api): State<Api>,
    PathParams((network, service)): PathParams<(String, String)>,
) -> JsonResult<Service> {
    api.controller
        .context
        .require_entries(Some(&network))
        .await?;
    Ok(Json(
        api.controller.services.inspect(&network, &service).await?,
    ))
}

async fn remove(
    State(api): State<Api>,
    PathParams((network, service)): PathParams<(String, String)>,
) -> Result<NoContent, Failure> {
    api.controller.services.remove(&network, &service).await?;
    Ok(NoContent)
}

async fn retry(
    State(api): State<Api>,
    PathParams((network, service)): PathParams<(String, String)>,
) -> JsonResult<Service> {
    Ok(Json(
        api.controller.services.retry(&network, &service).await?,
    ))
}

async fn join(
    State(api): State<Api>,
    PathParams(network): PathParams<String>,
    Body(requested): Body<JoinHost>,
) -> JsonResult<JoinedHost> {
    Ok(Json(
        api.controller
            .services
            .join_host(&network, requested)
            .await?,
    ))
}

async fn leave(
    State(api): State<Api>,
    PathParams(network): PathParams<String>,
) -> Result<NoContent, Failure> {
    api.controller.services.leave_host(&network).await?;
    Ok(NoContent)
}

async fn prometheus(
    State(api): State<Api>,
    QueryString(query): QueryString<DiscoveryQuery>,
) -> JsonResult<Vec<PrometheusTarget>> {
    let endpoints = api.controller.services.labelled(query.network.as_deref());
    Ok(Json(discovery::prometheus(&endpoints.await?)))
}

async fn traefik(
    State(api): State<Api>,
    QueryString(query): QueryString<DiscoveryQuery>,
) -> Result<JsonObject, Failure> {
    let endpoints = api.controller.services.labelled(query.network.as_deref());
    Ok(JsonObject(serde_json::json!(discovery::traefik(
        &endpoints.await?
    ))))
}
