//! IPAM driver protocol: pools are the subnets of the networks, and addresses belong to the blocks of this node.

use std::{collections::BTreeMap, net::IpAddr};

use axum::{Router, body::Bytes, extract::State, routing::post};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use weft_controller::{ControllerError, Failure};
use weft_core::{
    allocator::AllocatorError,
    model::{Family, NetworkRecord, Prefix},
};
use weft_plugin::null_as_default;

use super::{
    HandlerState,
    call::{Empty, PluginCallError, PluginResponse, address, read},
    last_address::reserve_last_address,
    new_network,
    offers::offer_pool,
    pool::{
        ADDRESS_SPACE, PoolId, network_and_gateway, network_by_options, network_by_pool, subnet_of,
    },
};
use crate::definition::NETWORK_OPTION;

/// Option with the purpose of an address, and its value for a gateway.
const PURPOSE: (&str, &str) = ("RequestAddressType", "com.docker.network.gateway");
/// Option with the name of the container, since Docker 29.
const CONTAINER_NAME: &str = "com.docker.network.endpoint.name";

#[derive(Serialize)]
struct IpamCapabilities {
    #[serde(rename = "RequiresMACAddress")]
    requires_mac_address: bool,
    #[serde(rename = "RequiresRequestReplay")]
    requires_request_replay: bool,
}

impl IpamCapabilities {
    /// Addresses do not depend on MAC addresses. They are stored on disk, so the engine need not repeat its requests after a restart.
    const WEFT: Self = Self {
        requires_mac_address: false,
        requires_request_replay: false,
    };
}

#[derive(Serialize)]
struct AddressSpaces {
    #[serde(rename = "LocalDefaultAddressSpace")]
    local: &'static str,
    #[serde(rename = "GlobalDefaultAddressSpace")]
    global: &'static str,
}

