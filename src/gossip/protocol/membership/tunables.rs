//! The settings of a [`MembershipConfig`] by name: their text format, limits and error messages.

use std::{fmt, str::FromStr, time::Duration};

use super::MembershipConfig;
use crate::model::{UNITS, parse_duration};

/// Value of a setting.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum TunableValue {
    /// A duration.
    Time(Duration),
    /// A number.
    Count(usize),
    /// On or off.
    Switch(bool),
}

impl fmt::Display for TunableValue {
    /// Formats a value so that it can be parsed again. A duration has the largest unit without a remainder.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = match self {
            Self::Time(time) => *time,
            Self::Count(count) => return count.fmt(f),
            Self::Switch(on) => return f.write_str(if *on { "on" } else { "off" }),
        };
        let millis = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let whole = |(_, unit): &&(&str, u64)| millis.is_multiple_of(*unit);
        match UNITS.iter().find(whole) {
            _ if time.is_zero() => f.write_str("0s"),
            Some((name, unit)) if millis > 0 => write!(f, "{}{name}", millis / unit),
            Some(_) | None => write!(f, "{time:?}"),
        }
    }
}

/// Reason why a setting was rejected. The configuration was not changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TunableError {
    /// The text is not `NAME=VALUE`.
    #[error("{0:?} is not NAME=VALUE, for example probe-period=500ms")]
    NoSetting(String),
    /// There is no setting with this name.
    #[error("unknown membership setting {0:?}; valid names: {names}", names = names())]
    Unknown(String),
    /// The value has the wrong type.
    #[error("{name}={given}: expected {expected}")]
    Malformed {
        /// Name of the setting.
        name: &'static str,
        /// The rejected text.
        given: String,
        /// Description of valid values.
        expected: &'static str,
    },
    /// The value is outside of its limits.
    #[error("{name}={value} is out of range: {least} to {most}{reason}")]
    OutOfBounds {
        /// Name of the setting.
        name: &'static str,
        /// The rejected value.
        value: TunableValue,
        /// Minimum.
        least: TunableValue,
        /// Maximum.
        most: TunableValue,
        /// The other setting that narrows a limit, if any, as text that follows the limits.
        reason: &'static str,
    },
}

