//! The result of a run, as data and as text. Times are milliseconds since the start of the run.

use std::{collections::BTreeMap, path::PathBuf};

use serde::{Serialize, Serializer};

use weft_output::Tone;

use super::{guarantees::JudgedCases, latency::CallLatency};
use crate::{
    conditions::{MachineLoad, ProgramBuild},
    error::ToolFailure,
    faults::FaultKind,
    nat::{NatLayout, as_numbers},
};

/// The columns of [`FaultReport::cells`].
pub(super) const COLUMNS: [&str; 7] = [
    "start",
    "fault",
    "nodes",
    "length",
    "detection",
    "recovery",
    "false detections",
];
/// Number of victims that are named.
const NAMES_MAX: usize = 3;

#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct ChaosReport {
    pub(super) seed: u64,
    /// The command that repeats the run.
    pub(super) repeat: String,
    /// The program with which local nodes have started.
    pub(super) program: Option<ProgramBuild>,
    /// The settings of `--config`.
    pub(super) settings: Option<String>,
    #[serde(skip_serializing_if = "NatLayout::is_empty")]
    pub(super) nat: NatLayout,
    pub(super) load: Option<MachineLoad>,
    /// Whether the cluster was healthy before the first fault, and whether any node has a log.
    #[serde(skip)]
    pub(super) has_started: bool,
    #[serde(skip)]
    pub(super) has_logs: bool,
    pub(super) duration_ms: u64,
    pub(super) rounds: u32,
    /// Why the run did not reach its end. The checks then cover only the complete rounds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) ended_early: Option<String>,
    /// Whether the clients ran, and not a command of the user.
    pub(super) has_clients: bool,
    /// Whether the cluster was formed from a secret.
    pub(super) has_secret: bool,
    /// Whether it has an allocator, and so networks.
    pub(super) has_allocator: bool,
    /// Number of nodes that run the light library. They are the last ones.
    pub(super) light_nodes: usize,
    pub(super) nodes: Vec<NodeReport>,
    pub(super) faults: Vec<FaultReport>,
    /// The faults that a victim did not get, each with the reason.
    pub(super) skipped_faults: Vec<String>,
    pub(super) false_detections: Vec<FalseDetection>,
    /// Number of acknowledged writes and deletions of entries.
    pub(super) writes: u64,
    /// Number of events that the table drivers have received.
    pub(super) driver_events: u64,
    /// How often a node was seen to have dropped the entries of a member that it regarded as down.
    pub(super) failures_checked: u64,
    pub(super) latency: Vec<CallLatency>,
    /// Number of calls about networks and endpoints, by type and result.
    pub(super) calls: BTreeMap<&'static str, BTreeMap<String, u64>>,
    /// Number of names, VNIs, subnets and addresses; zero after a violation or an interruption.
    pub(super) allocations_checked: usize,
    /// Why the nodes cannot have a service, so that none was checked.
    pub(super) service_skipped: Option<String>,
    /// Why the network had no policy.
    pub(super) policy_skipped: Option<String>,
    /// Why the checks of [`super::guarantees`] did not run, and no request was abandoned.
    pub(super) guarantees_skipped: Option<String>,
    /// Why no claim was checked.
    pub(super) claims_skipped: Option<String>,
    pub(super) judged: JudgedCases,
    /// Number of requests that the clients have given up on purpose.
    pub(super) abandoned_requests: u64,
    pub(super) violations: Vec<ChaosViolation>,
    /// The checks that a time limit or a failure of the tool has prevented, each with the reason.
    pub(super) not_judged: Vec<ChaosViolation>,
    /// Directory with the logs of the nodes, if a check has failed or was not judged.
    pub(super) logs: Option<PathBuf>,
}

#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct NodeReport {
    pub(super) name: String,
    /// How many other nodes regarded it as down: the time and the new number of each change.
    pub(super) down_for: Vec<(u64, usize)>,
    /// How many other nodes it regarded as down, in the same form.
    pub(super) sees_down: Vec<(u64, usize)>,
    pub(super) pings: PingReport,
}

/// The pings from the endpoint of a node to that of the next one.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct PingReport {
    pub(super) sent: u64,
    pub(super) lost_at_ms: Vec<u64>,
}

