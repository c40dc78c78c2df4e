//! The plugin's part in the creation of a network that the cluster may not have yet; see [`Creations`].
//!
//! Everything that does not depend on the name is checked here, so that `docker network create` itself fails.
//!
//! [`Creations`]: crate::creations::Creations

use std::{cmp::Reverse, net::IpAddr, time::Duration};

use tokio::time::{Instant, sleep, timeout};
use weft_controller::{ControllerError, CreateNetwork};
use weft_core::{
    ipam::{first_usable, is_usable},
    model::{INTERNAL_OPTION, Name, NetworkId, NetworkRecord, Prefix},
};

use super::{
    HandlerState,
    call::PluginCallError,
    pool::{network_by_pool, network_by_subnet},
};
use crate::definition::{
    DEFINITION_OPTION, NetworkDefinition, TextOptions, added_options, network_options,
};

/// How long a creation waits for a leader. It is longer than an election.
const LEADER_WITHIN: Duration = Duration::from_secs(7);
/// How long a container waits for the cluster's network.
pub(super) const ADOPTED_WITHIN: Duration = Duration::from_secs(10);
/// Pause between two checks during these times.
pub(super) const CHECK_EVERY: Duration = Duration::from_millis(20);

/// Parses the subnet of a request.
pub(super) fn parse_subnet(text: &str) -> Result<Prefix, PluginCallError> {
    let parsed = text.parse().map(Prefix);
    parsed.map_err(|_invalid| PluginCallError::BadPool(text.to_owned()))
}

/// Waits until this node has all networks of the cluster, and returns `true`. Returns `false` for a missing
/// copy, which needs no leader.
pub(super) async fn confirm_unless_copy(
    state: &HandlerState,
    requested: &str,
) -> Result<bool, PluginCallError> {
    if let Ok(prefix) = parse_subnet(requested)
        && let Some(network) = network_by_subnet(&state.controller, prefix).await?
        && state.creations.is_missing(network.id)
    {
        return Ok(false);
    }
    let may_be_copy = requested.is_empty() && !networks_in_creation(state).await?.is_empty();
    if may_be_copy && state.creations.has_name_locks() {
        return Ok(false);
    }
    let context = &state.controller.context;
    let confirmed = async {
        while !context.confirm(LEADER_WITHIN).await?.is_confirmed() {
            sleep(10 * CHECK_EVERY).await;
        }
        Ok(true)
    };
    match timeout(LEADER_WITHIN, confirmed).await {
        Ok(confirmed) => confirmed,
        Err(_late) if may_be_copy => Ok(false),
        Err(_late) => Err(ControllerError::NoLeader.into()),
    }
}

/// Returns the networks of the cluster that a request without a name may be meant for, the most likely first.
pub(super) async fn networks_in_creation(
    state: &HandlerState,
) -> Result<Vec<NetworkRecord>, PluginCallError> {
    let creations = &state.creations;
    let mut networks = state.controller.context.network_list().await?;
    networks.retain(|network| {
        creations.is_missing(network.id) && NetworkDefinition::of(network).is_some()
    });
    networks.sort_by_cached_key(|network| Reverse((creations.removed_at(network.id), network.id)));
    let names: Vec<Name> = networks
        .iter()
        .map(|network| network.name.clone())
        .collect();
    if creations.has_name_locks()
        && let Some(locked) = state.starting.find_networks(&names).await
    {
        networks.retain(|network| locked.contains(&network.name));
    }
    Ok(networks)
}

/// Returns the gateway or an auxiliary address of a network that the engine is creating. They are not reserved one by one: the
/// cluster's network is created with them.
pub(super) async fn own_address(
    state: &HandlerState,
    prefix: Prefix,
    wanted: Option<IpAddr>,
) -> Result<IpAddr, PluginCallError> {
    let network = network_by_subnet(&state.controller, prefix).await?;
    let mut subnets = network.iter().flat_map(|network| &network.subnets);
    let gateway = subnets
        .find(|subnet| subnet.prefix == prefix)
        .map(|subnet| subnet.gateway);
    let address = wanted.or(gateway).unwrap_or_else(|| first_usable(prefix));
    match is_usable(prefix, address) {
        true => Ok(address),
        false => Err(PluginCallError::Rejected(format!(
            "{address} is not a usable address of {prefix}"
        ))),
    }
}

/// Checks the options of a new network with this subnet. Those of a copy were checked when its network was created.
pub(super) async fn check(
    state: &HandlerState,
    prefix: Prefix,
    options: &TextOptions,
    is_internal: bool,
) -> Result<(), PluginCallError> {
    if let Some(own) = [INTERNAL_OPTION, DEFINITION_OPTION]
        .into_iter()
        .find(|own| options.contains_key(*own))
    {
        return Err(PluginCallError::Rejected(format!(
            "only Weft sets the option {own}: leave it out; an internal network needs --internal"
        )));
    }
    let options = match network_by_subnet(&state.controller, prefix).await? {
        // A copy is internal even if a node with an older release has joined since.
        Some(network) => added_options(&network, options),
        None => network_options(options, is_internal),
    };
    let any_name = Name::new("new").expect("letters are a name");
    let request = CreateNetwork {
        options,
        ..CreateNetwork::overlay(any_name)
    };
    Ok(state.controller.networks.check(&request).await?)
}

/// Waits until the cluster has the network of this pool.
pub(super) async fn until_subnet_exists(
    state: &HandlerState,
    prefix: Prefix,
) -> Result<NetworkRecord, PluginCallError> {
    let (controller, begun) = (&state.controller, Instant::now());
    loop {
        let is_late = begun.elapsed() > ADOPTED_WITHIN;
        // The adoption may replace the network that has the subnet now.
        let may_change = state.creations.awaits_adoption(prefix) && !is_late;
        if !may_change && let Some(network) = network_by_pool(controller, prefix).await? {
            return Ok(network);
        }
        if let Some(reason) = state.creations.rejection_of_subnet(prefix, is_late) {
            return Err(PluginCallError::Rejected(reason));
        }
        // A node that boots without the others receives its networks later.
        if is_late && !controller.engine.is_booting_alone() {
            return Err(PluginCallError::Rejected(format!(
                "the cluster has no network with subnet {prefix}: `weft status` shows the reason"
            )));
        }
        sleep(CHECK_EVERY.max(begun.elapsed() / 20).min(10 * CHECK_EVERY)).await;
    }
}

/// Waits until a network of the engine belongs to a network of the cluster, and returns that one.
pub(super) async fn until_adopted(
    state: &HandlerState,
    id: &str,
) -> Result<NetworkId, PluginCallError> {
    let begun = Instant::now();
    loop {
        if let Some(network) = state.controller.engine.networks().await?.get(id) {
            return Ok(*network);
        }
        let is_late = begun.elapsed() > ADOPTED_WITHIN;
        if let Some(reason) = state.creations.rejection_of(id, is_late) {
            return Err(PluginCallError::Rejected(reason));
        }
        if is_late {
            return Err(PluginCallError::UnknownNetwork(id.to_owned()));
        }
        sleep(CHECK_EVERY).await;
    }
}
