//! A result as an HTML report: curves over the first swept key, and how the changes spread in each cell.

use weft_core::netdb::Delivery;

use super::{
    papers::Paper,
    result::{Arrival, CellResult, ExperimentResult, figures},
    terminal::{self, distinct},
};
use crate::{
    delays::{self, Delays, show_delay},
    report::{Axis, Colour, Figure, Page, Stroke},
    threshold::KeyFigures,
};

/// The colours of curves. Further ones repeat them.
const COLOURS: [Colour; 8] = [
    Colour::BLUE,
    Colour::ORANGE,
    Colour::GREEN,
    Colour::RED,
    Colour::PURPLE,
    Colour::SKY,
    Colour::BLACK,
    Colour::GREY,
];
const DELIVERIES: [(Delivery, Colour); 4] = [
    (Delivery::Direct, Colour::BLUE),
    (Delivery::Forwarded, Colour::GREEN),
    (Delivery::Pulled, Colour::ORANGE),
    (Delivery::AntiEntropy, Colour::RED),
];
/// Number of cells that get a figure of their own, and of steps in one of its lines.
const DETAILED_MAX: usize = 24;
const STEPS_MAX: usize = 200;
/// Horizontal distance between two curves, so that their error bars do not hide each other.
const CURVE_OFFSET: f64 = 0.02;
const DELAY_LABEL: &str = "delay (ms, logarithmic)";

/// A value of the figures of a cell.
type Measure = fn(&KeyFigures) -> Option<f64>;

/// What a curve shows of one cell.
#[derive(Default)]
struct CurvePoint {
    value: Option<f64>,
    bar: Option<(f64, f64)>,
    predicted: Option<f64>,
    earlier: Option<f64>,
}

pub(super) fn render(result: &ExperimentResult) -> String {
    let mut page = Page::new(&result.title, &terminal::subtitle(result));
    if let Some(warning) = terminal::overload_warning(result) {
        page.warning(&warning);
    }
    for (is_good, verdict) in terminal::verdicts(result) {
        page.verdict(is_good, &verdict);
    }
    if let Some(paper) = result.paper {
        add_paper(&mut page, result, paper);
    }
    add_table(&mut page, terminal::table(result));
    if let Some(method) = terminal::comparison_method(result) {
        page.paragraph(&format!("Verdict: {method}."));
    }
    for warning in terminal::warnings(result) {
        page.paragraph(&format!("Warning: {warning}."));
    }
    let measures: [(&str, bool, Measure, &str); 5] = [
        (
            DELAY_LABEL,
            true,
            |figures| figures.all_ms.quantile(0.5),
            "Median delay. The bars span the repetitions, and a dashed line is the prediction of the simulator. A change that never arrived is at the top.",
        ),
        (
            DELAY_LABEL,
            true,
            |figures| figures.all_ms.percentile(0.99),
            "99th percentile of the delay.",
        ),
        (
            "bytes",
            false,
            |figures| figures.bytes,
            "Sent bytes for each node and change, including all other traffic in that time.",
        ),
        (
            "messages",
            false,
            |figures| figures.messages,
            "Sent datagrams and requests for each node and change, without idle traffic.",
        ),
        (
            "processor time (ms)",
            false,
            |figures| figures.processor_ms,
            "Processor time for each node and change, including all other work in that time.",
        ),
    ];
    for (label, is_logarithmic, measure, caption) in measures {
        if result
            .cells
            .iter()
            .any(|cell| measure(&cell.analysis.measured).is_some())
        {
            let point = |cell: &CellResult| CurvePoint::of(cell, measure);
            page.figure(
                &curves(result, (label, is_logarithmic), "simulated", point),
                caption,
            );
        }
    }

    page.heading("How the changes spread");
    if result
        .cells
        .iter()
        .any(|cell| !cell.analysis.deliveries.is_empty())
    {
        page.figure(
            &mechanisms(result),
            "How the nodes got the entries: pushed by their owner (direct) or by another node (forwarded), pulled after an announcement, or by anti-entropy.",
        );
    }
    let range = delays::range(
        result
            .cells
            .iter()
            .flat_map(CellResult::arrivals)
            .map(Arrival::delay),
    );
    for cell in result
        .cells
        .iter()
        .filter(|cell| !cell.repetitions.is_empty())
        .take(DETAILED_MAX)
    {
        let caption = format!(
            "{}: share of the nodes that have a change, over the time since it was made.",
            cell.label(&result.swept)
        );
        page.figure(&spread(cell, range), &caption);
    }
    if result.cells.len() > DETAILED_MAX {
        page.paragraph(&format!("Only the first {DETAILED_MAX} cells have such a figure. JSON and CSV have the values of all."));
    }

    page.heading("Conditions");
    let row = |cell: &CellResult| {
        let load = cell.load().map_or("-".to_owned(), |load| load.to_string());
        let conditions = terminal::conditions(cell).map(|(name, value)| format!("{name}: {value}"));
        (
            cell.label(&result.swept),
            format!(
                "{}; repetitions: {}; machine: {load}",
                conditions.join("; "),
                cell.repetitions.len()
            ),
        )
    };
    let rows: Vec<_> = result.cells.iter().map(row).collect();
    page.facts(
        rows.iter()
            .map(|(label, text)| (label.as_str(), text.clone())),
    );
    page.finish()
}

