//! Keeps the settings of a `docker_gwbridge` that the operator has created, such as the default address of published ports.
//!
//! A prune removes that bridge, and the engine would replace it by one without the settings. Weft creates it again when a container is
//! about to need it. It does not do so earlier, because the operator may be replacing it.

use nix::net::if_::if_nametoindex;
use serde::{Deserialize, Serialize, de::IgnoredAny};
use serde_json::{Value, json};
use weft_controller::Controller;
use weft_core::model::Prefix;

use super::{
    ReconcileError,
    access::EngineAccess,
    listing::{EngineNetwork, GATEWAY_BRIDGE},
    network_lists::NetworkLists,
    overlap,
    records::{self, EngineRecord},
};
use crate::docker::definition::given_options;

/// The options that the engine gives its gateway bridge.
const AUTOMATIC_OPTIONS: [&str; 5] = [
    "bridge.enable_icc",
    "bridge.enable_ip_masquerade",
    "bridge.name",
    "enable_ipv4",
    "enable_ipv6",
];

/// The last bridge of the operator.
#[derive(Serialize, Deserialize, Clone, Default, PartialEq)]
struct StoredGateway(Option<OperatorBridge>);

#[derive(Serialize, Deserialize, Clone, PartialEq)]
struct OperatorBridge {
    id: String,
    interface: String,
    subnets: Vec<Prefix>,
    /// The request that creates it.
    request: Value,
}

impl EngineRecord for StoredGateway {
    const KEY: &'static str = "docker.gateway-bridge";
}

pub(super) struct GatewayBridge {
    engine: EngineAccess,
    /// The id of the last bridge that the engine has created by itself.
    automatic: Option<String>,
}

/// Returns whether the operator's bridge is missing. It asks the kernel, because the engine's API is closed during a boot.
pub(in crate::docker) async fn lacks_gateway_bridge(
    controller: &Controller,
) -> Result<bool, ReconcileError> {
    let StoredGateway(stored) = records::read(controller).await?;
    Ok(stored.is_some_and(|bridge| !has_interface(&bridge.interface)))
}

impl GatewayBridge {
    pub(super) fn new(engine: &EngineAccess) -> Self {
        Self {
            engine: engine.clone(),
            automatic: None,
        }
    }

    /// Stores a new bridge of the operator. Returns a problem if one of the engine has replaced it.
    pub(super) async fn compare(
        &mut self,
        lists: &NetworkLists,
    ) -> Result<Option<String>, ReconcileError> {
        let controller = &self.engine.controller;
        let Some(listed) = lists.named(GATEWAY_BRIDGE) else {
            return Ok(None);
        };
        let StoredGateway(stored) = records::read(controller).await?;
        if stored.as_ref().is_some_and(|bridge| bridge.id == listed.id) {
            return Ok(None);
        }
        if self.automatic.as_ref() != Some(&listed.id) {
            let path = format!("/networks/{}", listed.id);
            let document: Value = self.engine.client.get(&path).await?;
            if !is_automatic(&document) {
                let bridge = StoredGateway(OperatorBridge::of(listed, &document));
                records::change(controller, |stored| *stored = bridge).await?;
                return Ok(None);
            }
            self.automatic = Some(listed.id.clone());
        }
        Ok(stored.map(|_| format!(
            "Docker has replaced your {GATEWAY_BRIDGE} by one without its options, so published ports may be open at all addresses: stop the containers in Weft's networks and run `docker network rm {GATEWAY_BRIDGE}`; Weft then restores yours"
        )))
    }

    /// Creates the operator's bridge if it is missing. It gets another subnet if its own is in use.
    pub(super) async fn restore(&self, lists: &NetworkLists) -> Result<(), ReconcileError> {
        let client = &self.engine.client;
        let controller = &self.engine.controller;
        let StoredGateway(stored) = records::read(controller).await?;
        let Some(mut bridge) = stored.filter(|_| lists.named(GATEWAY_BRIDGE).is_none()) else {
            return Ok(());
        };
        let of_weft = lists.records().flat_map(|record| &record.subnets);
        let mut used = of_weft
            .map(|subnet| subnet.prefix)
            .chain(lists.listed.iter().flat_map(EngineNetwork::subnets));
        if used.any(|used| bridge.subnets.iter().any(|own| overlap(*own, used))) {
            bridge.request["IPAM"]["Config"] = json!([]);
        }
        client
            .post::<IgnoredAny>("/networks/create", &bridge.request)
            .await?;
        let document: Value = client.get(&format!("/networks/{GATEWAY_BRIDGE}")).await?;
        let created = EngineNetwork::deserialize(&document)?;
        let created = StoredGateway(OperatorBridge::of(&created, &document));
        records::change(controller, |stored| *stored = created).await?;
        tracing::info!("{GATEWAY_BRIDGE} created again with the operator's options");
        Ok(())
    }
}

impl OperatorBridge {
    /// Returns `None` if this daemon does not see the bridge, because it could not detect its removal.
    fn of(network: &EngineNetwork, document: &Value) -> Option<Self> {
        let request = json!({
            "Name": GATEWAY_BRIDGE,
            "CheckDuplicate": true,
            "Driver": network.driver,
            "EnableIPv6": document["EnableIPv6"],
            "Internal": network.internal,
            "IPAM": {"Driver": network.ipam.driver, "Config": document["IPAM"]["Config"], "Options": network.ipam.options},
            "Options": given_options(&network.options),
            "Labels": network.labels,
        });
        Some(Self {
            id: network.id.clone(),
            interface: network
                .bridge_interface()
                .filter(|name| has_interface(name))?,
            subnets: network.subnets(),
            request,
        })
    }
}

fn has_interface(name: &str) -> bool {
    if_nametoindex(name).is_ok()
}

/// Returns whether the engine has created this gateway bridge by itself, and can do so again. One of the operator has settings to keep.
pub(super) fn is_automatic(network: &Value) -> bool {
    let mut options = network["Options"].as_object().into_iter().flatten();
    // `docker network create` sends an empty object.
    network["IPAM"]["Options"].is_null()
        && options.all(|(key, _)| {
            let name = key.strip_prefix("com.docker.network.");
            name.is_some_and(|name| AUTOMATIC_OPTIONS.contains(&name))
        })
}
