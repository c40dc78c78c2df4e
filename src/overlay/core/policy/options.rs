//! The options of a network that define its policy.

use std::collections::BTreeMap;

use super::{ALLOW, AllowError, AllowList, PolicyMode};
use crate::{
    keys,
    model::{Name, NetworkRecord},
};

/// The option with the [`PolicyMode`].
pub const MODE_OPTION: &str = keys::POLICY;
/// The number of changes of the policy. By it, a node recognises the older record of a restored cluster.
pub const REVISION_OPTION: &str = keys::POLICY_REVISION;
/// The only driver with policies.
const OVERLAY: &str = "overlay";

type Options = BTreeMap<String, String>;

/// The policy in the options of a network.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct NetworkPolicy {
    /// The mode.
    pub mode: PolicyMode,
    /// The permissions of all its containers.
    pub allow: AllowList,
}

/// Why options are refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PolicyOptionError {
    /// The mode is unknown.
    #[error("the option {MODE_OPTION} is {0:?}: use open, audit or enforce")]
    Mode(String),
    /// The list is invalid.
    #[error("the option {ALLOW} is invalid: {0}")]
    Allow(#[from] AllowError),
    /// The driver would ignore the policy.
    #[error("the option {MODE_OPTION} needs the driver {OVERLAY}")]
    Driver,
    /// A user has set the revision.
    #[error("only Weft sets the option {REVISION_OPTION}: leave it out")]
    Revision,
}

impl NetworkPolicy {
    /// Reads the policy of a network.
    pub fn of(network: &NetworkRecord) -> Self {
        Self::read(&network.driver, &network.options)
    }

    /// Reads options. An older node may have stored invalid ones: an unknown mode enforces, and an invalid list is empty.
    pub fn read(driver: &Name, options: &Options) -> Self {
        if driver.as_str() != OVERLAY {
            return Self::default();
        }
        Self {
            mode: PolicyMode::of(driver, options),
            allow: read_allow(options).unwrap_or_default(),
        }
    }

    /// Returns whether the nodes need rules for it.
    pub fn is_active(&self) -> bool {
        self.mode != PolicyMode::Open
    }

    /// Returns whether connections without a permission are refused.
    pub fn is_enforced(&self) -> bool {
        self.mode == PolicyMode::Enforce
    }
}

/// Checks the options that a user sets.
pub fn check_options(driver: &Name, options: &Options) -> Result<(), PolicyOptionError> {
    if options.contains_key(REVISION_OPTION) {
        return Err(PolicyOptionError::Revision);
    }
    read_allow(options)?;
    if read_mode(options)? != PolicyMode::Open && driver.as_str() != OVERLAY {
        return Err(PolicyOptionError::Driver);
    }
    Ok(())
}

/// Returns whether an option belongs to the policy.
pub fn is_policy_option(name: &str) -> bool {
    [MODE_OPTION, ALLOW, REVISION_OPTION].contains(&name)
}

/// Returns an option of the policy that a container runtime requests for an existing network, and that the network lacks.
pub fn differing_option(network: &NetworkRecord, requested: &Options) -> Option<String> {
    let has_mode = read_mode(requested) == read_mode(&network.options);
    let has_allow = read_allow(requested) == read_allow(&network.options);
    let options = [(MODE_OPTION, has_mode), (ALLOW, has_allow)];
    let mut differing = options.into_iter().filter(|(_, is_same)| !is_same);
    differing.find_map(|(name, _)| Some(format!("{name}={}", requested.get(name)?)))
}

/// Returns the number of changes of a network's policy.
pub fn revision(network: &NetworkRecord) -> u64 {
    let text = network.options.get(REVISION_OPTION);
    text.and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Returns a network with the policy of another record of it.
pub fn with_policy_of(mut network: NetworkRecord, other: &NetworkRecord) -> NetworkRecord {
    network.options.retain(|name, _| !is_policy_option(name));
    let options = other.options.clone().into_iter();
    let options = options.filter(|(name, _)| is_policy_option(name));
    network.options.extend(options);
    network
}

fn read_mode(options: &Options) -> Result<PolicyMode, PolicyOptionError> {
    PolicyMode::parse(options).map_err(|text| PolicyOptionError::Mode(text.to_owned()))
}

fn read_allow(options: &Options) -> Result<AllowList, AllowError> {
    options.get(ALLOW).map_or("", String::as_str).parse()
}
