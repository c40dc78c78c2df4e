//! Gives a container that starts again the address that it had. Proxies and cluster software resolve a name only once.
//!
//! Before Docker 29, a request for an address does not name the container, so [`StartingContainers`] searches it among the stopped ones.
//!
//! [`StartingContainers`]: crate::engine::StartingContainers
//!
//! With these older engines, containers that start at the same time, as at a boot, may exchange their addresses.

use std::net::IpAddr;

use weft_core::model::{Family, Name, NetworkId, Prefix};

use super::{HandlerState, call::PluginCallError};
use crate::engine::{ContainerFiles, StartingContainer};

/// Number of stopped containers that are checked, those that stopped last. The others get any address.
const STOPPED_MAX: usize = 64;
/// Number of names of removed endpoints that are checked, for a new container that replaces one of the same name.
const NAMES_MAX: usize = 8;
/// Number of digits with which a container's id is a valid [`Name`] and still unique.
const ID_DIGITS: usize = 32;

/// Reserves the last address of the container that is being started. Returns `None` for a new container, or if the address is in use.
pub(super) async fn reserve_last_address(
    state: &HandlerState,
    network: NetworkId,
    family: Family,
    container: Option<&str>,
) -> Result<Option<Prefix>, PluginCallError> {
    let engine = &state.controller.engine;
    let addresses = match container {
        Some(name) => Vec::from_iter(address_of(state, network, family, name).await?),
        None => addresses_of_starting(state, network, family).await?,
    };
    for address in addresses {
        match engine.reserve_last_address(network, address).await {
            Ok(reserved) => return Ok(Some(reserved)),
            Err(error) => {
                tracing::debug!(%address, %error, "former address of a container is not available");
            }
        }
    }
    Ok(None)
}

/// Returns the last address of the container with this name.
async fn address_of(
    state: &HandlerState,
    network: NetworkId,
    family: Family,
    name: &str,
) -> Result<Option<IpAddr>, PluginCallError> {
    let engine = &state.controller.engine;
    let mut by_name = engine.last_addresses(network, family).await?.into_iter();
    if let Some((_, address)) = by_name.find(|(former, _)| former.as_str() == name) {
        return Ok(Some(address));
    }
    // Its endpoint had another name, or this node has returned the block.
    let files = ContainerFiles::new(&state.controller).await?;
    for container in engine
        .stopped_containers(network, family)
        .await?
        .iter()
        .take(STOPPED_MAX)
    {
        if files.has_name(&container.id, name).await {
            return Ok(Some(container.address));
        }
    }
    Ok(None)
}

/// Returns the last addresses of the containers that a request without a name may belong to.
///
/// If several containers restart at the same time, the first request most likely belongs to the container that stopped first.
async fn addresses_of_starting(
    state: &HandlerState,
    network: NetworkId,
    family: Family,
) -> Result<Vec<IpAddr>, PluginCallError> {
    let engine = &state.controller.engine;
    let mut stopped = engine.stopped_containers(network, family).await?;
    let mut by_name = engine.last_addresses(network, family).await?;
    // Their containers may start at the same time, and name them in their requests.
    let fixed = engine.fixed_addresses(network, family).await?;
    stopped.retain(|container| !fixed.contains(&container.address));
    by_name.retain(|(_, address)| !fixed.contains(address));
    let by_id = stopped.iter().take(STOPPED_MAX).filter_map(|container| {
        let id = container.id.get(..ID_DIGITS)?;
        Some((Name::new(id).ok()?, container.address))
    });
    let candidates: Vec<(Name, IpAddr)> =
        by_name.into_iter().take(NAMES_MAX).chain(by_id).collect();
    let names: Vec<Name> = candidates.iter().map(|(name, _)| name.clone()).collect();
    Ok(
        match state.starting.find(&names, engine.is_running()).await {
            StartingContainer::Found(found) => {
                let own = candidates.into_iter().filter(|(name, _)| *name == found);
                own.map(|(_, address)| address).collect()
            }
            // The engine starts the containers with a restart policy before its API answers.
            StartingContainer::Unknown if !engine.is_running() => {
                let restarting = stopped.iter().filter(|container| container.restarts);
                restarting.map(|container| container.address).collect()
            }
            StartingContainer::Unknown | StartingContainer::Other => Vec::new(),
        },
    )
}
