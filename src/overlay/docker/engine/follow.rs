//! Follows one run of an engine: its events, and everything else that requires a reconciliation.

use std::{collections::BTreeSet, net::SocketAddr, pin::pin, time::Duration};

use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};

use super::{
    ChangeNotifier, ReconcileError,
    access::EngineAccess,
    addresses::ContainerAddresses,
    container_list::ContainerSummary,
    dns_probe::DnsProbe,
    engine_checks::EngineInfo,
    events::{EventMessage, WAITING_MAX, read_events},
    failed_starts::{FailedStarts, StartSignals},
    listing::{EngineEvent, GATEWAY_BRIDGE},
    naming::ContainerNaming,
    process::EngineProcess,
    projects::ProjectNetworks,
    reconcile::NetworkReconciler,
    report::EngineReport,
    requests::{FollowerRequest, FollowerRequests},
    user_stops::{UserStops, is_stop, past_events},
};

/// Events of containers and networks.
const EVENTS: &str =
    "/events?filters=%7B%22type%22%3A%7B%22container%22%3Atrue%2C%22network%22%3Atrue%7D%7D";
/// Time between full reconciliations without an event.
const FULL_INTERVAL: Duration = Duration::from_secs(30);
/// Time until an incomplete reconciliation is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Follows one engine, and routes its events to the parts.
pub(super) struct EngineFollower {
    engine: EngineAccess,
    process: EngineProcess,
    requests: FollowerRequests,
    start_signals: StartSignals,
    addresses: ContainerAddresses,
    /// Whether the DNS server listens on an address of the host. Only then it needs `addresses`.
    has_dns_listener: bool,
    dns_probe: DnsProbe,
    networks: NetworkReconciler,
    naming: ContainerNaming,
    report: EngineReport,
}

/// What to reconcile.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ReconcileScope {
    /// All networks.
    All,
    /// The endpoints of these networks of the engine.
    Networks(BTreeSet<String>),
    /// The endpoints of this container.
    Container(String),
}

impl EngineFollower {
    /// `dns` is the address of the DNS server on the host.
    pub(super) fn new(
        engine: EngineAccess,
        process: &EngineProcess,
        changes: ChangeNotifier,
        addresses: ContainerAddresses,
        dns: Option<SocketAddr>,
    ) -> Self {
        Self {
            networks: NetworkReconciler::new(&engine, &changes, &addresses),
            naming: ContainerNaming::new(&engine, changes.endpoints),
            report: EngineReport::new(&engine),
            engine,
            process: process.clone(),
            requests: changes.requests,
            start_signals: changes.start_signals,
            addresses,
            has_dns_listener: dns.is_some(),
            dns_probe: DnsProbe::new(dns),
        }
    }

    /// Follows the engine until it stops; an error if it is not running.
    pub(super) async fn follow(&mut self) -> Result<(), ReconcileError> {
        let followed = self.follow_one_run().await;
        self.addresses.clear();
        self.networks.stop();
        self.naming.stop();
        self.report.set_stopped();
        followed
    }

