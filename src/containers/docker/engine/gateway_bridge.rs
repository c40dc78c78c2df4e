//! Keeps the settings of a `docker_gwbridge` that the operator has created, such as the default address of published ports.
//!
//! A prune removes that bridge, and the engine would replace it by one without the settings. Weft creates it again when a container runs
//! in one of its networks, or is about to. It does not do so earlier, because the operator may be replacing it.

use ipnet::IpNet;
use nix::net::if_::if_nametoindex;
use serde::{Deserialize, Serialize, de::IgnoredAny};
use serde_json::{Value, json};
use weft_controller::Controller;
use weft_core::{diagnosis::list, model::Prefix};

use super::{
    ReconcileError,
    access::EngineAccess,
    bridge_pools::BridgePool,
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
    /// Its subnets that the engine would not have chosen like this. The engine does not show what the operator has specified.
    #[serde(default)]
    chosen_subnets: Vec<Prefix>,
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
        pools: &[BridgePool],
        warnings: &mut Vec<String>,
    ) -> Result<Option<String>, ReconcileError> {
        let controller = &self.engine.controller;
        let Some(listed) = lists.named(GATEWAY_BRIDGE) else {
            return Ok(None);
        };
        let StoredGateway(stored) = records::read(controller).await?;
        if let Some(bridge) = stored.as_ref().filter(|bridge| bridge.id == listed.id) {
            let subnets = listed.subnets();
            let chosen = bridge.chosen_subnets.iter();
            let missing = Vec::from_iter(chosen.filter(|own| !subnets.contains(own)));
            if !missing.is_empty() {
                warnings.push(format!(
                    "your {GATEWAY_BRIDGE} was restored without its subnet {}, which another network had taken; it gets that again after its next removal, unless you create it anew",
                    list(missing)
                ));
            }
            return Ok(None);
        }
        if self.automatic.as_ref() != Some(&listed.id) {
            let path = format!("/networks/{}", listed.id);
            let document: Value = self.engine.client.get(&path).await?;
            if !is_automatic(&document) {
                let bridge = StoredGateway(OperatorBridge::of(listed, &document, pools));
                records::change(controller, |stored| *stored = bridge).await?;
                return Ok(None);
            }
            self.automatic = Some(listed.id.clone());
        }
        Ok(stored.map(|_| format!(
            "Docker has replaced your {GATEWAY_BRIDGE} by one without its options, so published ports may be open at all addresses: stop the containers in Weft's networks and run `docker network rm {GATEWAY_BRIDGE}`; Weft then restores yours"
        )))
    }

    /// Creates the operator's bridge if it is missing. The engine replaces those of its subnets that are in use.
    pub(super) async fn restore(&self, lists: &NetworkLists) -> Result<(), ReconcileError> {
        let client = &self.engine.client;
        let controller = &self.engine.controller;
        let StoredGateway(stored) = records::read(controller).await?;
        let Some(mut bridge) = stored.filter(|_| lists.named(GATEWAY_BRIDGE).is_none()) else {
            return Ok(());
        };
        let of_weft = lists.records().flat_map(|record| &record.subnets);
        let of_engine = lists.listed.iter().flat_map(EngineNetwork::subnets);
        let used = Vec::from_iter(of_weft.map(|subnet| subnet.prefix).chain(of_engine));
        let mut request = bridge.request.clone();
        if let Some(configs) = request["IPAM"]["Config"].as_array_mut() {
            configs.retain(|config| {
                let own = Prefix::deserialize(&config["Subnet"]);
                !own.is_ok_and(|own| used.iter().any(|used| overlap(own, *used)))
            });
        }
        client
            .post::<IgnoredAny>("/networks/create", &request)
            .await?;
        let created: EngineNetwork = client.get(&format!("/networks/{GATEWAY_BRIDGE}")).await?;
        // Without the option for its name, the interface is named after the id.
        bridge.interface = created.bridge_interface().unwrap_or(bridge.interface);
        bridge.id = created.id;
        records::change(controller, |stored| *stored = StoredGateway(Some(bridge))).await?;
        tracing::info!("{GATEWAY_BRIDGE} created again with the operator's options");
        Ok(())
    }
}

impl OperatorBridge {
    /// Returns `None` if this daemon does not see the bridge, because it could not detect its removal.
    fn of(network: &EngineNetwork, document: &Value, pools: &[BridgePool]) -> Option<Self> {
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
        let chosen = network.bridges().filter(|bridge| match bridge.subnet {
            IpNet::V4(_) => {
                bridge.subnet.hosts().next() != Some(bridge.gateway)
                    || !pools.iter().any(|pool| pool.has_subnet(bridge.subnet))
            }
            IpNet::V6(subnet) => !subnet.addr().is_unique_local(),
        });
        Some(Self {
            id: network.id.clone(),
            interface: network
                .bridge_interface()
                .filter(|name| has_interface(name))?,
            chosen_subnets: chosen.map(|bridge| Prefix(bridge.subnet)).collect(),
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
