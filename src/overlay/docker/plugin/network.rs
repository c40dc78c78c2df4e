//! Network driver protocol: Docker networks and the endpoints of their containers.
//!
//! Of the options of an endpoint, the engine itself applies `com.docker.network.endpoint.sysctls`. Weft ignores
//! `com.docker.network.endpoint.ifname`.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use axum::{Router, body::Bytes, extract::State, routing::post};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use weft_controller::{ControllerError, EngineEndpoint, Sandbox};
use weft_core::model::{EndpointId, Family, Name, NetworkId, Prefix, is_internal};
use weft_driver::bridge_options;
use weft_plugin::null_as_default;

use super::{
    HandlerState,
    call::{Empty, PluginCallError, PluginResponse, address, read},
    new_network,
    pool::{ADDRESS_SPACE, network_by_options, subnet_of},
};
use crate::{
    definition::{
        MAC_OPTION, RESERVED_OPTION, added_options, check_options, describe_difference,
        interface_prefix, needs_encryption,
    },
    engine::{self, FollowerRequest},
};

/// Option of the engine that contains the options of the user.
const GENERIC: &str = "com.docker.network.generic";
/// Option of the engine for an internal network.
const INTERNAL: &str = "com.docker.network.internal";
/// How long a container waits for its uplink for IPv6. Otherwise it gets that just after its start.
const UPLINK_WITHIN: Duration = Duration::from_secs(3);
/// How long a container waits for the operator's gateway bridge. Then its start fails.
const GATEWAY_WITHIN: Duration = Duration::from_secs(10);

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkCapabilities {
    scope: &'static str,
    connectivity_scope: &'static str,
    gw_alloc_checker: bool,
}

