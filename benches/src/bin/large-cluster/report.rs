//! The results as tables and as a plot.

use std::{collections::BTreeMap, fmt, path::Path};

use anyhow::{Context, ensure};
use plotters::prelude::*;
use serde::{Deserialize, Serialize};

/// The figures of the plot, by the beginning of their title.
const PLOTTED: [&str; 6] = [
    "all start at once: processor time",
    "all start at once: sent",
    "each node creates an endpoint: processor time",
    "one write until all show it, 0 %",
    "one write until all show it, 30 %",
    "kill -9 until hidden",
];
/// The figure that `--max-slowdown` compares. With packet loss, the delay depends on the timers and varies too much.
const WRITE: &str = "one write until all show it, 0 % loss, ms";
/// Colours that readers with colour blindness can distinguish (Okabe and Ito).
const COLOURS: [RGBColor; 4] = [
    RGBColor(0x00, 0x72, 0xb2),
    RGBColor(0xe6, 0x9f, 0x00),
    RGBColor(0x00, 0x9e, 0x73),
    RGBColor(0xcc, 0x79, 0xa7),
];

/// One result of one cluster.
#[derive(Serialize, Deserialize)]
pub(crate) struct Figure {
    /// What was measured, with the unit.
    pub(crate) title: String,
    pub(crate) value: f64,
}

impl fmt::Display for Figure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.title, rounded(self.value))
    }
}

/// The values of one figure in each run, by column and number of nodes.
type Values = BTreeMap<(usize, u8), Vec<f64>>;

/// The results of all clusters.
pub(crate) struct Results {
    columns: Vec<String>,
    /// With their titles, in the order of their measurement.
    rows: Vec<(String, Values)>,
}

impl Results {
    pub(crate) fn new(columns: Vec<String>) -> Self {
        let rows = Vec::new();
        Self { columns, rows }
    }

    pub(crate) fn insert(&mut self, nodes: u8, column: usize, Figure { title, value }: Figure) {
        match self.rows.iter_mut().find(|(known, _)| *known == title) {
            Some((_, values)) => values.entry((column, nodes)).or_default().push(value),
            None => self
                .rows
                .push((title, [((column, nodes), vec![value])].into())),
        }
    }

    /// Returns the results for one size as Markdown.
    pub(crate) fn table(&self, nodes: u8) -> String {
        let (titles, count) = (self.columns.join(" | "), self.columns.len());
        let mut table = format!(
            "| {nodes} nodes | {titles} |\n|---|{}\n",
            "---:|".repeat(count)
        );
        for (title, values) in &self.rows {
            let cell = |column| {
                values
                    .get(&(column, nodes))
                    .map(|runs| median(runs.iter().copied()))
            };
            let cells = (0..count).map(|column| cell(column).map_or("–".to_owned(), rounded));
            table += &format!("| {title} | {} |\n", cells.collect::<Vec<_>>().join(" | "));
        }
        table
    }

    /// Fails if a write took more than `factor` times as long as in the first column, or if a column lacks that figure.
    pub(crate) fn check_writes(&self, nodes: u8, factor: f64) -> anyhow::Result<()> {
        ensure!(self.columns.len() > 1, "a comparison needs two programs");
        let row = self.rows.iter().find(|(title, _)| title == WRITE);
        let delay = |column: usize| {
            let runs = row.and_then(|(_, values)| values.get(&(column, nodes)));
            let missing = || format!("no write was measured with {}", self.columns[column]);
            runs.map(|runs| median(runs.iter().copied()))
                .with_context(missing)
        };
        let first = delay(0)?;
        for (column, title) in self.columns.iter().enumerate().skip(1) {
            let other = delay(column)?;
            ensure!(
                other <= first * factor,
                "a write takes {} ms with {title}, more than {factor} times the {} ms with {}",
                rounded(other),
                rounded(first),
                self.columns[0]
            );
        }
        Ok(())
    }

