//! Connects a stopped container again to the network with a name, and keeps the settings that the user has chosen.

use serde::de::IgnoredAny;
use serde_json::{Value, json};
use weft_core::{diagnosis::quote, model::printable};
use weft_plugin::{CallError, Client};

use super::{ContainerFiles, container_list::ContainerSummary};
use crate::docker::definition::MAC_OPTION;

/// The length of the alias that older engines derive from the id of a container.
const SHORT_ID: usize = 12;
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

/// Returns the commands with which an operator connects a listed container. They keep its aliases, such as the name of its service.
pub(super) async fn reconnect_command(
    client: &Client,
    container: &ContainerSummary,
    network: &str,
) -> String {
    let name = container.name();
    // The next reconciliation repeats a failed inspection.
    let inspected = inspect(client, &container.id).await.unwrap_or_default();
    let settings = inspected.settings(network);
    let aliases = settings.and_then(|settings| settings.get("Aliases")?.as_array());
    let aliases = aliases.into_iter().flatten().filter_map(Value::as_str);
    let flags: String = aliases
        .filter(|alias| *alias != name && container.id.get(..SHORT_ID) != Some(alias))
        .map(|alias| format!(" --alias={}", quote(&printable(alias))))
        .collect();
    format!(
        "docker network disconnect --force {network} {name} && docker network connect{flags} {network} {name}"
    )
}

/// The list of containers lacks the aliases.
async fn inspect(client: &Client, id: &str) -> Result<ContainerSummary, CallError> {
    client.get(&format!("/containers/{id}/json")).await
}
