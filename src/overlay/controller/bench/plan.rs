//! The parameters of a benchmark, and their limits.

use weft_cluster::calls::bench::{BenchKind, BenchPlan};
use weft_core::model::Value;

use super::BenchError;

/// Limits that protect a cluster in production. A plan that exceeds one is rejected.
const SECONDS_MAX: u64 = 60;
const BYTES_PER_SECOND_MAX: u64 = 1 << 20;
const BYTES_MAX: u64 = 16 << 20;
/// Limit of the arrival times of all nodes together.
const ARRIVALS_MAX: usize = 1_000_000;

/// Returns an error if the plan exceeds a limit in a cluster of this size.
#[doc(hidden)]
pub fn check_bench_plan(plan: &BenchPlan, nodes: usize) -> Result<(), BenchError> {
    let (count_max, rate_max) = match plan.kind {
        BenchKind::Convergence => (10_000, 1_000),
        BenchKind::Endpoints => (200, 50),
    };
    let [count, rate, size] = [plan.count, plan.rate, plan.size].map(u64::from);
    let problem = if !(1..=count_max).contains(&count) {
        format!("the count must be from 1 to {count_max}")
    } else if !(1..=rate_max).contains(&rate) {
        format!("the rate must be from 1 to {rate_max} per second")
    } else if count > rate * SECONDS_MAX {
        format!(
            "{count} changes at {rate} per second take more than {SECONDS_MAX} s: lower the count or raise the rate"
        )
    } else if size > Value::LEN_MAX as u64 {
        format!("the size must be at most {} bytes", Value::LEN_MAX)
    } else if size * rate > BYTES_PER_SECOND_MAX {
        "the entries exceed 1 MiB per second: lower the size or the rate".to_owned()
    } else if size * count > BYTES_MAX {
        "the entries exceed 16 MiB together: lower the size or the count".to_owned()
    } else if !(1..=SECONDS_MAX * 1_000).contains(&u64::from(plan.timeout_ms)) {
        format!("the timeout must be from 1 ms to {SECONDS_MAX} s")
    } else if plan.arrivals().saturating_mul(nodes) > ARRIVALS_MAX {
        format!("{nodes} nodes would record more than {ARRIVALS_MAX} times: lower the count")
    } else {
        return Ok(());
    };
    Err(BenchError::Invalid(problem))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_above_a_limit_is_rejected_with_the_reason() {
        for (count, rate, size, nodes, reason) in [
            (100, 20, 100, 1_000, None),
            (0, 20, 100, 3, Some("count")),
            (u32::MAX, u32::MAX, u32::MAX, 3, Some("count")),
            (100, 0, 100, 3, Some("rate")),
            (100, 1, 100, 3, Some("60 s")),
            (1, 1, 70_000, 3, Some("65536")),
            (100, 1_000, 2_000, 3, Some("1 MiB")),
            (600, 10, 60_000, 3, Some("16 MiB")),
            (10_000, 1_000, 0, 200, Some("200 nodes")),
        ] {
            let plan = BenchPlan {
                kind: BenchKind::Convergence,
                count,
                rate,
                size,
                all_nodes: false,
                timeout_ms: 1_000,
            };

            let error = check_bench_plan(&plan, nodes)
                .err()
                .map(|error| error.to_string());

            assert_eq!(error.is_some(), reason.is_some(), "{plan:?}");
            let error = error.unwrap_or_default();
            assert!(error.contains(reason.unwrap_or_default()), "{error}");
        }
    }
}
