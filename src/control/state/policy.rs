//! Whether a network has a policy. The leader admits no older node then, and a backup needs a newer format.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    keys,
    model::{Name, NetworkRecord},
};

/// The capability of nodes that apply policies. Older nodes would ignore them.
pub const POLICY_CAPABILITY: &str = "policy";

/// What happens to a connection without a permission. A later mode is stricter.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum PolicyMode {
    /// It passes, and no rule exists.
    #[default]
    Open,
    /// It passes, and is recorded.
    Audit,
    /// It is refused, and recorded.
    Enforce,
}

impl PolicyMode {
    /// Reads the option. Returns its value if that is no mode.
    #[doc(hidden)]
    pub fn parse(options: &BTreeMap<String, String>) -> Result<Self, &str> {
        let text = options.get(keys::POLICY).map_or("open", String::as_str);
        match text.trim().to_ascii_lowercase().as_str() {
            "open" => Ok(Self::Open),
            "audit" => Ok(Self::Audit),
            "enforce" => Ok(Self::Enforce),
            _ => Err(text),
        }
    }

    /// Returns the mode of a network. An older node may have stored an unknown one, which enforces.
    #[doc(hidden)]
    pub fn of(driver: &Name, options: &BTreeMap<String, String>) -> Self {
        if driver.as_str() != "overlay" {
            return Self::Open;
        }
        Self::parse(options).unwrap_or(Self::Enforce)
    }
}

/// Returns whether one of these networks has a policy, so that the cluster must not have an older node.
pub fn any_active<'a>(networks: impl IntoIterator<Item = &'a NetworkRecord>) -> bool {
    let mut networks = networks.into_iter();
    networks.any(|network| PolicyMode::of(&network.driver, &network.options) != PolicyMode::Open)
}