impl AddressSpaces {
    /// The names differ because the engine identifies a pool by its address space.
    const WEFT: Self = Self {
        local: ADDRESS_SPACE,
        global: "weft",
    };
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RequestPool {
    #[serde(default)]
    pool: String,
    #[serde(default)]
    sub_pool: String,
    #[serde(default, deserialize_with = "null_as_default")]
    options: BTreeMap<String, String>,
    #[serde(default)]
    v6: bool,
}

#[derive(Deserialize)]
struct ReleasePool {
    #[serde(rename = "PoolID")]
    pool_id: String,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct PoolResponse {
    #[serde(rename = "PoolID")]
    pool_id: String,
    pool: Prefix,
    data: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RequestAddress {
    #[serde(rename = "PoolID")]
    pool_id: String,
    #[serde(default)]
    address: String,
    #[serde(default, deserialize_with = "null_as_default")]
    options: BTreeMap<String, String>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct AddressResponse {
    address: Prefix,
    data: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ReleaseAddress {
    #[serde(rename = "PoolID")]
    pool_id: String,
    #[serde(default)]
    address: String,
}

pub(super) fn capabilities<S: Clone + Send + Sync + 'static>() -> Router<S> {
    Router::new()
        .route(
            "/IpamDriver.GetCapabilities",
            post(async || PluginResponse(IpamCapabilities::WEFT)),
        )
        .route(
            "/IpamDriver.GetDefaultAddressSpaces",
            post(async || PluginResponse(AddressSpaces::WEFT)),
        )
}

pub(super) fn router() -> Router<HandlerState> {
    Router::new()
        .route("/IpamDriver.RequestPool", post(request_pool))
        .route("/IpamDriver.ReleasePool", post(release_pool))
        .route("/IpamDriver.RequestAddress", post(request_address))
        .route("/IpamDriver.ReleaseAddress", post(release_address))
}

async fn request_pool(
    State(state): State<HandlerState>,
    body: Bytes,
) -> Result<PluginResponse<PoolResponse>, PluginCallError> {
    let request: RequestPool = read(&body)?;
    let family = if request.v6 { Family::V6 } else { Family::V4 };
    let _request = state
        .creations
        .begin_request(new_network::parse_subnet(&request.pool).ok());
    let mut named = network_by_options(&state.controller, &request.options).await?;
    if named.is_none() && new_network::confirm_unless_copy(&state, &request.pool).await? {
        // The leader may have sent the network meanwhile.
        named = network_by_options(&state.controller, &request.options).await?;
    }
    let pool = match named {
        Some(network) => pool_of(&state, &network, family, &request)?,
        None => {
            let name = request.options.get(NETWORK_OPTION);
            offer_pool(&state, name, family, &request.pool).await?
        }
    };
    Ok(PluginResponse(PoolResponse {
        pool_id: pool.to_string(),
        pool: pool.prefix,
        data: BTreeMap::new(),
    }))
}

/// Returns the requested pool of an existing network.
fn pool_of(
    state: &HandlerState,
    network: &NetworkRecord,
    family: Family,
    request: &RequestPool,
) -> Result<PoolId, PluginCallError> {
    let prefix = subnet_of(network, family, &request.pool)?.prefix;
    let range = &request.sub_pool;
    if !range.is_empty() && range.parse::<IpNet>().ok() != Some(prefix.0) {
        return Err(PluginCallError::IpRange(range.clone()));
    }
    let pool = PoolId {
        network: Some(network.id),
        prefix,
    };
    if request.pool.is_empty() {
        state.unused_pools.handle_request(pool)?;
    }
    state.creations.offer_named(prefix, network.id);
    Ok(pool)
}

/// Always succeeds: the engine deletes the pool after any response.
async fn release_pool(State(state): State<HandlerState>, body: Bytes) -> PluginResponse<Empty> {
    if let Ok(request) = read::<ReleasePool>(&body)
        && let Ok(pool) = request.pool_id.parse::<PoolId>()
    {
        state.unused_pools.handle_use(pool);
        if pool.network.is_none() {
            state.creations.end_offer(pool.prefix);
        }
    }
    PluginResponse(Empty {})
}

async fn request_address(
    State(state): State<HandlerState>,
    body: Bytes,
) -> Result<PluginResponse<AddressResponse>, PluginCallError> {
    let DecodedAddressRequest {
        pool,
        address: wanted,
        is_gateway,
        container,
    } = read_address_request(&body)?;
    state.unused_pools.handle_use(pool);
    state.creations.mark_used(pool.prefix);
    let answer = |address| {
        let length = pool.prefix.0.prefix_len();
        // Fails for an address of another family than the pool.
        let address = IpNet::new(address, length)
            .map_err(|_too_long| PluginCallError::BadPool(pool.to_string()))?;
        Ok(PluginResponse(AddressResponse {
            address: Prefix(address),
            data: BTreeMap::new(),
        }))
    };
    let is_auxiliary = wanted.is_some() && state.creations.is_creating(pool.prefix);
    if pool.network.is_none() && (is_gateway || is_auxiliary) {
        return answer(new_network::own_address(&state, pool.prefix, wanted).await?);
    }
    let (network, gateway) = network_and_gateway(&state, pool).await?;
    if is_gateway {
        return match wanted {
            Some(asked) if asked != gateway => Err(PluginCallError::OtherGateway {
                network: network.name,
                has: gateway,
                asked,
            }),
            Some(_) | None => answer(gateway),
        };
    }
    let family = Family::of(gateway);
    let last = match wanted {
        None => reserve_last_address(&state, network.id, family, container.as_deref()).await?,
        Some(_) => None,
    };
    let engine = &state.controller.engine;
    // It may belong to another subnet of the network than the pool.
    let address = match last {
        Some(reserved) => reserved,
        None => match engine.reserve_address(network.id, (family, wanted)).await {
            Err(error) if is_address_wait(&error) => {
                state.changes.notify_address_wait();
                return Err(PluginCallError::AddressWait(Failure::from(error).message));
            }
            reserved => reserved?,
        },
    };
    Ok(PluginResponse(AddressResponse {
        address,
        data: BTreeMap::new(),
    }))
}

/// Returns whether a fixed address is refused because a lost host may still use it.
fn is_address_wait(error: &ControllerError) -> bool {
    if let ControllerError::Named { error, .. } = error {
        return is_address_wait(error);
    }
    matches!(
        error,
        ControllerError::Refused(
            AllocatorError::AddressLeased { .. } | AllocatorError::AddressInCoolDown { .. }
        )
    )
}

/// Decoded request for an address.
struct DecodedAddressRequest {
    pool: PoolId,
    /// `None`: any address.
    address: Option<IpAddr>,
    is_gateway: bool,
    container: Option<String>,
}

fn read_address_request(body: &Bytes) -> Result<DecodedAddressRequest, PluginCallError> {
    let request: RequestAddress = read(body)?;
    let purpose = request.options.get(PURPOSE.0);
    Ok(DecodedAddressRequest {
        pool: request.pool_id.parse()?,
        address: address(&request.address)?,
        is_gateway: purpose.is_some_and(|purpose| purpose == PURPOSE.1),
        container: request.options.get(CONTAINER_NAME).cloned(),
    })
}

/// Releases an address. Has no effect for a gateway, which is never reserved.
async fn release_address(
    State(state): State<HandlerState>,
    body: Bytes,
) -> Result<PluginResponse<Empty>, PluginCallError> {
    let (pool, address) = read_released(&body)?;
    let network = match pool.network {
        Some(id) => Some(id),
        None => network_by_pool(&state.controller, pool.prefix)
            .await?
            .map(|network| network.id),
    };
    if let (Some(network), Some(address)) = (network, address) {
        state
            .controller
            .engine
            .free_address(network, address)
            .await?;
    }
    Ok(PluginResponse(Empty {}))
}

fn read_released(body: &Bytes) -> Result<(PoolId, Option<IpAddr>), PluginCallError> {
    let request: ReleaseAddress = read(body)?;
    Ok((request.pool_id.parse()?, address(&request.address)?))
}

/// Returns the number of request types that accept a body.
pub(super) fn decode_any(body: &Bytes) -> usize {
    let all = [
        read::<RequestPool>(body).is_ok(),
        read_address_request(body).is_ok(),
        read_released(body).is_ok(),
    ];
    all.into_iter().filter(|is_valid| *is_valid).count()
}
