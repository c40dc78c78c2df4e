//! Removes Weft's networks from the engine after the node has left the cluster.

use std::time::Duration;

use futures_util::future::join_all;
use serde::Serialize;
use serde_json::Value;
use tokio::time::timeout;
use weft_plugin::{Client, PluginAddress};

use super::{
    CALL_MAX, EngineConfig, ReconcileError, engine_checks::EngineVersion, listing::EngineNetwork,
    names::UNCONNECTED_PREFIX, process::EngineProcess, uplinks::ipv6_bridge_name,
};

/// Maximum total time. The engine calls the plugin for each container.
const WITHDRAW_MAX: Duration = Duration::from_secs(8);

/// The request that disconnects a container from a network.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Disconnect<'a> {
    container: &'a str,
    force: bool,
}

/// Disconnects all containers from Weft's networks and removes these networks from the engine. The plugin socket must be served.
pub async fn withdraw(config: &EngineConfig) {
    if !EngineProcess::new(&config.socket).is_accepting() {
        return;
    }
    let client = Client::new(PluginAddress::Unix(config.socket.clone()), CALL_MAX);
    match timeout(WITHDRAW_MAX, withdraw_with(&client, &config.driver)).await {
        Ok(Ok(())) => {}
        // The engine is not running.
        Ok(Err(ReconcileError::Call(error))) if error.is_gone() => {}
        Ok(Err(error)) => {
            tracing::warn!(%error, "cannot remove Weft's networks from the Docker engine: remove them with docker network rm");
        }
        Err(_late) => {
            tracing::warn!(
                "removing Weft's networks from the Docker engine takes too long: remove the remaining ones with docker network rm"
            );
        }
    }
}

async fn withdraw_with(client: &Client, driver: &str) -> Result<(), ReconcileError> {
    if client.get::<EngineVersion>("/version").await?.is_podman() {
        return Ok(());
    }
    let listed: Vec<EngineNetwork> = client.get("/networks").await?;
    let ours = listed
        .iter()
        .filter(|network| network.driver == driver || network.name == ipv6_bridge_name(driver));
    for network in ours {
        let path = format!("/networks/{}", network.id);
        let detail: EngineNetwork = client.get(&path).await?;
        let disconnected = detail.containers.iter().map(|(container, endpoint)| {
            let (client, path) = (client, format!("{path}/disconnect"));
            // A container that is starting is listed without its id, but with its name.
            let container = match container.starts_with(UNCONNECTED_PREFIX) {
                true => endpoint.name.as_str(),
                false => container,
            };
            let force = true;
            async move {
                let request = Disconnect { container, force };
                client.post::<Value>(&path, &request).await
            }
        });
        for result in join_all(disconnected).await {
            if let Err(error) = result {
                tracing::debug!(%error, "cannot disconnect a container");
            }
        }
        client.delete(&path).await?;
        tracing::info!(
            network = network.name,
            "network removed from the Docker engine: this node has left the cluster"
        );
    }
    Ok(())
}
