//! The report as an HTML page: the checks that have not passed, time lines of the nodes, calls and faults, and all checks.

use crate::{
    conditions::MachineLoad,
    delays::{self, Delays, show_delay},
    report::{Axis, Colour, Figure, Page, Stroke},
};

use super::{
    latency::{CallLatency, CallOutcome},
    report::{COLUMNS, ChaosReport, CheckResult, CheckVerdict, FaultReport},
};
use crate::faults::FaultKind;

/// The colours of faults, in the order in which they are drawn. Those of loss and delay are pale, because they overlap others.
const LOSS: (Colour, &str) = (Colour(0xfb_ee_c8), "loss or duplicates");
const DELAY: (Colour, &str) = (Colour(0xd5_ea_f7), "delay, reordering or bandwidth");
const PARTITION: (Colour, &str) = (Colour::SKY, "partition or broken link");
const DISK: (Colour, &str) = (Colour::PURPLE, "full or lost disk");
const PAUSE: (Colour, &str) = (Colour::ORANGE, "pause");
const STOP: (Colour, &str) = (Colour::RED, "kill, restart or upgrade");
const CLOCK: (Colour, &str) = (Colour(0x8c_6d_31), "clock");
const STYLES: [(Colour, &str); 7] = [DELAY, LOSS, PARTITION, CLOCK, DISK, PAUSE, STOP];
const OUTCOMES: [(CallOutcome, Colour, &str); 4] = [
    (
        CallOutcome::Refused,
        Colour::SKY,
        "refused, as a name that is taken",
    ),
    (
        CallOutcome::Unavailable,
        Colour::RED,
        "no daemon or no leader",
    ),
    (CallOutcome::Unknown, Colour::ORANGE, "unknown"),
    (CallOutcome::Done, Colour::GREEN, "done"),
];
/// The colour of nodes that are regarded as down.
const DOWN: Colour = Colour(0x6b_70_78);
/// All time lines have names of this length, so that their axes are aligned.
const NAME_WIDTH: usize = 22;
/// The share of observers is drawn in this many steps, which limits the size of the page.
const STEPS: usize = 8;

pub(super) fn render(report: &ChaosReport) -> String {
    let (nodes, faults) = (report.nodes.len(), report.faults.len());
    let seconds = seconds(report.duration_ms);
    let subtitle = format!(
        "{nodes} nodes, {faults} fault{} in {seconds:.0} s, seed {}",
        if faults == 1 { "" } else { "s" },
        report.seed
    );
    let mut page = Page::new("Weft chaos test", &subtitle);
    if let Some(warning) = report.load.and_then(MachineLoad::warning) {
        page.warning(&warning);
    }
    let checks = report.checks();
    add_verdicts(&mut page, &checks);
    if let Some(notice) = report.early_end_notice() {
        page.warning(&notice);
    } else if !checks.is_empty() && report.is_clean() {
        page.verdict(true, &format!("All {} checks passed.", checks.len()));
    }
    for notice in report.skipped_notices() {
        page.warning(&notice);
    }
    page.figure(
        &of_nodes(report),
        "Faults and their effects on each node. The height of the grey area is the share of the other nodes that regard the node as \
         down. Each node sends pings through an overlay network to the next one.",
    );
    page.figure(
        &of_views(report),
        "Each node's view of the members. The height of the grey area is the share of the other nodes that it regards as down. The bands are the faults.",
    );
    if !report.latency.is_empty() {
        page.figure(&of_latency(report), "Latency of the calls that create and remove networks and endpoints, with retries: the median of each outcome, by the time of their start.");
        page.figure(&of_rates(report), "Rate of these calls, by outcome.");
    }
    page.figure(
        &of_faults(report),
        "Detection and recovery. A fault is detected when all nodes without a fault regard its nodes as down. The cluster has \
         recovered when all nodes see each other and follow one leader with three voters.",
    );
    page.heading("Faults");
    page.table(
        &COLUMNS,
        report
            .faults
            .iter()
            .map(|fault| fault.cells(&report.nodes).to_vec()),
    );
    page.heading("Checks");
    let rows = checks.iter().map(|check| {
        let result = match check.verdict {
            CheckVerdict::Passed => "passed",
            CheckVerdict::Failed => "✘\u{a0}FAILED",
            CheckVerdict::NotJudged => "?\u{a0}NOT\u{a0}JUDGED",
        };
        vec![result.to_owned(), check.statement.clone()]
    });
    page.table(&["result", "check"], rows);
    if !report.calls.is_empty() {
        page.heading("Calls of the clients");
        page.facts(report.calls.iter().map(|(call, results)| {
            let results = results
                .iter()
                .map(|(result, count)| format!("{count} {}", result.replace('_', " ")));
            (*call, Vec::from_iter(results).join(", "))
        }));
    }
    page.heading("Parameters");
    let facts = [
        ("command", Some(report.repeat.clone())),
        ("version", Some(env!("CARGO_PKG_VERSION").to_owned())),
        (
            "program of the nodes",
            report.program.as_ref().map(ToString::to_string),
        ),
        ("topology", report.nat.describe()),
        ("settings", report.settings.clone()),
        ("machine", report.load.map(|load| load.to_string())),
    ];
    page.facts(
        facts
            .into_iter()
            .filter_map(|(name, value)| Some((name, value?))),
    );
    page.finish()
}