#[derive(Clone, Debug, Serialize)]
pub(super) struct FaultReport {
    #[serde(flatten)]
    pub(super) kind: FaultKind,
    /// Indices of the victims. JSON has their numbers, from 1.
    #[serde(serialize_with = "as_numbers")]
    pub(super) nodes: Vec<usize>,
    pub(super) is_leader: bool,
    /// The victims that return as new nodes, without their entries.
    #[serde(skip)]
    pub(super) lost: Vec<usize>,
    /// The program after an upgrade or a rollback.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) program: Option<String>,
    /// Number of its round, from 1.
    pub(super) round: u32,
    pub(super) start_ms: u64,
    /// From this time until `end_ms`, the fault certainly affected all victims.
    #[serde(skip)]
    pub(super) in_effect_ms: Option<u64>,
    pub(super) end_ms: u64,
    /// Time from the start until all nodes without a fault regarded the victims as down.
    pub(super) detected_ms: Option<u64>,
    /// Time from the end of the last fault of the round until the cluster had recovered.
    pub(super) recovered_ms: Option<u64>,
    pub(super) false_detections: usize,
}

/// A node that was declared down although it ran and no partition separated it from the observers.
#[derive(Clone, Debug, Serialize)]
pub(super) struct FalseDetection {
    pub(super) at_ms: u64,
    #[serde(serialize_with = "as_number")]
    pub(super) node: usize,
    pub(super) observers: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ChaosCheck {
    Recovery,
    Convergence,
    Deletions,
    Writes,
    LastWriteWins,
    Claims,
    CompleteReads,
    CompleteWatches,
    ReplicationOnDemand,
    CurrentCopies,
    Expiry,
    EndpointEntries,
    Allocations,
    Endpoints,
    Failures,
    Subscribers,
    Traffic,
    Names,
    Service,
    Policy,
    Kernels,
    Logs,
}

#[derive(Clone, Debug, Serialize)]
pub(super) struct ChaosViolation {
    pub(super) check: ChaosCheck,
    pub(super) message: String,
}

/// A check that has run.
pub(super) struct CheckResult<'a> {
    pub(super) statement: String,
    pub(super) verdict: CheckVerdict,
    /// The violations, or why it was not judged.
    pub(super) evidence: Vec<&'a str>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum CheckVerdict {
    Failed,
    NotJudged,
    Passed,
}

impl ChaosViolation {
    pub(super) fn new(check: ChaosCheck, message: String) -> Self {
        Self { check, message }
    }
}

impl FaultReport {
    pub(super) fn begin(
        kind: FaultKind,
        nodes: Vec<usize>,
        is_leader: bool,
        start_ms: u64,
    ) -> Self {
        Self {
            kind,
            lost: if kind == FaultKind::LoseDisk {
                nodes.clone()
            } else {
                Vec::new()
            },
            nodes,
            is_leader,
            program: None,
            round: 0,
            start_ms,
            in_effect_ms: None,
            end_ms: start_ms,
            detected_ms: None,
            recovered_ms: None,
            false_detections: 0,
        }
    }

    /// Returns whether a node gets a new process at the end of this fault.
    pub(super) fn restarts(&self, node: usize) -> bool {
        self.kind.ends_processes() && self.nodes.contains(&node)
    }

    pub(super) fn cells(&self, nodes: &[NodeReport]) -> [String; 7] {
        let names = Vec::from_iter(self.nodes.iter().map(|node| nodes[*node].name.as_str()));
        let victims = match names.len() {
            1 if self.is_leader => format!("{} (leader)", names[0]),
            count if count == nodes.len() => "all".to_owned(),
            count if count <= NAMES_MAX => names.join(", "),
            count => format!("{count} of {}", nodes.len()),
        };
        let optional = |time: Option<u64>| time.map_or_else(|| "-".to_owned(), seconds);
        [
            seconds(self.start_ms),
            self.kind.to_string(),
            victims,
            seconds(self.end_ms - self.start_ms),
            optional(self.detected_ms),
            optional(self.recovered_ms),
            self.false_detections.to_string(),
        ]
    }
}

impl ChaosReport {
    pub(super) fn add_result(&mut self, check: ChaosCheck, result: anyhow::Result<()>) {
        if let Err(error) = result {
            self.add_error(check, &error);
        }
    }

    /// Adds the error of a check as a violation, unless the tool has caused it.
    pub(super) fn add_error(&mut self, check: ChaosCheck, error: &anyhow::Error) {
        let list = if ToolFailure::explains(error) {
            &mut self.not_judged
        } else {
            &mut self.violations
        };
        list.push(ChaosViolation::new(check, format!("{error:#}")));
    }

    /// Returns whether all checks so far were judged, and have passed.
    pub(super) fn is_clean(&self) -> bool {
        self.violations.is_empty() && self.not_judged.is_empty()
    }