    async fn follow_one_run(&mut self) -> Result<(), ReconcileError> {
        let engine = self.engine.clone();
        let process = self.process.clone();
        let client = &engine.client;
        let controller = &engine.controller;
        let version = self.naming.until_api_opens().await?;
        if version.is_podman() {
            return Err(ReconcileError::Podman);
        }
        self.report.set_version(&version);
        // Before the first list, so that no change is missed.
        let events = client.lines(EVENTS).await?;
        tracing::info!(engine = %client.address(), "following the Docker engine");
        let host: EngineInfo = client.get("/info").await?;
        let stored = controller
            .engine
            .change_notes(|notes| notes.data_root = host.docker_root_dir);
        if let Err(error) = stored.await {
            tracing::debug!(%error, "cannot store the data directory of the Docker engine");
        }
        self.networks.start(&version, host.default_address_pools);
        let endpoints = self.naming.start(version).await?;
        if let Err(error) = self.record_past_stops().await {
            tracing::warn!(%error, "cannot find which containers a user has stopped while no daemon ran");
        }
        let (sender, mut messages) = mpsc::channel(WAITING_MAX);
        self.addresses.clear();
        let addresses = self.has_dns_listener.then(|| self.addresses.clone());
        let follow_addresses = async {
            match &addresses {
                Some(addresses) => {
                    addresses
                        .follow(client, &process, controller, &engine.driver)
                        .await;
                }
                None => std::future::pending().await,
            }
        };
        let failed_starts = FailedStarts::new(&engine, &process);
        self.start_signals.reset();
        let reader = read_events(
            events,
            controller.clone(),
            endpoints,
            addresses.clone(),
            sender,
        );
        let mut reader = pin!(reader);
        tokio::select! {
            () = process.until_closing() => {}
            never = failed_starts.run(self.start_signals.clone()) => match never {},
            () = &mut reader => return Ok(()),
            () = follow_addresses => return Ok(()),
            () = self.reconcile_on_change(&mut messages) => return Ok(()),
        }
        tokio::select! {
            () = reader => {}
            () = self.naming.follow_shutdown(&mut messages) => {}
        }
        Ok(())
    }

    /// Reconciles until the stream of events ends.
    async fn reconcile_on_change(&mut self, messages: &mut mpsc::Receiver<EventMessage>) {
        let mut setups = self.engine.controller.context.setups();
        let (mut extent, mut next) = (ReconcileScope::All, Instant::now());
        loop {
            let is_full = extent == ReconcileScope::All;
            let wanted = self.compare(extent).await;
            next = due(next, is_full, wanted);
            extent = tokio::select! {
                message = messages.recv() => match message {
                    Some(EventMessage::Event(event)) => self.handle_event(event).await,
                    Some(EventMessage::Killed(event)) => {
                        self.record_event(&event).await;
                        ReconcileScope::Networks(BTreeSet::new())
                    }
                    Some(EventMessage::Unknown) => ReconcileScope::All,
                    None => return,
                },
                // The channel cannot close: this struct has the controller.
                _ = setups.changed() => ReconcileScope::All,
                scope = self.naming.next_scope() => scope,
                is_answered = self.dns_probe.next(&self.engine.client, &self.process, &self.addresses) => {
                    let problem = self.dns_probe.problem().filter(|_| !is_answered);
                    self.report.set_dns_problem(problem);
                    ReconcileScope::Networks(BTreeSet::new())
                }
                Some(waiting) = self.requests.next() => {
                    Box::pin(self.handle_request(&waiting.request)).await;
                    ReconcileScope::Networks(BTreeSet::new())
                }
                () = sleep_until(next) => ReconcileScope::All,
            };
        }
    }

    async fn handle_request(&mut self, request: &FollowerRequest) {
        match request {
            FollowerRequest::Uplink { network, sandbox } => {
                self.naming.prepare_uplink(network, sandbox).await;
            }
            FollowerRequest::GatewayBridge => {
                if let Err(error) = self.networks.restore_gateway_bridge().await {
                    self.engine.warn(GATEWAY_BRIDGE, &error.to_string());
                }
            }
            FollowerRequest::Move(subnets) => {
                if let Err(error) = self.networks.move_out_of(subnets).await {
                    tracing::debug!(%error, "cannot move a new network: the request for its subnet is refused");
                }
            }
            FollowerRequest::Pools(projects) => {
                if let Err(error) = self.networks.correct_pools_of(projects).await {
                    tracing::debug!(%error, "cannot correct the pool of a network yet");
                }
            }
        }
    }