/// Counts the verdicts, and lists each check that has not passed with its evidence.
fn add_verdicts(page: &mut Page, checks: &[CheckResult<'_>]) {
    let total = checks.len();
    for (verdict, words) in [
        (CheckVerdict::Failed, "failed"),
        (CheckVerdict::NotJudged, "not judged"),
    ] {
        let such = Vec::from_iter(checks.iter().filter(|check| check.verdict == verdict));
        if !such.is_empty() {
            page.heading(&format!("{} of {total} checks {words}", such.len()));
        }
        for check in such {
            let statement = format!("{}: {}", words.to_uppercase(), check.statement);
            page.finding(verdict == CheckVerdict::Failed, &statement, &check.evidence);
        }
    }
}

fn of_nodes(report: &ChaosReport) -> Figure {
    let mut figure = timeline(report, report.nodes.iter().map(|node| node.name.clone()));
    for (colour, name) in STYLES {
        let faults = Vec::from_iter(
            report
                .faults
                .iter()
                .filter(|fault| style(fault).0 == colour),
        );
        for fault in &faults {
            let (from, to) = (seconds(fault.start_ms), seconds(fault.end_ms));
            // Loss stays in the upper half of a row, so that a simultaneous delay remains visible.
            let bottom = if colour == LOSS.0 && has_delay(report, fault) {
                0.5
            } else {
                0.0
            };
            for node in &fault.nodes {
                figure.strip(
                    *node,
                    (from, to),
                    (bottom, 1.0),
                    colour,
                    &fault.kind.to_string(),
                );
            }
        }
        if !faults.is_empty() {
            figure.legend(colour, name);
        }
    }
    for (row, node) in report.nodes.iter().enumerate() {
        for (span, share) in down_spans(&node.down_for, report) {
            figure.strip(row, span, (0.0, 0.6 * share), DOWN, "");
        }
        for at in node.pings.lost_at_ms.iter().copied().map(seconds) {
            figure.strip(row, (at, at), (0.7, 1.0), Colour::BLACK, "");
        }
    }
    figure.legend(DOWN, "regarded as down");
    if report.has_clients {
        figure.legend(Colour::BLACK, "lost ping");
    }
    for found in &report.false_detections {
        let tooltip = format!("falsely declared down by {} nodes", found.observers);
        figure.dot(
            seconds(found.at_ms),
            found.node as f64,
            Colour::BLUE,
            &tooltip,
        );
    }
    if !report.false_detections.is_empty() {
        figure.legend(Colour::BLUE, "false detection");
    }
    figure
}

fn of_views(report: &ChaosReport) -> Figure {
    let mut figure = timeline(report, report.nodes.iter().map(|node| node.name.clone()));
    add_bands(&mut figure, report);
    for (row, node) in report.nodes.iter().enumerate() {
        for (span, share) in down_spans(&node.sees_down, report) {
            figure.strip(row, span, (0.0, share), DOWN, "");
        }
    }
    figure.legend(DOWN, "members that are down");
    figure
}

fn of_latency(report: &ChaosReport) -> Figure {
    let (least, most) = delays::range(
        report
            .latency
            .iter()
            .flat_map(|interval| interval.latency_ms.iter()),
    );
    let mut figure = Figure::new(
        time_axis(report),
        Axis::logarithmic("latency (ms, logarithmic)", least, most),
    );
    figure.align_with_names(NAME_WIDTH);
    add_bands(&mut figure, report);
    let slowest = (CallOutcome::Done, Colour::BLACK, "done, slowest");
    let medians = OUTCOMES.map(|outcome| (0.5, outcome));
    for (share, (outcome, colour, name)) in [(1.0, slowest)].into_iter().chain(medians) {
        for interval in shown_intervals(report) {
            let delays = interval.by_outcome.get(&outcome);
            if let Some(latency) = delays.and_then(|delays| delays.quantile(share)) {
                figure.dot(
                    seconds(interval.at_ms),
                    latency,
                    colour,
                    &show_delay(Some(latency)),
                );
            }
        }
        figure.legend(colour, name);
    }
    figure
}

fn of_rates(report: &ChaosReport) -> Figure {
    let lines = OUTCOMES.map(|(outcome, colour, name)| {
        let mut points = Vec::new();
        let mut previous_end = None;
        for interval in shown_intervals(report) {
            let (start, length) = (interval.at_ms - interval.length_ms / 2, interval.length_ms);
            // An interval without calls is not in the report.
            if let Some(end) = previous_end
                .replace(start + length)
                .filter(|end| *end < start)
            {
                points.extend([end + length / 2, start - length / 2].map(|at| (seconds(at), 0.0)));
            }
            let calls = interval.by_outcome.get(&outcome).map_or(0, Delays::len);
            points.push((seconds(interval.at_ms), calls as f64 / seconds(length)));
        }
        (points, colour, name)
    });
    let rates = lines
        .iter()
        .flat_map(|(points, ..)| points.iter().map(|(_, rate)| *rate));
    let axis = Axis::linear("calls per second", 0.0, rates.fold(0.0, f64::max));
    let mut figure = Figure::new(time_axis(report), axis);
    figure.align_with_names(NAME_WIDTH);
    add_bands(&mut figure, report);
    for (points, colour, name) in lines {
        figure.line(&points, colour, Stroke::Solid, name);
    }
    figure
}

fn shown_intervals(report: &ChaosReport) -> impl Iterator<Item = &CallLatency> {
    let intervals = report.latency.iter();
    intervals.filter(|interval| interval.at_ms >= first_shown(report))
}

/// Shades the time of each fault. The pale colours would be invisible, so their faults get stronger ones.
fn add_bands(figure: &mut Figure, report: &ChaosReport) {
    for of_faults in STYLES {
        let colour = match of_faults {
            LOSS => Colour(0xf0_e4_42),
            DELAY => Colour::BLUE,
            (colour, _) => colour,
        };
        for fault in report
            .faults
            .iter()
            .filter(|fault| style(fault) == of_faults)
        {
            let cells = fault.cells(&report.nodes);
            figure.shade(
                seconds(fault.start_ms),
                seconds(fault.end_ms),
                colour,
                &format!("{}: {}", cells[1], cells[2]),
            );
        }
    }
}

fn of_faults(report: &ChaosReport) -> Figure {
    let mut figure = timeline(
        report,
        report.faults.iter().map(|fault| fault.kind.to_string()),
    );
    for (row, fault) in report.faults.iter().enumerate() {
        let start = seconds(fault.start_ms);
        figure.span(
            row,
            start,
            seconds(fault.end_ms),
            style(fault).0,
            &fault.cells(&report.nodes)[2],
        );
        if let Some(detected) = fault.detected_ms.map(seconds) {
            figure.strip(
                row,
                (start, start + detected),
                (0.35, 0.65),
                Colour::BLACK,
                "",
            );
        }
        let of_round = report
            .faults
            .iter()
            .filter(|other| other.round == fault.round);
        if let Some(recovered) = fault.recovered_ms
            && of_round.map(|other| other.end_ms).max() == Some(fault.end_ms)
        {
            figure.span(
                row,
                seconds(fault.end_ms),
                seconds(fault.end_ms + recovered),
                Colour::GREEN,
                "",
            );
        }
    }
    figure.legend(Colour::BLACK, "time to detection");
    figure.legend(Colour::GREEN, "time to recovery");
    figure
}

fn timeline(report: &ChaosReport, names: impl Iterator<Item = String>) -> Figure {
    Figure::timeline(
        time_axis(report),
        names.map(|name| format!("{name:>NAME_WIDTH$}")),
    )
}

fn time_axis(report: &ChaosReport) -> Axis {
    Axis::linear(
        "time (s)",
        seconds(first_shown(report)),
        seconds(report.duration_ms),
    )
}

/// The setup of the clients is left out.
fn first_shown(report: &ChaosReport) -> u64 {
    let first = report.faults.first();
    first.map_or(0, |fault| fault.start_ms.saturating_sub(1_000))
}

/// Converts changes of a number of other nodes to intervals, each with the share of these nodes.
fn down_spans(counts: &[(u64, usize)], report: &ChaosReport) -> Vec<((f64, f64), f64)> {
    let others = report.nodes.len() - 1;
    let step = |(at, count): &(u64, usize)| (seconds(*at), (count * STEPS).div_ceil(others));
    let mut steps = Vec::from_iter(counts.iter().map(step));
    steps.dedup_by_key(|(_, step)| *step);
    steps.push((seconds(report.duration_ms), 0));
    let spans = steps.windows(2).filter(|pair| pair[0].1 > 0);
    spans
        .map(|pair| ((pair[0].0, pair[1].0), pair[0].1 as f64 / STEPS as f64))
        .collect()
}

fn has_delay(report: &ChaosReport, fault: &FaultReport) -> bool {
    let mut faults = report.faults.iter();
    faults.any(|other| other.round == fault.round && style(other) == DELAY)
}

fn style(fault: &FaultReport) -> (Colour, &'static str) {
    match fault.kind {
        FaultKind::Kill
        | FaultKind::Restart
        | FaultKind::Upgrade
        | FaultKind::Rollback
        | FaultKind::NextSecret => STOP,
        FaultKind::Clock { .. } => CLOCK,
        FaultKind::Pause => PAUSE,
        FaultKind::FullDisk | FaultKind::LoseDisk => DISK,
        FaultKind::Partition { .. } | FaultKind::Link | FaultKind::Seeds { .. } => PARTITION,
        FaultKind::Loss { .. } | FaultKind::Duplicate { .. } | FaultKind::Mtu { .. } => LOSS,
        FaultKind::Delay { .. } | FaultKind::Reorder { .. } | FaultKind::Bandwidth { .. } => DELAY,
    }
}

fn seconds(millis: u64) -> f64 {
    millis as f64 / 1_000.0
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use weft_api::client::ClientError;

    use super::*;
    use crate::{
        chaos::report::{ChaosCheck, ChaosViolation, NodeReport},
        faults::PartitionDirection,
    };

    #[test]
    fn page_of_200_nodes_shows_each_victim_and_stays_small() {
        let page = render(&split_in_halves(200));

        assert_eq!(page.matches("<title>partition</title>").count(), 100);
        assert!(page.contains("All 13 checks passed."));
        assert!(page.len() < 500_000, "{} bytes", page.len());
    }

    #[test]
    fn time_line_shows_faults_as_bands_with_the_latency_and_the_views() {
        let mut report = split_in_halves(4);
        report.latency = vec![CallLatency {
            at_ms: 9_000,
            length_ms: 500,
            calls: 3,
            latency_ms: Delays::new([11.0, 37.0, 730.0]),
            by_outcome: [(CallOutcome::Done, Delays::new([11.0, 37.0, 730.0]))].into(),
        }];
        let without_views = render(&report);
        report.nodes[2].sees_down = vec![(8_000, 2), (15_500, 0)];

        let page = render(&report);

        // One band in the views, one behind the latency, and one behind the rate.
        assert_eq!(page.matches("<title>kill: n2</title>").count(), 3);
        for latency in [37.0, 730.0] {
            let dot = format!("<title>{}</title>", show_delay(Some(latency)));
            assert!(page.contains(&dot), "{dot}");
        }
        assert_eq!(
            page.matches("<rect").count(),
            without_views.matches("<rect").count() + 1
        );
    }

    #[test]
    fn page_begins_with_the_overload_and_the_checks_that_have_not_passed() {
        let mut report = split_in_halves(3);
        report
            .violations
            .push(ChaosViolation::new(ChaosCheck::Logs, "<b>ERROR".to_owned()));
        let timeout = ClientError::TimedOut {
            socket: "n1".into(),
            after: Duration::from_secs(13),
        };
        report.add_error(
            ChaosCheck::Kernels,
            &anyhow::Error::from(timeout).context("after 30 s"),
        );
        report.load = Some(MachineLoad {
            cores: 2,
            average_before: 9.0,
            busy: 1.0,
        });

        let page = render(&report);

        let mut rest = page.as_str();
        for part in [
            "overloaded",
            "1 of 13 checks failed",
            "FAILED: no node logs an error",
            "&lt;b&gt;ERROR",
            "1 of 13 checks not judged",
            "NOT JUDGED: the kernels",
            "did not respond within 13 s",
            "<figure>",
            "✘",
        ] {
            rest = rest.split_once(part).expect(part).1;
        }
    }

    #[test]
    fn interrupted_run_shows_only_the_checks_of_complete_rounds() {
        let mut report = split_in_halves(3);
        report.ended_early = Some("interrupted".to_owned());
        report.allocations_checked = 0;

        report.faults[1].recovered_ms = None;
        let in_second_round = render(&report);
        report.faults[0].recovered_ms = None;
        let in_first_round = render(&report);

        assert!(in_second_round.contains("The run ended early (interrupted)."));
        assert!(in_second_round.contains("replicas converge"));
        assert!(!in_first_round.contains("replicas converge"));
        assert!(!in_second_round.contains("checks passed"));
    }

    /// Returns a run with a partition and a kill, which the nodes detect one after the other.
    fn split_in_halves(count: usize) -> ChaosReport {
        let fault = |kind, nodes, round: u32| {
            let start_ms = 5_000 + 20_000 * u64::from(round);
            FaultReport {
                round,
                end_ms: start_ms + 10_000,
                detected_ms: Some(3_000),
                recovered_ms: Some(1_500),
                ..FaultReport::begin(kind, nodes, false, start_ms)
            }
        };
        let node = |index: usize| {
            let ramp = |from: u64, most: usize| {
                let rising =
                    (1..=most).map(move |seen| (from + (1_500 * seen / most) as u64, seen));
                rising.chain([(from + 9_500, 0)])
            };
            let killed = ramp(26_500, count - 1).filter(|_| index == 1);
            NodeReport {
                name: format!("n{}", index + 1),
                down_for: ramp(6_500, count / 2).chain(killed).collect(),
                ..NodeReport::default()
            }
        };
        let partition = FaultKind::Partition {
            direction: PartitionDirection::Both,
        };
        ChaosReport {
            duration_ms: 40_000,
            has_clients: true,
            has_logs: true,
            allocations_checked: 40,
            nodes: (0..count).map(node).collect(),
            faults: vec![
                fault(partition, (0..count / 2).collect(), 0),
                fault(FaultKind::Kill, vec![1], 1),
            ],
            ..ChaosReport::default()
        }
    }
}
