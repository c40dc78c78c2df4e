//! Output of the measurements: a table with targets, or JSON.

use std::{fmt, fs, time::Duration};

use anyhow::bail;
use clap::ValueEnum;
use serde::Serialize;

/// The measurements.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Row {
    /// Creation and removal of a container, seen from another host
    Appear,
    /// Disconnection and recovery of a host
    Gone,
    /// Throughput and round trips between containers
    Traffic,
    /// Memory use of the daemon and the DNS process
    Memory,
    /// Addresses and published ports of services
    Services,
    /// Lost requests while the backends of a service are replaced
    Replacement,
    /// The cost of a network policy, and the first packets of new containers
    Policy,
    /// Hosts behind NAT: the join, relays and direct paths
    Nat,
    /// The traffic of idle hosts behind NAT
    IdleHomes,
}

/// Summary of repeated measurements.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Distribution {
    pub(crate) median: f64,
    least: f64,
    most: f64,
    count: usize,
}

impl Distribution {
    /// Summarises values; `None` if there are none.
    pub(crate) fn of(mut values: Vec<f64>) -> Option<Self> {
        values.sort_by(f64::total_cmp);
        Some(Self {
            median: *values.get(values.len() / 2)?,
            least: values[0],
            most: values[values.len() - 1],
            count: values.len(),
        })
    }

    /// A value that is measured once.
    pub(crate) fn single(value: f64) -> Option<Self> {
        Self::of(vec![value])
    }

    /// Summarises times, in milliseconds.
    pub(crate) fn of_times(times: &[Duration]) -> Option<Self> {
        Self::of(
            times
                .iter()
                .map(|time| time.as_secs_f64() * 1_000.0)
                .collect(),
        )
    }
}

impl fmt::Display for Distribution {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = match self.median.abs() {
            tiny if tiny > 0.0 && tiny < 1.0 => 3,
            small if small < 10.0 => 2,
            middle if middle < 1_000.0 => 1,
            _ => 0,
        };
        let Self {
            median,
            least,
            most,
            ..
        } = self;
        match self.count {
            1 => write!(f, "{median:.digits$}"),
            _ => write!(f, "{median:.digits$} [{least:.digits$}–{most:.digits$}]"),
        }
    }
}

/// The statistic to which a target applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Statistic {
    Median,
    Every,
}

/// A target of a measurement.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct Goal {
    of: Statistic,
    limit: f64,
    is_least: bool,
}

impl Goal {
    pub(crate) fn at_most(of: Statistic, limit: f64) -> Option<Self> {
        Some(Self {
            of,
            limit,
            is_least: false,
        })
    }

    pub(crate) fn at_least(of: Statistic, limit: f64) -> Option<Self> {
        Some(Self {
            of,
            limit,
            is_least: true,
        })
    }

    fn is_met(self, by: &Distribution) -> bool {
        match (self.of, self.is_least) {
            (Statistic::Median, false) => by.median <= self.limit,
            (Statistic::Every, false) => by.most <= self.limit,
            (Statistic::Median, true) => by.median >= self.limit,
            (Statistic::Every, true) => by.least >= self.limit,
        }
    }
}

impl fmt::Display for Goal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let of = match self.of {
            Statistic::Median => "",
            Statistic::Every => "each ",
        };
        let sign = if self.is_least { "≥" } else { "≤" };
        let digits = if self.limit < 10.0 { 2 } else { 0 };
        write!(f, "{of}{sign} {:.digits$}", self.limit)
    }
}

/// One line of the table.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Line {
    pub(crate) what: String,
    pub(crate) unit: &'static str,
    pub(crate) weft: Option<Distribution>,
    pub(crate) swarm: Option<Distribution>,
    /// A reference for both: a local bridge, or a manually configured VXLAN.
    pub(crate) beside: Option<Distribution>,
    pub(crate) goal: Option<Goal>,
}

/// Prints the results during the run.
pub(crate) struct Report {
    is_json: bool,
    row: Option<Row>,
    missed: Vec<String>,
}

impl Report {
    pub(crate) fn new(is_json: bool) -> Self {
        Self {
            is_json,
            row: None,
            missed: Vec::new(),
        }
    }

    pub(crate) fn begin(&mut self, row: Row) {
        self.row = Some(row);
        if self.is_json {
            return;
        }
        let load = fs::read_to_string("/proc/loadavg").unwrap_or_default();
        let load = load.split(' ').next().unwrap_or_default();
        let name = row.to_possible_value();
        let name = name.as_ref().map_or("", |name| name.get_name());
        println!("\n{name} (load {load}): median [minimum–maximum]\n");
        println!("| | unit | Weft | Swarm | reference | target | |");
        println!("|---|---|---:|---:|---:|---:|---|");
    }

    pub(crate) fn add(&mut self, line: Line) {
        let met = line.goal.zip(line.weft.as_ref());
        let met = met.map(|(goal, weft)| goal.is_met(weft));
        if met == Some(false) {
            self.missed.push(line.what.clone());
        }
        if self.is_json {
            println!(
                "{}",
                serde_json::json!({ "row": self.row, "line": line, "met": met })
            );
            return;
        }
        let shown = |spread: &Option<Distribution>| match spread {
            Some(spread) => spread.to_string(),
            None => "–".to_owned(),
        };
        let goal = line.goal.map_or_else(String::new, |goal| goal.to_string());
        let met = match met {
            Some(true) => "met",
            Some(false) => "missed",
            None => "",
        };
        println!(
            "| {} | {} | {} | {} | {} | {goal} | {met} |",
            line.what,
            line.unit,
            shown(&line.weft),
            shown(&line.swarm),
            shown(&line.beside),
        );
    }

    /// Ends the report. With `check`, returns an error if a target was missed.
    pub(crate) fn end(self, check: bool) -> anyhow::Result<()> {
        match check && !self.missed.is_empty() {
            true => bail!("missed targets: {}", self.missed.join("; ")),
            false => Ok(()),
        }
    }
}