    /// Returns each check that ran.
    pub(super) fn checks(&self) -> Vec<CheckResult<'_>> {
        let pings = self.nodes.iter().map(|node| &node.pings);
        let (sent, lost) = pings.fold((0, 0), |(sent, lost), of| {
            (sent + of.sent, lost + of.lost_at_ms.len())
        });
        let writes = self.writes;
        let judged = &self.judged;
        let locks = match self.allocations_checked {
            0 => String::new(),
            count => format!(" ({count} checked)"),
        };
        let statements = [
            (
                ChaosCheck::Recovery,
                "the cluster recovers after each round".to_owned(),
            ),
            (ChaosCheck::Convergence, "replicas converge".to_owned()),
            (
                ChaosCheck::Deletions,
                "deleted entries stay deleted".to_owned(),
            ),
            (
                ChaosCheck::Writes,
                format!("no acknowledged write is lost ({writes} writes)"),
            ),
            (
                ChaosCheck::LastWriteWins,
                format!(
                    "the last write wins ({} conflicts, {} entries of restarted nodes)",
                    judged.conflicts, judged.restored_entries
                ),
            ),
            (
                ChaosCheck::Claims,
                format!(
                    "a lost claim does not return ({} claims)",
                    judged.lost_claims
                ),
            ),
            (
                ChaosCheck::CompleteReads,
                format!(
                    "reads are complete ({} reads, {} directly after a start)",
                    judged.reads, judged.reads_after_start
                ),
            ),
            (
                ChaosCheck::CompleteWatches,
                format!(
                    "watches are complete ({} resumed, {} on another node)",
                    judged.resumed_watches, judged.moved_watches
                ),
            ),
            (
                ChaosCheck::ReplicationOnDemand,
                format!(
                    "writes are replicated on demand ({} demands, {} impossible)",
                    judged.demands, judged.impossible_demands
                ),
            ),
            (
                ChaosCheck::CurrentCopies,
                format!(
                    "a healthy node has a current copy ({} reads)",
                    judged.healthy_reads
                ),
            ),
            (
                ChaosCheck::Expiry,
                format!(
                    "entries end with their TTL, and not before ({} entries)",
                    judged.expiring_entries
                ),
            ),
            (
                ChaosCheck::EndpointEntries,
                format!(
                    "entries end with their endpoint, and not before ({} entries)",
                    judged.endpoint_entries
                ),
            ),
            (
                ChaosCheck::Allocations,
                format!("no address, subnet, VNI or name is used twice{locks}"),
            ),
            (
                ChaosCheck::Endpoints,
                "all nodes have the entries of joined endpoints, and none after Leave".to_owned(),
            ),
            (
                ChaosCheck::Failures,
                format!(
                    "the entries of a node that is down vanish (seen {} times)",
                    self.failures_checked
                ),
            ),
            (
                ChaosCheck::Subscribers,
                format!(
                    "the events of each table driver, replayed, equal the table ({} events)",
                    self.driver_events
                ),
            ),
            (
                ChaosCheck::Traffic,
                format!(
                    "all pairs of endpoints reach each other after each round ({lost} of {sent} pings lost meanwhile)"
                ),
            ),
            (
                ChaosCheck::Names,
                "all nodes resolve joined endpoints, and no others".to_owned(),
            ),
            (ChaosCheck::Service, "all nodes reach a service".to_owned()),
            (
                ChaosCheck::Policy,
                "no connection without a permission succeeds".to_owned(),
            ),
            (
                ChaosCheck::Kernels,
                "the kernels and all tables have the desired state".to_owned(),
            ),
            (ChaosCheck::Logs, "no node logs an error".to_owned()),
        ];
        let is_checked = |fault: &FaultReport| fault.recovered_ms.is_some();
        let has_checked_round = if self.ended_early.is_some() {
            self.faults.iter().any(is_checked)
        } else {
            self.faults.last().is_some_and(is_checked)
        };
        let checks = statements.into_iter().filter_map(|(check, statement)| {
            let [violations, reasons] = [&self.violations, &self.not_judged].map(|all| {
                let own = all.iter().filter(|found| found.check == check);
                Vec::from_iter(own.map(|found| found.message.as_str()))
            });
            let (verdict, evidence) = match (&violations[..], &reasons[..]) {
                ([], []) => (CheckVerdict::Passed, Vec::new()),
                ([], _) => (CheckVerdict::NotJudged, reasons),
                _ => (CheckVerdict::Failed, violations),
            };
            let has_run = match check {
                ChaosCheck::Logs => self.has_logs,
                ChaosCheck::Failures => self.failures_checked > 0,
                ChaosCheck::Recovery => self.ended_early.is_none() || has_checked_round,
                ChaosCheck::Allocations => self.allocations_checked > 0,
                ChaosCheck::LastWriteWins => judged.conflicts + judged.restored_entries > 0,
                ChaosCheck::Claims => judged.lost_claims > 0,
                ChaosCheck::CompleteReads => judged.reads > 0,
                ChaosCheck::CompleteWatches => judged.resumed_watches > 0,
                ChaosCheck::ReplicationOnDemand => judged.demands > 0,
                ChaosCheck::CurrentCopies => judged.healthy_reads > 0,
                ChaosCheck::Expiry => judged.expiring_entries > 0,
                ChaosCheck::EndpointEntries => judged.endpoint_entries > 0,
                ChaosCheck::Service
                | ChaosCheck::Policy
                | ChaosCheck::Endpoints
                | ChaosCheck::Subscribers
                | ChaosCheck::Names
                | ChaosCheck::Traffic
                    if self.has_secret && !self.has_allocator =>
                {
                    false
                }
                ChaosCheck::Service if self.service_skipped.is_some() => false,
                ChaosCheck::Policy if self.policy_skipped.is_some() => false,
                ChaosCheck::Service
                | ChaosCheck::Policy
                | ChaosCheck::Convergence
                | ChaosCheck::Deletions
                | ChaosCheck::Writes
                | ChaosCheck::Endpoints
                | ChaosCheck::Subscribers
                | ChaosCheck::Names
                | ChaosCheck::Kernels
                | ChaosCheck::Traffic => self.has_clients && has_checked_round,
            };
            (has_run || !evidence.is_empty()).then_some(CheckResult {
                statement,
                verdict,
                evidence,
            })
        });
        checks.collect()
    }

    /// Returns the warning for a run that did not reach its end.
    pub(super) fn early_end_notice(&self) -> Option<String> {
        let reason = self.ended_early.as_ref()?.replace(char::is_control, " ");
        Some(format!(
            "The run ended early ({reason}). The checks cover only its complete rounds."
        ))
    }

    pub(super) fn skipped_notices(&self) -> impl Iterator<Item = String> {
        let reasons = [
            ("service", &self.service_skipped),
            ("policy", &self.policy_skipped),
            ("claim", &self.claims_skipped),
            (
                "winner, read, watch, demand or abandoned request",
                &self.guarantees_skipped,
            ),
        ];
        let checks = reasons.into_iter().filter_map(|(subject, reason)| {
            let reason = reason.as_ref().filter(|_| self.has_clients)?;
            let reason = reason.replace(char::is_control, " ");
            Some(format!("No {subject} was checked: {reason}"))
        });
        let faults = self.skipped_faults.join("; ");
        checks.chain((!faults.is_empty()).then(|| format!("Skipped faults: {faults}")))
    }

    /// Returns the text after the table of faults.
    pub(super) fn summary(&self) -> String {
        let mut lines = vec![String::new()];
        if let Some(warning) = self.load.and_then(MachineLoad::warning) {
            lines.push(format!("{}\n", Tone::Warning.paint(&warning)));
        }
        for CheckResult {
            statement,
            verdict,
            evidence,
        } in self.checks()
        {
            lines.push(match verdict {
                CheckVerdict::Passed => format!("{}      {statement}", Tone::Good.paint("ok")),
                CheckVerdict::Failed => format!("{}  {statement}", Tone::Bad.paint("FAILED")),
                CheckVerdict::NotJudged => {
                    format!("{}  {statement}", Tone::Warning.paint("NOT JUDGED"))
                }
            });
            lines.extend(
                evidence
                    .iter()
                    .map(|message| format!("          {}", message.replace(char::is_control, " "))),
            );
        }
        if self.abandoned_requests > 0 {
            lines.push(format!(
                "\nrequests that the clients gave up: {}",
                self.abandoned_requests
            ));
        }
        for notice in self.skipped_notices().chain(self.early_end_notice()) {
            lines.push(format!("\n{}", Tone::Warning.paint(&notice)));
        }
        lines.push(format!("\nrepeat with: {}", self.repeat));
        lines.extend(
            self.logs
                .iter()
                .map(|logs| format!("logs of the nodes: {}", logs.display())),
        );
        lines.join("\n")
    }
}

/// Formats a row of the table of faults. The columns have fixed widths, because each round is printed when it ends.
pub(super) fn row(cells: &[String; 7]) -> String {
    let [start, fault, nodes, length, detection, recovery, wrong] = cells;
    format!(
        "{start:>9}  {fault:<20}  {nodes:<21}  {length:>8}  {detection:>9}  {recovery:>8}  {wrong:>16}"
    )
}

pub(super) fn seconds(millis: u64) -> String {
    format!("{:.2} s", millis as f64 / 1_000.0)
}

fn as_number<S: Serializer>(node: &usize, serializer: S) -> Result<S::Ok, S::Error> {
    (node + 1).serialize(serializer)
}
