//! The latency of the calls about networks and endpoints over time.

use std::collections::BTreeMap;

use serde::Serialize;

use super::history::{Call, Record};
use crate::delays::Delays;

/// Number of intervals of a long run, and the minimum length of one in milliseconds.
const INTERVALS_MAX: u64 = 400;
const INTERVAL_MIN_MS: u64 = 500;

/// The calls that began in one interval, whatever their result was.
#[derive(Clone, Debug, Serialize)]
pub(super) struct CallLatency {
    /// The middle of the interval.
    pub(super) at_ms: u64,
    pub(super) calls: usize,
    pub(super) latency_ms: Delays,
}

pub(super) fn over_time(records: &[Record], duration_ms: u64) -> Vec<CallLatency> {
    let length = duration_ms.div_ceil(INTERVALS_MAX).max(INTERVAL_MIN_MS);
    let is_change = |record: &&Record| {
        matches!(
            record.call,
            Call::CreateNetwork { .. }
                | Call::RemoveNetwork { .. }
                | Call::CreateEndpoint { .. }
                | Call::RemoveEndpoint { .. }
        )
    };
    let mut intervals = BTreeMap::<u64, Vec<f64>>::new();
    for record in records.iter().filter(is_change) {
        let latency = record.answered.saturating_sub(record.called) as f64 / 1e3;
        intervals
            .entry(record.called / 1_000 / length)
            .or_default()
            .push(latency);
    }
    let summarise = |(number, latencies): (u64, Vec<f64>)| CallLatency {
        at_ms: number * length + length / 2,
        calls: latencies.len(),
        latency_ms: Delays::new(latencies),
    };
    intervals.into_iter().map(summarise).collect()
}
