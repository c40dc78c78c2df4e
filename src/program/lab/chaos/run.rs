//! One run: starts the clients, executes rounds of faults, and checks the cluster after each.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, bail};
use futures_util::future::OptionFuture;
use tokio::{sync::RwLock, task::JoinSet, time::sleep};
use tokio_util::sync::CancellationToken;
use weft_output::Output;

use super::{
    allocations::{self, AllocationClients},
    detection::MemberViews,
    endpoints::EndpointClients,
    entries::EntryClients,
    failures::FailureMonitor,
    guarantees::GuaranteeClients,
    history::Recorder,
    impatience::Impatience,
    latency,
    nemesis::{Nemesis, RunPrograms},
    networks,
    report::{self, ChaosCheck, ChaosReport, ChaosViolation, FaultReport},
    routes,
    subscriber::{Subscriber, Subscribers},
    traffic::PingTraffic,
    user_command::UserCommand,
};
use crate::{
    LabError,
    cluster::{NodeFailure, NodeSlot, recovery::until},
};
use crate::{
    cluster::LabCluster,
    cluster::recovery::{RECOVERED_WITHIN, RecoveredCluster, until_recovered},
    error::ToolFailure,
    faults::Round,
};

/// Time without faults before each round.
const REST: Duration = Duration::from_secs(2);
/// Time limit of one verification. It reads all tables and kernels, so on a busy machine it takes much longer than other calls.
const VERIFIED_WITHIN: Duration = Duration::from_secs(90);

/// A cluster with its clients.
pub(super) struct ChaosRun<'a> {
    cluster: &'a mut LabCluster,
    report: &'a mut ChaosReport,
    recorder: &'a Recorder,
    converge_within: Duration,
    state: RecoveredCluster,
    views: MemberViews,
    traffic: PingTraffic,
    subscribers: &'a mut Subscribers,
    impatience: Impatience,
    /// `None` with a command of the user.
    clients: Option<ChaosClients>,
}

struct ChaosClients {
    entries: EntryClients,
    /// `None` if a program of the run lacks the guarantees.
    guarantees: Option<GuaranteeClients>,
    /// `None` without an allocator.
    networks: Option<NetworkClients>,
}

struct NetworkClients {
    endpoints: EndpointClients,
    allocations: AllocationClients,
    failures: FailureMonitor,
    routes_pause: Arc<RwLock<()>>,
    _routes: JoinSet<()>,
}

impl<'a> ChaosRun<'a> {
    /// Waits for the cluster, and starts the clients.
    pub(super) async fn start(
        cluster: &'a mut LabCluster,
        report: &'a mut ChaosReport,
        recorder: &'a mut Recorder,
        subscribers: &'a mut Subscribers,
        converge_within: Duration,
    ) -> anyhow::Result<Self> {
        cluster.start_all().await?;
        let state = until_recovered(cluster)
            .await
            .context("the cluster is not healthy before the first fault")?;
        report.has_started = true;
        if cluster.has_allocator() {
            networks::remove_all(cluster.daemons()).await?;
        }
        *recorder = Recorder::begin();
        let mut views = MemberViews::watch(&cluster.slots, report.nat.clone(), recorder);
        views.learn(&state.ids);
        let mut traffic = PingTraffic::new(cluster.slots.len());
        let impatience = Impatience::new(report.guarantees_skipped.is_none());
        let mut clients = None;
        if report.has_clients && !cluster.has_allocator() {
            let slots = &cluster.slots;
            clients = Some(ChaosClients {
                entries: EntryClients::start(slots, &impatience, report.seed).await,
                guarantees: Some(
                    GuaranteeClients::start(cluster, recorder, &impatience, report).await?,
                ),
                networks: None,
            });
        } else if report.has_clients {
            let permanent = networks::create(cluster.daemons()).await?;
            traffic.renew(cluster, recorder, RECOVERED_WITHIN).await?;
            let created = networks::create_service(&cluster.slots[0]).await;
            report.service_skipped = created.context("cannot create the service")?;
            if report.service_skipped.is_some() {
                report.policy_skipped = Some(
                    "the nodes cannot have a service, and a policy needs the same rights"
                        .to_owned(),
                );
            }
            if report.policy_skipped.is_none() {
                let enforced = networks::enforce_policy(&cluster.slots[0]).await;
                report.policy_skipped = enforced.context("cannot set the policy")?;
            }
            if report.policy_skipped.is_none() {
                traffic.expect_policy();
                traffic.renew(cluster, recorder, RECOVERED_WITHIN).await?;
            }
            let endpoints = EndpointClients::start(
                cluster.daemons(),
                &impatience,
                report.seed,
                RECOVERED_WITHIN,
            )
            .await?;
            let entries = EntryClients::start(&cluster.slots, &impatience, report.seed).await;
            let allocations =
                AllocationClients::start(cluster.daemons(), permanent, recorder, report.seed).await;
            let mut guarantees = None;
            let routes_pause = Arc::<RwLock<()>>::default();
            let mut routes = JoinSet::new();
            if report.guarantees_skipped.is_none() {
                guarantees =
                    Some(GuaranteeClients::start(cluster, recorder, &impatience, report).await?);
                routes.spawn(routes::abandon_requests(
                    cluster.daemons().to_vec(),
                    impatience.clone(),
                    routes_pause.clone(),
                    report.seed,
                ));
            }
            let networks = Some(NetworkClients {
                endpoints,
                allocations,
                failures: FailureMonitor::start(cluster.daemons(), &subscribers.of_nodes),
                routes_pause,
                _routes: routes,
            });
            clients = Some(ChaosClients {
                entries,
                guarantees,
                networks,
            });
        }
        Ok(Self {
            cluster,
            report,
            recorder,
            converge_within,
            state,
            views,
            traffic,
            subscribers,
            impatience,
            clients,
        })
    }

