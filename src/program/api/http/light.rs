//! The routes through which the clients of chaos tests use a light node: its tables, its members, and a short status.

use std::{collections::BTreeMap, convert::Infallible, sync::Arc};

use axum::{
    Json, Router,
    extract::State,
    response::{Sse, sse::Event},
    routing::get,
};
use futures_util::{Stream, stream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use weft_agent::{AgentError, RunningNode};
use weft_controller::Disk;

use super::{
    members,
    routes::{JsonResult, WATCHERS_MAX, slot},
    tables::{self, TablesApi},
    transitions,
    types::{Code, Failure, HAS_ALLOCATOR, NetworkCounts, RaftSummary, Status, SyncCounts},
};

/// Returns the routes. `stop` ends all watches.
#[doc(hidden)]
pub fn light_routes(node: Arc<RunningNode>, stop: CancellationToken) -> Router {
    let api = TablesApi {
        tables: node.tables.clone(),
        watchers: Arc::new(Semaphore::new(WATCHERS_MAX)),
        stop,
    };
    let of_members = Router::new()
        .route("/v1/status", get(status))
        .route("/v1/watch/members", get(watch_members))
        .with_state((node, api.clone()));
    tables::routes()
        .into_router()
        .with_state(api)
        .merge(of_members)
}

type LightState = State<(Arc<RunningNode>, TablesApi)>;

async fn status(State((node, _)): LightState) -> JsonResult<Status> {
    let members = node.members.list().await?;
    let own = members.iter().find(|named| named.member.ours);
    let own = own
        .ok_or_else(|| Failure::new(Code::Failed, "this node is missing in its own member list"))?;
    let uptime = node
        .agent
        .handle
        .status()
        .await
        .map_err(AgentError::from)?
        .uptime;
    Ok(Json(Status {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        cluster: node.agent.dialer.tls().cluster(),
        node: node.agent.node,
        name: node.agent.name.clone(),
        address: own.member.addr,
        ready: own.version.is_some(),
        uptime_ms: u64::try_from(uptime.as_millis()).unwrap_or(u64::MAX),
        leader: None,
        raft: RaftSummary::default(),
        members: members::counts(&members),
        networks: NetworkCounts::default(),
        sync: SyncCounts::default(),
        cluster_sync: None,
        endpoints: 0,
        disk: Disk::default(),
        certificate: None,
        clock: None,
        problems: node.problems().await?,
        dataplane: None,
        encryption: None,
        docker: None,
        dns: None,
        names: None,
        warnings: Vec::new(),
        counters: BTreeMap::from([(HAS_ALLOCATOR.to_owned(), 0)]),
    }))
}

async fn watch_members(
    State((node, api)): LightState,
) -> Result<Sse<impl Stream<Item = Result<Event, Infallible>>>, Failure> {
    let slot = slot(&api.watchers)?;
    let changes = stream::unfold(node.members.watch(None), async |mut watch| {
        Some((watch.next().await.ok()?, watch))
    });
    Ok(Sse::new(transitions::events(
        Box::pin(changes),
        None,
        slot,
        api.stop,
    )))
}
