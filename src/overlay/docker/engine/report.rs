//! The state of the engine in `weft status`.

use std::{collections::BTreeSet, time::Duration};

use tokio::time::Instant;
use weft_controller::{EngineView, Faults, ListedNetwork};
use weft_core::model::NetworkRecord;

use super::{
    ReconcileError,
    access::EngineAccess,
    engine_checks::{EngineInfo, EngineVersion},
    listing::EngineNetwork,
};

/// Minimum time between two checks of an unchanged swarm.
const SWARM_CHECK_AFTER: Duration = Duration::from_secs(15);

/// Logs each change once.
pub(super) struct EngineReport {
    engine: EngineAccess,
    view: EngineView,
    /// Time of the last check for a conflict with a swarm, and the networks of both at that time.
    swarm_checked: Option<(Instant, BTreeSet<String>)>,
}

impl EngineReport {
    pub(super) fn new(engine: &EngineAccess) -> Self {
        Self {
            engine: engine.clone(),
            view: EngineView::default(),
            swarm_checked: None,
        }
    }

    /// Reports that the engine runs.
    pub(super) fn set_version(&mut self, version: &EngineVersion) {
        let untested = version.untested();
        if let Some(untested) = &untested
            && self.view.untested.as_ref() != Some(untested)
        {
            if version.is_newer() {
                tracing::info!("{untested}");
            } else {
                tracing::warn!("{untested}");
            }
        }
        self.view.version = Some(version.version.clone());
        self.view.untested = untested;
        self.publish();
    }

    pub(super) fn set_stopped(&mut self) {
        self.swarm_checked = None;
        if self.view.version.take().is_some() {
            self.publish();
        }
    }

    /// Reports a firewall that drops the DNS queries of containers, or that they are answered again.
    pub(super) fn set_dns_problem(&mut self, problem: Option<String>) {
        if problem == self.view.dns_blocked {
            return;
        }
        match &problem {
            Some(problem) => tracing::warn!("{problem}"),
            None => tracing::info!("containers get answers from the DNS server again"),
        }
        self.view.dns_blocked = problem;
        self.publish();
    }

    /// Replaces the problems of networks and containers.
    pub(super) fn set_problems(&mut self, problems: Vec<String>) {
        if problems == self.view.problems {
            return;
        }
        let before: BTreeSet<&String> = self.view.problems.iter().collect();
        for problem in problems.iter().filter(|problem| !before.contains(problem)) {
            tracing::warn!("{problem}");
        }
        self.view.problems = problems;
        self.publish();
    }

    /// Replaces the warnings about networks.
    pub(super) fn set_warnings(&self, warnings: Vec<String>) {
        let faults = Faults {
            warnings,
            ..Faults::default()
        };
        let reachability = &self.engine.controller.reachability;
        reachability.report_faults("docker networks", faults);
    }

    /// Returns `false` while the engine joins a swarm.
    pub(super) fn is_swarm_checked(&self) -> bool {
        self.swarm_checked.is_some()
    }

    /// Checks for a conflict with the engine's swarm when its networks or Weft's have changed, and every 30 s. Logs it once.
    pub(super) async fn check_swarm(
        &mut self,
        listed: &[EngineNetwork],
        wanted: &[ListedNetwork],
    ) -> Result<(), ReconcileError> {
        let theirs = listed.iter().filter(|network| network.is_swarm_network());
        let ours = wanted.iter().map(|state| state.network.name.to_string());
        let seen: BTreeSet<String> = theirs
            .map(|network| network.id.clone())
            .chain(ours)
            .collect();
        let now = Instant::now();
        if let Some((at, before)) = &self.swarm_checked
            && now.duration_since(*at) < SWARM_CHECK_AFTER
            && *before == seen
        {
            return Ok(());
        }
        let host: EngineInfo = self.engine.client.get("/info").await?;
        let wanted: Vec<&NetworkRecord> = wanted.iter().map(|state| &state.network).collect();
        let swarm_conflict = host.swarm_conflict(listed, &wanted);
        if let Some(message) = &swarm_conflict
            && self.view.swarm_conflict.as_ref() != Some(message)
        {
            tracing::warn!("{message}");
        }
        self.view.swarm_conflict = swarm_conflict;
        self.publish();
        self.swarm_checked = host.is_settled(listed).then_some((now, seen));
        Ok(())
    }

    fn publish(&self) {
        self.engine.controller.engine.set_state(self.view.clone());
    }
}