    /// Executes rounds up to the first check that does not pass, or an interruption, and completes the report. No fault is active afterwards.
    /// The clients continue until they have made `calls` calls.
    pub(super) async fn run(
        mut self,
        rounds: impl Iterator<Item = Round>,
        programs: &RunPrograms,
        calls: u64,
        command: Option<UserCommand>,
        output: Output,
        stop: &CancellationToken,
    ) -> Result<(), LabError> {
        let result = self
            .run_rounds(rounds, programs, command, output, stop)
            .await;
        if result.is_ok() {
            stop.run_until_cancelled(self.finish_clients(calls)).await;
        }
        self.complete_report();
        result
    }

    async fn run_rounds(
        &mut self,
        rounds: impl Iterator<Item = Round>,
        programs: &RunPrograms,
        mut command: Option<UserCommand>,
        output: Output,
        stop: &CancellationToken,
    ) -> Result<(), LabError> {
        for round in rounds {
            if stop.run_until_cancelled(sleep(REST)).await.is_none() {
                break;
            }
            let skipped = &mut self.report.skipped_faults;
            let nemesis = Nemesis::new(self.cluster, &self.state, self.recorder, programs, skipped);
            let (faults, injected) = nemesis.run(&round, command.as_mut(), stop).await;
            let first = self.report.faults.len();
            self.report.rounds += 1;
            let round = self.report.rounds;
            self.report.faults.extend(
                faults
                    .into_iter()
                    .map(|fault| FaultReport { round, ..fault }),
            );
            let finished = match &mut command {
                Some(command) => command.finish().await,
                None => Ok(None),
            };
            if let Err(error) =
                injected.and_then(|()| self.subscribers.follow_restarts(self.cluster))
            {
                if !error.is::<NodeFailure>() {
                    return Err(error.into());
                }
                self.report.add_error(ChaosCheck::Recovery, &error);
            } else if stop
                .run_until_cancelled(Box::pin(self.check_round(first)))
                .await
                .is_none()
            {
                // The report counts a round with a recovery time as checked.
                for fault in &mut self.report.faults[first..] {
                    fault.recovered_ms = None;
                }
                return Ok(());
            }
            if first == 0 {
                output.print_line(&report::row(&report::COLUMNS.map(str::to_uppercase)))?;
            }
            for fault in &self.report.faults[first..] {
                output.print_line(&report::row(&fault.cells(&self.report.nodes)))?;
            }
            self.report.ended_early = finished?;
            if !self.report.is_clean() || self.report.ended_early.is_some() {
                break;
            }
        }
        Ok(())
    }

    /// Checks the cluster after the faults from `first` on.
    async fn check_round(&mut self, first: usize) {
        match until_recovered(self.cluster).await {
            Ok(state) => self.state = state,
            Err(error) => return self.report.add_error(ChaosCheck::Recovery, &error),
        }
        let recovered_ms = self.recorder.now() / 1_000;
        let faults = &mut self.report.faults[first..];
        let ended_ms = faults
            .iter()
            .map(|fault| fault.end_ms)
            .max()
            .unwrap_or_default();
        for fault in faults.iter_mut() {
            fault.recovered_ms = Some(recovered_ms - ended_ms);
        }
        self.views.learn(&self.state.ids);
        self.check_clients().await;
        let wrong = self.views.evaluate(&mut self.report.faults[first..]);
        self.report.false_detections.extend(wrong);
    }