/// Reference to the field of a setting in a [`MembershipConfig`].
enum FieldRef<'a> {
    Time(&'a mut Duration),
    Count(&'a mut usize),
    Copies(&'a mut u8),
    Switch(&'a mut bool),
}

/// A setting that can be changed.
pub struct Tunable {
    /// Name on the command line and in the configuration file.
    pub name: &'static str,
    /// Description for users.
    pub description: &'static str,
    /// Minimum.
    pub least: TunableValue,
    /// Maximum. Other settings can narrow the limits: see [`MembershipConfig::check`].
    pub most: TunableValue,
    slot: fn(&mut MembershipConfig) -> FieldRef<'_>,
}

/// All settings, in the order of the fields of [`MembershipConfig`].
pub static TUNABLES: [Tunable; 17] = [
    tunable(
        "probe-period",
        "probe interval; a member that has not answered by its end is suspected",
        time(ms(20), secs(60)),
        |config| FieldRef::Time(&mut config.probe_period),
    ),
    tunable(
        "probe-timeout",
        "time to wait for a direct answer before other members are asked to probe",
        time(ms(5), secs(30)),
        |config| FieldRef::Time(&mut config.probe_timeout),
    ),
    tunable(
        "indirect-probes",
        "number of members that are asked for an indirect probe",
        count(1, 16),
        |config| FieldRef::Count(&mut config.indirect_probes),
    ),
    tunable(
        "stream-ping",
        "whether a member that did not answer within probe-timeout is also asked on a stream",
        (TunableValue::Switch(false), TunableValue::Switch(true)),
        |config| FieldRef::Switch(&mut config.stream_ping),
    ),
    tunable(
        "neighbour-silence",
        "how long the predecessor on the ring may be silent before it is probed out of turn",
        time(ms(100), secs(600)),
        |config| FieldRef::Time(&mut config.neighbour_silence),
    ),
    tunable(
        "suspect-for",
        "how long a suspect has to refute",
        time(ms(50), secs(600)),
        |config| FieldRef::Time(&mut config.suspect_for),
    ),
    tunable(
        "gossip-every",
        "gossip interval, while there are updates",
        time(ms(10), secs(10)),
        |config| FieldRef::Time(&mut config.gossip_every),
    ),
    tunable(
        "gossip-to",
        "gossip fan-out: random members per interval",
        count(1, 16),
        |config| FieldRef::Count(&mut config.gossip_to),
    ),
    tunable(
        "copies",
        "copies sent of each datagram except gossip; a ping is repeated until its ack arrives",
        count(1, 4),
        |config| FieldRef::Copies(&mut config.copies),
    ),
    tunable(
        "copy-gap-min",
        "minimum delay between two copies",
        time(ms(0), ms(500)),
        |config| FieldRef::Time(&mut config.copy_gap.start),
    ),
    tunable(
        "copy-gap-max",
        "maximum delay between two copies",
        time(ms(0), ms(500)),
        |config| FieldRef::Time(&mut config.copy_gap.end),
    ),
    tunable(
        "announce-every",
        "interval for requesting the member list of a random member",
        time(secs(1), secs(3_600)),
        |config| FieldRef::Time(&mut config.announce_every),
    ),
    tunable(
        "announce-down-every",
        "interval for contacting a random member that is down",
        time(ms(100), secs(3_600)),
        |config| FieldRef::Time(&mut config.announce_down_every),
    ),
    tunable(
        "announce-lost-every",
        "interval at which each ring neighbour contacts a member that failed recently",
        time(ms(50), secs(60)),
        |config| FieldRef::Time(&mut config.announce_lost_every),
    ),
    tunable(
        "announce-lost-for",
        "for how long after its failure a member is contacted at this interval",
        time(ms(0), secs(24 * 3_600)),
        |config| FieldRef::Time(&mut config.announce_lost_for),
    ),
    tunable(
        "announce-retry",
        "interval for contacting known members while none is alive",
        time(ms(50), secs(60)),
        |config| FieldRef::Time(&mut config.announce_retry),
    ),
    tunable(
        "remember-left-for",
        "how long a member that has left is remembered",
        time(secs(60), secs(30 * 24 * 3_600)),
        |config| FieldRef::Time(&mut config.remember_left_for),
    ),
];

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

const fn time(least: Duration, most: Duration) -> (TunableValue, TunableValue) {
    (TunableValue::Time(least), TunableValue::Time(most))
}

const fn count(least: usize, most: usize) -> (TunableValue, TunableValue) {
    (TunableValue::Count(least), TunableValue::Count(most))
}

const fn tunable(
    name: &'static str,
    description: &'static str,
    (least, most): (TunableValue, TunableValue),
    slot: fn(&mut MembershipConfig) -> FieldRef<'_>,
) -> Tunable {
    Tunable {
        name,
        description,
        least,
        most,
        slot,
    }
}

fn names() -> String {
    TUNABLES.each_ref().map(|tunable| tunable.name).join(", ")
}

impl fmt::Debug for Tunable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Tunable({})", self.name)
    }
}

impl Tunable {
    /// Returns the setting with this name.
    pub fn named(name: &str) -> Result<&'static Self, TunableError> {
        let found = TUNABLES.iter().find(|tunable| tunable.name == name);
        found.ok_or_else(|| TunableError::Unknown(name.to_owned()))
    }

    /// Returns the value in a configuration.
    pub fn value(&self, config: &MembershipConfig) -> TunableValue {
        let mut config = config.clone();
        match (self.slot)(&mut config) {
            FieldRef::Time(time) => TunableValue::Time(*time),
            FieldRef::Count(count) => TunableValue::Count(*count),
            FieldRef::Copies(copies) => TunableValue::Count(usize::from(*copies)),
            FieldRef::Switch(on) => TunableValue::Switch(*on),
        }
    }

    /// Parses a value and checks its limits.
    pub fn read(&self, text: &str) -> Result<TunableValue, TunableError> {
        let (value, expected) = match self.least {
            TunableValue::Time(_) => (
                read_time(text),
                "a duration, for example 500ms, 2s, 1m, 1h or 1d",
            ),
            TunableValue::Count(_) => (text.parse().ok().map(TunableValue::Count), "a number"),
            TunableValue::Switch(_) => (read_switch(text), "on or off"),
        };
        let value = value.ok_or_else(|| TunableError::Malformed {
            name: self.name,
            given: text.to_owned(),
            expected,
        })?;
        self.check(value, (self.least, self.most), "")?;
        Ok(value)
    }

    fn check(
        &self,
        value: TunableValue,
        (least, most): (TunableValue, TunableValue),
        reason: &'static str,
    ) -> Result<(), TunableError> {
        if (least..=most).contains(&value) {
            return Ok(());
        }
        Err(TunableError::OutOfBounds {
            name: self.name,
            value,
            least,
            most,
            reason,
        })
    }
}

