//! The latency of the calls about networks and endpoints over time, by their outcome.

use std::collections::BTreeMap;

use serde::Serialize;
use weft_api::http::{Exit, types::Code};

use super::history::{Call, CallResult, NO_DAEMON, Record};
use crate::delays::Delays;

/// Number of intervals of a long run, and the minimum length of one in milliseconds.
const INTERVALS_MAX: u64 = 400;
const INTERVAL_MIN_MS: u64 = 500;

/// The calls that began in one interval.
#[derive(Clone, Debug, Serialize)]
pub(super) struct CallLatency {
    /// The middle of the interval.
    pub(super) at_ms: u64,
    pub(super) length_ms: u64,
    pub(super) calls: usize,
    /// Of all calls, whatever their outcome was.
    pub(super) latency_ms: Delays,
    pub(super) by_outcome: BTreeMap<CallOutcome, Delays>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum CallOutcome {
    Done,
    /// The cluster has decided against the call, for example because a name is taken.
    Refused,
    /// The node did not run, or had no leader.
    Unavailable,
    /// The call may have taken effect.
    Unknown,
}

impl CallOutcome {
    fn of(result: &CallResult) -> Self {
        let is_unavailable = |code: &str| {
            let known = serde_json::from_value::<Code>(code.into());
            code == NO_DAEMON || known.is_ok_and(|code| code.exit() == Exit::Unavailable)
        };
        match result {
            CallResult::Done
            | CallResult::Network(_)
            | CallResult::Endpoint(_)
            | CallResult::Networks(_)
            | CallResult::Endpoints(_) => Self::Done,
            CallResult::Refused(code) if is_unavailable(code) => Self::Unavailable,
            CallResult::NameTaken | CallResult::InUse | CallResult::Refused(_) => Self::Refused,
            CallResult::Unknown(_) => Self::Unknown,
        }
    }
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
    let mut intervals = BTreeMap::<u64, BTreeMap<CallOutcome, Vec<f64>>>::new();
    for record in records.iter().filter(is_change) {
        let latency = record.answered.saturating_sub(record.called) as f64 / 1e3;
        let interval = intervals.entry(record.called / 1_000 / length).or_default();
        let outcome = CallOutcome::of(&record.outcome);
        interval.entry(outcome).or_default().push(latency);
    }
    let summarise = |(number, latencies): (u64, BTreeMap<CallOutcome, Vec<f64>>)| {
        let all = Delays::new(latencies.values().flatten().copied());
        let by_outcome = latencies.into_iter();
        CallLatency {
            at_ms: number * length + length / 2,
            length_ms: length,
            calls: all.len(),
            latency_ms: all,
            by_outcome: by_outcome
                .map(|(outcome, latencies)| (outcome, Delays::new(latencies)))
                .collect(),
        }
    };
    intervals.into_iter().map(summarise).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_of_a_dead_node_do_not_lower_the_median_of_the_others() {
        let record = |answered, outcome| Record {
            node: 0,
            call: Call::RemoveNetwork { request: 1 },
            called: 0,
            answered,
            outcome,
        };
        let refused = |code: &str| CallResult::Refused(code.to_owned());
        let records = [
            record(100, refused(NO_DAEMON)),
            record(100, refused(Code::NoLeader.as_str())),
            record(3_000, refused(Code::NoSuchNetwork.as_str())),
            record(2_000_000, CallResult::Done),
        ];

        let interval = over_time(&records, 1_000).remove(0);

        let outcomes = interval.by_outcome.iter();
        assert_eq!(
            Vec::from_iter(outcomes.map(|(outcome, delays)| (*outcome, delays.finite()))),
            [
                (CallOutcome::Done, &[2_000.0][..]),
                (CallOutcome::Refused, &[3.0]),
                (CallOutcome::Unavailable, &[0.1, 0.1])
            ]
        );
    }
}
