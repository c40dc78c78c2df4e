//! A result as text, and the table and the sentences that the report has too.

use std::collections::BTreeMap;

use weft_output::{Listing, Tone};

use super::{
    Target,
    result::{CellResult, ExperimentResult, FalseReports},
};
use crate::{
    comparison::MedianChange,
    conditions::{MachineLoad, ProgramBuild},
    delays::show_delay,
    threshold::KeyFigures,
};

pub(super) fn show(result: &ExperimentResult) -> String {
    let mut text = format!("{}\n{}\n\n", plain(&result.title), subtitle(result));
    if let Some(warning) = overload_warning(result) {
        text += &format!("{}\n\n", Tone::Warning.paint(&warning));
    }
    text += &format!("{}\n", render(table(result)));
    if let Some(paper) = result.paper {
        let table = render(paper_table(result));
        text += &format!(
            "{table}\n{}\n\n{:<9} {}\n",
            paper.differences(),
            "source",
            paper.source()
        );
    }
    if let Some(method) = comparison_method(result) {
        text += &format!("{:<9} {method}\n", "verdict");
    }
    for (name, value) in common_conditions(result) {
        text += &format!("{name:<9} {}\n", plain(&value));
    }
    for warning in warnings(result) {
        text += &format!("{}\n", Tone::Warning.paint(&plain(&warning)));
    }
    for (is_good, verdict) in verdicts(result) {
        let tone = if is_good { Tone::Good } else { Tone::Bad };
        text += &format!("{}\n", tone.paint(&plain(&verdict)));
    }
    text
}

fn render((columns, rows): (Vec<String>, Vec<Vec<String>>)) -> String {
    let columns = Vec::from_iter(columns.iter().map(|name| plain(name).to_uppercase()));
    let mut listing = Listing::new(&Vec::from_iter(columns.iter().map(String::as_str)));
    for row in rows {
        listing.row(Tone::Plain, row);
    }
    listing.render()
}

pub(super) fn overload_warning(result: &ExperimentResult) -> Option<String> {
    busiest(result)?.warning()
}

pub(super) fn comparison_method(result: &ExperimentResult) -> Option<String> {
    let is_compared = result
        .cells
        .iter()
        .any(|cell| cell.analysis.change.is_some());
    is_compared.then(MedianChange::method)
}

fn busiest(result: &ExperimentResult) -> Option<MachineLoad> {
    let loads = result.cells.iter().filter_map(CellResult::load);
    loads.max_by(|one, other| one.busy.total_cmp(&other.busy))
}

pub(super) fn subtitle(result: &ExperimentResult) -> String {
    format!(
        "Time {}, measured with {} and seed {}. Costs are for each node and change.",
        result.workload.meaning(),
        result.target.as_str(),
        result.seed
    )
}

