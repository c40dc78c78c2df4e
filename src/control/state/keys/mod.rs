//! The labels and options that begin with `weft.`. Each is declared once, so that one without an effect can be reported.

mod table;

use std::fmt;

pub use self::table::*;

pub const PREFIX: &str = "weft.";
/// Number of characters of an unknown key that are compared with the known ones.
const COMPARED_MAX: usize = 64;

/// Where a key occurs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum KeyPlace {
    /// The letter case of its key is ignored.
    ContainerLabel,
    /// Weft's part of a container runtime adds it to the labels of a container.
    RuntimeLabel,
    /// A node adds it to the labels that it publishes.
    ReplicatedLabel,
    NetworkOption,
    /// Of a network or an endpoint in Docker or Podman.
    RuntimeOption,
    /// Of a network in Docker.
    NetworkLabel,
}

#[non_exhaustive]
pub struct KeyDeclaration {
    pub name: &'static str,
    pub places: &'static [KeyPlace],
    /// `None` if only Weft sets it.
    pub of_user: Option<UserKey>,
}

#[non_exhaustive]
pub struct UserKey {
    accepts: fn(&str) -> bool,
    /// For messages and the manual.
    pub values: &'static str,
    pub effect: &'static str,
}

/// Why a label or an option has no effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    #[error("it is unknown (the nearest key is {0})")]
    Unknown(&'static str),
    #[error("it must be {0}")]
    OtherPlace(KeyPlace),
    #[error("only Weft sets it")]
    Private,
    #[error("its value must be {0}")]
    Value(&'static str),
    #[error("only Docker and Podman apply it")]
    OtherRuntime,
    #[error("it is a driver option of the container's endpoint")]
    EndpointOption,
    #[error("the same key in another letter case has another value")]
    Repeated,
}

/// Returns whether a key begins with [`PREFIX`], in any letter case.
pub fn is_of_weft(key: &str) -> bool {
    let beginning = key.trim_start().get(..PREFIX.len());
    beginning.is_some_and(|beginning| beginning.eq_ignore_ascii_case(PREFIX))
}

/// Returns whether a label is for Weft, and has an effect only while its container is in a network of Weft.
pub fn needs_network(key: &str) -> bool {
    is_of_weft(key) && key != COMPOSE_NODE
}

/// Checks that a label or an option can have an effect in its place. Accepts the keys of other programs.
pub fn check(place: KeyPlace, key: &str, value: &str) -> Result<(), KeyError> {
    if !is_of_weft(key) {
        return Ok(());
    }
    let is_label = place == KeyPlace::ContainerLabel;
    let lower_case = key.to_ascii_lowercase();
    let name = if is_label { &lower_case } else { key };
    let is_declared = |declared: &&KeyDeclaration| {
        declared.name == name || (declared.name.ends_with('.') && name.starts_with(declared.name))
    };
    let Some(declared) = KEYS.iter().find(is_declared) else {
        return Err(KeyError::Unknown(nearest(&lower_case)));
    };
    let is_in_place = declared.places.contains(&place);
    match &declared.of_user {
        None if !is_in_place => Err(KeyError::Private),
        Some(_) if !is_in_place => Err(KeyError::OtherPlace(declared.places[0])),
        Some(key) if !(key.accepts)(value) => Err(KeyError::Value(key.values)),
        Some(_) | None => Ok(()),
    }
}

/// Returns whether Weft's part of a container runtime sets a label.
pub fn is_of_runtime(key: &str) -> bool {
    is_of_weft(key) && check(KeyPlace::RuntimeLabel, key, "").is_ok()
}

/// Returns the label that reports a key without an effect. It lacks the value, which may be a secret.
pub fn unused_label(key: &str, reason: KeyError) -> (String, String) {
    (format!("{UNUSED}{key}"), reason.to_string())
}

pub fn parse_boolean(value: &str) -> Option<bool> {
    value.trim().to_ascii_lowercase().parse().ok()
}

fn nearest(key: &str) -> &'static str {
    let key: String = key.chars().take(COMPARED_MAX).collect();
    let names = KEYS
        .iter()
        .filter(|declared| declared.of_user.is_some())
        .map(|declared| declared.name);
    names
        .min_by_key(|name| strsim::osa_distance(&key, name))
        .unwrap_or(PREFIX)
}

impl fmt::Display for KeyPlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ContainerLabel | Self::RuntimeLabel | Self::ReplicatedLabel => {
                "a label of a container"
            }
            Self::NetworkOption => "an option of a network",
            Self::RuntimeOption => "an option of a network in Docker or Podman",
            Self::NetworkLabel => "a label of a network",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{KeyError::*, KeyPlace::*, *};

    #[test]
    fn key_without_an_effect_is_rejected_with_the_reason() {
        for (place, key, value, expected) in [
            (ContainerLabel, "Weft.On", "10.0.0.1", None),
            (ContainerLabel, "weftä.on", "", None),
            (ContainerLabel, PENDING, "", Some(Private)),
            (RuntimeLabel, PENDING, "", None),
            (ContainerLabel, "weft.onn", "", Some(Unknown(ON))),
            (ContainerLabel, " weft.on", "", Some(Unknown(ON))),
            (
                ContainerLabel,
                POLICY,
                "enforce",
                Some(OtherPlace(NetworkOption)),
            ),
            (ContainerLabel, OWNER, "shop", Some(Private)),
            (ContainerLabel, PROBE, " False", None),
            (ContainerLabel, PROBE, "no", Some(Value("true or false"))),
            (NetworkOption, "weft.ipam.pool.0", "", None),
            (NetworkOption, "WEFT.HOSTS", "all", Some(Unknown(HOSTS))),
            (
                NetworkLabel,
                POLICY,
                "enforce",
                Some(OtherPlace(NetworkOption)),
            ),
        ] {
            assert_eq!(check(place, key, value).err(), expected, "{key}");
        }
    }
}
