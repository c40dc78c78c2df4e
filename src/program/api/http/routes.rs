//! Routes of the control API and their handlers.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use axum::{
    Json, Router,
    extract::{FromRef, State},
    http::HeaderMap,
    response::NoContent,
    routing::get,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use weft_cluster::{Code, Failure, LeaveError};
use weft_controller::{Controller, ControllerError, EndpointView};
use weft_core::{model::driver_name, services::hosts::HOSTS_OPTION};
use weft_transport::streams::Tls;

use super::{
    cluster, drivers as show,
    extract::{Body, PathParams, QueryString},
    health,
    ipam::Pool,
    metrics,
    responses::{Created, Events, Exposition, JsonObject},
    route_table::Routes,
    stream::first_synced,
    transitions::{self, ExtendedMemberEvent, ExtendedMemberQuery},
    types::{
        CreateNetwork, Driver, Endpoint, HAS_ALLOCATOR, Leave, Left, ListedNetwork, Network,
        NetworkDetail, PluginInfo, RotateToken, Status, Token, UpdateNetwork, UpdatedNetwork,
        WaitQuery,
    },
    views::{self, NameIndex},
};

/// Maximum number of concurrent watches.
pub(super) const WATCHERS_MAX: usize = 256;
/// Maximum waiting time of requests that wait for other nodes.
const WAIT_MAX: Duration = Duration::from_mins(10);

/// State of the handlers.
#[derive(Clone)]
pub(super) struct Api {
    /// Shared, because each request clones the state several times.
    pub(super) controller: Arc<Controller>,
    tls: Tls,
    dns: Option<SocketAddr>,
    pub(super) watchers: Arc<Semaphore>,
    pub(super) stop: CancellationToken,
}

/// Returns the routes of the control API. `dns` is the address of the node's DNS server. `stop` ends all watches.
pub fn routes(
    controller: Controller,
    tls: Tls,
    dns: Option<SocketAddr>,
    stop: CancellationToken,
) -> Router {
    let api = Api::new(controller, tls, dns, stop);
    table().into_router().with_state(api)
}

/// Returns the routes of the metrics server: `GET /metrics`, and the documents for service discovery.
pub fn metrics_routes(controller: Controller, tls: Tls) -> Router {
    let api = Api::new(controller, tls, None, CancellationToken::new());
    super::services::discovery_routes()
        .into_router()
        .route("/metrics", get(measure))
        .with_state(api)
}

pub(super) fn table() -> Routes {
    Routes::default()
        .get("/status", health::status, "Get status")
        .get("/drivers", drivers, "List drivers")
        .get("/drivers/{driver}", driver_inspect, "Inspect driver")
        .get("/plugins", plugins, "List plugins")
        .get("/plugins/{plugin}", plugin_inspect, "Inspect plugin")
        .get("/ipam", addresses, "List subnets")
        .get("/watch/members", watch_members, "Watch members")
        .get("/token", token, "Get token")
        .post("/token", token_rotate, "Rotate token")
        .post("/leave", leave, "Leave cluster")
        .get("/metrics", measure, "Get metrics")
        .get("/healthz", health::healthz, "Check health")
        .get("/openapi.json", openapi, "Get OpenAPI document")
        .get("/networks", networks, "List networks")
        .post("/networks", network_create, "Create network")
        .get("/networks/{network}", network_inspect, "Inspect network")
        .patch("/networks/{network}", network_update, "Update network")
        .delete("/networks/{network}", network_remove, "Remove network")
        .post(
            "/networks/{network}/encrypt",
            network_encrypt,
            "Encrypt network",
        )
        .merge(super::tables::routes())
        .merge(super::endpoints::routes())
        .merge(super::services::routes())
        .merge(super::policy::routes())
        .merge(super::trust::routes())
        .merge(cluster::routes())
        .merge(super::authority::routes())
        .merge(super::members::routes())
        .merge(super::paths::routes())
        .merge(super::dataplane::routes())
        .merge(super::pools::routes())
        .merge(super::bench::routes())
        .merge(super::diagnosis::routes())
}

impl FromRef<Api> for Controller {
    fn from_ref(api: &Api) -> Self {
        Self::clone(&api.controller)
    }
}

pub(super) type JsonResult<T> = Result<Json<T>, Failure>;

impl Api {
    pub(super) fn new(
        controller: Controller,
        tls: Tls,
        dns: Option<SocketAddr>,
        stop: CancellationToken,
    ) -> Self {
        Self {
            controller: Arc::new(controller),
            tls,
            dns,
            watchers: Arc::new(Semaphore::new(WATCHERS_MAX)),
            stop,
        }
    }

