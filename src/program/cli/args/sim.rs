//! Arguments of `weft sim`.

use std::{ops::Range, path::PathBuf, time::Duration};

use anyhow::Context;
use weft_daemon::config::Profile;

use super::profile;

pub(super) const EXAMPLES: &str = "\
The simulation runs the same node code as `weft up`, with encrypted datagrams, in virtual time on one thread. The same arguments \
give the same result. Events are creates (5 of 10), updates (3) and deletes (2) of entries with keys of 64 digits and values of 60 \
bytes, on random nodes. Links carry 1 Gbit/s, receive buffers have 1 MiB. Each node needs about 0.5 MiB of memory, and more in \
large clusters; each event takes some ten microseconds per node.

Exits 1 if an event did not reach all nodes, or if the nodes differ at the end.

Examples:
  weft sim
  weft sim --nodes 1000 --loss 5 --events 10000 --seed 7
  weft sim --nodes 200 --rate 5000 --delay 5-20 --profile wan --plot arrivals.svg";

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct SimArgs {
    /// Number of nodes, 2 to 10000
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u16).range(2..=10_000))]
    pub(crate) nodes: u16,
    /// Packet loss in percent, at most 90
    #[arg(long, value_name = "PERCENT", default_value_t = 0.0, value_parser = percent)]
    pub(crate) loss: f64,
    /// Number of events
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub(crate) events: u64,
    /// Average number of events per second
    #[arg(long, value_name = "N", default_value_t = 1000.0, value_parser = rate)]
    pub(crate) rate: f64,
    /// Number of entries that exist at the start
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(..=1_000_000))]
    pub(crate) entries: u32,
    /// One-way delay of datagrams in milliseconds: minimum and maximum
    #[arg(long, value_name = "MIN-MAX", default_value = "0.2-1", value_parser = delay)]
    pub(crate) delay: Range<Duration>,
    /// Failure-detection preset
    #[arg(long, default_value = "lan", value_parser = profile())]
    pub(crate) profile: Profile,
    /// Random seed
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(crate) seed: u64,
    /// Write a plot of the propagation delay, as SVG
    #[arg(long, value_name = "FILE")]
    pub(crate) plot: Option<PathBuf>,
}

/// Parses the packet loss.
pub(super) fn percent(text: &str) -> anyhow::Result<f64> {
    let parsed = text.trim_end_matches('%').parse().ok();
    let parsed = parsed.filter(|percent| (0.0..=90.0).contains(percent));
    parsed.context("expected a number from 0 to 90")
}

/// Parses the number of events per second.
fn rate(text: &str) -> anyhow::Result<f64> {
    let parsed = text.parse().ok();
    let parsed = parsed.filter(|rate| (0.01..=1_000_000.0).contains(rate));
    parsed.context("expected a number from 0.01 to 1000000")
}

/// Parses a range of milliseconds.
fn delay(text: &str) -> anyhow::Result<Range<Duration>> {
    let millis = |text: &str| {
        text.parse()
            .ok()
            .filter(|millis| (0.0..=10_000.0).contains(millis))
    };
    let parsed = text
        .split_once('-')
        .and_then(|(min, max)| Some((millis(min)?, millis(max)?)));
    // The simulator needs a range.
    let fixed = || millis(text).map(|millis| (millis, millis + 0.001));
    let parsed = parsed.or_else(fixed).filter(|(min, max)| min < max);
    let (min, max) = parsed.context("expected milliseconds, for example 5 or 0.2-1")?;
    let duration = |millis: f64| Duration::from_secs_f64(millis / 1000.0);
    Ok(duration(min)..duration(max))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_is_a_range_of_milliseconds() {
        let micros = Duration::from_micros;
        assert_eq!(delay("0.2-1").unwrap(), micros(200)..micros(1000));
        assert_eq!(delay("5").unwrap().start, micros(5000));
        for text in ["", "1-", "2-1", "1-1", "-1-2", "1-x", "0-99999"] {
            assert!(delay(text).is_err(), "{text}");
        }
    }

    #[test]
    fn loss_and_rate_have_limits() {
        assert_eq!(
            (percent("5").ok(), percent("5%").ok()),
            (Some(5.0), Some(5.0))
        );
        assert!(percent("91").is_err() && percent("NaN").is_err());
        assert_eq!(rate("0.5").ok(), Some(0.5));
        assert!(rate("0").is_err() && rate("inf").is_err());
    }
}
