//! The settings of the gossip of entries that users can change, by name: their text format and limits.

use std::{collections::BTreeMap, fmt, str::FromStr, time::Duration};

use super::{NetDbConfig, PUSHES_MAX, RANDOM_MAX};
use crate::membership::{TunableValue, read_time};

/// In a network of at most this many members, the owner pushes to all of them: one hop, and about one copy for each.
/// A node that receives the log entry from another node forwards it; with packet loss, every node forwards it.
///
/// In a larger network the nodes forward log entries to each other, because each datagram costs the owner some
/// microseconds.
pub(super) const DIRECT_UP_TO: usize = 256;

const DIRECT: &str = "direct-up-to";
const FAN_OUT: &str = "fan-out";
const NEIGHBOURS: &str = "ring-neighbours";
const ANTI_ENTROPY: &str = "anti-entropy-every";

/// Each setting with its smallest and its largest value.
const LIMITS: [(&str, TunableValue, TunableValue); 4] = [
    (DIRECT, TunableValue::Count(0), TunableValue::Count(10_000)),
    (
        FAN_OUT,
        TunableValue::Count(0),
        TunableValue::Count(RANDOM_MAX),
    ),
    (
        NEIGHBOURS,
        TunableValue::Count(0),
        TunableValue::Count((PUSHES_MAX - RANDOM_MAX) / 2),
    ),
    (
        ANTI_ENTROPY,
        TunableValue::Time(Duration::from_millis(100)),
        TunableValue::Time(Duration::from_secs(60)),
    ),
];

/// Error of reading a [`GossipSetting`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GossipSettingError {
    /// The text has no `=`, or no setting has the name.
    #[error(
        "unknown gossip setting {0:?}; expected NAME=VALUE with {DIRECT}, {FAN_OUT}, {NEIGHBOURS} or {ANTI_ENTROPY}"
    )]
    Unknown(String),
    /// The value has another type, or is out of range.
    #[error("invalid gossip setting {given:?}: expected {least} to {most}")]
    Invalid {
        /// The name and the value.
        given: String,
        /// The smallest value.
        least: TunableValue,
        /// The largest value.
        most: TunableValue,
    },
}

/// A valid setting, read from `NAME=VALUE`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GossipSetting {
    name: &'static str,
    value: TunableValue,
}

impl FromStr for GossipSetting {
    type Err = GossipSettingError;

    fn from_str(text: &str) -> Result<Self, GossipSettingError> {
        let unknown = |name: &str| GossipSettingError::Unknown(name.to_owned());
        let (given, value) = text.split_once('=').ok_or_else(|| unknown(text))?;
        let mut limits = LIMITS.into_iter();
        let found = limits.find(|(name, ..)| name.eq_ignore_ascii_case(given.trim()));
        let (name, least, most) = found.ok_or_else(|| unknown(given))?;
        let value = value.trim();
        let value = read_time(value).or_else(|| value.parse().ok().map(TunableValue::Count));
        let value = value.filter(|value| (least..=most).contains(value));
        let value = value.ok_or_else(|| GossipSettingError::Invalid {
            given: text.to_owned(),
            least,
            most,
        })?;
        Ok(Self { name, value })
    }
}

/// The explicit settings. The profile provides the others. If a setting is added twice, the last value applies.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct GossipSettings(BTreeMap<&'static str, TunableValue>);

impl FromIterator<GossipSetting> for GossipSettings {
    fn from_iter<I: IntoIterator<Item = GossipSetting>>(settings: I) -> Self {
        let pairs = settings.into_iter().map(|set| (set.name, set.value));
        Self(pairs.collect())
    }
}

impl GossipSettings {
    /// Merges two sources. Values of `self` override those of `lower`.
    #[must_use]
    pub fn over(self, mut lower: Self) -> Self {
        lower.0.extend(self.0);
        lower
    }

    /// Applies the settings to those of a profile. [`Self::direct_up_to`] is not part of the result.
    pub fn apply(&self, mut config: NetDbConfig) -> NetDbConfig {
        config.scheme.random = self.count(FAN_OUT).unwrap_or(config.scheme.random);
        config.scheme.near = self.count(NEIGHBOURS).unwrap_or(config.scheme.near);
        if let Some(TunableValue::Time(interval)) = self.0.get(ANTI_ENTROPY) {
            config.digest_every = *interval;
        }
        config
    }

    /// Returns the value for [`NetDb::set_direct_up_to`](super::NetDb::set_direct_up_to).
    pub fn direct_up_to(&self) -> usize {
        self.count(DIRECT).unwrap_or(DIRECT_UP_TO)
    }

    fn count(&self, name: &str) -> Option<usize> {
        match self.0.get(name)? {
            TunableValue::Count(count) => Some(*count),
            TunableValue::Time(_) | TunableValue::Switch(_) => None,
        }
    }
}

/// The values with which a node gossips, in the format of the settings.
pub(super) struct ActiveSettings<'a> {
    pub(super) config: &'a NetDbConfig,
    pub(super) direct_up_to: usize,
}

impl fmt::Display for ActiveSettings<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{DIRECT}={},{FAN_OUT}={},{NEIGHBOURS}={},{ANTI_ENTROPY}={}",
            self.direct_up_to,
            self.config.scheme.random,
            self.config.scheme.near,
            TunableValue::Time(self.config.digest_every)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_replace_the_values_of_the_profile() {
        let given = [
            "fan-out=1",
            "Fan-Out = 4",
            "anti-entropy-every=250ms",
            "direct-up-to=0",
        ];

        let settings = GossipSettings::from_iter(given.map(|text| text.parse().unwrap()));

        let active = ActiveSettings {
            config: &settings.apply(NetDbConfig::wan()),
            direct_up_to: settings.direct_up_to(),
        };
        assert_eq!(
            active.to_string(),
            "direct-up-to=0,fan-out=4,ring-neighbours=1,anti-entropy-every=250ms"
        );
    }

    #[test]
    fn value_of_another_type_or_out_of_range_is_rejected() {
        for text in [
            "fan-out=5",
            "fan-out=1s",
            "anti-entropy-every=1",
            "anti-entropy-every=0s",
            "ring-neighbours=-1",
            "fanout=1",
            "fan-out",
        ] {
            assert!(text.parse::<GossipSetting>().is_err(), "{text}");
        }
    }
}
