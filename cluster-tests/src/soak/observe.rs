//! The actual state of the hosts, as reported by their engines, daemons and kernels.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
};

use anyhow::Context;
use serde::Deserialize;
use weft::{api::http::types::EndpointState, core::services::hosts::is_host};

use super::model::{ENCRYPTED, Model};
use crate::cluster::{EngineHost, Engines, inside};

/// The state of one host.
#[derive(Clone, Debug, Default)]
pub(super) struct SeenHost {
    pub(super) containers: Vec<SeenContainer>,
    /// The endpoints of the complete cluster, as this host lists them, except those of hosts: name, node and network.
    pub(super) endpoints: Vec<(String, String, String)>,
    /// The number of endpoint interfaces in the namespace of each network.
    pub(super) interfaces: BTreeMap<String, usize>,
    /// The Weft interfaces that are not in a container.
    pub(super) stray: BTreeSet<String>,
    /// Number of addresses that the node has assigned.
    pub(super) held: u64,
}

/// A container of an engine.
#[derive(Clone, Debug)]
pub(super) struct SeenContainer {
    pub(super) name: String,
    pub(super) hostname: String,
    /// The process of a running container.
    pub(super) pid: Option<u32>,
    pub(super) state: String,
    pub(super) addresses: BTreeMap<String, Ipv4Addr>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedObject {
    id: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InspectedContainer {
    name: String,
    config: InspectedConfig,
    state: ContainerState,
    network_settings: NetworkSettings,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InspectedConfig {
    hostname: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ContainerState {
    status: String,
    pid: u32,
    error: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkSettings {
    networks: BTreeMap<String, NetworkSetting>,
}

#[derive(Deserialize)]
struct NetworkSetting {
    #[serde(rename = "IPAddress")]
    address: String,
}

/// Returns the state of all hosts.
pub(super) async fn observe(engines: &Engines, model: &Model) -> anyhow::Result<Vec<SeenHost>> {
    let mut seen = Vec::new();
    for (at, host) in engines.hosts().iter().enumerate() {
        let one = observe_host(host, model.has_podman(at)).await;
        seen.push(one.with_context(|| format!("cannot read the state of {}", host.name()))?);
    }
    Ok(seen)
}

async fn observe_host(host: &EngineHost, has_podman: bool) -> anyhow::Result<SeenHost> {
    let mut seen = SeenHost {
        containers: containers(host).await?,
        ..SeenHost::default()
    };
    if has_podman {
        let inspected = host
            .podman("podman container inspect $(podman ps --all --quiet)", "")
            .await?;
        let inspected: Vec<InspectedContainer> = serde_json::from_str(&inspected)?;
        seen.containers
            .extend(inspected.into_iter().map(SeenContainer::from));
    }
    for endpoint in host.client().endpoints(None).await? {
        if endpoint.state == EndpointState::Joined && !is_host(endpoint.node, endpoint.id) {
            let node = endpoint.node_name.context("a node has no name")?;
            let network = endpoint.network_name.context("a network has no name")?;
            let name = endpoint.name.to_string();
            let found = (name, node.to_string(), network.to_string());
            seen.endpoints.push(found);
        }
    }
    seen.endpoints.sort();
    for network in host.client().networks().await? {
        let plane = host.plane(network.id);
        if plane.exists() {
            let links = endpoint_links(&inside(&plane, &["ip", "-o", "link"])?);
            seen.interfaces
                .insert(network.name.to_string(), links.len());
        }
    }
    let links = host.command(&["ip", "-o", "link"]).await?;
    seen.stray = endpoint_links(links.done()?);
    seen.stray
        .retain(|name| !name.starts_with(&format!("weft-{ENCRYPTED}@")));
    seen.held = host.client().ipam().await?.iter().map(|it| it.held).sum();
    Ok(seen)
}

/// Returns the containers of an engine.
pub(super) async fn containers(host: &EngineHost) -> anyhow::Result<Vec<SeenContainer>> {
    let engine = host.engine_api();
    let listed: Vec<ListedObject> = engine.get("/containers/json?all=1").await?;
    let mut containers = Vec::new();
    for ListedObject { id } in listed {
        let found: InspectedContainer = engine.get(&format!("/containers/{id}/json")).await?;
        containers.push(found.into());
    }
    Ok(containers)
}

impl From<InspectedContainer> for SeenContainer {
    fn from(found: InspectedContainer) -> Self {
        let networks = found.network_settings.networks.into_iter();
        let address = |(network, setting): (String, NetworkSetting)| {
            Some((network, setting.address.parse().ok()?))
        };
        let is_running = found.state.status == "running";
        Self {
            name: found.name.trim_start_matches('/').to_owned(),
            hostname: found.config.hostname,
            pid: is_running.then_some(found.state.pid),
            state: format!("{} {}", found.state.status, found.state.error),
            addresses: networks.filter_map(address).collect(),
        }
    }
}

/// Returns the names of the links that belong to endpoints, from the output of `ip -o link`.
fn endpoint_links(output: &str) -> BTreeSet<String> {
    let names = output.lines().filter_map(|line| line.split(": ").nth(1));
    let own = names.filter(|name| name.starts_with("weft") && *name != "weft-wg");
    own.map(str::to_owned).collect()
}
