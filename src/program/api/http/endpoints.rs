//! Routes of endpoints and their handlers.

use axum::{Json, extract::State, response::NoContent};
use weft_cluster::{Code, Failure};
use weft_controller::{
    ControllerError, DrainedEndpoint, EndpointRequest, PodmanReport, SandboxRequest, UpdateEndpoint,
};
use weft_driver::SandboxPlace;

use super::{
    drivers as show,
    extract::{Body, PathParams, QueryString},
    responses::Created,
    route_table::Routes,
    routes::{Api, JsonResult, limit},
    types::{CreateEndpoint, Endpoint, EndpointDetail, JoinQuery, LeftEndpoint, WaitQuery},
    views,
};

/// Maximum number of aliases of an endpoint, as for containers of an engine.
const ALIASES_MAX: usize = 250;
/// Maximum length of an interface name (`IFNAMSIZ` in Linux, without the final zero).
const INTERFACE_MAX: usize = 15;
/// Maximum number of directories in a [`PodmanReport`]. A report with more is refused.
const DIRECTORIES_MAX: usize = 4;

pub(super) fn routes() -> Routes {
    let all = "/networks/{network}/endpoints";
    let one = format!("{all}/{{endpoint}}");
    Routes::default()
        .get("/endpoints", endpoints, "List all endpoints")
        .get(all, network_endpoints, "List endpoints")
        .post(all, endpoint_create, "Create endpoint")
        .get(&one, endpoint_inspect, "Inspect endpoint")
        .patch(&one, endpoint_update, "Update endpoint")
        .put(&format!("{one}/podman"), report_podman, "Report container")
        .post(&format!("{one}/drain"), endpoint_drain, "Drain endpoint")
        .delete(&one, endpoint_remove, "Remove endpoint")
        .post(&format!("{one}/join"), endpoint_join, "Join endpoint")
        .post(&format!("{one}/leave"), endpoint_leave, "Leave endpoint")
        .post(&format!("{one}/repair"), endpoint_repair, "Repair endpoint")
}

async fn endpoints(State(api): State<Api>) -> JsonResult<Vec<Endpoint>> {
    list_endpoints(&api, None).await
}

async fn network_endpoints(
    State(api): State<Api>,
    PathParams(network): PathParams<String>,
) -> JsonResult<Vec<Endpoint>> {
    list_endpoints(&api, Some(&network)).await
}

async fn list_endpoints(api: &Api, network: Option<&str>) -> JsonResult<Vec<Endpoint>> {
    api.controller.context.require_entries(network).await?;
    let listed = api.controller.endpoints.list(network).await?;
    let names = api.names().await?;
    let shown = listed.into_iter().map(|view| views::endpoint(view, &names));
    Ok(Json(shown.collect()))
}

async fn endpoint_create(
    State(api): State<Api>,
    PathParams(network): PathParams<String>,
    Body(requested): Body<CreateEndpoint>,
) -> Result<Created<Endpoint>, Failure> {
    if requested.aliases.len() > ALIASES_MAX {
        let message = format!("an endpoint has at most {ALIASES_MAX} aliases");
        return Err(Failure::new(Code::Invalid, message));
    }
    let wanted = requested
        .address
        .into_iter()
        .chain(requested.second_address);
    let request = EndpointRequest {
        name: requested.name,
        aliases: requested.aliases,
        addresses: wanted.collect(),
        mac: requested.mac,
        id: requested.id,
    };
    let controller = &api.controller;
    let created = controller.endpoints.create_with(&network, request).await?;
    Ok(Created(api.show_endpoint(created).await?.0))
}

async fn endpoint_join(
    State(api): State<Api>,
    PathParams((network, endpoint)): PathParams<(String, String)>,
    QueryString(query): QueryString<JoinQuery>,
) -> JsonResult<Endpoint> {
    let endpoints = &api.controller.endpoints;
    let joined = match (query.tap.clone(), sandbox(query)?) {
        (Some(tap), _) => endpoints.join_tap(&network, &endpoint, tap).await,
        (None, Some(sandbox)) => endpoints.enter(&network, &endpoint, sandbox).await,
        (None, None) => endpoints.join(&network, &endpoint).await,
    };
    match joined {
        Ok(joined) => api.show_endpoint(joined).await,
        Err(error) => {
            let explained = endpoints.explain_failed_join(&network, &endpoint, error);
            Err(explained.await.into())
        }
    }
}

