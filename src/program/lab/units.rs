//! Numbers with units, as users write them in files and options. A value is used as written, or refused.

use std::{fmt, time::Duration};

use serde::{Serialize, Serializer};
use weft_core::model::parse_duration;

/// Limit of every time.
const TIME_MAX: Duration = Duration::from_hours(24);

/// A text is not a value of the expected kind.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("expected {0}")]
pub struct UnitError(&'static str);

/// A time that is shown in milliseconds, with a fraction if it has one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Milliseconds(pub(crate) Duration);

impl Milliseconds {
    pub(crate) const fn new(millis: u64) -> Self {
        Self(Duration::from_millis(millis))
    }

    pub(crate) fn as_f64(self) -> f64 {
        self.0.as_nanos() as f64 / 1e6
    }
}

impl fmt::Display for Milliseconds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_f64().fmt(f)
    }
}

impl Serialize for Milliseconds {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if is_whole(self.as_f64()) {
            return serializer.serialize_u64(self.0.as_millis() as u64);
        }
        serializer.serialize_f64(self.as_f64())
    }
}

/// Parses a duration of at most a day.
pub fn parse_time(text: &str) -> Result<Duration, UnitError> {
    parse_duration(text)
        .filter(|time| *time <= TIME_MAX)
        .ok_or(UnitError(
            "a time of at most 24 hours with the unit ms, s, m or h, such as \"5s\"",
        ))
}

/// As [`parse_time`], for a time that is stored in milliseconds.
pub fn parse_millis(text: &str) -> Result<Duration, UnitError> {
    Some(parse_time(text)?)
        .filter(|time| time.subsec_nanos().is_multiple_of(1_000_000))
        .ok_or(UnitError("a whole number of milliseconds"))
}

/// Parses a time with an optional sign, and returns milliseconds.
pub(crate) fn parse_step(text: &str) -> Result<i32, UnitError> {
    let text = text.trim();
    let millis = parse_millis(text.strip_prefix(['+', '-']).unwrap_or(text))?.as_millis() as i32;
    Ok(if text.starts_with('-') {
        -millis
    } else {
        millis
    })
}

pub(crate) fn parse_permille(text: &str) -> Result<u16, UnitError> {
    match split_unit(text) {
        (Some(percent), "%") if (0.1..=99.9).contains(&percent) && is_whole(percent * 10.0) => {
            Ok((percent * 10.0).round() as u16)
        }
        _ => Err(UnitError(
            "a percentage from \"0.1%\" to \"99.9%\", with at most one decimal",
        )),
    }
}

/// Parses a bandwidth, and returns kbit/s.
pub(crate) fn parse_bandwidth(text: &str) -> Result<u32, UnitError> {
    let (number, unit) = split_unit(text);
    let unit = match unit.to_ascii_lowercase().trim_end_matches("/s") {
        "kbit" => Some(1.0),
        "mbit" => Some(1e3),
        "gbit" => Some(1e6),
        _ => None,
    };
    let rate = number.zip(unit).map(|(number, unit)| number * unit);
    let rate = rate.filter(|rate| (8.0..=1e6).contains(rate) && is_whole(*rate));
    rate.map(|rate| rate.round() as u32).ok_or(UnitError(
        "a bandwidth in whole kbit from \"8kbit\" to \"1Gbit\", such as \"2Mbit\"",
    ))
}

/// Returns whether a text means the absence of a fault: `none`, or a percentage or a time of zero.
pub(crate) fn is_none(text: &str) -> bool {
    let is_zero =
        split_unit(text) == (Some(0.0), "%") || parse_time(text).is_ok_and(|time| time.is_zero());
    is_zero || text.trim().eq_ignore_ascii_case("none")
}

/// Ignores the error of the binary representation of a decimal number.
fn is_whole(number: f64) -> bool {
    (number - number.round()).abs() < 1e-7
}

fn split_unit(text: &str) -> (Option<f64>, &str) {
    let text = text.trim();
    let unit = text.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    (
        text[..text.len() - unit.len()].parse().ok(),
        unit.trim_start(),
    )
}
