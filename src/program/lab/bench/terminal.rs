//! A result as text, and the tables and sentences that the report has too.

use std::collections::BTreeMap;

use weft_api::http::bench::{BenchDetails, BenchNode, DetailedBenchRun};

use super::{BenchOutput, statistics::NodeAnalysis};
use crate::{
    comparison::MedianChange,
    delays::{DELAY_MIN, Delays, show_delay},
};
use weft_output::{Listing, Tone};

/// Number of the slowest nodes that are listed.
const SLOWEST: usize = 5;
/// Number of bars of the histogram, and the width of the longest.
const BARS: usize = 8;
const BAR_WIDTH: usize = 40;
/// Number of names in a sentence. Further ones are counted.
const NAMES_MAX: usize = 10;

pub(super) const DELAY_COLUMNS: [&str; 5] = ["Time until", "Median", "P90", "P99", "Max"];
pub(super) const NODE_COLUMNS: [&str; 8] = [
    "Slowest nodes",
    "Median",
    "P90",
    "Max",
    "Missing",
    "Sent",
    "Processor",
    "Clock",
];

pub(super) fn show(result: &BenchOutput<'_>) -> String {
    let now = result.now;
    let mut text = format!("{}\n\n", plain(&title(result)));
    if let Some(warning) = result.conditions.overload_warning() {
        text += &format!("{}\n\n", Tone::Warning.paint(&warning));
    }
    text += &table(&DELAY_COLUMNS, delay_rows(result));
    if let Some(main) = now.series.get(now.main) {
        let heading = format!("{} on all nodes", plain(&main.name)).to_uppercase();
        text += &format!(
            "\n{}\n{}",
            Tone::Heading.paint(&heading),
            histogram(&main.all_ms)
        );
    }
    let slowest = now.nodes.iter().filter(|node| node.delays_ms.len() > 0);
    let slowest = slowest.take(SLOWEST).map(|node| node_row(result, node));
    text += &format!("\n{}\n", table(&NODE_COLUMNS, slowest.collect()));
    for (name, value) in facts(result) {
        text += &format!("{name:<11} {}\n", plain(&value));
    }
    for comparison in comparisons(result) {
        text += &format!("{}\n", plain(&comparison));
    }
    for note in notes(result) {
        text += &format!("{}\n", Tone::Warning.paint(&plain(&note)));
    }
    for (is_good, verdict) in verdicts(result) {
        let tone = if is_good { Tone::Good } else { Tone::Bad };
        text += &format!("{}\n", tone.paint(&plain(&verdict)));
    }
    text
}

/// Returns the size and the load of the run, and its faults.
pub(super) fn title(result: &BenchOutput<'_>) -> String {
    match result.conditions.faults.as_deref() {
        Some("") | None => result.now.title.clone(),
        Some(faults) => format!("{}, with {faults}", result.now.title),
    }
}

/// Returns the verdict on each series of a comparison.
pub(super) fn comparisons(result: &BenchOutput<'_>) -> Vec<String> {
    let describe = |(name, change): (&String, &MedianChange)| {
        format!(
            "{name} on all nodes, compared with the earlier run: {}, {}",
            change.verdict,
            change.amount()
        )
    };
    let method = (!result.changes.is_empty()).then(MedianChange::method);
    result.changes.iter().map(describe).chain(method).collect()
}

/// Returns the rows below [`DELAY_COLUMNS`]. Rows that compare follow the row to which they belong.
pub(super) fn delay_rows(result: &BenchOutput<'_>) -> Vec<Vec<String>> {
    let row = |name: String, delays: &Delays| -> Vec<String> {
        let cells = Delays::QUANTILES.map(|(_, share)| show_delay(delays.percentile(share)));
        [name].into_iter().chain(cells).collect()
    };
    let mut rows = Vec::new();
    for (at, series) in result.now.series.iter().enumerate() {
        let name = &series.name;
        if at == result.now.main {
            rows.push(row(format!("{name} on half of the nodes"), &series.half_ms));
            rows.push(row(format!("{name} on 99 % of the nodes"), &series.most_ms));
        }
        rows.push(row(format!("{name} on all nodes"), &series.all_ms));
        let mut earlier = result.earlier.into_iter().flat_map(|it| &it.series);
        if let Some(earlier) = earlier.find(|earlier| earlier.name == *name) {
            rows.push(row("· earlier run".to_owned(), &earlier.all_ms));
        }
        rows.extend(
            result
                .simulated
                .map(|it| row("· simulated".to_owned(), &it.all_ms)),
        );
    }
    rows
}

