//! What this process has used. It must be alone in its network namespace.

use std::{fs, time::Duration};

use anyhow::Context;
use nix::{
    sys::resource::{UsageWho, getrusage},
    time::{ClockId, clock_gettime},
};
use tokio::time::Instant;

/// The counters at one time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Meter {
    at: Instant,
    processor: Duration,
    wake_ups: i64,
    bytes: u64,
}

/// What all nodes have used in a period.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    pub(crate) seconds: f64,
    pub(crate) processor_seconds: f64,
    pub(crate) wake_ups: f64,
    /// With all headers.
    pub(crate) bytes: f64,
}

impl Meter {
    pub(crate) fn start() -> anyhow::Result<Self> {
        Ok(Self {
            at: Instant::now(),
            processor: clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID)?.into(),
            wake_ups: getrusage(UsageWho::RUSAGE_SELF)?.voluntary_context_switches(),
            bytes: number_after("/proc/self/net/dev", "lo:")?,
        })
    }

    pub(crate) fn read(&self) -> anyhow::Result<Usage> {
        let now = Self::start()?;
        Ok(Usage {
            seconds: (now.at - self.at).as_secs_f64(),
            processor_seconds: (now.processor - self.processor).as_secs_f64(),
            wake_ups: (now.wake_ups - self.wake_ups) as f64,
            bytes: (now.bytes - self.bytes) as f64,
        })
    }
}

impl Usage {
    pub(crate) fn bytes_per_second(&self) -> f64 {
        self.bytes / self.seconds
    }
}

/// Returns the bytes that a write costs above the idle traffic; `None` if that varies by more.
pub(crate) fn beyond_idle(busy: Usage, idle: [Usage; 2]) -> Option<f64> {
    let [before, after] = idle.map(|idle| idle.bytes_per_second() * busy.seconds);
    let added = busy.bytes - before.midpoint(after);
    (added > (before - after).abs()).then_some(added)
}

/// Returns the most memory that the process has had, in bytes.
pub(crate) fn peak_memory() -> anyhow::Result<f64> {
    Ok(1_024.0 * number_after("/proc/self/status", "VmHWM:")? as f64)
}

pub(crate) fn descriptors() -> anyhow::Result<usize> {
    Ok(fs::read_dir("/proc/self/fd")?.count())
}

fn number_after(path: &str, label: &str) -> anyhow::Result<u64> {
    let text = fs::read_to_string(path)?;
    let rest = text.split_once(label).map(|(_, rest)| rest);
    let word = rest.and_then(|rest| rest.split_whitespace().next());
    Ok(word
        .with_context(|| format!("{path} lacks {label}"))?
        .parse()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_traffic_is_not_counted_for_writes() {
        let idle = [used(2.0, 1_900.0), used(2.0, 2_100.0)];

        assert_eq!(beyond_idle(used(10.0, 14_000.0), idle), Some(4_000.0));
    }

    #[test]
    fn cost_of_a_write_is_unknown_if_idle_traffic_hides_it() {
        let idle = [used(2.0, 1_500.0), used(2.0, 2_500.0)];

        assert_eq!(beyond_idle(used(10.0, 14_000.0), idle), None);
    }

    fn used(seconds: f64, bytes: f64) -> Usage {
        Usage {
            seconds,
            processor_seconds: 0.0,
            wake_ups: 0.0,
            bytes,
        }
    }
}
