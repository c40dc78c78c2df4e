//! Durations as users write them in options and files.

use std::time::Duration;

/// The units in milliseconds, the largest first.
pub(crate) const UNITS: [(&str, u64); 5] = [
    ("d", 24 * 60 * 60 * 1_000),
    ("h", 60 * 60 * 1_000),
    ("m", 60 * 1_000),
    ("s", 1_000),
    ("ms", 1),
];
/// Number of decimal places that are read. Further ones are less than a nanosecond.
const PLACES: usize = 15;

/// Parses a number and its unit, such as `500ms` or `1.5 h`.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let text = text.trim();
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.')?);
    let (_, millis) = UNITS.iter().find(|(name, _)| *name == unit.trim_start())?;
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if fraction.contains('.') {
        return None;
    }
    let fraction = fraction.get(..PLACES).unwrap_or(fraction);
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let nanos =
        digits.checked_mul(u128::from(*millis) * 1_000_000)? / 10_u128.pow(fraction.len() as u32);
    let seconds = u64::try_from(nanos / 1_000_000_000).ok()?;
    Some(Duration::new(seconds, (nanos % 1_000_000_000) as u32))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_is_read_exactly() {
        for (text, micros) in [
            ("0s", 0),
            (".5ms", 500),
            ("0.29s", 290_000),
            (" 1.5 m", 90_000_000),
            ("2d", 172_800_000_000),
        ] {
            assert_eq!(
                parse_duration(text),
                Some(Duration::from_micros(micros)),
                "{text}"
            );
        }
    }

    #[test]
    fn malformed_or_huge_duration_is_rejected() {
        for text in [
            "",
            "10",
            "s",
            ".s",
            "-1s",
            "1.2.3s",
            "1e3s",
            "1µs",
            "99999999999999999999d",
        ] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }
}