    pub(super) async fn names(&self) -> Result<NameIndex, Failure> {
        let members = self.controller.members.list().await?;
        Ok(NameIndex::of(
            &members,
            &self.controller.context.network_list().await?,
        ))
    }

    /// Converts an endpoint of this node.
    pub(super) async fn show_endpoint(&self, view: EndpointView) -> JsonResult<Endpoint> {
        let context = &self.controller.context;
        // The network may have been removed in the meantime.
        let network = context.network_by_id(view.record.network).await.ok();
        let mut names = NameIndex::of(&[], network.as_slice());
        names.nodes.insert(view.node, context.own_name().clone());
        Ok(Json(views::endpoint(view, &names)))
    }

    pub(super) async fn is_registered(&self) -> Result<bool, ControllerError> {
        Ok(self.controller.context.is_registered().await?)
    }

    pub(super) async fn show_status(&self) -> Result<Status, Failure> {
        let (view, members) = self.controller.reporter.status_with_members().await?;
        let mut status = views::status(view, &members, &self.tls.stats())?;
        let has_allocator = self.controller.context.has_allocator();
        status
            .counters
            .insert(HAS_ALLOCATOR.to_owned(), has_allocator.into());
        if !has_allocator {
            "none".clone_into(&mut status.raft.role);
        }
        status.dns = self.dns;
        status.names = self.controller.sandbox_dns.status(self.dns);
        let wait = self.controller.members.voters_wait();
        status.raft.waits =
            wait.map(|wait| cluster::waits(wait, &NameIndex::of(&members, &[]).nodes));
        Ok(status)
    }
}

async fn networks(State(api): State<Api>) -> JsonResult<Vec<ListedNetwork>> {
    api.controller.context.require_network_list().await?;
    Ok(Json(api.controller.networks.states().await?))
}

async fn network_create(
    State(api): State<Api>,
    Body(requested): Body<CreateNetwork>,
) -> Result<Created<Network>, Failure> {
    let network = api
        .controller
        .unused_networks
        .create_replacing_unused(requested)
        .await?;
    if network.options.contains_key(HOSTS_OPTION) {
        api.controller.services.until_hosts_follow(&network).await?;
    }
    Ok(Created(network))
}

async fn network_inspect(
    State(api): State<Api>,
    PathParams(network): PathParams<String>,
    QueryString(query): QueryString<WaitQuery>,
) -> JsonResult<NetworkDetail> {
    let view = match limit(query)? {
        Some(limit) => {
            api.controller
                .networks
                .until_synced(&network, limit)
                .await?
        }
        None => api.controller.networks.inspect(&network).await?,
    };
    Ok(Json(views::network_detail(view, &api.names().await?)))
}

/// Returns the requested waiting time, or `None` without `wait_ms`.
pub(super) fn limit(query: WaitQuery) -> Result<Option<Duration>, Failure> {
    match query.wait_ms.map(Duration::from_millis) {
        Some(limit) if limit > WAIT_MAX => {
            let message = format!("wait_ms must be at most {}", WAIT_MAX.as_millis());
            Err(Failure::new(Code::Invalid, message))
        }
        limit => Ok(limit),
    }
}

async fn network_update(
    State(api): State<Api>,
    PathParams(network): PathParams<String>,
    Body(requested): Body<UpdateNetwork>,
) -> JsonResult<UpdatedNetwork> {
    let mut changed = requested.options.keys().chain(&requested.remove_options);
    let changes_hosts = changed.any(|name| name == HOSTS_OPTION);
    let updated = api.controller.networks.update(&network, requested).await?;
    if changes_hosts {
        api.controller
            .services
            .until_hosts_follow(&updated.network)
            .await?;
    }
    Ok(Json(updated))
}

async fn network_encrypt(
    State(api): State<Api>,
    PathParams(network): PathParams<String>,
) -> JsonResult<Network> {
    Ok(Json(api.controller.networks.encrypt(&network).await?))
}

async fn network_remove(
    State(api): State<Api>,
    PathParams(network): PathParams<String>,
) -> Result<NoContent, Failure> {
    api.controller.networks.remove(&network).await?;
    Ok(NoContent)
}

async fn drivers(State(api): State<Api>) -> JsonResult<Vec<Driver>> {
    Ok(Json(api.controller.drivers.list().await?))
}

async fn driver_inspect(
    State(api): State<Api>,
    PathParams(driver): PathParams<String>,
) -> JsonResult<Vec<Driver>> {
    let driver = driver_name::parse(&driver)
        .map_err(|error| Failure::new(Code::BadRequest, error.to_string()))?;
    Ok(Json(api.controller.drivers.inspect(&driver).await?))
}

async fn plugins(State(api): State<Api>) -> JsonResult<Vec<PluginInfo>> {
    let plugins = api.controller.drivers.plugins().await?;
    Ok(Json(plugins.into_iter().map(show::plugin).collect()))
}

