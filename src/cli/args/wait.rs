//! `--wait` and `--timeout` of commands that wait for other nodes.

use std::time::Duration;

/// Maximum waiting time that the control API accepts.
const TIMEOUT_MAX: Duration = Duration::from_mins(10);

/// Options for waiting until a change is replicated.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct WaitArgs {
    /// Wait until all live members of the network have applied the change; on a timeout exit 6 and name the others
    #[arg(long)]
    wait: bool,
    /// Maximum waiting time: 500ms, 10s, 2m
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = span, requires = "wait")]
    timeout: Duration,
}

impl WaitArgs {
    /// Returns the maximum waiting time, or `None` without `--wait`.
    pub(crate) fn limit(self) -> Option<Duration> {
        self.wait.then_some(self.timeout)
    }
}

/// Parses a duration: a whole number and its unit.
pub(super) fn span(text: &str) -> Result<Duration, String> {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = text.split_at(digits);
    let unit = match unit {
        _ if number.is_empty() => return Err(malformed()),
        "ms" => Duration::from_millis(1),
        "s" => Duration::from_secs(1),
        "m" => Duration::from_mins(1),
        _ => return Err(malformed()),
    };
    let number: u32 = number.parse().map_err(|_too_long| too_long())?;
    match unit.checked_mul(number) {
        Some(span) if span <= TIMEOUT_MAX => Ok(span),
        Some(_) | None => Err(too_long()),
    }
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
    fn duration_is_a_whole_number_with_a_unit() {
        assert_eq!(span("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(span("10s"), Ok(Duration::from_secs(10)));
        assert_eq!(span("10m"), Ok(TIMEOUT_MAX));
        assert_eq!(span("0s"), Ok(Duration::ZERO));
    }

    #[test]
    fn invalid_and_too_long_durations_are_rejected() {
        for text in ["", "10", "s", "1.5s", "-1s", "10 s", "10h", "ten s"] {
            assert!(span(text).is_err(), "{text}");
        }
        for text in ["11m", "601s", "99999999999s", "4294967295m"] {
            assert!(span(text).unwrap_err().contains("600 s"), "{text}");
        }
    }
}
