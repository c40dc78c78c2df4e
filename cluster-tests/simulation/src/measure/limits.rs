//! The required results by measure, size and loss. A limit applies to its size and all smaller ones.

use super::{Cell, Measure, Row};

/// Limit of a node's idle traffic.
const IDLE_BYTES_PER_SECOND: f64 = 1000.0;

/// Upper limits of a row; `None` is unlimited.
#[derive(Clone, Copy, Default, PartialEq, Debug)]
pub(super) struct Limits {
    /// Median time, in milliseconds.
    p50_ms: Option<f64>,
    /// Maximum time, in milliseconds.
    max_ms: Option<f64>,
    /// Bytes sent per node.
    bytes_per_node: Option<f64>,
    /// Bytes sent per node and second without any changes.
    bytes_per_node_s: Option<f64>,
    /// Total bytes sent, as a multiple of the content.
    times_content: Option<f64>,
}

impl Limits {
    fn max(millis: f64) -> Self {
        Self {
            max_ms: Some(millis),
            ..Self::default()
        }
    }

    /// Returns a description of each exceeded limit.
    pub(super) fn missed_by(&self, row: &Row) -> Vec<String> {
        let bounds = [
            ("p50", "ms", row.p50_ms, self.p50_ms),
            ("max", "ms", row.max_ms, self.max_ms),
            ("sent", "B", row.bytes_per_node, self.bytes_per_node),
            ("sent", "B/s", row.bytes_per_node_s, self.bytes_per_node_s),
            ("sent", "x content", row.times_content, self.times_content),
        ];
        let exceeded = |(what, unit, found, bound): (&str, &str, Option<f64>, Option<f64>)| {
            let bound = bound.filter(|bound| found.is_some_and(|found| found > *bound))?;
            Some(format!("{what} <= {bound} {unit}"))
        };
        bounds.into_iter().filter_map(exceeded).collect()
    }
}

/// Returns the limits of a cell's summary row, or of the row of one case.
pub(super) fn limits(cell: &Cell, case: Option<&str>) -> Limits {
    match cell.measure {
        Measure::Change => change(cell),
        Measure::Burst => burst(cell),
        Measure::Churn if cell.nodes <= 1000 && cell.loss_pct <= 30.0 => Limits::max(50.0),
        Measure::Idle if cell.loss_pct <= 30.0 => Limits {
            bytes_per_node: Some(IDLE_BYTES_PER_SECOND),
            ..Limits::default()
        },
        Measure::Return if case.is_none_or(|case| case == "crash hidden") => crash(cell),
        Measure::Crash if cell.loss_pct <= 30.0 => Limits {
            bytes_per_node_s: Some(IDLE_BYTES_PER_SECOND),
            ..crash(cell)
        },
        Measure::Join if cell.nodes <= 1000 && cell.loss_pct == 0.0 => Limits::max(2000.0),
        Measure::Unnoticed if cell.nodes <= 1000 => unnoticed(cell),
        Measure::Unnoticed
        | Measure::Churn
        | Measure::Idle
        | Measure::Return
        | Measure::Crash
        | Measure::FalseDown
        | Measure::Hardship
        | Measure::Join
        | Measure::Conflict => Limits::default(),
    }
}

fn crash(cell: &Cell) -> Limits {
    Limits::max(if cell.nodes <= 100 { 2500.0 } else { 3000.0 })
}

/// Any packet loss up to 30 % has the limits of 30 %.
fn change(cell: &Cell) -> Limits {
    let is_lossless = cell.loss_pct == 0.0;
    let max_ms = match cell.nodes {
        _ if cell.loss_pct > 30.0 => return Limits::default(),
        0..=1000 if is_lossless => 10.0,
        0..=1000 => 80.0,
        1001..=5000 if is_lossless => 15.0,
        1001..=5000 => 120.0,
        _ => return Limits::default(),
    };
    Limits {
        p50_ms: (cell.nodes <= 25 && is_lossless).then_some(5.0),
        ..Limits::max(max_ms)
    }
}

/// Limits while a fifth of the nodes have crashed undetected. A push to a crashed node is lost, so some nodes receive a
/// change only with the second transmission.
fn unnoticed(cell: &Cell) -> Limits {
    match cell.loss_pct {
        0.0 => Limits::max(35.0),
        ..=30.0 => Limits::max(100.0),
        _ => Limits::default(),
    }
}

fn burst(cell: &Cell) -> Limits {
    if cell.nodes > 1000 {
        return Limits::default();
    }
    match cell.entries {
        0..=1000 if cell.loss_pct == 0.0 => Limits {
            times_content: Some(4.5),
            ..Limits::max(300.0)
        },
        0..=1000 if cell.loss_pct <= 30.0 => Limits::max(800.0),
        0..=5000 if cell.loss_pct <= 30.0 => Limits::max(1500.0),
        _ => Limits::default(),
    }
}
