//! What a user has specified for a network in Docker or Compose.
//!
//! Compose accepts an existing network only if it has the labels and options of the file. So the cluster stores them, as JSON in an
//! option that all releases can read, and the copy on each host gets exactly these.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weft_controller::{ControllerError, PROJECT_LABEL, UpdateNetwork};
use weft_core::{
    keys,
    model::{INTERNAL_OPTION, NetworkRecord, Prefix, is_internal},
    overlay::{ENCRYPTED_OPTION, is_encrypted},
    phrases::BEFORE_OPTION,
    policy::{ALLOW, AllowList, MODE_OPTION, NetworkPolicy, Permission, differing_option},
};

pub(super) use weft_controller::DEFINITION_OPTION;

/// Driver option or IPAM option of a Docker network with the name of its Weft network. Also a label with its id.
pub(super) const NETWORK_OPTION: &str = keys::NETWORK;
/// Driver option of a Docker network that only keeps the engine's bridges out of a subnet.
pub(super) const RESERVED_OPTION: &str = keys::RESERVED;
/// Driver option with the beginning of the names of containers' interfaces.
pub(super) const PREFIX_OPTION: &str = "com.docker.network.container_iface_prefix";
/// Driver option of an endpoint with its MAC address. Docker 25 to 28 ignore the usual setting when they connect an existing container.
pub(super) const MAC_OPTION: &str = keys::MAC;
pub(super) const VERSION_LABEL: &str = "com.docker.compose.version";
/// Options that newer engines add themselves.
const ADDED_BY_ENGINE: [&str; 2] = [
    "com.docker.network.enable_ipv4",
    "com.docker.network.enable_ipv6",
];
/// Maximum size of the permissions of former files, in bytes. Beyond it, the oldest are evicted, and count as new again.
const FORMER_BYTES_MAX: usize = 8 * 1024;

pub(super) type TextOptions = BTreeMap<String, String>;

/// The properties of a Docker network that its record in the cluster lacks.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[serde(default)]
pub(super) struct NetworkDefinition {
    pub(super) labels: TextOptions,
    pub(super) options: TextOptions,
    pub(super) ipam_options: TextOptions,
    /// Its address ranges and auxiliary addresses.
    pub(super) ranges: BTreeSet<String>,
    /// The items of `weft.allow` in the former files, the newest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) former_allow: Vec<String>,
}

impl NetworkDefinition {
    /// Returns the definition of a network; `None` if it was not created through Docker.
    pub(super) fn of(network: &NetworkRecord) -> Option<Self> {
        serde_json::from_str(network.options.get(DEFINITION_OPTION)?).ok()
    }

    /// Returns the value of [`DEFINITION_OPTION`].
    pub(super) fn encode(&self) -> String {
        serde_json::to_string(self).expect("maps of texts can be written as JSON")
    }

    /// Returns whether it is from the Compose project that has created a network.
    pub(super) fn is_of_same_project(&self, network: &NetworkRecord) -> bool {
        let project = self.labels.get(PROJECT_LABEL);
        project.is_some()
            && Self::of(network).is_some_and(|other| other.labels.get(PROJECT_LABEL) == project)
    }

    /// Returns the update that gives a network this definition; `None` if it has it, or has none.
    ///
    /// Options that the file has not changed stay, and so do the encryption and the ranges. The policy only gets a stricter mode,
    /// and no permission that was removed, because the file of one host may be out of date. The status reports the difference.
    pub(super) fn update_of(&self, network: &NetworkRecord) -> Option<UpdateNetwork> {
        let before = Self::of(network)?;
        let mut after = Self {
            former_allow: before.former_allow.clone(),
            ranges: before.ranges.clone(),
            ..self.clone()
        };
        // Another version of Compose is no change, so `up` needs no leader.
        let without_version = |definition: &Self| {
            let mut definition = definition.clone();
            definition.labels.remove(VERSION_LABEL);
            definition
        };
        if without_version(&after) == without_version(&before) {
            return None;
        }
        let mut options = added_options(network, &self.options);
        options.remove(ENCRYPTED_OPTION);
        if NetworkPolicy::read(&network.driver, &options).mode < NetworkPolicy::of(network).mode
            && options.remove(MODE_OPTION).is_some()
        {
            tracing::warn!(network = %network.name, "a Compose file asks for a weaker policy, ignored: use `weft network update`");
        }
        after.former_allow = before.known_permissions();
        if let Some(text) = options.get_mut(ALLOW)
            && let Ok(requested) = text.parse::<AllowList>()
        {
            let granted = after.granted(&requested, &NetworkPolicy::of(network).allow);
            if granted != requested {
                *text = granted.to_string();
            }
        }
        options.insert(DEFINITION_OPTION.to_owned(), after.encode());
        let removed = before.options.into_keys().filter(|name| {
            !self.options.contains_key(name)
                && network.options.contains_key(name)
                && ![ENCRYPTED_OPTION, MODE_OPTION].contains(&name.as_str())
        });
        Some(UpdateNetwork {
            options,
            remove_options: removed.collect(),
        })
    }

