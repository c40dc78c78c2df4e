//! The results of a benchmark of several systems and sizes, as tables and as a plot.
//!
//! Each cluster runs in a process of its own, which prints each [`Figure`] as a line of JSON.

use std::{collections::BTreeMap, fmt, ops::Range, path::Path};

use anyhow::{Context, ensure};
use plotters::prelude::*;
use serde::{Deserialize, Serialize};

/// Colours that readers with colour blindness can distinguish (Okabe and Ito).
const COLOURS: [RGBColor; 5] = [
    RGBColor(0x00, 0x72, 0xb2),
    RGBColor(0xe6, 0x9f, 0x00),
    RGBColor(0x00, 0x9e, 0x73),
    RGBColor(0xcc, 0x79, 0xa7),
    RGBColor(0xd5, 0x5e, 0x00),
];

/// One result of one cluster.
#[derive(Serialize, Deserialize)]
pub struct Figure {
    /// What was measured, with the unit.
    title: String,
    value: f64,
}

impl Figure {
    /// Passes a result to the process that collects them.
    #[expect(clippy::print_stdout, reason = "that process reads it")]
    pub fn print(title: &str, value: f64) {
        let title = title.to_owned();
        println!("{}", serde_json::json!(Self { title, value }));
    }
}

impl fmt::Display for Figure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.title, rounded(self.value))
    }
}

/// The values of one figure in each run, by column and number of nodes.
type Values = BTreeMap<(usize, u16), Vec<f64>>;

/// The results of all clusters.
pub struct Results {
    columns: Vec<String>,
    /// With their titles, in the order of their measurement.
    rows: Vec<(String, Values)>,
}

impl Results {
    /// Creates the results of some systems.
    pub fn new(columns: Vec<String>) -> Self {
        let rows = Vec::new();
        Self { columns, rows }
    }

    /// Adds the result of one run.
    pub fn insert(&mut self, nodes: u16, column: usize, Figure { title, value }: Figure) {
        match self.rows.iter_mut().find(|(known, _)| *known == title) {
            Some((_, values)) => values.entry((column, nodes)).or_default().push(value),
            None => self
                .rows
                .push((title, [((column, nodes), vec![value])].into())),
        }
    }

    /// Returns the results for one size as Markdown.
    pub fn table(&self, nodes: u16) -> String {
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

    /// Fails if a figure is more than `factor` times that in the first column, or if a column lacks it.
    pub fn check(&self, figure: &str, nodes: u16, factor: f64) -> anyhow::Result<()> {
        ensure!(self.columns.len() > 1, "a comparison needs two programs");
        let row = self.rows.iter().find(|(title, _)| title == figure);
        let delay = |column: usize| {
            let runs = row.and_then(|(_, values)| values.get(&(column, nodes)));
            let missing = || format!("{figure}: not measured with {}", self.columns[column]);
            runs.map(|runs| median(runs.iter().copied()))
                .with_context(missing)
        };
        let first = delay(0)?;
        for (column, title) in self.columns.iter().enumerate().skip(1) {
            let other = delay(column)?;
            ensure!(
                other <= first * factor,
                "{figure}: {} with {title}, more than {factor} times the {} with {}",
                rounded(other),
                rounded(first),
                self.columns[0]
            );
        }
        Ok(())
    }

    /// Writes an SVG file with one panel for each of six figures, which are given by the beginning of their title.
    pub fn plot(&self, path: &Path, figures: [&str; 6]) -> anyhow::Result<()> {
        let root = SVGBackend::new(path, (1140, 650)).into_drawing_area();
        root.fill(&WHITE)?;
        let (legend, panels) = root.split_vertically(30);
        for ((name, colour), x) in self.columns.iter().zip(COLOURS).zip((24..).step_by(220)) {
            let line = PathElement::new([(x, 17), (x + 18, 17)], colour.stroke_width(3));
            legend.draw(&line)?;
            legend.draw(&Text::new(name.as_str(), (x + 24, 10), ("sans-serif", 17)))?;
        }
        let label = |value: &f64| format!("{}", (value * 1e3).round() / 1e3);
        let rows = figures.iter().filter_map(|wanted| {
            let mut rows = self.rows.iter();
            rows.find(|(title, _)| title.starts_with(wanted))
        });
        for (panel, (title, values)) in panels.split_evenly((2, 3)).iter().zip(rows) {
            let sizes = range_of(values.keys().map(|(_, nodes)| f64::from(*nodes)));
            let medians = range_of(values.values().map(|runs| median(runs.iter().copied())));
            let mut chart = ChartBuilder::on(panel)
                .caption(title, ("sans-serif", 17))
                .margin(14)
                .x_label_area_size(40)
                .y_label_area_size(56)
                .build_cartesian_2d(
                    (sizes.start / 1.2..sizes.end * 1.2).log_scale(),
                    (medians.start / 2.0..medians.end * 2.0).log_scale(),
                )?;
            chart
                .configure_mesh()
                .light_line_style(TRANSPARENT)
                .bold_line_style(RGBColor(0xe3, 0xe5, 0xe8))
                .x_labels(6)
                .y_labels(6)
                .x_label_formatter(&label)
                .y_label_formatter(&label)
                .label_style(("sans-serif", 15))
                .x_desc("nodes")
                .draw()?;
            for (column, colour) in COLOURS.iter().enumerate() {
                let points = values.range((column, 0)..=(column, u16::MAX));
                let points = points
                    .map(|((_, nodes), runs)| (f64::from(*nodes), median(runs.iter().copied())));
                let points = points.filter(|(_, value)| *value > 0.0);
                let style = colour.stroke_width(2).filled();
                chart.draw_series(LineSeries::new(points, style).point_size(3))?;
            }
        }
        Ok(root.present()?)
    }
}

/// Returns the range of the values that a logarithmic axis can show.
fn range_of(values: impl Iterator<Item = f64>) -> Range<f64> {
    let positive = values.filter(|value| *value > 0.0);
    let ranges = positive.map(|value| value..value);
    let whole = ranges.reduce(|all, one| all.start.min(one.start)..all.end.max(one.end));
    whole.unwrap_or(1.0..1.0)
}

/// Returns the middle value, or zero if there is none.
pub fn median(values: impl IntoIterator<Item = f64>) -> f64 {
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

    const WRITE: &str = "a write, ms";

    #[test]
    fn slower_median_of_a_write_fails_the_comparison() {
        let previous = [4.0, 5.0, 6.0];

        let similar = results(&previous, &[7.0, 7.4, 50.0]).check(WRITE, 25, 1.5);
        let slower = results(&previous, &[1.0, 7.6, 8.0]).check(WRITE, 25, 1.5);

        assert!(similar.is_ok(), "{similar:?}");
        assert_eq!(
            slower.unwrap_err().to_string(),
            "a write, ms: 7.6 with current, more than 1.5 times the 5 with previous"
        );
    }

    #[test]
    fn missing_figure_fails_the_comparison() {
        assert!(results(&[5.0], &[]).check(WRITE, 25, 1.5).is_err());
        assert!(results(&[], &[5.0]).check(WRITE, 25, 1.5).is_err());
        assert!(results(&[5.0], &[5.0]).check(WRITE, 50, 1.5).is_err());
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