impl NetworkCapabilities {
    /// The scope is local, because an engine outside a swarm rejects others; the connectivity covers the cluster.
    const WEFT: Self = Self {
        scope: "local",
        connectivity_scope: "global",
        gw_alloc_checker: true,
    };
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CreateNetwork {
    #[serde(rename = "NetworkID")]
    network_id: String,
    #[serde(default, deserialize_with = "null_as_default")]
    options: BTreeMap<String, Value>,
    #[serde(rename = "IPv4Data", default, deserialize_with = "null_as_default")]
    ipv4: Vec<PoolData>,
    #[serde(rename = "IPv6Data", default, deserialize_with = "null_as_default")]
    ipv6: Vec<PoolData>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct GwAllocCheck {
    #[serde(default, deserialize_with = "null_as_default")]
    options: BTreeMap<String, Value>,
}

/// Address families without a gateway.
#[derive(Serialize, Default)]
struct GwAllocChecked {
    #[serde(rename = "SkipIPv4")]
    skip_ipv4: bool,
    #[serde(rename = "SkipIPv6")]
    skip_ipv6: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PoolData {
    #[serde(default)]
    address_space: String,
    #[serde(default)]
    pool: String,
}

#[derive(Deserialize)]
struct NetworkIdRequest {
    #[serde(rename = "NetworkID")]
    network_id: String,
}

#[derive(Deserialize)]
struct EndpointIds {
    #[serde(rename = "NetworkID")]
    network_id: String,
    #[serde(rename = "EndpointID")]
    endpoint_id: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Join {
    /// Path of the future sandbox, in the mount namespace of the engine.
    #[serde(default)]
    sandbox_key: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CreateEndpoint {
    #[serde(rename = "NetworkID")]
    network_id: String,
    #[serde(rename = "EndpointID")]
    endpoint_id: String,
    #[serde(default, deserialize_with = "null_as_default")]
    interface: Interface,
    #[serde(default, deserialize_with = "null_as_default")]
    options: BTreeMap<String, Value>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase")]
struct Interface {
    #[serde(default)]
    address: String,
    #[serde(rename = "AddressIPv6", default)]
    address_ipv6: String,
    #[serde(default)]
    mac_address: String,
}

/// Contains only values that the engine did not send: it rejects all others as changes.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct CreateEndpointResponse {
    interface: CreatedInterface,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct CreatedInterface {
    #[serde(skip_serializing_if = "Option::is_none")]
    mac_address: Option<String>,
}

/// Without a gateway, so that the engine also connects the container to its bridge, for the default route and published ports.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct JoinResponse {
    interface_name: InterfaceName,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    static_routes: Vec<StaticRoute>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct InterfaceName {
    src_name: String,
    dst_prefix: String,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct StaticRoute {
    destination: Prefix,
    /// 0: through the next hop. 1: directly connected.
    route_type: u8,
    #[serde(skip_serializing_if = "String::is_empty")]
    next_hop: String,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct OperInfo {
    value: BTreeMap<String, String>,
}

pub(super) fn router() -> Router<HandlerState> {
    let empty = async || PluginResponse(Empty {});
    let swarm = async || PluginCallError::Swarm;
    Router::new()
        .route("/NetworkDriver.GwAllocCheck", post(check_gateways))
        .route("/NetworkDriver.CreateNetwork", post(create_network))
        .route("/NetworkDriver.DeleteNetwork", post(delete_network))
        .route("/NetworkDriver.CreateEndpoint", post(create_endpoint))
        .route("/NetworkDriver.DeleteEndpoint", post(delete_endpoint))
        .route("/NetworkDriver.EndpointOperInfo", post(show_endpoint))
        .route("/NetworkDriver.Join", post(join))
        .route("/NetworkDriver.Leave", post(leave))
        .route("/NetworkDriver.ProgramExternalConnectivity", post(empty))
        .route("/NetworkDriver.RevokeExternalConnectivity", post(empty))
        .route("/NetworkDriver.DiscoverNew", post(empty))
        .route("/NetworkDriver.DiscoverDelete", post(empty))
        .route("/NetworkDriver.AllocateNetwork", post(swarm))
        .route("/NetworkDriver.FreeNetwork", post(swarm))
}

pub(super) fn capabilities<S: Clone + Send + Sync + 'static>() -> Router<S> {
    Router::new().route(
        "/NetworkDriver.GetCapabilities",
        post(async || PluginResponse(NetworkCapabilities::WEFT)),
    )
}

/// Returns the number of request types that accept a body.
pub(super) fn decode_any(body: &Bytes) -> usize {
    let create = read::<CreateNetwork>(body).map(|request| user_options(&request.options));
    let check = read::<GwAllocCheck>(body).map(|request| user_options(&request.options));
    let all = [
        create.is_ok(),
        check.is_ok(),
        read::<NetworkIdRequest>(body).is_ok(),
        read(body).and_then(requested_endpoint).is_ok(),
        read_endpoint(body).is_ok(),
        read_sandbox(body).is_ok(),
    ];
    all.into_iter().filter(|is_valid| *is_valid).count()
}

async fn create_network(
    State(state): State<HandlerState>,
    body: Bytes,
) -> Result<PluginResponse<Empty>, PluginCallError> {
    let request: CreateNetwork = read(&body)?;
    let options = user_options(&request.options);
    if options.contains_key(RESERVED_OPTION) {
        return Ok(PluginResponse(Empty {}));
    }
    let pools = || request.ipv4.iter().chain(&request.ipv6);
    if pools().any(|pool| pool.address_space != ADDRESS_SPACE) {
        return Err(PluginCallError::OtherIpam);
    }
    let first = request.ipv4.first().ok_or(PluginCallError::Ipv6Only)?;
    let first = new_network::parse_subnet(&first.pool)?;
    let is_internal = request.options.get(INTERNAL) == Some(&Value::Bool(true));
    let network = match network_by_options(&state.controller, &options).await? {
        Some(network) => network,
        None => match state.creations.named(first) {
            Some(id) => state.controller.context.network_by_id(id).await?,
            None => {
                new_network::check(&state, first, &options, is_internal).await?;
                for pool in pools() {
                    state
                        .creations
                        .mark_created(new_network::parse_subnet(&pool.pool)?);
                }
                return Ok(PluginResponse(Empty {}));
            }
        },
    };
    if state.creations.is_creating(first)
        && subnet_of(&network, Family::V4, &first.to_string()).is_err()
    {
        return Err(PluginCallError::NoIpamOption(network.name));
    }
    for (family, pools) in [(Family::V4, &request.ipv4), (Family::V6, &request.ipv6)] {
        for pool in pools {
            // The engine may have requested the pool with the name of another network.
            state
                .creations
                .end_offer(subnet_of(&network, family, &pool.pool)?.prefix);
        }
    }
    bridge_options::check(&added_options(&network, &options), is_internal)
        .map_err(ControllerError::from)?;
    check_options(&network, &options, is_internal).map_err(|difference| {
        PluginCallError::Rejected(describe_difference(&network, &difference))
    })?;
    if needs_encryption(&network, &options) {
        let networks = &state.controller.networks;
        networks.encrypt(network.name.as_str()).await?;
    }
    state
        .controller
        .engine
        .put_network(&request.network_id, network.id)
        .await?;
    tracing::info!(network = %network.name, engine = request.network_id, "network created in Docker");
    Ok(PluginResponse(Empty {}))
}

/// Returns the families for which the engine needs no gateway address, because the network has no subnet of them.
///
/// This is the first call for a new network. Invalid options are reported by the next one, which requests a pool.
async fn check_gateways(
    State(state): State<HandlerState>,
    body: Bytes,
) -> Result<PluginResponse<GwAllocChecked>, PluginCallError> {
    let request: GwAllocCheck = read(&body)?;
    let Ok(Some(network)) =
        network_by_options(&state.controller, &user_options(&request.options)).await
    else {
        return Ok(PluginResponse(GwAllocChecked::default()));
    };
    let has = |family| network.families().any(|of| of == family);
    Ok(PluginResponse(GwAllocChecked {
        skip_ipv4: !has(Family::V4),
        skip_ipv6: !has(Family::V6),
    }))
}

/// Returns the options of the user. Skips values that are not strings, because no option of Weft has any.
fn user_options(options: &BTreeMap<String, Value>) -> BTreeMap<String, String> {
    let options = options.get(GENERIC).and_then(Value::as_object);
    let texts = options
        .into_iter()
        .flatten()
        .filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())));
    texts.collect()
}

async fn delete_network(
    State(state): State<HandlerState>,
    body: Bytes,
) -> Result<PluginResponse<Empty>, PluginCallError> {
    let request: NetworkIdRequest = read(&body)?;
    if let Some(network) = network(&state, &request.network_id).await? {
        state.creations.set_missing(network, true);
    }
    state
        .controller
        .engine
        .remove_network(&request.network_id)
        .await?;
    Ok(PluginResponse(Empty {}))
}

async fn create_endpoint(
    State(state): State<HandlerState>,
    body: Bytes,
) -> Result<PluginResponse<CreateEndpointResponse>, PluginCallError> {
    let request: CreateEndpoint = read(&body)?;
    let has_mac = !request.interface.mac_address.is_empty();
    let (docker_network, request) = requested_endpoint(request)?;
    let network = new_network::until_adopted(&state, &docker_network).await?;
    let created = state.controller.engine.create(network, request).await?;
    state
        .changes
        .notify(docker_network, (network, created.record.id));
    let answer = CreatedInterface {
        mac_address: (!has_mac).then(|| created.record.mac.to_string()),
    };
    Ok(PluginResponse(CreateEndpointResponse { interface: answer }))
}

/// Returns the id of a new endpoint's Docker network, and its properties.
fn requested_endpoint(
    request: CreateEndpoint,
) -> Result<(String, EngineEndpoint), PluginCallError> {
    let interface = request.interface;
    let given = Some(interface.mac_address.as_str()).filter(|mac| !mac.is_empty());
    let mac = match given.or(request.options.get(MAC_OPTION).and_then(Value::as_str)) {
        None => None,
        Some(text) => Some(text.parse().map_err(|source| PluginCallError::Mac {
            text: text.to_owned(),
            source,
        })?),
    };
    let first = address(&interface.address)?.ok_or(PluginCallError::OtherIpam)?;
    let second = address(&interface.address_ipv6)?;
    let endpoint = EngineEndpoint {
        id: endpoint_id(&request.endpoint_id)?,
        name: provisional_name(&request.endpoint_id)?,
        addresses: [first].into_iter().chain(second).collect(),
        mac,
    };
    Ok((request.network_id, endpoint))
}

async fn join(
    State(state): State<HandlerState>,
    body: Bytes,
) -> Result<PluginResponse<JoinResponse>, PluginCallError> {
    let (docker_network, endpoint) = read_endpoint(&body)?;
    let sandbox = read_sandbox(&body)?;
    let network = known_network(&state, &docker_network).await?;
    let record = state.controller.engine.ready_by_id(network).await?;
    let controller = &state.controller;
    if !is_internal(&record.options) {
        require_gateway_bridge(&state).await?;
    }
    let joined = controller.engine.join(network, endpoint, sandbox.clone());
    let joined = match joined.await {
        Ok(joined) => joined,
        Err(error) => {
            let endpoint = endpoint.to_string();
            let endpoints = &controller.endpoints;
            let explained = endpoints.explain_failed_join(record.name.as_str(), &endpoint, error);
            return Err(explained.await.into());
        }
    };
    let has_ipv6 = joined
        .record
        .addresses()
        .any(|address| address.0.addr().is_ipv6());
    let Some(mut answer) = joined.sandbox.and_then(joined_answer) else {
        state.controller.engine.leave(network, endpoint).await?;
        return Err(PluginCallError::NoInterface);
    };
    if let Some(prefix) = interface_prefix(&record) {
        answer.interface_name.dst_prefix.clone_from(prefix);
    }
    if let Some(sandbox) = sandbox.filter(|_| has_ipv6 && state.controller.engine.is_running()) {
        let request = FollowerRequest::Uplink {
            network: docker_network.clone(),
            sandbox: sandbox.display().to_string(),
        };
        state.changes.requests().send(request, UPLINK_WITHIN).await;
    }
    state.changes.notify(docker_network, (network, endpoint));
    Ok(PluginResponse(answer))
}

/// Restores the operator's gateway bridge. After the join, the engine would create one without its options.
async fn require_gateway_bridge(state: &HandlerState) -> Result<(), PluginCallError> {
    let is_missing = async || {
        let checked = engine::lacks_gateway_bridge(&state.controller).await;
        checked.map_err(|error| PluginCallError::Rejected(error.to_string()))
    };
    if !is_missing().await? {
        return Ok(());
    }
    if state.controller.engine.is_running() {
        let requests = state.changes.requests();
        requests
            .send(FollowerRequest::GatewayBridge, GATEWAY_WITHIN)
            .await;
    }
    if is_missing().await? {
        return Err(PluginCallError::NoGatewayBridge);
    }
    Ok(())
}

/// From version 28, the engine calls this after it has connected its gateway bridge, and before it starts the first process.
async fn show_endpoint(State(state): State<HandlerState>, body: Bytes) -> PluginResponse<OperInfo> {
    if let Ok((_, endpoint)) = read_endpoint(&body) {
        engine::prepare_gateway(&state.controller, endpoint).await;
    }
    PluginResponse(OperInfo {
        value: BTreeMap::new(),
    })
}

fn read_sandbox(body: &Bytes) -> Result<Option<PathBuf>, PluginCallError> {
    let Join { sandbox_key } = read(body)?;
    Ok((!sandbox_key.is_empty()).then(|| sandbox_key.into()))
}

/// Decodes the ids of a Docker network and an endpoint.
fn read_endpoint(body: &Bytes) -> Result<(String, EndpointId), PluginCallError> {
    let request: EndpointIds = read(body)?;
    let endpoint = endpoint_id(&request.endpoint_id)?;
    Ok((request.network_id, endpoint))
}

fn joined_answer(sandbox: Sandbox) -> Option<JoinResponse> {
    let interface = sandbox.interface?;
    let routes = sandbox.routes.into_iter().map(|route| StaticRoute {
        destination: route.destination,
        route_type: u8::from(route.via.is_none()),
        next_hop: route.via.map(|via| via.to_string()).unwrap_or_default(),
    });
    Some(JoinResponse {
        interface_name: InterfaceName {
            src_name: interface.source,
            dst_prefix: interface.prefix,
        },
        static_routes: routes.collect(),
    })
}

/// Succeeds for unknown endpoints: the engine removes its endpoint after any response.
async fn leave(
    State(state): State<HandlerState>,
    body: Bytes,
) -> Result<PluginResponse<Empty>, PluginCallError> {
    let (docker_network, endpoint) = read_endpoint(&body)?;
    if let Some(network) = network(&state, &docker_network).await? {
        state.controller.engine.leave(network, endpoint).await?;
    }
    Ok(PluginResponse(Empty {}))
}

async fn delete_endpoint(
    State(state): State<HandlerState>,
    body: Bytes,
) -> Result<PluginResponse<Empty>, PluginCallError> {
    let (docker_network, endpoint) = read_endpoint(&body)?;
    if let Some(network) = network(&state, &docker_network).await? {
        state.controller.engine.remove(network, endpoint).await?;
    }
    Ok(PluginResponse(Empty {}))
}

async fn network(
    state: &HandlerState,
    docker_network: &str,
) -> Result<Option<NetworkId>, PluginCallError> {
    let networks = state.controller.engine.networks().await?;
    Ok(networks.get(docker_network).copied())
}

async fn known_network(
    state: &HandlerState,
    docker_network: &str,
) -> Result<NetworkId, PluginCallError> {
    let found = network(state, docker_network).await?;
    found.ok_or_else(|| PluginCallError::UnknownNetwork(docker_network.to_owned()))
}

fn endpoint_id(text: &str) -> Result<EndpointId, PluginCallError> {
    engine::endpoint_id(text).map_err(|source| PluginCallError::Id {
        text: text.to_owned(),
        source,
    })
}

/// Returns the beginning of the endpoint id as provisional name: the request does not contain the name of the container, which is
/// queried later.
fn provisional_name(endpoint: &str) -> Result<Name, PluginCallError> {
    let short = endpoint.get(..12).unwrap_or(endpoint);
    Name::new(short).map_err(|source| PluginCallError::Name {
        text: short.to_owned(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weft_driver as driver;

    use super::*;

    #[test]
    fn join_response_has_interface_and_routes_and_no_gateway() {
        let route = |destination: &str, via: Option<&str>| driver::Route {
            destination: Prefix(destination.parse().unwrap()),
            via: via.map(|via| via.parse().unwrap()),
        };
        let mut sandbox = Sandbox {
            name: None,
            interface: Some(driver::InterfaceName {
                source: "w80cf563d".to_owned(),
                prefix: "eth".to_owned(),
            }),
            gateways: vec!["10.0.0.1".parse().unwrap()],
            routes: Vec::new(),
        };
        let interface = json!({"SrcName": "w80cf563d", "DstPrefix": "eth"});

        let plain = joined_answer(sandbox.clone());
        sandbox.routes = vec![
            route("10.9.0.0/16", Some("10.0.0.1")),
            route("10.8.0.0/16", None),
        ];
        let routed = joined_answer(sandbox.clone());
        sandbox.interface = None;

        let plain = serde_json::to_value(plain.unwrap()).unwrap();
        assert_eq!(plain, json!({ "InterfaceName": interface }));
        let routed = serde_json::to_value(routed.unwrap()).unwrap();
        assert_eq!(
            routed["StaticRoutes"],
            json!([
                {"Destination": "10.9.0.0/16", "RouteType": 0, "NextHop": "10.0.0.1"},
                {"Destination": "10.8.0.0/16", "RouteType": 1},
            ])
        );
        assert!(joined_answer(sandbox).is_none());
    }
}