/// Validates the network namespace and the interface names.
fn sandbox(query: JoinQuery) -> Result<Option<SandboxRequest>, Failure> {
    let invalid = |what: &str| Err(Failure::new(Code::Invalid, what));
    let JoinQuery {
        netns,
        interface,
        no_default_route,
        tap,
    } = query;
    let fits = |name: &String| {
        let is_plain = |c: char| c.is_ascii_graphic() && c != '/' && c != ':' && c != '%';
        (1..=INTERFACE_MAX).contains(&name.len()) && name.chars().all(is_plain)
    };
    let are_valid = interface.iter().chain(&tap).all(fits);
    match (netns, interface) {
        _ if !are_valid => invalid(
            "an interface name must have 1 to 15 characters, without spaces, `/`, `:` and `%`",
        ),
        (Some(_), _) if tap.is_some() => invalid("use either `netns` or `tap`"),
        (None, Some(_)) => invalid("`interface` requires `netns`"),
        (Some(path), _) if !path.starts_with('/') => invalid("`netns` must be an absolute path"),
        (Some(path), name) => Ok(Some(SandboxRequest {
            place: SandboxPlace {
                path: path.into(),
                name,
            },
            has_default_route: !no_default_route,
        })),
        (None, None) => Ok(None),
    }
}

async fn endpoint_leave(
    State(api): State<Api>,
    PathParams((network, endpoint)): PathParams<(String, String)>,
    QueryString(query): QueryString<WaitQuery>,
) -> JsonResult<LeftEndpoint> {
    let controller = &api.controller;
    let (left, applied) = match limit(query)? {
        Some(limit) => {
            let left = controller
                .endpoints
                .leave_applied(&network, &endpoint, limit);
            let (left, applied) = left.await?;
            (left, Some(applied))
        }
        None => (controller.endpoints.leave(&network, &endpoint).await?, None),
    };
    let Json(endpoint) = api.show_endpoint(left).await?;
    Ok(Json(LeftEndpoint { endpoint, applied }))
}

async fn endpoint_repair(
    State(api): State<Api>,
    PathParams((network, endpoint)): PathParams<(String, String)>,
) -> JsonResult<Endpoint> {
    let repaired = api.controller.repair_endpoint(&network, &endpoint);
    api.show_endpoint(repaired.await?).await
}

async fn endpoint_update(
    State(api): State<Api>,
    PathParams((network, endpoint)): PathParams<(String, String)>,
    Body(requested): Body<UpdateEndpoint>,
) -> JsonResult<Endpoint> {
    let updated = api
        .controller
        .endpoints
        .update(&network, &endpoint, requested);
    api.show_endpoint(updated.await?).await
}

async fn report_podman(
    State(api): State<Api>,
    PathParams((network, endpoint)): PathParams<(String, String)>,
    Body(report): Body<PodmanReport>,
) -> Result<NoContent, Failure> {
    if report.aliases.len() > ALIASES_MAX || report.directories.len() > DIRECTORIES_MAX {
        let message = format!(
            "a container has at most {ALIASES_MAX} aliases and {DIRECTORIES_MAX} directories"
        );
        return Err(Failure::new(Code::Invalid, message));
    }
    api.controller
        .podman
        .report(&network, &endpoint, &report)
        .await?;
    Ok(NoContent)
}

async fn endpoint_drain(
    State(api): State<Api>,
    PathParams((network, endpoint)): PathParams<(String, String)>,
    QueryString(query): QueryString<WaitQuery>,
) -> JsonResult<DrainedEndpoint> {
    let limit = limit(query)?.unwrap_or_default();
    Ok(Json(
        api.controller
            .services
            .drain(&network, &endpoint, limit)
            .await?,
    ))
}

async fn endpoint_remove(
    State(api): State<Api>,
    PathParams((network, endpoint)): PathParams<(String, String)>,
) -> Result<NoContent, Failure> {
    api.controller.endpoints.remove(&network, &endpoint).await?;
    Ok(NoContent)
}

async fn endpoint_inspect(
    State(api): State<Api>,
    PathParams((network, endpoint)): PathParams<(String, String)>,
) -> JsonResult<EndpointDetail> {
    let controller = &api.controller;
    let inspect = || controller.endpoints.inspect(&network, &endpoint);
    let detail = match inspect().await {
        Err(ControllerError::NoSuchEndpoint { .. }) => {
            controller.context.require_entries(Some(&network)).await?;
            inspect().await?
        }
        found => found?,
    };
    Ok(Json(show::endpoint_detail(detail, &api.names().await?)))
}