    /// Gives the options of a new network with this definition the policy of the network that it replaces.
    pub(super) fn inherit_policy(mut self, replaced: &NetworkRecord, options: &mut TextOptions) {
        options.remove(ALLOW);
        for name in [MODE_OPTION, ALLOW] {
            if let Some(value) = replaced.options.get(name) {
                options.insert(name.to_owned(), value.clone());
            }
        }
        self.former_allow = Self::of(replaced).unwrap_or_default().known_permissions();
        options.insert(DEFINITION_OPTION.to_owned(), self.encode());
    }

    /// Returns the permissions of this file and of the former ones.
    fn known_permissions(&self) -> Vec<String> {
        let own = self
            .options
            .get(ALLOW)
            .and_then(|text| text.parse::<AllowList>().ok())
            .unwrap_or_default();
        let mut seen = BTreeSet::new();
        let mut size = 0;
        own.iter()
            .map(Permission::to_string)
            .chain(self.former_allow.iter().cloned())
            .filter(|item| seen.insert(item.clone()))
            .take_while(|item| {
                size += item.len();
                size <= FORMER_BYTES_MAX
            })
            .collect()
    }

    /// Returns the requested permissions without those that were removed. A narrower one that has replaced them stays.
    fn granted(&self, requested: &AllowList, current: &AllowList) -> AllowList {
        let is_removed = |item: &&Permission| {
            self.former_allow.contains(&item.to_string()) && !current.includes(item)
        };
        let removed: AllowList = requested.iter().filter(is_removed).cloned().collect();
        let narrower = current.iter().filter(|item| removed.includes(item));
        let others = requested.iter().filter(|item| !is_removed(item));
        others.chain(narrower).cloned().collect()
    }
}

/// Returns the Compose project that has created a network.
pub(super) fn project_of(network: &NetworkRecord) -> Option<String> {
    NetworkDefinition::of(network)?.labels.remove(PROJECT_LABEL)
}

/// Returns the beginning of the names of containers' interfaces, if an option sets it.
pub(super) fn interface_prefix(network: &NetworkRecord) -> Option<&String> {
    network
        .options
        .get(PREFIX_OPTION)
        .filter(|prefix| !prefix.is_empty())
}

/// Returns the driver options of a Docker network without those that the engine has added.
pub(super) fn given_options(options: &TextOptions) -> TextOptions {
    let mut given = options.clone();
    given.retain(|name, _| !ADDED_BY_ENGINE.contains(&name.as_str()));
    given
}

/// Returns the options of the Weft network for the driver options of a Docker network.
pub(super) fn network_options(options: &TextOptions, internal: bool) -> TextOptions {
    let mut options = given_options(options);
    options.remove(NETWORK_OPTION);
    if internal {
        options.insert(INTERNAL_OPTION.to_owned(), "true".to_owned());
    }
    options
}

/// Returns the driver options of a Docker network that the Weft network does not have, and did not have when it was created.
pub(super) fn added_options(network: &NetworkRecord, options: &TextOptions) -> TextOptions {
    let defined = NetworkDefinition::of(network).unwrap_or_default().options;
    let mut added = network_options(options, false);
    // `weft network update` may have changed an option that the Compose file still has.
    added.retain(|name, value| {
        network.options.get(name) != Some(value) && defined.get(name) != Some(value)
    });
    added
}

/// What an existing network lacks that a Docker network requests.
#[derive(Debug, thiserror::Error)]
pub(super) enum Difference {
    #[error("it is internal")]
    Internal,
    #[error("it is not internal")]
    NotInternal,
    /// The name, or `NAME=VALUE`.
    #[error("it does not have the {BEFORE_OPTION}{0}")]
    Option(String),
    #[error("it lacks an address family")]
    Family,
    #[error("it does not have the range or auxiliary address {0}")]
    Range(String),
    #[error("it does not have the subnet {0} with this gateway")]
    Subnet(Prefix),
    #[error("it cannot be changed ({0})")]
    Unchangeable(Box<ControllerError>),
}