/// Draws the predictions of a paper beside the result.
fn add_paper(page: &mut Page, result: &ExperimentResult, paper: Paper) {
    page.heading("Comparison with the paper");
    page.paragraph(&format!("Source: {}", paper.source()));
    page.paragraph(paper.differences());
    for (at, measure) in paper.measures().iter().enumerate() {
        let point = |cell: &CellResult| {
            let Some(figure) = cell.analysis.paper.get(at) else {
                return CurvePoint::default();
            };
            let interval = figure.mean.zip(figure.margin);
            CurvePoint {
                value: figure.mean,
                bar: interval.map(|(mean, margin)| (mean - margin, mean + margin)),
                predicted: figure.published,
                earlier: None,
            }
        };
        let caption = format!(
            "{} The bars are 95 % confidence intervals.",
            measure.caption
        );
        page.figure(
            &curves(result, (measure.name, false), "published", point),
            &caption,
        );
    }
    add_table(page, terminal::paper_table(result));
    page.heading("Delays and costs");
}

fn add_table(page: &mut Page, (columns, rows): (Vec<String>, Vec<Vec<String>>)) {
    page.table(&Vec::from_iter(columns.iter().map(String::as_str)), rows);
}

impl CurvePoint {
    /// The bar spans the repetitions.
    fn of(cell: &CellResult, measure: Measure) -> Self {
        let samples = cell.repetitions.chunks(1);
        let spread = Delays::new(samples.filter_map(|sample| measure(&figures(sample))));
        Self {
            value: measure(&cell.analysis.measured),
            bar: spread.quantile(0.0).zip(spread.quantile(1.0)),
            predicted: cell.analysis.simulated.as_ref().and_then(measure),
            earlier: cell.analysis.earlier.as_ref().and_then(measure),
        }
    }

    fn values(&self) -> impl Iterator<Item = f64> {
        let (low, high) = self.bar.unzip();
        [self.value, low, high, self.predicted, self.earlier]
            .into_iter()
            .flatten()
    }
}

