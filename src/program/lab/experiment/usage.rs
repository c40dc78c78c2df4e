//! The bytes that daemons send, and their processor time.

use std::fs;

use anyhow::Context;

use crate::cluster::LabCluster;

/// The counters of sent bytes in the status of a node.
const SENT: [&str; 2] = ["datagram_bytes_sent_total", "stream_bytes_sent_total"];
/// The unit of times in `/proc`, in milliseconds.
const TICK_MS: u64 = 10;

/// The sums of the counters of some daemons.
#[derive(Clone, Copy, Default)]
pub(super) struct ClusterUsage {
    pub(super) bytes: u64,
    pub(super) processor_ms: u64,
}

impl ClusterUsage {
    pub(super) async fn of(cluster: &LabCluster, nodes: &[usize]) -> anyhow::Result<Self> {
        let mut usage = Self::default();
        for node in nodes {
            let counters = cluster.slots[*node].client.status().await?.counters;
            for name in SENT {
                usage.bytes += counters
                    .get(name)
                    .with_context(|| format!("the daemon has no counter {name}"))?;
            }
            usage.processor_ms += processor_ms(cluster.pid(*node)?)
                .context("cannot read the processor time of a daemon")?;
        }
        Ok(usage)
    }

    /// Adds what the daemons have used between two readings.
    pub(super) fn add_between(&mut self, before: Self, after: Self) {
        self.bytes += after.bytes.saturating_sub(before.bytes);
        self.processor_ms += after.processor_ms.saturating_sub(before.processor_ms);
    }
}

/// Reads the fields `utime` and `stime` of proc_pid_stat(5). They follow the name of the program, which may contain spaces.
fn processor_ms(pid: u32) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let fields = text.rsplit_once(')')?.1.split_whitespace().skip(11).take(2);
    fields
        .map(|ticks| Some(ticks.parse::<u64>().ok()? * TICK_MS))
        .sum()
}