/// Checks that an existing network has what a Docker network requests. Returns the difference otherwise.
///
/// Encryption is not compared, because it can be turned on.
pub(super) fn check_options(
    network: &NetworkRecord,
    options: &TextOptions,
    internal: bool,
) -> Result<(), Difference> {
    if is_internal(&network.options) && !internal {
        return Err(Difference::Internal);
    }
    // With the name among the driver options, earlier releases have ignored the others. A policy must not be ignored.
    if options.contains_key(NETWORK_OPTION) {
        let differing = differing_option(network, options);
        return differing.map_or(Ok(()), |option| Err(Difference::Option(option.to_string())));
    }
    let mut added = added_options(network, options);
    added.remove(ENCRYPTED_OPTION);
    match added.first_key_value() {
        Some((name, value)) => Err(Difference::Option(format!("{name}={value}"))),
        None => Ok(()),
    }
}

/// Returns whether a Docker network requests an encryption that the network lacks.
pub(super) fn needs_encryption(network: &NetworkRecord, options: &TextOptions) -> bool {
    is_encrypted(options) && !is_encrypted(&network.options)
}

/// Describes a difference to the existing network, with the remedy.
pub(super) fn describe_difference(network: &NetworkRecord, difference: &Difference) -> String {
    let name = &network.name;
    let removal = if project_of(network).is_some() {
        format!(
            "run `docker compose down` on every host, then `weft network rm {name}`, then `docker compose up`"
        )
    } else {
        format!("remove that network with `weft network rm {name}`")
    };
    format!(
        "the cluster already has a network {name}, and {difference}: use the same settings (`weft network inspect {name}` shows them), or {removal}"
    )
}

/// Returns the command and the Compose file that create a network.
pub(super) fn usage(driver: &str) -> String {
    format!(
        "use `docker network create --driver {driver} --ipam-driver {driver} NAME`, or in a Compose file `networks: {{default: {{driver: {driver}, ipam: {{driver: {driver}}}}}}}`"
    )
}

#[cfg(test)]
mod tests {
    use weft_core::model::{Name, NetworkId};

    use super::*;

    #[test]
    fn file_grants_new_permissions_but_no_removed_ones() {
        let mut network = created("debug, proxy");

        for (requested, granted) in [
            ("proxy:80", "proxy:80"),
            ("debug, proxy", "proxy:80"),
            ("backup, debug, proxy:80", "backup, proxy:80"),
            ("backup", "backup"),
        ] {
            apply(&mut network, requested);

            assert_eq!(network.options[ALLOW], granted, "{requested}");
        }
    }

    #[test]
    fn permission_that_a_command_has_restored_stays() {
        let mut network = created("debug");
        apply(&mut network, "proxy");
        network.options.insert(ALLOW.to_owned(), "debug".to_owned());

        apply(&mut network, "backup, debug");

        assert_eq!(network.options[ALLOW], "backup, debug");
    }

    #[test]
    fn removed_permissions_do_not_return_with_a_replaced_network() {
        let mut old = created("debug");
        apply(&mut old, "proxy");
        old.options.remove(ALLOW);
        let mut new = created("proxy");

        file("proxy").inherit_policy(&old, &mut new.options);
        apply(&mut new, "backup, debug, proxy");

        assert_eq!(new.options[ALLOW], "backup");
    }

    fn file(allow: &str) -> NetworkDefinition {
        NetworkDefinition {
            options: [(ALLOW.to_owned(), allow.to_owned())].into(),
            ..NetworkDefinition::default()
        }
    }

    fn created(allow: &str) -> NetworkRecord {
        let mut options = file(allow).options;
        options.insert(DEFINITION_OPTION.to_owned(), file(allow).encode());
        NetworkRecord {
            id: NetworkId(1),
            name: Name::new("shop").unwrap(),
            driver: Name::new("overlay").unwrap(),
            options,
            subnets: Vec::new(),
        }
    }

    fn apply(network: &mut NetworkRecord, allow: &str) {
        let update = file(allow).update_of(network).unwrap();
        network.options.extend(update.options);
    }
}
