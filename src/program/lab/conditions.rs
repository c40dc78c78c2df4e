//! The conditions of a result: which program ran, and how busy the machine was.

use std::{fmt, fs, path::Path, time::Duration};

use anyhow::Context;
use serde::{Deserialize, Serialize};
use tokio::{process::Command, time::timeout};

use crate::compose::containers::printed;

/// Time limit of `weft version`.
const VERSION_WITHIN: Duration = Duration::from_secs(30);

/// Above this share of busy cores, nodes wait for each other.
const BUSY_MAX: f64 = 0.9;

/// The version information of a program. Older releases lack some fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProgramBuild {
    pub(crate) version: String,
    pub(crate) commit: Option<String>,
    /// `debug` or `release`.
    pub(crate) build: Option<String>,
}

impl ProgramBuild {
    pub(crate) async fn of(program: &Path) -> anyhow::Result<Self> {
        let mut command = Command::new(program);
        command.args(["--json", "version"]);
        let asked = async {
            Ok::<_, anyhow::Error>(serde_json::from_str(
                &timeout(VERSION_WITHIN, printed(command)).await??,
            )?)
        };
        asked
            .await
            .with_context(|| format!("{} does not print a version of Weft", program.display()))
    }

    pub(crate) fn is_debug(&self) -> bool {
        self.build.as_deref() == Some("debug")
    }
}

impl fmt::Display for ProgramBuild {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let commit = self.commit.as_deref().unwrap_or("unknown");
        let build = self.build.as_deref().unwrap_or("unknown");
        write!(
            f,
            "weft {}, commit {commit:.7}, {build} build",
            self.version
        )
    }
}

/// The load of this machine during a measurement.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct MachineLoad {
    pub(crate) cores: usize,
    /// The load average of the minute before it.
    pub(crate) average_before: f64,
    /// The share of all cores that was in use, from 0 to 1.
    pub(crate) busy: f64,
}

impl MachineLoad {
    pub(crate) fn is_overloaded(self) -> bool {
        self.busy > BUSY_MAX
    }

    /// Returns the warning with which the report of an overloaded machine begins.
    pub(crate) fn warning(self) -> Option<String> {
        self.is_overloaded().then(|| {
            format!("The machine was overloaded ({self}). This adds to all times, and can cause a missed time limit.")
        })
    }
}

impl fmt::Display for MachineLoad {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let percent = self.busy * 100.0;
        write!(
            f,
            "{percent:.0} % of {} cores busy, load average {:.1} before",
            self.cores, self.average_before
        )
    }
}

/// The counters of the kernel at the start of a measurement.
pub(crate) struct LoadMeter {
    average: Option<f64>,
    ticks: Option<ProcessorTicks>,
}

struct ProcessorTicks {
    cores: usize,
    idle: u64,
    all: u64,
}

impl LoadMeter {
    pub(crate) fn start() -> Self {
        let text = fs::read_to_string("/proc/loadavg").ok();
        Self {
            average: text.and_then(|text| text.split(' ').next()?.parse().ok()),
            ticks: ProcessorTicks::read(),
        }
    }

    /// `None` if the kernel does not show the counters.
    pub(crate) fn finish(self) -> Option<MachineLoad> {
        let before = self.ticks?;
        let after = ProcessorTicks::read()?;
        let all = after.all.checked_sub(before.all).filter(|all| *all > 0)?;
        Some(MachineLoad {
            cores: after.cores,
            average_before: self.average?,
            busy: 1.0 - after.idle.saturating_sub(before.idle) as f64 / all as f64,
        })
    }
}

impl ProcessorTicks {
    /// Reads `/proc/stat`. Its fields after the eighth are part of the first two.
    fn read() -> Option<Self> {
        let text = fs::read_to_string("/proc/stat").ok()?;
        let fields = text.lines().next()?.split_whitespace().skip(1).take(8);
        let ticks: Vec<u64> = fields
            .map(|field| field.parse().ok())
            .collect::<Option<_>>()?;
        Some(Self {
            cores: text
                .lines()
                .skip(1)
                .filter(|line| line.starts_with("cpu"))
                .count(),
            idle: ticks.get(3..5)?.iter().sum(),
            all: ticks.iter().sum(),
        })
    }
}
