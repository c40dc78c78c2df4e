//! One run: starts the clients, executes rounds of faults, and checks the cluster after each.

use std::time::Duration;

use anyhow::Context;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use weft_output::Output;

use super::{
    allocations::{self, AllocationClients},
    cluster::ChaosCluster,
    detection::MemberViews,
    entries::EntryClients,
    fault::Round,
    history::Recorder,
    nemesis::Nemesis,
    networks,
    recovery::{RECOVERED_WITHIN, RecoveredCluster, until_recovered},
    report::{self, ChaosCheck, ChaosReport, ChaosViolation, FaultReport},
    traffic::PingTraffic,
    user_command::UserCommand,
};
use crate::LabError;

/// Time without faults before each round.
const REST: Duration = Duration::from_secs(2);

/// A cluster with its clients.
pub(super) struct ChaosRun<'a> {
    cluster: &'a mut ChaosCluster,
    report: &'a mut ChaosReport,
    recorder: &'a Recorder,
    converge_within: Duration,
    state: RecoveredCluster,
    views: MemberViews,
    traffic: PingTraffic,
    clients: Option<(EntryClients, AllocationClients)>,
}

impl<'a> ChaosRun<'a> {
    /// Waits for the cluster, and starts the clients.
    pub(super) async fn start(
        cluster: &'a mut ChaosCluster,
        report: &'a mut ChaosReport,
        recorder: &'a mut Recorder,
        converge_within: Duration,
    ) -> anyhow::Result<Self> {
        cluster.start_all().await?;
        let state = until_recovered(cluster)
            .await
            .context("the cluster is not healthy before the first fault")?;
        networks::remove_all(&cluster.slots).await?;
        *recorder = Recorder::begin();
        let mut views = MemberViews::watch(&cluster.slots, recorder);
        views.learn(&state.ids);
        let mut traffic = PingTraffic::new(cluster.slots.len());
        let mut clients = None;
        if report.has_clients {
            let permanent = networks::create(&cluster.slots).await?;
            traffic.renew(cluster, recorder, RECOVERED_WITHIN).await?;
            let entries = EntryClients::start(&cluster.slots, report.seed).await;
            let allocations =
                AllocationClients::start(&cluster.slots, permanent, recorder, report.seed).await;
            clients = Some((entries, allocations));
        }
        Ok(Self {
            cluster,
            report,
            recorder,
            converge_within,
            state,
            views,
            traffic,
            clients,
        })
    }

    /// Executes rounds up to the first violation or an interruption, and completes the report. No fault is active afterwards.
    /// The clients continue until they have made `calls` calls.
    pub(super) async fn run(
        mut self,
        rounds: impl Iterator<Item = Round>,
        calls: u64,
        command: Option<UserCommand>,
        output: Output,
        stop: &CancellationToken,
    ) -> Result<(), LabError> {
        let result = self.run_rounds(rounds, command, output, stop).await;
        if result.is_ok() {
            stop.run_until_cancelled(self.finish_clients(calls)).await;
        }
        self.complete_report();
        result
    }

    async fn run_rounds(
        &mut self,
        rounds: impl Iterator<Item = Round>,
        mut command: Option<UserCommand>,
        output: Output,
        stop: &CancellationToken,
    ) -> Result<(), LabError> {
        for round in rounds {
            if stop.run_until_cancelled(sleep(REST)).await.is_none() {
                break;
            }
            let nemesis = Nemesis::new(self.cluster, &self.state, self.recorder);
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
                None => Ok(()),
            };
            if let Err(error) = injected {
                self.violate(ChaosCheck::Recovery, &error);
            } else if stop
                .run_until_cancelled(self.check_round(first))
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
            finished.context("the command failed")?;
            if !self.report.violations.is_empty() {
                break;
            }
        }
        Ok(())
    }

    /// Checks the cluster after the faults from `first` on.
    async fn check_round(&mut self, first: usize) {
        match until_recovered(self.cluster).await {
            Ok(state) => self.state = state,
            Err(error) => return self.violate(ChaosCheck::Recovery, &error),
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
        if let Some((entries, _)) = &self.clients {
            let (violations, writes) = entries.check(self.converge_within).await;
            self.report.violations.extend(violations);
            self.report.writes = writes;
            if let Err(error) = self
                .traffic
                .renew(self.cluster, self.recorder, self.converge_within)
                .await
            {
                self.violate(ChaosCheck::Traffic, &error);
            }
        }
        let wrong = self.views.evaluate(&mut self.report.faults[first..]);
        self.report.false_detections.extend(wrong);
    }

    /// Ends the clients, and checks their history. An interrupted history lacks the calls in progress, so it cannot be checked.
    async fn finish_clients(&mut self, calls: u64) {
        if let Some((entries, mut allocations)) = self.clients.take() {
            drop(entries);
            if self.report.violations.is_empty() {
                allocations.until_calls(calls).await;
            }
            // After a failed recovery, the clients must still end: the history must contain all their calls.
            if let Err(error) = allocations.finish(self.converge_within).await {
                self.violate(ChaosCheck::Convergence, &error);
            }
            allocations::check(&self.recorder.records(), self.report);
        }
    }

    /// Adds what was observed during the whole run.
    fn complete_report(self) {
        self.report.calls = allocations::count(&self.recorder.records());
        self.report.duration_ms = self.recorder.now() / 1_000;
        let observed = self.views.down_counts().into_iter().zip(self.traffic.end());
        for (node, (down_for, pings)) in self.report.nodes.iter_mut().zip(observed) {
            (node.down_for, node.pings) = (down_for, pings);
        }
    }

    fn violate(&mut self, check: ChaosCheck, error: &anyhow::Error) {
        self.report
            .violations
            .push(ChaosViolation::new(check, format!("{error:#}")));
    }
}
