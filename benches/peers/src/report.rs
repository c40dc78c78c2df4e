//! The results as a Markdown table, which is also readable in a terminal.

use comfy_table::{CellAlignment, ContentArrangement, Table, presets};

use crate::figures::SystemResults;

/// The index of the text column; all others contain numbers.
const SYSTEM: usize = 1;

/// The cell of a value that could not be measured.
const UNKNOWN: &str = "–";

/// Returns the table.
pub fn table(rows: &[SystemResults]) -> String {
    let mut table = Table::new();
    table
        .load_style(presets::ASCII_MARKDOWN)
        .set_content_arrangement(ContentArrangement::Disabled)
        .set_header([
            "nodes",
            "system",
            "median ms",
            "max ms",
            "lost",
            "B per node and update",
            "idle: B/s per node",
            "idle: % of a core, all nodes",
        ]);
    let time = |time: Option<f64>| time.map_or(UNKNOWN.to_owned(), milliseconds);
    for row in rows {
        table.add_row([
            row.nodes.to_string(),
            row.system.clone(),
            time(row.median_ms),
            time(row.max_ms),
            format!("{} of {}", row.lost, row.rounds),
            row.bytes_per_update.map_or(UNKNOWN.to_owned(), |bytes| {
                format!("{bytes:.0} ± {:.0}", row.bytes_per_update_spread)
            }),
            format!("{:.0}", row.idle_bytes_per_second),
            format!("{:.1}", row.idle_cpu_percent),
        ]);
    }
    for (place, column) in table.column_iter_mut().enumerate() {
        if place != SYSTEM {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.to_string()
}

/// Formats a time with its significant digits.
fn milliseconds(time: f64) -> String {
    if time < 10.0 {
        format!("{time:.1}")
    } else {
        format!("{time:.0}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_values_have_the_order_of_the_header() {
        let row = SystemResults {
            system: "weft".to_owned(),
            nodes: 16,
            rounds: 20,
            lost: 1,
            median_ms: Some(1.234),
            max_ms: None,
            bytes_per_update: Some(1_000.4),
            bytes_per_update_spread: 9.6,
            idle_bytes_per_second: 400.0,
            idle_cpu_percent: 0.75,
        };

        let table = table(&[row]);

        let cells = table.lines().last().unwrap().split('|').map(str::trim);
        let cells: Vec<&str> = cells.filter(|cell| !cell.is_empty()).collect();
        assert_eq!(
            cells,
            [
                "16",
                "weft",
                "1.2",
                "–",
                "1 of 20",
                "1000 ± 10",
                "400",
                "0.8"
            ]
        );
    }
}
