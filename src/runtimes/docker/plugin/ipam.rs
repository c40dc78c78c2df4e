//! IPAM driver protocol: pools are the subnets of the networks, and addresses belong to the blocks of this node.

use std::{collections::BTreeMap, net::IpAddr};

use axum::{Router, body::Bytes, extract::State, routing::post};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::{
    HandlerState,
    call::{Empty, PluginCallError, PluginResponse, address, read},
    pool::{ADDRESS_SPACE, PoolId, network_and_gateway, network_by_options, subnet_of},
};
use crate::{
    api::null_as_default,
    core::model::{Family, Name, NetworkId, Prefix},
    runtimes::docker::engine::ASKED_MAX,
};

/// Option with the purpose of an address, and its value for a gateway.
const PURPOSE: (&str, &str) = ("RequestAddressType", "com.docker.network.gateway");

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
    let network = network_by_options(&state.controller, &request.options).await?;
    let family = if request.v6 { Family::V6 } else { Family::V4 };
    let prefix = subnet_of(&network, family, &request.pool)?.prefix;
    let range = request.sub_pool;
    if !range.is_empty() && range.parse::<IpNet>().ok() != Some(prefix.0) {
        return Err(PluginCallError::IpRange(range));
    }
    let pool = PoolId {
        network: network.id,
        prefix,
    };
    if request.pool.is_empty() {
        state.unused_pools.handle_request(pool)?;
    }
    Ok(PluginResponse(PoolResponse {
        pool_id: pool.to_string(),
        pool: prefix,
        data: BTreeMap::new(),
    }))
}

/// Always succeeds: Weft stores no state for a pool, and the engine deletes the pool after any response.
async fn release_pool(State(state): State<HandlerState>, body: Bytes) -> PluginResponse<Empty> {
    if let Ok(request) = read::<ReleasePool>(&body)
        && let Ok(pool) = request.pool_id.parse()
    {
        state.unused_pools.handle_use(pool);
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
    } = read_address_request(&body)?;
    state.unused_pools.handle_use(pool);
    let answer = |address| {
        PluginResponse(AddressResponse {
            address,
            data: BTreeMap::new(),
        })
    };
    let (network, gateway) = network_and_gateway(&state.controller, pool).await?;
    if !is_gateway {
        let family = Family::of(gateway);
        if wanted.is_none()
            && let Some(reserved) = reserve_last_address(&state, pool.network, family).await?
        {
            return Ok(answer(reserved));
        }
        let wanted = (family, wanted);
        let reserved = state
            .controller
            .engine
            .reserve_address(pool.network, wanted)
            .await?;
        return Ok(answer(reserved));
    }
    match wanted {
        Some(asked) if asked != gateway => Err(PluginCallError::OtherGateway {
            network: network.name,
            has: gateway,
            asked,
        }),
        Some(_) | None => {
            let length = pool.prefix.0.prefix_len();
            let whole = IpNet::new(gateway, length).map_err(|_too_long| {
                // The id of the pool is invalid.
                PluginCallError::BadPool(pool.to_string())
            })?;
            Ok(answer(Prefix(whole)))
        }
    }
}

/// Reserves the last address of a container that is started again. Returns `None` for a new container, or if the address is in use.
///
/// Proxies resolve the names of their backends once. If several containers restart at the same time, the first request most likely belongs
/// to the container that stopped first.
async fn reserve_last_address(
    state: &HandlerState,
    network: NetworkId,
    family: Family,
) -> Result<Option<Prefix>, PluginCallError> {
    let last = state
        .controller
        .engine
        .last_addresses(network, family)
        .await?;
    let names: Vec<Name> = last
        .iter()
        .take(ASKED_MAX)
        .map(|(name, _)| name.clone())
        .collect();
    let Some(started) = state.starting.last_of(&names).await else {
        return Ok(None);
    };
    let Some((_, address)) = last.into_iter().find(|(name, _)| *name == started) else {
        return Ok(None);
    };
    let reserved = state
        .controller
        .engine
        .reserve_last_address(network, address);
    match reserved.await {
        Ok(reserved) => Ok(Some(reserved)),
        Err(error) => {
            tracing::debug!(%address, %error, "container gets another address than before");
            Ok(None)
        }
    }
}

/// Decoded request for an address.
struct DecodedAddressRequest {
    pool: PoolId,
    /// `None`: any address.
    address: Option<IpAddr>,
    is_gateway: bool,
}

fn read_address_request(body: &Bytes) -> Result<DecodedAddressRequest, PluginCallError> {
    let request: RequestAddress = read(body)?;
    let purpose = request.options.get(PURPOSE.0);
    Ok(DecodedAddressRequest {
        pool: request.pool_id.parse()?,
        address: address(&request.address)?,
        is_gateway: purpose.is_some_and(|purpose| purpose == PURPOSE.1),
    })
}

/// Releases an address. Has no effect for a gateway, which is never reserved.
async fn release_address(
    State(state): State<HandlerState>,
    body: Bytes,
) -> Result<PluginResponse<Empty>, PluginCallError> {
    let (pool, address) = read_released(&body)?;
    if let Some(address) = address {
        state
            .controller
            .engine
            .free_address(pool.network, address)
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
