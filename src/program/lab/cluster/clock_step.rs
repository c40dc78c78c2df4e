//! Steps the wall clock of a daemon: see [`weft_daemon::clock_step`].

use std::{fs, time::Duration};

use anyhow::{Context, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use weft_daemon::clock_step;

use super::{LabCluster, recovery::until};

/// Time limit for a daemon to apply a step.
const APPLIED_WITHIN: Duration = Duration::from_secs(60);

impl LabCluster {
    /// Returns whether a daemon handles the signal. One that is starting, or of a release before 0.4.0, would end.
    pub(crate) fn can_step_clock(&self, node: usize) -> bool {
        let caught = || {
            let status =
                fs::read_to_string(format!("/proc/{}/status", self.pid(node).ok()?)).ok()?;
            let mask = status
                .lines()
                .find_map(|line| line.strip_prefix("SigCgt:"))?;
            u64::from_str_radix(mask.trim(), 16).ok()
        };
        caught().is_some_and(|mask| mask & (1 << (Signal::SIGUSR1 as i32 - 1)) != 0)
    }

    /// Sets the wall clock of a daemon to the real time plus a number of milliseconds.
    pub(crate) async fn step_clock(&self, node: usize, step_ms: i32) -> anyhow::Result<()> {
        let name = &self.slots[node].name;
        ensure!(self.can_step_clock(node), "{name} cannot step its clock");
        let file = clock_step::file(&self.socket(node));
        fs::write(&file, step_ms.to_string())?;
        kill(
            Pid::from_raw(self.pid(node)?.cast_signed()),
            Signal::SIGUSR1,
        )?;
        let applied = until(APPLIED_WITHIN, async || {
            Ok((!file.exists()).then_some(()).context("no response"))
        });
        applied
            .await
            .with_context(|| format!("{name} does not step its clock"))
    }
}