/// Returns the columns, and one row for each cell.
pub(super) fn table(result: &ExperimentResult) -> (Vec<String>, Vec<Vec<String>>) {
    type Column = (&'static str, fn(&CellResult) -> Option<String>);
    fn quantile(figures: &KeyFigures, share: f64) -> Option<String> {
        figures
            .all_ms
            .percentile(share)
            .map(|delay| show_delay(Some(delay)))
    }
    let all: [Column; 15] = [
        ("median", |cell| quantile(&cell.analysis.measured, 0.5)),
        ("of repetitions", |cell| {
            let medians = cell.medians();
            (medians.len() > 1).then(|| {
                format!(
                    "{} to {}",
                    show_delay(medians.quantile(0.0)),
                    show_delay(medians.quantile(1.0))
                )
            })
        }),
        ("p99", |cell| quantile(&cell.analysis.measured, 0.99)),
        ("max", |cell| {
            let figures = &cell.analysis.measured;
            quantile(figures, 1.0).filter(|_| quantile(figures, 0.99).is_none())
        }),
        ("healthy down", |cell| {
            false_reports(cell, |reports| reports.of_healthy)
        }),
        ("slow down", |cell| {
            false_reports(cell, |reports| reports.of_slow)
        }),
        ("missing", |cell| {
            Some(cell.analysis.measured.missing)
                .filter(|count| *count > 0)
                .map(|count| count.to_string())
        }),
        ("bytes", |cell| {
            cell.analysis
                .measured
                .bytes
                .map(|bytes| format!("{bytes:.0}"))
        }),
        ("messages", |cell| {
            let messages = cell.analysis.measured.messages;
            messages.map(|messages| format!("{messages:.1}"))
        }),
        ("processor", |cell| {
            cell.analysis
                .measured
                .processor_ms
                .map(|time| show_delay(Some(time)))
        }),
        ("simulated", |cell| {
            quantile(cell.analysis.simulated.as_ref()?, 0.5)
        }),
        ("earlier", |cell| {
            quantile(cell.analysis.earlier.as_ref()?, 0.5)
        }),
        ("change", change),
        ("verdict", |cell| {
            Some(cell.analysis.change?.verdict.to_string())
        }),
        ("busy", |cell| {
            cell.load()
                .map(|load| format!("{:.0} %", load.busy * 100.0))
        }),
    ];
    let shown: Vec<Column> = all
        .into_iter()
        .filter(|(_, value)| result.cells.iter().any(|cell| value(cell).is_some()))
        .collect();
    let columns = result
        .swept
        .iter()
        .cloned()
        .chain(shown.iter().map(|(name, _)| (*name).to_owned()));
    let row = |cell: &CellResult| {
        let values = shown
            .iter()
            .map(|(_, value)| value(cell).unwrap_or_else(|| "-".to_owned()));
        cell.values.iter().cloned().chain(values).collect()
    };
    (columns.collect(), result.cells.iter().map(row).collect())
}

/// Returns each measure of the paper beside its published value, with one row for each cell.
pub(super) fn paper_table(result: &ExperimentResult) -> (Vec<String>, Vec<Vec<String>>) {
    let number = |value: Option<f64>| value.map_or("-".to_owned(), |value| format!("{value:.2}"));
    let mut columns = result.swept.clone();
    let mut rows = Vec::from_iter(result.cells.iter().map(|cell| cell.values.clone()));
    let measures = result.paper.into_iter().flat_map(|paper| paper.measures());
    for (at, measure) in measures.enumerate() {
        let figures = Vec::from_iter(result.cells.iter().map(|cell| cell.analysis.paper.get(at)));
        let is_published = figures
            .iter()
            .flatten()
            .any(|figure| figure.published.is_some());
        columns.push(measure.name.to_owned());
        columns.extend(is_published.then(|| "published".to_owned()));
        for (row, figure) in rows.iter_mut().zip(figures) {
            let mean = number(figure.and_then(|figure| figure.mean));
            let margin = figure.and_then(|figure| figure.margin);
            row.push(margin.map_or(mean.clone(), |margin| format!("{mean} ± {margin:.2}")));
            row.extend(is_published.then(|| number(figure.and_then(|figure| figure.published))));
        }
    }
    (columns, rows)
}

/// Returns the mean number in a repetition.
fn false_reports(cell: &CellResult, count: fn(FalseReports) -> u64) -> Option<String> {
    let counts = cell
        .repetitions
        .iter()
        .map(|sample| sample.false_reports.map(count));
    let total = counts.reduce(|sum, count| Some(sum?.saturating_add(count?)))??;
    Some(format!(
        "{:.1}",
        total as f64 / cell.repetitions.len() as f64
    ))
}

/// Returns the change of the median. It is marked if the conditions differ.
fn change(cell: &CellResult) -> Option<String> {
    let analysis = &cell.analysis;
    let mark = if analysis.differences.is_empty() {
        ""
    } else {
        " (!)"
    };
    Some(format!("{}{mark}", analysis.change?.amount()))
}

/// Returns the conditions of a cell, without the load.
pub(super) fn conditions(cell: &CellResult) -> [(&'static str, String); 5] {
    let nat = cell.nat.as_ref().map(|nat| format!(" ({nat})"));
    [
        (
            "nodes",
            format!("{}{}", cell.nodes, nat.unwrap_or_default()),
        ),
        ("workload", cell.workload.clone()),
        ("faults", cell.faults.clone()),
        ("settings", cell.settings.clone()),
        (
            "program",
            cell.program
                .as_ref()
                .map_or("unknown".to_owned(), ToString::to_string),
        ),
    ]
}

/// Returns the different values of each condition, and the load of the machine.
fn common_conditions(result: &ExperimentResult) -> Vec<(&'static str, String)> {
    let all: Vec<_> = result.cells.iter().map(conditions).collect();
    let of_cells = all
        .first()
        .into_iter()
        .flatten()
        .enumerate()
        .map(|(at, (name, _))| {
            let values = all.iter().map(|conditions| conditions[at].1.as_str());
            // Each value of a setting is listed once, not each combination.
            let parts = if ["settings", "workload"].contains(name) && all.len() > 1 {
                usize::MAX
            } else {
                1
            };
            let values = distinct(
                values
                    .flat_map(|value| value.splitn(parts, ", "))
                    .map(str::to_owned),
            );
            (*name, values.join("; "))
        });
    let repetitions = result
        .cells
        .iter()
        .map(|cell| cell.repetitions.len().to_string());
    of_cells
        .chain([(
            "runs",
            format!("{} of each cell", distinct(repetitions).join(" or ")),
        )])
        .chain(busiest(result).map(|load| ("machine", format!("at most {load}"))))
        .collect()
}

/// Returns what limits the meaning of the figures. A text that all cells have is not repeated.
pub(super) fn warnings(result: &ExperimentResult) -> Vec<String> {
    let mut cells = BTreeMap::<String, Vec<String>>::new();
    for cell in &result.cells {
        let is_debug = result.target != Target::Sim
            && cell.program.as_ref().is_some_and(ProgramBuild::is_debug);
        let debug = is_debug
            .then(|| "a debug build is several times slower than a release build".to_owned());
        let unpredicted = cell
            .not_simulated
            .iter()
            .map(|reason| format!("no prediction: {reason}"));
        let different = cell
            .analysis
            .differences
            .iter()
            .map(|difference| format!("the earlier result is not comparable: {difference}"));
        for text in cell
            .analysis
            .warnings
            .iter()
            .cloned()
            .chain(debug)
            .chain(unpredicted)
            .chain(different)
        {
            cells
                .entry(text)
                .or_default()
                .push(cell.label(&result.swept));
        }
    }
    let describe = |(text, labels): (String, Vec<String>)| {
        if labels.len() == result.cells.len() {
            text
        } else {
            format!("{}: {text}", labels.join("; "))
        }
    };
    let mut warnings: Vec<String> = cells.into_iter().map(describe).collect();
    warnings.sort();
    warnings
}

/// Returns the conclusions, each with whether it is good.
pub(super) fn verdicts(result: &ExperimentResult) -> Vec<(bool, String)> {
    let mut verdicts = Vec::new();
    for cell in &result.cells {
        let label = cell.label(&result.swept);
        verdicts.extend(cell.error.iter().map(|error| {
            (
                false,
                format!(
                    "{label}: failed after {} repetitions: {error}",
                    cell.repetitions.len()
                ),
            )
        }));
        let missed = cell
            .analysis
            .thresholds
            .iter()
            .filter(|threshold| !threshold.is_met);
        verdicts.extend(missed.map(|threshold| (false, format!("{label}: {threshold}"))));
    }
    verdicts.extend(
        result
            .ended_early
            .iter()
            .map(|reason| (false, format!("the experiment ended early: {reason}"))),
    );
    if verdicts.is_empty()
        && result
            .cells
            .iter()
            .any(|cell| !cell.analysis.thresholds.is_empty())
    {
        verdicts.push((true, "all cells meet all thresholds".to_owned()));
    }
    verdicts
}

/// Replaces control characters: the text may be from a file.
fn plain(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Returns each text once, in the order of its first occurrence.
pub(super) fn distinct(texts: impl Iterator<Item = String>) -> Vec<String> {
    let mut distinct = Vec::new();
    for text in texts {
        if !distinct.contains(&text) {
            distinct.push(text);
        }
    }
    distinct
}