async fn plugin_inspect(
    State(api): State<Api>,
    PathParams(plugin): PathParams<String>,
) -> JsonResult<PluginInfo> {
    let mut plugins = api.controller.drivers.plugins().await?.into_iter();
    let with_tag = format!("{plugin}:latest");
    let found = plugins.find(|found| found.name == plugin || found.name == with_tag);
    let found = found.ok_or_else(|| {
        let message = format!("this host has no plugin {plugin}");
        Failure::new(Code::NoSuchPlugin, message)
    })?;
    Ok(Json(show::plugin(found)))
}

/// Header that clients of server-sent events send when they reconnect (WHATWG HTML §9.2.3). It overrides `from` in the URI.
const LAST_EVENT_ID: &str = "last-event-id";

async fn watch_members(
    State(api): State<Api>,
    headers: HeaderMap,
    QueryString(query): QueryString<ExtendedMemberQuery>,
) -> Result<Events<ExtendedMemberEvent>, Failure> {
    let slot = slot(&api.watchers)?;
    let from = last_seen(&headers).or(query.from);
    let mut watch = api.controller.members.watch(from);
    if query.labels {
        watch.request_labels();
    }
    let synced = first_synced(from, query.eventsource);
    let changes = futures_util::stream::unfold(watch, async |mut watch| {
        Some((watch.next_with_labels().await.ok()?, watch))
    });
    let events = transitions::events(Box::pin(changes), synced, slot, api.stop);
    Ok(Events::new(events))
}

/// Reserves one of the watches until the permit is dropped.
pub(super) fn slot(watchers: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, Failure> {
    let slot = Arc::clone(watchers).try_acquire_owned();
    slot.map_err(|_none_left| {
        let message = format!("{WATCHERS_MAX} watches are running already: end one first");
        Failure::new(Code::Busy, message)
    })
}

/// Returns the last revision that a reconnecting `EventSource` has received.
pub(super) fn last_seen(headers: &HeaderMap) -> Option<u64> {
    let seen = headers.get(LAST_EVENT_ID).and_then(|id| id.to_str().ok());
    seen.and_then(|id| id.parse().ok())
}

async fn token(State(api): State<Api>) -> JsonResult<Token> {
    show_token(&api, false).await
}

async fn token_rotate(
    State(api): State<Api>,
    Body(requested): Body<RotateToken>,
) -> JsonResult<Token> {
    show_token(&api, requested.rotate).await
}

async fn show_token(api: &Api, rotate: bool) -> JsonResult<Token> {
    let token = api.controller.trust.joins.token(rotate).await?.to_string();
    Ok(Json(Token { token }))
}

async fn leave(State(api): State<Api>, Body(requested): Body<Leave>) -> JsonResult<Left> {
    let cluster = &api.controller.cluster;
    let left = cluster.request_leave(requested.force).await.map_err(|error| {
        let remedy = match error {
            LeaveError::LastMember => ": to leave anyway, use --force",
            LeaveError::OthersDown => ", or use --force and then `weft node rm` on another node",
            LeaveError::VotersDown | LeaveError::VoteNeeded(_) => ", or use --force, which can leave the cluster without a leader",
            LeaveError::NoSuccessor => ", or use --force, after which the cluster has no leader until a backup is restored",
            LeaveError::NoLeader => ", or use --force, which leaves the node's name reserved",
            LeaveError::Failed(_) => "",
        };
        let mut failure = Failure::from(error);
        failure.message += remedy;
        failure
    })?;
    Ok(Json(Left {
        cluster: cluster.parts.cluster,
        node: cluster.parts.node,
        remaining: left.remaining,
        name_in_use: left.is_name_in_use,
    }))
}

async fn addresses(State(api): State<Api>) -> JsonResult<Vec<Pool>> {
    api.controller.context.require_network_list().await?;
    Ok(Json(api.controller.networks.ipam().await?))
}

pub(super) async fn measure(State(api): State<Api>) -> Result<Exposition, Failure> {
    let pools = api.controller.networks.ipam().await?;
    let denials = api.controller.policies.denial_counts().await?;
    let ready_backends = api.controller.services.count_ready_backends().await?;
    let paths = super::paths::by_peer(&api.controller).await?;
    let text = metrics::render(
        &api.show_status().await?,
        &pools,
        &api.controller.cluster.plugins.plugin_faults(),
        &denials,
        &ready_backends,
        &paths,
    );
    let of_gossip = api.controller.context.metrics_beyond_status().await?;
    Ok(Exposition(text + &of_gossip))
}

async fn openapi() -> JsonObject {
    JsonObject(table().document())
}
