//! Removes Weft's networks from the engine after the node has left the cluster.

use std::time::Duration;

use futures_util::future::join_all;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::timeout;
use weft_plugin::{CallError, Client, PluginAddress};
use weft_transport::Backoff;

use super::{
    CALL_MAX, ContainerFiles, EngineConfig, RETRY, ReconcileError,
    bridge_pools::BridgePool,
    container_list::{ContainerSummary, list_containers},
    engine_checks::{EngineInfo, EngineVersion},
    gateway_bridge::is_automatic,
    listing::{EngineNetwork, GATEWAY_BRIDGE},
    names::UNCONNECTED_PREFIX,
    process::EngineProcess,
    reconnection::{connect_command, reconnect},
    uplinks::ipv6_bridge_name,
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

/// Why Weft's networks remain in the engine.
#[derive(Debug, thiserror::Error)]
#[doc(hidden)]
pub enum WithdrawError {
    #[error("cannot remove Weft's networks from the Docker engine, because it does not run")]
    NotRunning,
    #[error("cannot remove Weft's networks from the Docker engine: {0}")]
    Failed(String),
    #[error("the Docker engine keeps Weft's networks that have running containers or are second names: {}", .0.join(", "))]
    Used(Vec<String>),
}

/// Disconnects all containers from Weft's networks and removes these networks from the engine. The plugin socket must be served.
pub async fn withdraw(config: &EngineConfig) {
    withdraw_now(config).await;
}

/// As [`withdraw`]. Returns whether no network remains.
#[doc(hidden)]
pub async fn withdraw_now(config: &EngineConfig) -> bool {
    match timeout(WITHDRAW_MAX, try_withdraw(config, false)).await {
        Ok(Ok(())) => return true,
        Ok(Err(WithdrawError::NotRunning)) => {}
        Ok(Err(error)) => tracing::warn!("{error}"),
        Err(_late) => {
            tracing::warn!("removing Weft's networks from the Docker engine takes too long");
        }
    }
    false
}

/// As [`withdraw`], but waits for the engine, and retries until no network remains.
#[doc(hidden)]
pub async fn until_withdrawn(config: &EngineConfig) {
    let process = EngineProcess::new(&config.socket);
    let mut backoff = Backoff::new(RETRY);
    loop {
        process.until_accepting().await;
        if try_withdraw(config, false).await.is_ok() {
            return;
        }
        backoff.wait().await;
    }
}

/// Returns the number of Weft's networks in the engine; `None` if it does not answer within `limit`.
#[doc(hidden)]
pub async fn count_networks(config: &EngineConfig, limit: Duration) -> Option<usize> {
    if !EngineProcess::new(&config.socket).is_accepting() {
        return None;
    }
    let client = Client::new(PluginAddress::Unix(config.socket.clone()), limit);
    let listed: Vec<EngineNetwork> = client.get("/networks").await.ok()?;
    let ours = listed
        .iter()
        .filter(|network| network.driver == config.driver);
    Some(ours.count())
}

/// As [`withdraw`], with its result and without a total time limit. With `keeps_used`, it removes only what a later start of the
/// daemon restores.
#[doc(hidden)]
pub async fn try_withdraw(config: &EngineConfig, keeps_used: bool) -> Result<(), WithdrawError> {
    if !EngineProcess::new(&config.socket).is_accepting() {
        return Err(WithdrawError::NotRunning);
    }
    let client = Client::new(PluginAddress::Unix(config.socket.clone()), CALL_MAX);
    let withdrawn = withdraw_with(&client, &config.driver, keeps_used).await;
    let used = withdrawn.map_err(|error| {
        if matches!(&error, ReconcileError::Call(error) if error.is_gone()) {
            WithdrawError::NotRunning
        } else {
            WithdrawError::Failed(error.to_string())
        }
    })?;
    if used.is_empty() {
        Ok(())
    } else {
        Err(WithdrawError::Used(used))
    }
}

/// Returns the names of the networks that it has kept.
async fn withdraw_with(
    client: &Client,
    driver: &str,
    keeps_used: bool,
) -> Result<Vec<String>, ReconcileError> {
    let mut used = Vec::new();
    if client.get::<EngineVersion>("/version").await?.is_podman() {
        return Ok(used);
    }
    let listed: Vec<EngineNetwork> = client.get("/networks").await?;
    let ours = listed
        .iter()
        .filter(|network| network.driver == driver || network.name == ipv6_bridge_name(driver));
    let host: EngineInfo = client.get("/info").await?;
    let files = &ContainerFiles::in_root(host.docker_root_dir.as_deref());
    let pools = BridgePool::or_built_in(host.default_address_pools);
    let mut removed = Vec::new();
    for network in ours.clone() {
        let path = format!("/networks/{}", network.id);
        let detail: EngineNetwork = client.get(&path).await?;
        // The daemon would not create a second name of a network again.
        let is_second_name = network
            .named_network()
            .is_some_and(|name| name != network.name);
        if keeps_used && (is_second_name || !detail.containers.is_empty()) {
            used.push(network.name.clone());
            continue;
        }
        let disconnected = detail.containers.iter().map(|(container, endpoint)| {
            let path = format!("{path}/disconnect");
            // A container that is starting is listed without its id, but with its name.
            let container = if container.starts_with(UNCONNECTED_PREFIX) {
                endpoint.name.as_str()
            } else {
                container
            };
            let force = true;
            async move {
                if network.driver == driver {
                    let command =
                        connect_command(client, files, container, &endpoint.name, network).await;
                    tracing::info!(
                        "disconnecting a running container; after a new join, run `{command}`"
                    );
                }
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
        removed.push(network);
        tracing::info!(
            network = network.name,
            "network removed from the Docker engine: this node has left the cluster"
        );
    }
    if !keeps_used && let Err(error) = forget_ids(client, files, &removed).await {
        tracing::warn!(%error, "stopped containers keep the ids of removed networks: create them again after a new join");
    }
    // The engine creates this bridge for the first container of Weft.
    let gateway = listed.iter().find(|network| network.name == GATEWAY_BRIDGE);
    if let Some(gateway) = gateway
        && ours.count() > 0
        && let path = format!("/networks/{}", gateway.id)
        && is_automatic(gateway, &client.get(&path).await?, &pools)
        && let Err(error) = client.delete(&path).await
    {
        tracing::debug!(%error, "cannot remove {GATEWAY_BRIDGE}, probably because other networks use it");
    }
    Ok(used)
}

/// Lets the stopped containers of removed networks refer to them by name. After a new join, the node no longer knows their ids.
async fn forget_ids(
    client: &Client,
    files: &ContainerFiles,
    removed: &[&EngineNetwork],
) -> Result<(), CallError> {
    let stopped = list_containers(client, &json!({"status": ["created", "exited"]})).await?;
    for network in removed {
        let refers =
            |container: &ContainerSummary| container.networks().any(|(_, id)| id == network.id);
        for container in stopped.iter().filter(|container| refers(container)) {
            reconnect(client, files, &container.id, &network.name, refers).await?;
        }
    }
    Ok(())
}