    /// Writes an SVG file with one panel for each of the main figures.
    pub(crate) fn plot(&self, path: &Path) -> anyhow::Result<()> {
        let root = SVGBackend::new(path, (1140, 620)).into_drawing_area();
        root.fill(&WHITE)?;
        let rows = PLOTTED.iter().filter_map(|wanted| {
            let mut rows = self.rows.iter();
            rows.find(|(title, _)| title.starts_with(wanted))
        });
        for (panel, (title, values)) in root.split_evenly((2, 3)).iter().zip(rows) {
            let nodes = values.keys().map(|(_, nodes)| *nodes).max().unwrap_or(1);
            let most = values
                .values()
                .map(|runs| median(runs.iter().copied()))
                .fold(0.0, f64::max);
            let mut chart = ChartBuilder::on(panel)
                .caption(title, ("sans-serif", 17))
                .margin(14)
                .x_label_area_size(40)
                .y_label_area_size(44)
                .build_cartesian_2d(0..u32::from(nodes) + 4, 0.0..most * 1.4)?;
            chart
                .configure_mesh()
                .light_line_style(TRANSPARENT)
                .bold_line_style(RGBColor(0xe3, 0xe5, 0xe8))
                .x_labels(6)
                .y_labels(6)
                .y_label_formatter(&|value| format!("{}", (value * 1e3).round() / 1e3))
                .label_style(("sans-serif", 15))
                .x_desc("nodes")
                .draw()?;
            for ((column, name), colour) in self.columns.iter().enumerate().zip(COLOURS) {
                let points = values.range((column, 0)..=(column, u8::MAX));
                let points = points
                    .map(|((_, nodes), runs)| (u32::from(*nodes), median(runs.iter().copied())));
                let points: Vec<_> = points.collect();
                if !points.is_empty() {
                    let style = colour.stroke_width(2).filled();
                    chart
                        .draw_series(LineSeries::new(points, style).point_size(3))?
                        .label(name)
                        .legend(move |(x, y)| PathElement::new([(x, y), (x + 18, y)], style));
                }
            }
            chart
                .configure_series_labels()
                .position(SeriesLabelPosition::UpperLeft)
                .label_font(("sans-serif", 15))
                .draw()?;
        }
        Ok(root.present()?)
    }
}

pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut sorted = Vec::from_iter(values);
    sorted.sort_by(f64::total_cmp);
    sorted.get(sorted.len() / 2).copied().unwrap_or_default()
}

/// Formats a number with two or three significant digits.
fn rounded(value: f64) -> String {
    let decimals = match value {
        _ if value >= 20.0 || value.fract() == 0.0 => 0,
        1.0.. => 1,
        _ => 2,
    };
    format!("{value:.decimals$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slower_median_of_a_write_fails_the_comparison() {
        let previous = [4.0, 5.0, 6.0];

        let similar = results(&previous, &[7.0, 7.4, 50.0]).check_writes(25, 1.5);
        let slower = results(&previous, &[1.0, 7.6, 8.0]).check_writes(25, 1.5);

        assert!(similar.is_ok(), "{similar:?}");
        assert_eq!(
            slower.unwrap_err().to_string(),
            "a write takes 7.6 ms with current, more than 1.5 times the 5 ms with previous"
        );
    }

    #[test]
    fn missing_figure_fails_the_comparison() {
        assert!(results(&[5.0], &[]).check_writes(25, 1.5).is_err());
        assert!(results(&[], &[5.0]).check_writes(25, 1.5).is_err());
        assert!(results(&[5.0], &[5.0]).check_writes(50, 1.5).is_err());
    }

    fn results(previous: &[f64], current: &[f64]) -> Results {
        let mut results = Results::new(vec!["previous".to_owned(), "current".to_owned()]);
        for (column, runs) in [previous, current].into_iter().enumerate() {
            for &value in runs {
                let title = WRITE.to_owned();
                results.insert(25, column, Figure { title, value });
            }
        }
        results
    }
}