/// Draws one curve for each combination of the other swept keys. `prediction` names the dashed lines.
fn curves(
    result: &ExperimentResult,
    (label, is_logarithmic): (&str, bool),
    prediction: &str,
    point: impl Fn(&CellResult) -> CurvePoint,
) -> Figure {
    let position = |cell: &CellResult| {
        cell.values
            .first()
            .cloned()
            .unwrap_or_else(|| cell.nodes.to_string())
    };
    let curve = |cell: &CellResult| {
        let others = result
            .swept
            .iter()
            .zip(&cell.values)
            .skip(1)
            .map(|(key, value)| format!("{key}={value}"));
        Some(Vec::from_iter(others).join(" "))
            .filter(|name| !name.is_empty())
            .unwrap_or_else(|| "all repetitions".to_owned())
    };
    let positions = distinct(result.cells.iter().map(position));
    let names = distinct(result.cells.iter().map(curve));
    let points = Vec::from_iter(result.cells.iter().map(point));
    let (least, most) = delays::range(points.iter().flat_map(CurvePoint::values));
    let y = if is_logarithmic {
        Axis::logarithmic(label, least, most)
    } else {
        Axis::linear(label, 0.0, most)
    };
    let mut figure = Figure::new(
        Axis::named(
            result.swept.first().map_or("nodes", String::as_str),
            positions.clone(),
        ),
        y,
    );

    for (number, (name, colour)) in names.iter().zip(COLOURS.into_iter().cycle()).enumerate() {
        let offset = (number as f64 - (names.len() - 1) as f64 / 2.0) * CURVE_OFFSET;
        let mut measured = Vec::new();
        let mut predicted = Vec::new();
        for (cell, point) in result
            .cells
            .iter()
            .zip(&points)
            .filter(|(cell, _)| curve(cell) == *name)
        {
            let x = positions
                .iter()
                .position(|other| *other == position(cell))
                .unwrap_or_default() as f64
                + offset;
            predicted.extend(point.predicted.map(|y| (x, y)));
            if let Some(y) = point.earlier {
                figure.dot(
                    x + 4.0 * CURVE_OFFSET,
                    y,
                    Colour::GREY,
                    &format!("{name}, earlier: {y:.2}"),
                );
            }
            if let Some((low, high)) = point.bar {
                figure.error_bar(x, low, high, colour);
            }
            if let Some(y) = point.value {
                let tooltip = if is_logarithmic {
                    show_delay(Some(y))
                } else {
                    format!("{y:.2}")
                };
                figure.dot(x, y, colour, &tooltip);
                measured.push((x, y));
            }
        }
        if let [(x, y)] = predicted[..] {
            predicted = vec![(x - 0.1, y), (x + 0.1, y)];
        }
        figure.line(&predicted, colour, Stroke::Dashed, "");
        figure.line(&measured, colour, Stroke::Solid, name);
    }
    if points.iter().any(|point| point.predicted.is_some()) {
        figure.line(&[], Colour::GREY, Stroke::Dashed, prediction);
    }
    if points.iter().any(|point| point.earlier.is_some()) {
        figure.legend(Colour::GREY, "earlier result");
    }
    figure
}

fn mechanisms(result: &ExperimentResult) -> Figure {
    let names = result.cells.iter().map(|cell| cell.values.join(", "));
    let mut figure = Figure::timeline(Axis::linear("share of the nodes (%)", 0.0, 100.0), names);
    for (row, cell) in result.cells.iter().enumerate() {
        let total = cell.arrivals().count().max(1) as f64;
        let mut from = 0.0;
        for (delivery, colour) in DELIVERIES {
            if let Some(count) = cell.analysis.deliveries.get(&delivery) {
                let percent = 100.0 * *count as f64 / total;
                figure.span(
                    row,
                    from,
                    from + percent,
                    colour,
                    &format!("{}: {percent:.1} %", delivery.as_str()),
                );
                from += percent;
            }
        }
    }
    for (delivery, colour) in DELIVERIES {
        figure.legend(colour, delivery.as_str());
    }
    figure
}

/// Draws the share of the nodes over time: in all, predicted, and by each mechanism.
fn spread(cell: &CellResult, (least, most): (f64, f64)) -> Figure {
    let mut figure = Figure::new(
        Axis::logarithmic(DELAY_LABEL, least, most),
        Axis::linear("nodes that have it (%)", 0.0, 100.0),
    );
    let all = Delays::new(cell.arrivals().map(Arrival::delay));
    let simulated = Delays::new(
        cell.simulated
            .iter()
            .flat_map(|sample| sample.changes.iter().flatten())
            .map(Arrival::delay),
    );
    if simulated.len() > 0 {
        figure.line(
            &simulated.cumulative(simulated.len(), STEPS_MAX),
            Colour::GREY,
            Stroke::Dashed,
            "simulated",
        );
    }
    figure.line(
        &all.cumulative(all.len(), STEPS_MAX),
        Colour::BLACK,
        Stroke::Solid,
        "all",
    );
    for (delivery, colour) in DELIVERIES {
        let delays = Delays::new(
            cell.arrivals()
                .filter(|arrival| arrival.delivery == Some(delivery))
                .map(Arrival::delay),
        );
        if delays.len() > 0 {
            figure.line(
                &delays.cumulative(all.len(), STEPS_MAX),
                colour,
                Stroke::Solid,
                delivery.as_str(),
            );
        }
    }
    figure
}