/// Accepts only whole milliseconds.
pub(crate) fn read_time(text: &str) -> Option<TunableValue> {
    let time = parse_duration(text)?;
    time.subsec_nanos()
        .is_multiple_of(1_000_000)
        .then_some(TunableValue::Time(time))
}

fn read_switch(text: &str) -> Option<TunableValue> {
    match text {
        "on" => Some(TunableValue::Switch(true)),
        "off" => Some(TunableValue::Switch(false)),
        _ => None,
    }
}

/// The name and valid value of a setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TunableOverride {
    /// Name of the setting.
    pub name: &'static str,
    /// New value.
    pub value: TunableValue,
}

impl FromStr for TunableOverride {
    type Err = TunableError;

    fn from_str(text: &str) -> Result<Self, TunableError> {
        let halves = text.split_once('=');
        let (name, value) = halves.ok_or_else(|| TunableError::NoSetting(text.to_owned()))?;
        let tunable = Tunable::named(name)?;
        Ok(Self {
            name: tunable.name,
            value: tunable.read(value)?,
        })
    }
}

impl MembershipConfig {
    /// Returns the configuration with changed settings, if the result is valid.
    pub fn with(
        mut self,
        settings: impl IntoIterator<Item = TunableOverride>,
    ) -> Result<Self, TunableError> {
        for TunableOverride { name, value } in settings {
            match ((Tunable::named(name)?.slot)(&mut self), value) {
                (FieldRef::Time(slot), TunableValue::Time(time)) => *slot = time,
                (FieldRef::Count(slot), TunableValue::Count(count)) => *slot = count,
                (FieldRef::Copies(slot), TunableValue::Count(count)) => {
                    *slot = u8::try_from(count).unwrap_or(u8::MAX);
                }
                (FieldRef::Switch(slot), TunableValue::Switch(on)) => *slot = on,
                (
                    FieldRef::Time(_)
                    | FieldRef::Count(_)
                    | FieldRef::Copies(_)
                    | FieldRef::Switch(_),
                    other,
                ) => {
                    return Err(TunableError::Malformed {
                        name,
                        given: other.to_string(),
                        expected: "a value of another type",
                    });
                }
            }
        }
        self.check()?;
        Ok(self)
    }

