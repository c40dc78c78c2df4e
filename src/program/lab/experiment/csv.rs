//! A result as CSV (RFC 4180), with one row for each change and node.

use super::{plan::WorkloadKind, result::ExperimentResult};

const COLUMNS: [&str; 9] = [
    "source",
    "repetition",
    "change",
    "node",
    "delay_ms",
    "delivery",
    "bytes",
    "processor_ms",
    "busy",
];

pub(super) fn render(result: &ExperimentResult) -> String {
    let has_reports = result.workload == WorkloadKind::SlowMembers;
    let header = result.swept.iter().map(String::as_str).chain(COLUMNS);
    let header = header.chain(
        ["healthy_down", "slow_down"]
            .into_iter()
            .filter(|_| has_reports),
    );
    let mut text = Vec::from_iter(header.map(field)).join(",") + "\n";
    let number = |value: Option<f64>| value.map_or(String::new(), |value| format!("{value:.3}"));
    for cell in &result.cells {
        let values: String = cell.values.iter().map(|value| field(value) + ",").collect();
        let own = if result.target == super::Target::Sim {
            "simulated"
        } else {
            "measured"
        };
        for (source, samples) in [(own, &cell.repetitions), ("simulated", &cell.simulated)] {
            for (repetition, sample) in (1..).zip(samples) {
                let costs = [
                    Some(sample.bytes),
                    sample.processor_ms,
                    sample.load.map(|load| load.busy),
                ]
                .map(number)
                .join(",");
                let reports = sample.false_reports.map_or(String::new(), |reports| {
                    format!(",{},{}", reports.of_healthy, reports.of_slow)
                });
                for (change, arrivals) in (1..).zip(&sample.changes) {
                    for arrival in arrivals {
                        let delay = number(arrival.delay_ms);
                        let delivery = arrival.delivery.map_or("", |delivery| delivery.as_str());
                        text += &format!(
                            "{values}{source},{repetition},{change},{},{delay},{delivery},{costs}{reports}\n",
                            arrival.node
                        );
                    }
                }
            }
        }
    }
    text
}

/// Quotes a text if that is necessary. A spreadsheet would execute one that begins like a formula.
fn field(text: &str) -> String {
    let guard = if text.starts_with(['=', '+', '-', '@']) {
        "'"
    } else {
        ""
    };
    if text.contains([',', '"', '\n', '\r']) {
        return format!("\"{guard}{}\"", text.replace('"', "\"\""));
    }
    format!("{guard}{text}")
}
