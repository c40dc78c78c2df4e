//! `/v1/status` and `/v1/healthz`.

use axum::{Json, extract::State, response::NoContent};
use schemars::JsonSchema;
use serde::Deserialize;

use super::{
    extract::QueryString,
    routes::{Api, JsonResult},
    types::{Code, DataplaneReadiness, Failure, Status},
};

/// `GET /v1/status`.
#[derive(Debug, Clone, Copy, Default, Deserialize, JsonSchema)]
pub(super) struct StatusQuery {
    /// Whether to also ask the leader, send probes through all tunnels, and check new plugins. If a probe fails, the answer
    /// takes some seconds.
    #[serde(default)]
    check: bool,
    /// Whether to add the faults of the host, such as rules of its firewall, as warnings.
    #[serde(default)]
    host: bool,
}

pub(super) async fn status(
    State(api): State<Api>,
    QueryString(query): QueryString<StatusQuery>,
) -> JsonResult<Status> {
    let controller = &api.controller;
    let mut problems = Vec::new();
    if query.check {
        let (leader, tunnels, ()) = tokio::try_join!(
            controller.check_leader(),
            controller.check_tunnels(),
            controller.drivers.check_new_plugins()
        )?;
        problems.extend(leader.into_iter().chain(tunnels));
    }
    let mut status = api.show_status().await?;
    status.problems.extend(problems);
    if query.host {
        let findings = Box::pin(controller.check_own_host()).await?.findings;
        status
            .warnings
            .extend(findings.iter().map(|it| it.in_one_line()));
    }
    Ok(Json(status))
}

/// Fails if this node cannot start a container. Faults between nodes do not count: supervisors restart a daemon that is not healthy.
pub(super) async fn healthz(State(api): State<Api>) -> Result<NoContent, Failure> {
    let status = api.show_status().await?;
    if !status.ready {
        return Err(Failure::new(Code::NotReady, "the node is starting"));
    }
    if api.is_registered().await? {
        if status.lacks_leader() {
            return Err(Failure::new(Code::NoLeader, "the cluster has no leader"));
        }
        if let Some(problem) = api.controller.check_leader().await? {
            return Err(Failure::new(Code::NoLeader, problem));
        }
    }
    let disk = status.disk.full.then(|| "the disk is full".to_owned());
    let dataplane = status.dataplane.and_then(|dataplane| {
        let (state, first) = (dataplane.state, dataplane.problems.first()?);
        let verb = if state == DataplaneReadiness::Unavailable {
            "lacks"
        } else {
            "fails for"
        };
        Some(format!("the data plane {verb} {first}"))
    });
    match disk.or(dataplane).or(api.controller.start_problem().await?) {
        Some(problem) => Err(Failure::new(Code::NotReady, problem)),
        None => Ok(NoContent),
    }
}