    /// Returns an error if a value is outside of its limits or contradicts another one.
    pub fn check(&self) -> Result<(), TunableError> {
        for tunable in &TUNABLES {
            let (least, most) = (tunable.least, tunable.most);
            let (least, most, reason) = match tunable.name {
                "probe-timeout" => (
                    least,
                    TunableValue::Time(self.probe_period / 2),
                    " (at most half of probe-period)",
                ),
                "suspect-for" => (
                    TunableValue::Time(self.probe_timeout),
                    most,
                    " (at least probe-timeout)",
                ),
                "copy-gap-max" => (
                    TunableValue::Time(self.copy_gap.start),
                    most,
                    " (at least copy-gap-min)",
                ),
                _ => (least, most, ""),
            };
            let bounds = (least.max(tunable.least), most.min(tunable.most));
            tunable.check(tunable.value(self), bounds, reason)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::{membership::Profile, model::Mutated};

    const PROFILES: [Profile; 3] = [Profile::Lan, Profile::Wan, Profile::Local];

    fn set(profile: Profile, settings: &[&str]) -> Result<MembershipConfig, TunableError> {
        let settings: Result<Vec<TunableOverride>, _> =
            settings.iter().map(|one| one.parse()).collect();
        MembershipConfig::of(profile).with(settings?)
    }

    #[test]
    fn every_profile_is_within_the_limits() {
        for profile in PROFILES {
            assert_eq!(MembershipConfig::of(profile).check(), Ok(()));
            assert_eq!(MembershipConfig::of(profile).profile, profile);
        }
    }

    #[test]
    fn every_config_field_is_a_setting_that_round_trips() {
        // A new field causes a compiler error here until it is handled.
        let MembershipConfig {
            profile: _,
            probe_period: _,
            neighbour_silence: _,
            probe_timeout: _,
            indirect_probes: _,
            stream_ping: _,
            suspect_for: _,
            gossip_every: _,
            gossip_to: _,
            copies: _,
            copy_gap: _,
            announce_every: _,
            announce_down_every: _,
            announce_lost_every: _,
            announce_lost_for: _,
            announce_retry: _,
            remember_left_for: _,
            mutated: _,
        } = MembershipConfig::lan();
        let names: BTreeSet<&str> = TUNABLES.iter().map(|tunable| tunable.name).collect();
        assert_eq!(names.len(), TUNABLES.len());

        // Changing one setting must not change another.
        for tunable in &TUNABLES {
            for value in [tunable.least, tunable.most] {
                let written = value.to_string();
                assert_eq!(tunable.read(&written), Ok(value), "{tunable:?}");
            }
            let lan = MembershipConfig::lan();
            let mut changed = lan.clone();
            match (tunable.slot)(&mut changed) {
                FieldRef::Time(time) => *time += ms(1),
                FieldRef::Count(count) => *count += 1,
                FieldRef::Copies(copies) => *copies += 1,
                FieldRef::Switch(on) => *on = !*on,
            }
            for other in &TUNABLES {
                let differs = other.value(&changed) != other.value(&lan);
                assert_eq!(differs, other.name == tunable.name);
            }
            let setting = format!("{}={}", tunable.name, tunable.value(&changed));
            assert_eq!(set(Profile::Lan, &[&setting]), Ok(changed));
        }
    }

    #[test]
    fn unset_settings_come_from_the_profile() {
        let set = set(Profile::Wan, &["probe-period=3s", "copies=1"]).unwrap();

        let expected = MembershipConfig {
            probe_period: secs(3),
            copies: 1,
            ..MembershipConfig::wan()
        };
        assert_eq!(set, expected);
        assert_eq!(set.mutated, Mutated::default());
    }

    #[test]
    fn invalid_setting_is_rejected_with_value_and_limits() {
        for (given, reported) in [
            (
                "probe-period=0ms",
                "probe-period=0s is out of range: 20ms to 1m",
            ),
            (
                "probe-period=2h",
                "probe-period=2h is out of range: 20ms to 1m",
            ),
            ("copies=9", "copies=9 is out of range: 1 to 4"),
            ("gossip-to=0", "gossip-to=0 is out of range: 1 to 16"),
            (
                "remember-left-for=31d",
                "remember-left-for=31d is out of range: 1m to 30d",
            ),
            (
                "probe-timeout=600ms",
                "probe-timeout=600ms is out of range: 5ms to 500ms (at most half of probe-period)",
            ),
            (
                "suspect-for=100ms",
                "suspect-for=100ms is out of range: 150ms to 10m (at least probe-timeout)",
            ),
            (
                "copy-gap-max=1ms",
                "copy-gap-max=1ms is out of range: 5ms to 500ms (at least copy-gap-min)",
            ),
            (
                "suspect-for=fast",
                "suspect-for=fast: expected a duration, for example 500ms, 2s, 1m, 1h or 1d",
            ),
            ("copies=two", "copies=two: expected a number"),
            ("stream-ping=yes", "stream-ping=yes: expected on or off"),
            (
                "probe-period",
                "\"probe-period\" is not NAME=VALUE, for example probe-period=500ms",
            ),
        ] {
            let refused = set(Profile::Lan, &[given]).unwrap_err();

            assert_eq!(refused.to_string(), reported, "{given}");
        }
        let unknown = set(Profile::Lan, &["period=1s"]).unwrap_err().to_string();
        assert!(
            unknown
                .starts_with("unknown membership setting \"period\"; valid names: probe-period, ")
        );
        assert!(
            "probe-period=99999999999999999999s"
                .parse::<TunableOverride>()
                .is_err()
        );
    }
}
