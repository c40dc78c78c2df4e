//! `/v1/status` and `/v1/healthz`, and the verdict on a node that they share with `weft status --check` and the library.

use axum::{Json, extract::State, response::NoContent};
use schemars::JsonSchema;
use serde::Deserialize;
use weft_cluster::basic_obstacles;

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

impl Status {
    /// Returns why the node cannot do its job, the most basic cause first. The list is empty for a healthy node.
    #[doc(hidden)]
    pub fn obstacles(&self) -> Vec<Failure> {
        let not_ready = |text: &str| Failure::new(Code::NotReady, text);
        let mut obstacles =
            Vec::from_iter((!self.ready).then(|| not_ready("the node is starting")));
        obstacles.extend(basic_obstacles(self.lacks_leader(), self.disk.full));
        obstacles.extend(self.problems.iter().map(|problem| not_ready(problem)));
        let of_engine = self.docker.iter().flat_map(|docker| &docker.problems);
        obstacles.extend(of_engine.map(|problem| Failure::new(Code::NotInEffect, problem)));
        if let Some(dataplane) = &self.dataplane {
            let verb = match dataplane.state {
                DataplaneReadiness::Unavailable => "lacks",
                DataplaneReadiness::Degraded => "fails for",
                DataplaneReadiness::Ready | DataplaneReadiness::Disabled => return obstacles,
            };
            let subject = dataplane.problems.first();
            let subject = subject.map_or("all networks", String::as_str);
            obstacles.push(not_ready(&format!("the data plane {verb} {subject}")));
        }
        obstacles
    }
}

pub(super) async fn status(
    State(api): State<Api>,
    QueryString(query): QueryString<StatusQuery>,
) -> JsonResult<Status> {
    let mut status = if query.check {
        checked_status(&api).await?
    } else {
        api.show_status().await?
    };
    if query.host {
        let findings = Box::pin(api.controller.diagnosis.host.check_own_host())
            .await?
            .findings;
        status
            .warnings
            .extend(findings.iter().map(|it| it.in_one_line()));
    }
    Ok(Json(status))
}

/// Returns the status with the problems that only a request to another node or program shows.
pub(super) async fn checked_status(api: &Api) -> Result<Status, Failure> {
    let controller = &api.controller;
    let (leader, tunnels, ()) = tokio::try_join!(
        controller.cluster.health.check_leader(),
        controller.diagnosis.doctor.check_tunnels(),
        controller.cluster.plugins.check_new_plugins()
    )?;
    let mut status = api.show_status().await?;
    status.problems.extend(leader.into_iter().chain(tunnels));
    Ok(status)
}

/// Fails for the obstacles that stop the whole node: supervisors restart a daemon that is not healthy.
pub(super) async fn healthz(State(api): State<Api>) -> Result<NoContent, Failure> {
    let mut status = api.show_status().await?;
    status.problems = Vec::from_iter(api.controller.reporter.start_problem().await?);
    status.docker = None;
    let mut obstacles = status.obstacles();
    if !api.is_registered().await? {
        obstacles.retain(|obstacle| obstacle.code != Code::NoLeader);
    } else if status.ready
        && !status.lacks_leader()
        && let Some(problem) = api.controller.cluster.health.check_leader().await?
    {
        return Err(Failure::new(Code::NoLeader, problem));
    }
    obstacles.into_iter().next().map_or(Ok(NoContent), Err)
}
