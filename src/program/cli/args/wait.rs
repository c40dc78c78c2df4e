//! `--wait` and `--timeout` of commands that wait for other nodes.

use std::time::Duration;

use anyhow::{Context, ensure};
use weft_core::model::parse_duration;

/// Maximum waiting time that the control API accepts.
const TIMEOUT_MAX: Duration = Duration::from_mins(10);

/// Options for waiting until a change is replicated.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct WaitArgs {
    /// Wait until all live members of the network have applied the change; on a timeout exit 6 and name the members that have not
    #[arg(long)]
    wait: bool,
    /// Maximum waiting time, such as 500ms or 30s; at most 10m
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = span, requires = "wait")]
    timeout: Duration,
}

impl WaitArgs {
    /// Returns the maximum waiting time, or `None` without `--wait`.
    pub(crate) fn limit(self) -> Option<Duration> {
        self.wait.then_some(self.timeout)
    }
}

/// Parses a waiting time.
pub(super) fn span(text: &str) -> anyhow::Result<Duration> {
    let span =
        parse_duration(text).context("expected a number with ms, s or m, for example 10s")?;
    ensure!(
        span <= TIMEOUT_MAX,
        "at most {} s are allowed",
        TIMEOUT_MAX.as_secs()
    );
    Ok(span)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_is_a_number_with_a_unit() {
        assert_eq!(span("500ms").unwrap(), Duration::from_millis(500));
        assert_eq!(span("10s").unwrap(), Duration::from_secs(10));
        assert_eq!(span("10m").unwrap(), TIMEOUT_MAX);
        assert_eq!(span("0s").unwrap(), Duration::ZERO);
    }

    #[test]
    fn invalid_and_too_long_durations_are_rejected() {
        for text in ["", "10", "s", "-1s", "10h", "ten s"] {
            assert!(span(text).is_err(), "{text}");
        }
        for text in ["11m", "601s", "99999999999s", "4294967295m"] {
            assert!(
                span(text).unwrap_err().to_string().contains("600 s"),
                "{text}"
            );
        }
    }
}
