//! The findings of all nodes.
//!
//! In a cluster of more than ten nodes, a tunnel gets further probes only if the first is lost, so a small packet loss can be
//! missed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures_util::future::join_all;
use rand::RngExt;
use weft_cluster::{Context, ControllerError};
use weft_core::{
    diagnosis::{
        Check,
        cluster::{ClusterStatus, NodeReport, SilentMember},
        failures::{self, ProbeFailure},
    },
    model::NodeId,
};
use weft_transport::clock::entropy;

use super::{
    DiagnosisInputs,
    calls::{AskedMembers, DiagnosisClient, DiagnosisQuery, collect_answers},
    node::{NodeDoctor, ProbedReport, add_hint, depth},
    peers::PeerChecks,
};

/// Number of tunnels that all nodes together measure, and the least for each node. The others keep their last result.
const TUNNELS: usize = 1_600;
const TUNNELS_MIN: usize = 8;
/// Number of pairs of containers that all nodes together probe, in a cluster of up to [`LARGE_ABOVE`] nodes and in a larger one.
const PAIRS: usize = 192;
const PAIRS_IF_LARGE: usize = 32;
const LARGE_ABOVE: usize = 64;
/// Number of nodes above which the probes of all at once may overload one.
const CROWDED_ABOVE: usize = 10;
/// Number of live members without an answer that are contacted.
const CONTACTED_MAX: usize = 2;

/// Collects the findings of all nodes.
pub(crate) struct ClusterSurvey {
    context: Context,
    client: Arc<DiagnosisClient>,
    peers: Arc<PeerChecks>,
    doctor: Arc<NodeDoctor>,
}

impl ClusterSurvey {
    pub(super) fn new(
        inputs: &DiagnosisInputs<'_>,
        client: &Arc<DiagnosisClient>,
        peers: &Arc<PeerChecks>,
        doctor: &Arc<NodeDoctor>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: inputs.cluster.context.clone(),
            client: client.clone(),
            peers: peers.clone(),
            doctor: doctor.clone(),
        })
    }

    pub(crate) async fn cluster_status(&self) -> Result<ClusterStatus, ControllerError> {
        let members = self.client.asked_members().await?;
        let (answers, overview) = tokio::join!(
            self.collect_reports(&members),
            self.doctor.cluster_overview(&members)
        );
        let (mut reports, mut silent) = answers?;
        let mut overview = overview?;
        let late = silent
            .iter()
            .filter(|member| !overview.absent.contains_key(&member.node));
        let observed = late
            .take(CONTACTED_MAX)
            .map(|member| self.peers.explain_streams(&members, member.node, true));
        overview
            .failures
            .extend(join_all(observed).await.into_iter().flatten());
        for member in &mut silent {
            if let Some(answer) = overview
                .absent
                .get(&member.node)
                .and_then(|absent| absent.answer)
            {
                member.reason += &format!("; {answer}");
            }
        }
        if let Some(own) = reports.get_mut(&self.context.node()) {
            own.report.diagnosis.findings.extend(overview.findings);
            own.failures
                .get_or_insert_default()
                .extend(overview.failures);
        }
        let (reports, hints) = place_failures(reports, self.context.node());
        let mut status = ClusterStatus::new(reports, silent);
        for found in &mut status.findings {
            add_hint(&mut found.finding, &hints, &members);
        }
        Ok(status)
    }

    async fn collect_reports(
        &self,
        members: &AskedMembers,
    ) -> Result<(BTreeMap<NodeId, ProbedReport>, Vec<SilentMember>), ControllerError> {
        let count = members.len().max(1);
        let pairs = if count > LARGE_ABOVE {
            PAIRS_IF_LARGE
        } else {
            PAIRS
        };
        let query = || DiagnosisQuery::Report {
            tunnels: (TUNNELS / count).max(TUNNELS_MIN),
            depth: depth(count * count),
            // The remainder goes to random nodes.
            pairs: Some((pairs + entropy().random_range(0..count)) / count),
        };
        let ask = |member| self.client.ask::<ProbedReport>(member, &query());
        let (mut reports, silent) = collect_answers(members, ask).await;
        let has_fault = |answer: &ProbedReport| {
            answer
                .report
                .tunnels
                .iter()
                .any(|tunnel| !tunnel.is_healthy())
        };
        if count > CROWDED_ABOVE && reports.values().any(has_fault) {
            // Only the nodes that saw a fault measure again.
            let mut again = self.client.asked_members().await?;
            again.retain(|node, _| reports.get(node).is_some_and(has_fault));
            reports.extend(
                collect_answers(&again, |member| self.client.ask(member, &query()))
                    .await
                    .0,
            );
        }
        Ok((reports, silent))
    }
}

/// Adds each failure to the report of the node with its cause, or else to that of `own`. Also returns where the packets of
/// faulty tunnels were last seen.
fn place_failures(
    answers: BTreeMap<NodeId, ProbedReport>,
    own: NodeId,
) -> (Vec<NodeReport>, Vec<String>) {
    let mut reports = BTreeMap::new();
    let mut located: Vec<ProbeFailure> = Vec::new();
    let mut hints = Vec::new();
    // A tunnel may fail in one direction, so only its other end may know it.
    let tunnels = answers.values().flat_map(|answer| &answer.report.tunnels);
    let faulty = tunnels.filter(|tunnel| !tunnel.is_healthy());
    let behind: BTreeSet<NodeId> = faulty.map(|tunnel| tunnel.node).collect();
    for (
        node,
        ProbedReport {
            mut report,
            failures,
        },
    ) in answers
    {
        if failures.is_none() {
            let reason = "its release probes no connections between containers";
            report.diagnosis.skip(Check::Dataplane, reason);
        }
        for failure in failures.into_iter().flatten() {
            if failure.cause.check == Check::Tunnels {
                hints.push(failure.cause.text);
            } else if failure.cause.is_exact() || !behind.contains(&node) {
                if failure.explains.contains(&Check::Gossip) {
                    let findings = &mut report.diagnosis.findings;
                    findings.retain(|finding| finding.check != Check::Gossip);
                }
                located.push(failure);
            }
        }
        reports.insert(node, report);
    }
    for (node, mut finding) in failures::group(located) {
        let is_known = reports.contains_key(&node);
        finding.command.take_if(|_| !is_known);
        if let Some(report) = reports.get_mut(if is_known { &node } else { &own }) {
            report.add_cause(finding);
        }
    }
    for report in reports.values_mut() {
        report.diagnosis.keep_causes();
    }
    (reports.into_values().collect(), hints)
}
