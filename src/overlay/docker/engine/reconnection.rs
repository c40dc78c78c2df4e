//! Connects a stopped container again to the network with a name, and keeps the settings that the user has chosen.

use std::net::IpAddr;

use serde::{Deserialize, de::IgnoredAny};
use serde_json::{Value, json};
use weft_core::{diagnosis::quote, model::printable};
use weft_plugin::{CallError, Client};

use super::{
    ContainerFiles,
    container_list::ContainerSummary,
    listing::{EngineNetwork, short_id},
};
use crate::definition::{MAC_OPTION, TextOptions};

/// The fields for the fixed addresses of an endpoint, with their flags.
const FIXED_ADDRESSES: [(&str, &str); 2] = [("IPv4Address", "ip"), ("IPv6Address", "ip6")];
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
    files: &ContainerFiles,
    container: &ContainerSummary,
    network: &EngineNetwork,
) -> String {
    let name = container.name();
    let connect = connect_command(client, files, &container.id, name, network).await;
    format!(
        "docker network disconnect --force {} {name} && {connect}",
        network.name
    )
}

/// Returns the command that connects a container with the settings that it has now. A comment names the fixed addresses that are
/// outside the network.
pub(super) async fn connect_command(
    client: &Client,
    files: &ContainerFiles,
    id: &str,
    name: &str,
    network: &EngineNetwork,
) -> String {
    // Without the inspection, the command still connects it.
    let inspected = inspect(client, id).await.unwrap_or_default();
    let settings = inspected.settings(&network.name).cloned();
    let settings = Value::Object(settings.unwrap_or_default());
    let texts = |key: &str| {
        let values = settings[key].as_array().into_iter().flatten();
        values.filter_map(Value::as_str)
    };
    let mut command = "docker network connect".to_owned();
    let mut add = |flag: &str, value: &str| {
        command.extend([" --", flag, "=", &quote(&printable(value))]);
    };
    for alias in texts("Aliases").filter(|alias| *alias != name && short_id(id) != Some(alias)) {
        add("alias", alias);
    }
    for link in texts("Links") {
        add("link", link);
    }
    let mut options = TextOptions::deserialize(&settings["DriverOpts"]).unwrap_or_default();
    let file = files.read(id).await;
    let mac = file
        .as_ref()
        .and_then(|file| file.chosen_mac(&network.name));
    options.extend(mac.map(|mac| (MAC_OPTION.to_owned(), mac.clone())));
    for (key, value) in options {
        // The flag is a line of CSV.
        let field = format!("{key}={value}").replace('"', "\"\"");
        add("driver-opt", &format!("\"{field}\""));
    }
    // A missing copy has no subnets yet.
    let subnets = network.subnets();
    let mut lost = Vec::new();
    for (key, flag) in FIXED_ADDRESSES {
        let Ok(address) = IpAddr::deserialize(&settings["IPAMConfig"][key]) else {
            continue;
        };
        if subnets.is_empty() || subnets.iter().any(|subnet| subnet.0.contains(&address)) {
            add(flag, &address.to_string());
        } else {
            lost.push(format!(" # loses the address {address}"));
        }
    }
    format!("{command} {} {name}{}", network.name, lost.concat())
}

/// The list of containers lacks the aliases.
async fn inspect(client: &Client, id: &str) -> Result<ContainerSummary, CallError> {
    client.get(&format!("/containers/{id}/json")).await
}
