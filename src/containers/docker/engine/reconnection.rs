//! Connects a stopped container again to the network with a name, and keeps the settings that the user has chosen.

use std::net::IpAddr;

use serde::de::IgnoredAny;
use serde_json::{Value, json};
use weft_core::{diagnosis::quote, model::printable};
use weft_plugin::{CallError, Client};

use super::{
    ContainerFiles,
    container_list::ContainerSummary,
    listing::{EngineNetwork, short_id},
};
use crate::docker::definition::MAC_OPTION;

/// The fields for the fixed addresses of an endpoint, with their flags.
const FIXED_ADDRESSES: [(&str, &str); 2] = [("IPv4Address", "--ip"), ("IPv6Address", "--ip6")];
/// The settings of an endpoint that are left from its last start. A user has chosen the others.
const OF_LAST_START: [&str; 10] = [
    "NetworkID",
    "EndpointID",
    "Gateway",
    "IPAddress",
    "IPPrefixLen",
    "IPv6Gateway",
    "GlobalIPv6Address",
    "GlobalIPv6PrefixLen",
    "MacAddress",
    "DNSNames",
];

/// Connects a container if it still `is_stale`. If the engine lacks the network, the container then refers to it only by its name.
pub(super) async fn reconnect(
    client: &Client,
    files: &ContainerFiles,
    id: &str,
    network: &str,
    is_stale: impl Fn(&ContainerSummary) -> bool,
) -> Result<(), CallError> {
    let container = inspect(client, id).await?;
    let Some(settings) = container.settings(network).filter(|_| is_stale(&container)) else {
        return Ok(());
    };
    let mut settings = settings.clone();
    settings.retain(|name, _| !OF_LAST_START.contains(&name.as_str()));
    let mut settings = Value::Object(settings);
    let file = files.read(id).await;
    if file.is_none() {
        tracing::warn!(
            container = id,
            network,
            "cannot read the engine's data directory: a fixed MAC address of this container may be lost; if it has one, create it again"
        );
    }
    if let Some(mac) = file.as_ref().and_then(|file| file.chosen_mac(network)) {
        settings["MacAddress"] = json!(mac);
        let mut options = settings["DriverOpts"]
            .as_object()
            .cloned()
            .unwrap_or_default();
        options.insert(MAC_OPTION.to_owned(), json!(mac));
        settings["DriverOpts"] = options.into();
    }
    // This replaces the settings of the same name in one step.
    let request = json!({"Container": id, "EndpointConfig": settings});
    let path = format!("/networks/{network}/connect");
    client.post::<IgnoredAny>(&path, &request).await.map(drop)
}

/// Returns the commands with which an operator moves a listed container to a network.
pub(super) async fn reconnect_command(
    client: &Client,
    container: &ContainerSummary,
    network: &EngineNetwork,
) -> String {
    let name = container.name();
    let connect = connect_command(client, &container.id, name, network).await;
    format!(
        "docker network disconnect --force {} {name} && {connect}",
        network.name
    )
}

/// Returns the command that connects a container as it is now: with its aliases, such as the name of its service, and with those of
/// its fixed addresses that the network has.
pub(super) async fn connect_command(
    client: &Client,
    id: &str,
    name: &str,
    network: &EngineNetwork,
) -> String {
    // Without the inspection, the command still connects it.
    let inspected = inspect(client, id).await.unwrap_or_default();
    let setting = |key| inspected.settings(&network.name)?.get(key);
    let aliases = setting("Aliases").and_then(Value::as_array);
    let aliases = aliases.into_iter().flatten().filter_map(Value::as_str);
    let aliases = aliases
        .filter(|alias| *alias != name && short_id(id) != Some(alias))
        .map(|alias| format!(" --alias={}", quote(&printable(alias))));
    // A missing copy has no subnets yet.
    let subnets = network.subnets();
    let addresses = FIXED_ADDRESSES.iter().filter_map(|(key, flag)| {
        let address: IpAddr = setting("IPAMConfig")?.get(key)?.as_str()?.parse().ok()?;
        (subnets.is_empty() || subnets.iter().any(|subnet| subnet.0.contains(&address)))
            .then(|| format!(" {flag}={address}"))
    });
    let flags: String = aliases.chain(addresses).collect();
    format!("docker network connect{flags} {} {name}", network.name)
}

/// The list of containers lacks the aliases.
async fn inspect(client: &Client, id: &str) -> Result<ContainerSummary, CallError> {
    client.get(&format!("/containers/{id}/json")).await
}
