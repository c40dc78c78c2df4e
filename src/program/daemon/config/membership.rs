//! Settings of failure detection: `NAME=VALUE` on the command line, a table in the configuration file.

use std::{collections::BTreeMap, fmt};

use serde::{
    Deserialize, Deserializer,
    de::{self, DeserializeSeed, MapAccess, Visitor},
};
use weft_core::membership::{
    MembershipConfig, Profile, Tunable, TunableError, TunableOverride, TunableValue,
};

use super::setting::RawSetting;

/// The explicit settings of failure detection. The profile provides the others.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MembershipOverrides(BTreeMap<&'static str, TunableValue>);

impl<'de> Deserialize<'de> for MembershipOverrides {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(OverridesVisitor)
    }
}

/// Reads the table `[membership]`. Each setting is checked where it is read, so that an error has its line number.
struct OverridesVisitor;

impl<'de> Visitor<'de> for OverridesVisitor {
    type Value = MembershipOverrides;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a table with settings of failure detection")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut table: A) -> Result<MembershipOverrides, A::Error> {
        let mut settings = Vec::new();
        while let Some(name) = table.next_key::<String>()? {
            settings.push(table.next_value_seed(SettingSeed(&name))?);
        }
        Ok(settings.into_iter().collect())
    }
}

/// Reads the value of the setting with this name.
struct SettingSeed<'a>(&'a str);

impl<'de> DeserializeSeed<'de> for SettingSeed<'_> {
    type Value = TunableOverride;

    fn deserialize<D: Deserializer<'de>>(self, value: D) -> Result<TunableOverride, D::Error> {
        let Self(name) = self;
        if let Err(unknown) = Tunable::named(name) {
            // TOML assigns all lines below the header to the table, also those that were appended to the file later.
            let message = format!(
                "{unknown}. If it is a setting of the node, move it above the line [membership]"
            );
            return Err(de::Error::custom(message));
        }
        let value = RawSetting::deserialize(value)?.text();
        let setting = format!("{name}={}", value.trim()).parse();
        setting.map_err(de::Error::custom)
    }
}

impl FromIterator<TunableOverride> for MembershipOverrides {
    /// If a setting occurs twice, the last value applies.
    fn from_iter<I: IntoIterator<Item = TunableOverride>>(settings: I) -> Self {
        let set = settings.into_iter();
        Self(set.map(|set| (set.name, set.value)).collect())
    }
}

impl MembershipOverrides {
    /// Merges two layers. Values of `self` override those of `lower`.
    pub(super) fn over(self, lower: Self) -> Self {
        let mut all = lower.0;
        all.extend(self.0);
        Self(all)
    }

    /// Applies the settings to a profile.
    pub(super) fn of(&self, profile: Profile) -> Result<MembershipConfig, TunableError> {
        let set = self.0.iter();
        let settings = set.map(|(&name, &value)| TunableOverride { name, value });
        MembershipConfig::of(profile).with(settings)
    }
}