    /// Reconciles and returns the time of the next reconciliation.
    async fn compare(&mut self, extent: ReconcileScope) -> Instant {
        let now = Instant::now();
        if extent == ReconcileScope::Networks(BTreeSet::new()) {
            return now + FULL_INTERVAL;
        }
        if !self.process.is_accepting() {
            return now + RETRY_DELAY;
        }
        let naming = &mut self.naming;
        let reconciled = match extent {
            ReconcileScope::All => self.networks.reconcile(naming, &mut self.report).await,
            ReconcileScope::Networks(ids) => naming.name_networks(&ids).await,
            ReconcileScope::Container(container) => naming.name_container(&container).await,
        };
        match reconciled {
            // Sooner if addresses may be unused, or while the engine joins a swarm.
            Ok(true) => match self.networks.next_release() {
                Some(due) => due.max(now + RETRY_DELAY),
                None if self.report.is_swarm_checked() => now + FULL_INTERVAL,
                None => now + 5 * RETRY_DELAY,
            },
            Ok(false) => now + RETRY_DELAY,
            Err(error) => {
                self.engine.warn("", &error.to_string());
                now + RETRY_DELAY
            }
        }
    }

    /// Stores the stops that this daemon has missed.
    async fn record_past_stops(&self) -> Result<(), ReconcileError> {
        let controller = &self.engine.controller;
        if let Some(engine_start) = self.process.started_at()
            && !controller.engine.networks().await?.is_empty()
        {
            UserStops::renew(&self.engine, engine_start).await?;
            let events = past_events(&self.engine.client).await?;
            UserStops::record(controller, &events, engine_start).await?;
        }
        Ok(())
    }

    /// Stores the stop or the removal of a container.
    async fn record_event(&self, event: &EngineEvent) {
        if let Err(error) = self.try_record_event(event).await {
            tracing::warn!(%error, "cannot store which containers a user has stopped or removed");
        }
    }

    async fn try_record_event(&self, event: &EngineEvent) -> Result<(), ReconcileError> {
        let is_removal = event.kind == "container" && event.action == "destroy";
        if (is_removal || (is_stop(event) && self.naming.is_restarted_in_weft(&event.actor.id)))
            && let Some(engine_start) = self.process.started_at()
        {
            let events = std::slice::from_ref(event);
            UserStops::record(&self.engine.controller, events, engine_start).await?;
        }
        if is_removal {
            // `up` may have created containers since the event.
            let existed = |container: &ContainerSummary| {
                container.is_older_than(event) || self.naming.has_seen(&container.id)
            };
            let labels = &event.actor.attributes;
            ProjectNetworks::record_removal(&self.engine, self.naming.copies(), labels, existed)
                .await?;
        }
        Ok(())
    }

    /// Returns what to reconcile after an event.
    async fn handle_event(&mut self, event: EngineEvent) -> ReconcileScope {
        self.start_signals.handle_event(&event);
        self.record_event(&event).await;
        match (event.kind.as_str(), event.action.as_str()) {
            ("network", "create" | "destroy") => {
                self.engine.controller.routes.notify_changed();
                ReconcileScope::All
            }
            ("network", "prune") => {
                if let Err(error) = Box::pin(self.networks.handle_prune()).await {
                    self.engine.warn("", &error.to_string());
                }
                ReconcileScope::All
            }
            _ if self.networks.may_end_warning(&event) => {
                self.naming.handle_event(event).await;
                ReconcileScope::All
            }
            _ => self.naming.handle_event(event).await,
        }
    }
}

/// Returns the time of the next full reconciliation. A partial one does not delay it, since on a busy host there is always one.
fn due(before: Instant, is_full: bool, wanted: Instant) -> Instant {
    match is_full {
        true => wanted,
        false => wanted.min(before),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn partial_reconciliation_does_not_delay_the_full_one() {
        let started = Instant::now();
        let mut next = due(started, true, started + FULL_INTERVAL);

        for _ in 0..5 {
            tokio::time::advance(FULL_INTERVAL / 5).await;
            next = due(next, false, Instant::now() + FULL_INTERVAL);
        }

        assert_eq!(next, started + FULL_INTERVAL);
        let soon = Instant::now() + RETRY_DELAY;
        assert_eq!(due(started + 2 * FULL_INTERVAL, false, soon), soon);
        assert_eq!(due(soon, true, soon + FULL_INTERVAL), soon + FULL_INTERVAL);
    }
}
