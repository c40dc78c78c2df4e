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
use crate::definition::given_options;

/// The options that the engine gives its gateway bridge. Newer engines also list its address families.
const AUTOMATIC_OPTIONS: [(&str, &str); 3] = [
    ("com.docker.network.bridge.enable_icc", "false"),
    ("com.docker.network.bridge.enable_ip_masquerade", "true"),
    ("com.docker.network.bridge.name", GATEWAY_BRIDGE),
];

/// The last bridge of the operator.
#[derive(Serialize, Deserialize, Clone, Default, PartialEq)]
struct StoredGateway(Option<OperatorBridge>);

#[derive(Serialize, Deserialize, Clone, PartialEq)]
struct OperatorBridge {
    id: String,
    interface: String,
    /// Whether the engine's last list had no gateway bridge. An interface that the engine has not created outlives its network.
    #[serde(default)]
    is_removed: bool,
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

/// Returns whether the operator's bridge is missing. It also asks the kernel, because the engine's API is closed during a boot.
pub(crate) async fn lacks_gateway_bridge(controller: &Controller) -> Result<bool, ReconcileError> {
    let StoredGateway(stored) = records::read(controller).await?;
    Ok(stored.is_some_and(|bridge| bridge.is_removed || !has_interface(&bridge.interface)))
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
        let stored = self.record_presence(lists).await?;
        let Some(listed) = lists.named(GATEWAY_BRIDGE) else {
            return Ok(None);
        };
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
            if !is_automatic(listed, &document, pools) {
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
        let stored = self.record_presence(lists).await?;
        let Some(mut bridge) = stored.filter(|bridge| bridge.is_removed) else {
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
        bridge.is_removed = false;
        records::change(controller, |stored| *stored = StoredGateway(Some(bridge))).await?;
        tracing::info!("{GATEWAY_BRIDGE} created again with the operator's options");
        Ok(())
    }

    /// Stores whether the engine has a gateway bridge, and returns the operator's.
    async fn record_presence(
        &self,
        lists: &NetworkLists,
    ) -> Result<Option<OperatorBridge>, ReconcileError> {
        let changed = records::change(&self.engine.controller, |StoredGateway(stored)| {
            if let Some(bridge) = stored {
                bridge.is_removed = lists.named(GATEWAY_BRIDGE).is_none();
            }
        });
        Ok(changed.await?.0)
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
        Some(Self {
            id: network.id.clone(),
            interface: network
                .bridge_interface()
                .filter(|name| has_interface(name))?,
            is_removed: false,
            chosen_subnets: chosen_subnets(network, pools),
            request,
        })
    }
}

fn has_interface(name: &str) -> bool {
    if_nametoindex(name).is_ok()
}

/// See [`OperatorBridge::chosen_subnets`].
fn chosen_subnets(network: &EngineNetwork, pools: &[BridgePool]) -> Vec<Prefix> {
    let chosen = network.bridges().filter(|bridge| match bridge.subnet {
        IpNet::V4(_) => {
            bridge.subnet.hosts().next() != Some(bridge.gateway)
                || !pools.iter().any(|pool| pool.has_subnet(bridge.subnet))
        }
        IpNet::V6(subnet) => !subnet.addr().is_unique_local(),
    });
    chosen.map(|bridge| Prefix(bridge.subnet)).collect()
}

/// Returns whether the engine has created this gateway bridge by itself, and can do so again. One of the operator has settings to keep.
pub(super) fn is_automatic(
    network: &EngineNetwork,
    document: &Value,
    pools: &[BridgePool],
) -> bool {
    let options = given_options(&network.options);
    let options = options.iter();
    let options = options.map(|(key, value)| (key.as_str(), value.as_str()));
    // `docker network create` sends an empty object, but a client of the API may not.
    document["IPAM"]["Options"].is_null()
        && document["EnableIPv6"] != true
        && options.eq(AUTOMATIC_OPTIONS)
        && network.labels.is_empty()
        && chosen_subnets(network, pools).is_empty()
}
