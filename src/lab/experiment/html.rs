//! A result as an HTML report: curves over the first swept key, and how the changes spread in each cell.

use weft_core::netdb::Delivery;

use super::{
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

pub(super) fn render(result: &ExperimentResult) -> String {
    let mut page = Page::new(&result.title, &terminal::subtitle(result));
    for (is_good, verdict) in terminal::verdicts(result) {
        page.verdict(is_good, &verdict);
    }
    let measures: [(&str, bool, Measure, &str); 4] = [
        (
            DELAY_LABEL,
            true,
            |figures| figures.all_ms.quantile(0.5),
            "Median delay. The bars span the repetitions, and dashed lines are the prediction of the simulator. A change that never arrived is at the top.",
        ),
        (
            DELAY_LABEL,
            true,
            |figures| figures.all_ms.quantile(0.99),
            "99th percentile of the delay.",
        ),
        (
            "bytes",
            false,
            |figures| figures.bytes,
            "Sent bytes for each node and change, including all other traffic in that time.",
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
            page.figure(&curves(result, label, is_logarithmic, measure), caption);
        }
    }
    page.heading("Figures");
    let (columns, rows) = terminal::table(result);
    page.table(&Vec::from_iter(columns.iter().map(String::as_str)), rows);
    for warning in terminal::warnings(result) {
        page.paragraph(&format!("Warning: {warning}."));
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

/// Draws one curve for each combination of the other swept keys.
fn curves(
    result: &ExperimentResult,
    label: &str,
    is_logarithmic: bool,
    measure: Measure,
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
    let of_repetitions = |cell: &CellResult| {
        Delays::new(
            cell.repetitions
                .chunks(1)
                .filter_map(|sample| measure(&figures(sample))),
        )
    };
    let others = |cell: &CellResult| {
        [&cell.analysis.simulated, &cell.analysis.earlier]
            .map(|figures| figures.as_ref().and_then(measure))
    };
    let values = result.cells.iter().flat_map(|cell| {
        Vec::from_iter(
            of_repetitions(cell)
                .iter()
                .chain(others(cell).into_iter().flatten()),
        )
    });
    let (least, most) = delays::range(values);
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
        let mut simulated = Vec::new();
        for cell in result.cells.iter().filter(|cell| curve(cell) == *name) {
            let x = positions
                .iter()
                .position(|other| *other == position(cell))
                .unwrap_or_default() as f64
                + offset;
            let [predicted, earlier] = others(cell);
            simulated.extend(predicted.map(|y| (x, y)));
            if let Some(y) = earlier {
                figure.dot(
                    x + 4.0 * CURVE_OFFSET,
                    y,
                    Colour::GREY,
                    &format!("{name}, earlier: {y:.2}"),
                );
            }
            let spread = of_repetitions(cell);
            if let Some(((y, low), high)) = measure(&cell.analysis.measured)
                .zip(spread.quantile(0.0))
                .zip(spread.quantile(1.0))
            {
                figure.error_bar(x, low, high, colour);
                figure.dot(
                    x,
                    y,
                    colour,
                    &if is_logarithmic {
                        show_delay(Some(y))
                    } else {
                        format!("{y:.2}")
                    },
                );
                measured.push((x, y));
            }
        }
        if let [(x, y)] = simulated[..] {
            simulated = vec![(x - 0.1, y), (x + 0.1, y)];
        }
        figure.line(&simulated, colour, Stroke::Dashed, "");
        figure.line(&measured, colour, Stroke::Solid, name);
    }
    if result.cells.iter().any(|cell| others(cell)[0].is_some()) {
        figure.line(&[], Colour::GREY, Stroke::Dashed, "simulated");
    }
    if result.cells.iter().any(|cell| others(cell)[1].is_some()) {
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
