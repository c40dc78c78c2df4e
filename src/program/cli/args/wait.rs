//! `--wait` and `--timeout` of commands that wait for other nodes.

use std::time::Duration;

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
pub(super) fn span(text: &str) -> Result<Duration, String> {
    let span = parse_duration(text).ok_or_else(malformed)?;
    if span > TIMEOUT_MAX {
        return Err(too_long());
    }
    Ok(span)
}

fn malformed() -> String {
    "expected a number with ms, s or m, for example 10s".to_owned()
}

fn too_long() -> String {
    format!("at most {} s are allowed", TIMEOUT_MAX.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_is_a_number_with_a_unit() {
        assert_eq!(span("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(span("10s"), Ok(Duration::from_secs(10)));
        assert_eq!(span("10m"), Ok(TIMEOUT_MAX));
        assert_eq!(span("0s"), Ok(Duration::ZERO));
    }

    #[test]
    fn invalid_and_too_long_durations_are_rejected() {
        for text in ["", "10", "s", "-1s", "10h", "ten s"] {
            assert!(span(text).is_err(), "{text}");
        }
        for text in ["11m", "601s", "99999999999s", "4294967295m"] {
            assert!(span(text).unwrap_err().contains("600 s"), "{text}");
        }
    }
}