/// Returns a row below [`NODE_COLUMNS`].
pub(super) fn node_row(result: &BenchOutput<'_>, node: &NodeAnalysis) -> Vec<String> {
    let mut row = vec![node.name.clone()];
    row.extend([0.5, 0.9, 1.0].map(|share| show_delay(node.delays_ms.percentile(share))));
    row.push(node.missing.to_string());
    if result.run.details.failed.contains(&node.index) {
        row.extend(["-"; 3].map(str::to_owned));
    } else if let Some(measured) = result.run.run.nodes.get(node.index) {
        row.push(show_bytes(measured.sent_bytes));
        row.push(show_micros(measured.processor_us));
        row.push(match measured.clock_ahead_ms {
            0 => "-".to_owned(),
            ahead => format!("{:+.3} s", ahead as f64 / 1e3),
        });
    }
    row
}

/// Returns the cost and the precision of the run.
pub(super) fn facts(result: &BenchOutput<'_>) -> Vec<(&'static str, String)> {
    let DetailedBenchRun { run, details, .. } = result.run;
    let nodes = run
        .nodes
        .iter()
        .enumerate()
        .filter(|(index, _)| !details.failed.contains(index));
    let nodes: Vec<&BenchNode> = nodes.map(|(_, node)| node).collect();
    let per_node = |value: fn(&BenchNode) -> u64, show: fn(u64) -> String| {
        let mut sorted = nodes.clone();
        sorted.sort_by_key(|node| value(node));
        let Some((median, most)) = sorted.get(sorted.len() / 2).zip(sorted.last()) else {
            return String::new();
        };
        let (median, name, most) = (show(value(median)), &most.name, show(value(most)));
        format!("{median} per node (median), at most {most} ({name})")
    };
    let clocks = || nodes.iter().map(|node| node.clock_ahead_ms);
    let spread = clocks().max().zip(clocks().min());
    let spread = spread.map_or(0, |(most, least)| most.abs_diff(least));
    let offsets = match spread {
        0 => "no measurable difference".to_owned(),
        _ => format!(
            "differ by up to {:.3} s, which is corrected",
            spread as f64 / 1e3
        ),
    };
    let mut facts = vec![
        ("sent", per_node(|node| node.sent_bytes, show_bytes)),
        ("processor", per_node(|node| node.processor_us, show_micros)),
        (
            "clocks",
            format!(
                "{offsets}; uncertainty of each time: at most ±{}",
                show_delay(Some(result.now.uncertainty_ms))
            ),
        ),
    ];
    facts.extend(deliveries(details).map(|shares| ("arrived", shares)));
    facts.extend(details.gossip.clone().map(|settings| ("gossip", settings)));
    facts.extend(result.conditions.facts());
    facts.extend(result.earlier.map(|it| ("earlier run", it.title.clone())));
    facts.extend(result.simulated.map(|it| ("simulated", it.command.clone())));
    facts
}

/// Returns what the result does not cover.
pub(super) fn notes(result: &BenchOutput<'_>) -> Vec<String> {
    let run = &result.run.run;
    let mut reasons: Vec<&str> = run.skipped.iter().map(|it| it.reason.as_str()).collect();
    reasons.sort_unstable();
    reasons.dedup();
    let note = |reason: &str| {
        let nodes = run.skipped.iter().filter(|node| node.reason == reason);
        let names = list(nodes.map(|node| node.name.to_string()).collect());
        format!("not measured, because {reason}: {names}")
    };
    let mut notes: Vec<String> = reasons.into_iter().map(note).collect();
    let without = run.nodes.iter().filter(|node| !node.has_dataplane);
    let without: Vec<String> = without.map(|node| node.name.to_string()).collect();
    if run.plan.phases() > 1 && !without.is_empty() {
        let names = list(without);
        notes.push(format!(
            "no data plane, so routes are not written to the kernel: {names}"
        ));
    }
    notes.extend(result.run.details.notes.iter().cloned());
    notes.extend(
        result
            .differences
            .iter()
            .map(|difference| format!("the earlier run is not comparable: {difference}")),
    );
    notes
}