    async fn check_clients(&mut self) {
        let Some(clients) = &mut self.clients else {
            return;
        };
        let routes_pause = clients
            .networks
            .as_ref()
            .map(|networks| networks.routes_pause.clone());
        // Its verifications and diagnoses would compete with those of the checks.
        let _pause = OptionFuture::from(routes_pause.map(RwLock::write_owned)).await;
        let limit = self.converge_within;
        clients.entries.check(self.report, limit).await;
        self.check_networks().await;
        if let Some(guarantees) = self
            .clients
            .as_mut()
            .and_then(|clients| clients.guarantees.as_mut())
        {
            guarantees.check(self.report, &self.views, limit).await;
        }
    }

    async fn check_networks(&mut self) {
        let limit = self.converge_within;
        let Some(clients) = self
            .clients
            .as_mut()
            .and_then(|clients| clients.networks.as_mut())
        else {
            let verified = until(limit, async || Ok(verify(&self.cluster.slots[0]).await)).await;
            return self.report.add_result(ChaosCheck::Kernels, verified);
        };
        let failures = clients.failures.findings();
        self.report.failures_checked = failures.confirmed;
        let of_failures = failures
            .violation
            .map(|message| ChaosViolation::new(ChaosCheck::Failures, message));
        self.report.violations.extend(of_failures);

        let renewed = self.traffic.renew(self.cluster, self.recorder, limit).await;
        let lacks_servers = renewed.is_err();
        let cluster = &*self.cluster;
        let subscribers = &self.subscribers.of_nodes;
        let pairs = async {
            renewed?;
            self.traffic.check_pairs(cluster, limit).await
        };
        let has_service = self.report.service_skipped.is_none();
        let service = OptionFuture::from(has_service.then_some(async {
            if lacks_servers {
                bail!(ToolFailure("its servers were not started".to_owned()));
            }
            PingTraffic::check_service(cluster, limit).await
        }));
        let (of_endpoints, pairs, service, kernels) = tokio::join!(
            clients.endpoints.check(cluster, subscribers, limit),
            pairs,
            service,
            until(limit, async || Ok(verify(&cluster.slots[0]).await)),
        );
        self.report.driver_events = subscribers.iter().map(Subscriber::events).sum();
        let others = [
            (ChaosCheck::Traffic, pairs),
            (ChaosCheck::Service, service.unwrap_or(Ok(()))),
            (ChaosCheck::Policy, self.traffic.check_policy()),
            (ChaosCheck::Kernels, kernels),
        ];
        for (check, result) in of_endpoints.into_iter().chain(others) {
            self.report.add_result(check, result);
        }
    }

    /// Ends the clients, and checks their history. An interrupted history lacks the calls in progress, so it cannot be checked.
    async fn finish_clients(&mut self, calls: u64) {
        if let Some(mut allocations) = self
            .clients
            .take()
            .and_then(|clients| Some(clients.networks?.allocations))
        {
            if self.report.is_clean() {
                allocations.until_calls(calls).await;
            }
            // After a failed recovery, the clients must still end: the history must contain all their calls.
            if let Err(error) = allocations.finish(self.converge_within).await {
                self.report.add_error(ChaosCheck::Convergence, &error);
            }
            allocations::check(&self.recorder.records(), self.report);
        }
    }

    /// Adds what was observed during the whole run.
    fn complete_report(self) {
        self.report.calls = allocations::count(&self.recorder.records());
        self.report.abandoned_requests = self.impatience.abandoned();
        self.report.duration_ms = self.recorder.now() / 1_000;
        self.report.latency = latency::over_time(&self.recorder.records(), self.report.duration_ms);
        for (node, sees_down) in self.report.nodes.iter_mut().zip(self.views.own_counts()) {
            node.sees_down = sees_down;
        }
        let observed = self.views.down_counts().into_iter().zip(self.traffic.end());
        for (node, (down_for, pings)) in self.report.nodes.iter_mut().zip(observed) {
            (node.down_for, node.pings) = (down_for, pings);
        }
    }
}

/// Compares the replicas and the kernels of all nodes, as `weft debug verify` does.
async fn verify(through: &NodeSlot) -> anyhow::Result<()> {
    let client = through.client.clone().with_deadline(VERIFIED_WITHIN);
    let verified = client.verify().await?;
    if let Some(difference) = verified.differences.first() {
        let network = difference
            .network
            .as_ref()
            .map_or("the cluster scope".to_owned(), |name| {
                format!("network {name}")
            });
        let table = difference
            .table
            .as_ref()
            .map_or("the kernel".to_owned(), |name| format!("the table {name}"));
        bail!(
            "{table} of {} differs in {network}: {}",
            difference.node,
            difference.text
        );
    }
    if let Some(silent) = verified.silent.first() {
        bail!(ToolFailure(format!(
            "{} was not compared: {}",
            silent.name, silent.reason
        )));
    }
    Ok(())
}
