//! Waiting for a condition.

use std::time::Duration;

use anyhow::bail;
use tokio::time::{Instant, sleep, timeout};

/// Default time limit. Only a failing test reaches it, so it is much longer than a slow machine needs.
pub const DEADLINE: Duration = Duration::from_secs(60);
/// Shortest and longest pause between two checks. Within these limits it is a tenth of the time since the first check, so that
/// long waits leave the processors to other tests.
const PAUSE: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(100));

/// The result of one check.
#[derive(Debug)]
pub enum Observation<T> {
    /// The condition is satisfied.
    Satisfied(T),
    /// The condition is not satisfied; the text describes the current state for the error message.
    NotYet(String),
}

impl Observation<()> {
    /// Returns `Satisfied` if the condition is true; otherwise `what` describes the current state.
    pub fn when(good: bool, what: impl FnOnce() -> String) -> Self {
        if good {
            Self::Satisfied(())
        } else {
            Self::NotYet(what())
        }
    }
}

/// Repeats a check until it succeeds. An error counts as not satisfied.
pub async fn until<T>(
    what: &str,
    check: impl AsyncFnMut() -> anyhow::Result<Observation<T>>,
) -> anyhow::Result<T> {
    until_within(DEADLINE, what, check).await
}

/// The same with a given time limit.
pub async fn until_within<T>(
    within: Duration,
    what: &str,
    mut check: impl AsyncFnMut() -> anyhow::Result<Observation<T>>,
) -> anyhow::Result<T> {
    let start = Instant::now();
    let deadline = start + within;
    let mut last = "no result".to_owned();
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        last = match timeout(left, check()).await {
            Ok(Ok(Observation::Satisfied(seen))) => return Ok(seen),
            Ok(Ok(Observation::NotYet(other))) => other,
            Ok(Err(error)) => format!("{error:#}"),
            Err(_elapsed) => format!("{last}, then a check that timed out"),
        };
        if Instant::now() >= deadline {
            bail!("timeout after {within:?} while waiting for: {what}; last state: {last}");
        }
        sleep((start.elapsed() / 10).clamp(PAUSE.0, PAUSE.1)).await;
    }
}