/// Returns the share of each mechanism by which entries have arrived; `None` if that is unknown.
fn deliveries(details: &BenchDetails) -> Option<String> {
    let mut counts = BTreeMap::<_, usize>::new();
    for delivery in details.deliveries.iter().flatten().flatten() {
        *counts.entry(*delivery).or_default() += 1;
    }
    let total: usize = counts.values().sum();
    let shares = counts.iter().map(|(delivery, count)| {
        format!(
            "{:.1} % {}",
            100.0 * *count as f64 / total as f64,
            delivery.as_str()
        )
    });
    (total > 0).then(|| Vec::from_iter(shares).join(", "))
}

/// Returns the conclusions, each with whether it is good.
pub(super) fn verdicts(result: &BenchOutput<'_>) -> Vec<(bool, String)> {
    let errors = result.run.run.errors.iter();
    let mut verdicts: Vec<_> = errors.map(|error| (false, error.clone())).collect();
    let lacking = result.now.nodes.iter().filter(|node| node.missing > 0);
    let lacking: Vec<String> = lacking
        .map(|it| format!("{} ({})", it.name, it.missing))
        .collect();
    if !lacking.is_empty() {
        let seconds = f64::from(result.run.run.plan.timeout_ms) / 1e3;
        let names = list(lacking);
        verdicts.push((
            false,
            format!("changes never arrived, {seconds} s after the last one: {names}"),
        ));
    }
    if verdicts.is_empty() {
        let nodes = result.run.run.nodes.len();
        verdicts.push((
            true,
            format!("all changes reached all {nodes} measured nodes"),
        ));
    }
    verdicts.extend(
        result
            .thresholds
            .iter()
            .map(|checked| (checked.is_met, checked.to_string())),
    );
    verdicts
}

/// Draws one line for each range of delays. The ranges grow by a constant factor.
fn histogram(delays: &Delays) -> String {
    let finite = delays.finite();
    let mut bars: Vec<(String, usize)> = Vec::new();
    if let Some((least, most)) = finite.first().zip(finite.last()) {
        let least = least.max(DELAY_MIN);
        let factor = (most / least).max(1.1).powf(1.0 / BARS as f64);
        let mut before = 0;
        for bar in 1..=BARS {
            let bound = least * factor.powi(bar as i32);
            let below = match bar {
                BARS => finite.len(),
                _ => finite.partition_point(|delay| *delay <= bound),
            };
            bars.push((format!("≤ {}", show_delay(Some(bound))), below - before));
            before = below;
        }
    }
    if finite.len() < delays.len() {
        bars.push(("never".to_owned(), delays.len() - finite.len()));
    }
    let most = bars
        .iter()
        .map(|(_, count)| *count)
        .max()
        .unwrap_or(0)
        .max(1);
    let line = |(name, count): &(String, usize)| {
        let bar = "█".repeat((count * BAR_WIDTH).div_ceil(most));
        format!("{name:>11}  {bar} {count}\n")
    };
    bars.iter().map(line).collect()
}

fn table(columns: &[&str], rows: Vec<Vec<String>>) -> String {
    let columns: Vec<String> = columns.iter().map(|name| name.to_uppercase()).collect();
    let columns: Vec<&str> = columns.iter().map(String::as_str).collect();
    let mut listing = Listing::new(&columns);
    for row in rows {
        listing.row(Tone::Plain, row);
    }
    listing.render()
}

fn show_micros(micros: u64) -> String {
    show_delay(Some(micros as f64 / 1e3))
}

fn show_bytes(bytes: u64) -> String {
    format!("{:.1} kB", bytes as f64 / 1e3)
}

fn list(mut names: Vec<String>) -> String {
    if names.len() > NAMES_MAX {
        let more = names.split_off(NAMES_MAX).len();
        names.push(format!("and {more} more"));
    }
    names.join(", ")
}

/// Replaces control characters: the text may be from a file or from another node.
fn plain(text: &str) -> String {
    text.replace(char::is_control, " ")
}
