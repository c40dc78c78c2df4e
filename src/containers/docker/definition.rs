//! What a user has specified for a network in Docker or Compose.
//!
//! Compose accepts an existing network only if it has the labels and options of the file. So the cluster stores them, as JSON in an
//! option that all releases can read, and the copy on each host gets exactly these.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weft_core::{
    model::{INTERNAL_OPTION, NetworkRecord, is_internal},
    overlay::{ENCRYPTED_OPTION, is_encrypted},
};

/// Driver option or IPAM option of a Docker network with the name of its Weft network. Also a label with its id.
pub(super) const NETWORK_OPTION: &str = "weft.network";
/// Driver option of a Docker network that only keeps the engine's bridges out of a subnet.
pub(super) const RESERVED_OPTION: &str = "weft.reserved";
/// Option of a Weft network with its [`NetworkDefinition`].
pub(super) const DEFINITION_OPTION: &str = "weft.docker";
/// Options that newer engines add themselves.
const ADDED_BY_ENGINE: [&str; 2] = [
    "com.docker.network.enable_ipv4",
    "com.docker.network.enable_ipv6",
];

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
}

impl NetworkDefinition {
    /// Returns the definition of a network; `None` if it was not created through Docker.
    pub(super) fn of(network: &NetworkRecord) -> Option<Self> {
        serde_json::from_str(network.options.get(DEFINITION_OPTION)?).ok()
    }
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

/// Checks that an existing network has what a Docker network requests. Returns the difference otherwise.
///
/// Encryption is not compared, because it can be turned on.
pub(super) fn check_options(
    network: &NetworkRecord,
    options: &TextOptions,
    internal: bool,
) -> Result<(), String> {
    if is_internal(&network.options) && !internal {
        return Err("it is internal".to_owned());
    }
    // With the name among the driver options, earlier releases have ignored the others.
    if options.contains_key(NETWORK_OPTION) {
        return Ok(());
    }
    let mut added = added_options(network, options);
    added.remove(ENCRYPTED_OPTION);
    match added.first_key_value() {
        Some((name, value)) => Err(format!("it does not have the option {name}={value}")),
        None => Ok(()),
    }
}

/// Returns whether a Docker network requests an encryption that the network lacks.
pub(super) fn needs_encryption(network: &NetworkRecord, options: &TextOptions) -> bool {
    is_encrypted(options) && !is_encrypted(&network.options)
}

/// Describes a difference to the existing network, with the remedy.
pub(super) fn describe_difference(network: &NetworkRecord, difference: &str) -> String {
    let name = &network.name;
    format!(
        "the cluster already has a network {name}, and {difference}: use the same settings (`weft network inspect {name}` shows them), or remove that network with `weft network rm {name}`"
    )
}

/// Returns the command and the Compose file that create a network.
pub(super) fn usage(driver: &str) -> String {
    format!(
        "use `docker network create --driver {driver} --ipam-driver {driver} NAME`, or in a Compose file `networks: {{default: {{driver: {driver}, ipam: {{driver: {driver}}}}}}}`"
    )
}
