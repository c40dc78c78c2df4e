//! A limit for a figure of a result, such as `p99 < 50ms`. It sets the exit code.

use std::{fmt, str::FromStr};

use serde::Serialize;

use crate::{
    delays::{Delays, show_delay, values_needed},
    units::{UnitError, parse_time},
};

/// The text is not a threshold.
#[derive(Debug, thiserror::Error)]
pub enum ThresholdError {
    #[error(
        "expected a threshold such as \"p99 < 50ms\", with p50, p90, p99, max, processor, bytes or missing"
    )]
    Malformed,
    #[error(transparent)]
    Time(#[from] UnitError),
}

/// A figure must be below a limit.
#[derive(Clone, Debug)]
pub struct Threshold {
    text: String,
    figure: LimitedFigure,
    limit: f64,
    is_inclusive: bool,
}

#[derive(Clone, Copy, Debug)]
enum LimitedFigure {
    Quantile(f64),
    Processor,
    Bytes,
    Missing,
}

/// The figures of a result.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct KeyFigures {
    /// For each change, the time until all nodes had it.
    pub(crate) all_ms: Delays,
    /// Number of pairs of a change and a node that it never reached.
    pub(crate) missing: usize,
    /// Sent bytes and processor time, for each node and change.
    pub(crate) bytes: Option<f64>,
    pub(crate) processor_ms: Option<f64>,
    /// Sent datagrams and requests for each node and change, without idle traffic. Only the simulator counts them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) messages: Option<f64>,
}

/// The result of a comparison with a threshold.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct ThresholdResult {
    threshold: String,
    measured: String,
    pub(crate) is_met: bool,
    /// Whether there were too few values for the percentile, so that their maximum was compared.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_maximum: bool,
}

impl FromStr for Threshold {
    type Err = ThresholdError;

    fn from_str(text: &str) -> Result<Self, ThresholdError> {
        let (name, rest) = text.split_once('<').ok_or(ThresholdError::Malformed)?;
        let figure = match name.trim().to_ascii_lowercase().as_str() {
            "median" => LimitedFigure::Quantile(0.5),
            "processor" => LimitedFigure::Processor,
            "bytes" => LimitedFigure::Bytes,
            "missing" => LimitedFigure::Missing,
            other => {
                let quantile = Delays::QUANTILES
                    .into_iter()
                    .find(|(name, _)| *name == other);
                LimitedFigure::Quantile(quantile.ok_or(ThresholdError::Malformed)?.1)
            }
        };
        let value = rest.strip_prefix('=').unwrap_or(rest).trim();
        let limit = match figure {
            LimitedFigure::Quantile(_) | LimitedFigure::Processor => {
                parse_time(value)?.as_secs_f64() * 1e3
            }
            LimitedFigure::Bytes | LimitedFigure::Missing => value
                .parse::<u32>()
                .ok()
                .ok_or(ThresholdError::Malformed)?
                .into(),
        };
        Ok(Self {
            text: text.trim().to_owned(),
            figure,
            limit,
            is_inclusive: rest.starts_with('='),
        })
    }
}

impl Threshold {
    /// Compares a result with the limit. A figure that was not measured does not meet it.
    pub(crate) fn check(&self, figures: &KeyFigures) -> ThresholdResult {
        let value = match self.figure {
            LimitedFigure::Quantile(share) => figures.all_ms.quantile(share),
            LimitedFigure::Processor => figures.processor_ms,
            LimitedFigure::Bytes => figures.bytes,
            LimitedFigure::Missing => (figures.all_ms.len() > 0).then_some(figures.missing as f64),
        };
        let measured = value.map_or("not measured".to_owned(), |value| match self.figure {
            LimitedFigure::Quantile(_) | LimitedFigure::Processor => show_delay(Some(value)),
            LimitedFigure::Bytes | LimitedFigure::Missing => format!("{value:.0}"),
        });
        let count = figures.all_ms.len();
        ThresholdResult {
            is_maximum: matches!(self.figure, LimitedFigure::Quantile(share) if (1..values_needed(share)).contains(&count)),
            threshold: self.text.clone(),
            measured,
            is_met: value.is_some_and(|value| {
                value < self.limit || (self.is_inclusive && value == self.limit)
            }),
        }
    }
}

impl fmt::Display for ThresholdResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = if self.is_met { "is met" } else { "is not met" };
        write!(
            f,
            "the threshold {} {verdict}: {}",
            self.threshold, self.measured
        )?;
        if self.is_maximum {
            f.write_str(" (the maximum: there are too few values for this percentile)")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_and_missing_values_meet_no_threshold() {
        let figures = KeyFigures {
            all_ms: Delays::new([10.0, 20.0, f64::INFINITY]),
            missing: 1,
            bytes: Some(300.0),
            ..KeyFigures::default()
        };
        let is_met = |text: &str| text.parse::<Threshold>().unwrap().check(&figures).is_met;

        for text in ["p50 < 21ms", "MEDIAN<=0.02s", "bytes < 301", "missing <= 1"] {
            assert!(is_met(text), "{text}");
        }
        for text in ["p50 < 20ms", "p99 < 24h", "processor < 1h", "missing < 1"] {
            assert!(!is_met(text), "{text}");
        }
    }

    #[test]
    fn other_texts_are_rejected() {
        for text in [
            "",
            "p99",
            "p99 > 1s",
            "p95 < 1s",
            "p99 < 50",
            "bytes < 1s",
            "missing < -1",
        ] {
            assert!(text.parse::<Threshold>().is_err(), "{text}");
        }
    }
}
