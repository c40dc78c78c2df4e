//! The plugin's part in the creation of a network that the cluster may not have yet; see [`Creations`].
//!
//! Everything that does not depend on the name is checked here, so that `docker network create` itself fails.
//!
//! [`Creations`]: crate::docker::creations::Creations

use std::{net::IpAddr, time::Duration};

use tokio::time::{Instant, sleep, timeout};
use weft_controller::{ControllerError, CreateNetwork};
use weft_core::{
    ipam::{check_range, checked, first_usable, is_usable},
    model::{Family, INTERNAL_OPTION, Name, NetworkId, NetworkRecord, Prefix},
};

use super::{HandlerState, call::PluginCallError, pool::network_by_subnet};
use crate::docker::definition::{
    DEFINITION_OPTION, NetworkDefinition, TextOptions, added_options, network_options,
};

/// How long a creation waits for a leader. It is longer than an election.
const LEADER_WITHIN: Duration = Duration::from_secs(7);
/// How long a container waits for the cluster's network.
const ADOPTED_WITHIN: Duration = Duration::from_secs(10);
/// Pause between two checks during these times.
const CHECK_EVERY: Duration = Duration::from_millis(20);
/// Maximum number of offered subnets. The engine requests another one for each that overlaps a route; at the limit the creation fails.
const OFFERS_MAX: usize = 256;

/// Parses the subnet of a request.
pub(super) fn parse_subnet(text: &str) -> Result<Prefix, PluginCallError> {
    let parsed = text.parse().map(Prefix);
    parsed.map_err(|_invalid| PluginCallError::BadPool(text.to_owned()))
}

/// Waits until this node has all networks of the cluster, and returns `true`. Returns `false` at once for the subnet of a missing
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
    let context = &state.controller.context;
    let confirmed = async {
        while !context.confirm(LEADER_WITHIN).await?.is_confirmed() {
            sleep(10 * CHECK_EVERY).await;
        }
        Ok(true)
    };
    let confirmed = timeout(LEADER_WITHIN, confirmed).await;
    Ok(confirmed.unwrap_or(Err(ControllerError::NoLeader))?)
}

/// Offers the requested subnet, or any if `requested` is empty. `name` is the name in the IPAM options.
pub(super) async fn offer_subnet(
    state: &HandlerState,
    name: Option<&String>,
    family: Family,
    requested: &str,
) -> Result<Prefix, PluginCallError> {
    if let Some(name) = name {
        Name::new(name).map_err(|source| PluginCallError::Name {
            text: name.clone(),
            source,
        })?;
    }
    let networks = state.controller.context.network_list().await?;
    // A request without a name may be meant for a network that another host has just created, or that has just lost its copy.
    let may_be_meant =
        |network: &NetworkRecord| name.is_none() && state.creations.is_missing(network.id);
    let prefix = match requested {
        "" => {
            let offered = state.creations.offered();
            let meant = networks.iter().rev().filter(|network| {
                may_be_meant(network) && NetworkDefinition::of(network).is_some()
            });
            let mut subnets = meant
                .flat_map(|network| &network.subnets)
                .map(|subnet| subnet.prefix);
            match subnets
                .find(|prefix| Family::of(prefix.0.addr()) == family && !offered.contains(prefix))
            {
                Some(prefix) => prefix,
                None => free_subnet(state, family, &offered).await?,
            }
        }
        text => {
            let asked = parse_subnet(text)?;
            checked(asked).map_err(|error| PluginCallError::Rejected(error.to_string()))?;
            check_range(asked).map_err(ControllerError::from)?;
            let conflict = |networks: &[NetworkRecord]| {
                networks.iter().find_map(|network| {
                    let overlay = network.subnets.iter().filter(|subnet| subnet.vni.is_some());
                    let mut others = overlay
                        .map(|subnet| subnet.prefix)
                        .filter(|has| *has != asked || !may_be_meant(network));
                    let has =
                        others.find(|has| has.0.contains(&asked.0) || asked.0.contains(&has.0))?;
                    let network = network.name.clone();
                    Some(PluginCallError::SubnetInUse {
                        asked,
                        network,
                        has,
                    })
                })
            };
            if conflict(&networks).is_some() {
                let controller = &state.controller;
                controller.networks.free_subnet_of_compose(asked).await?;
                if let Some(error) = conflict(&controller.context.network_list().await?) {
                    return Err(error);
                }
            }
            asked
        }
    };
    state.creations.offer(prefix, requested.is_empty());
    Ok(prefix)
}

async fn free_subnet(
    state: &HandlerState,
    family: Family,
    offered: &[Prefix],
) -> Result<Prefix, PluginCallError> {
    if offered.len() >= OFFERS_MAX {
        return Err(PluginCallError::Rejected(
            "the engine accepts no subnet of Weft's pools, because they overlap a route of this host: add --subnet".to_owned(),
        ));
    }
    let networks = &state.controller.networks;
    // The engine may create a bridge before this subnet is reserved there.
    let avoided = [offered, &state.creations.next_bridges()].concat();
    let found = match networks.free_subnet(family, &avoided).await? {
        Some(found) => Some(found),
        None => networks.free_subnet(family, offered).await?,
    };
    found.ok_or_else(|| {
        PluginCallError::Rejected(
            "the default pools have no free subnet: add --subnet, or remove unused networks with `weft network prune`".to_owned(),
        )
    })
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

/// Waits until the cluster has a network with this subnet.
pub(super) async fn until_subnet_exists(
    state: &HandlerState,
    prefix: Prefix,
) -> Result<NetworkRecord, PluginCallError> {
    let (controller, begun) = (&state.controller, Instant::now());
    loop {
        // The adoption may replace the network that has the subnet now.
        let may_change =
            state.creations.awaits_adoption(prefix) && begun.elapsed() <= ADOPTED_WITHIN;
        if !may_change && let Some(network) = network_by_subnet(controller, prefix).await? {
            return Ok(network);
        }
        if let Some(reason) = state.creations.rejection_of_subnet(prefix) {
            return Err(PluginCallError::Rejected(reason));
        }
        // A node that boots without the others receives its networks later.
        if !may_change && begun.elapsed() > ADOPTED_WITHIN && !controller.engine.is_booting_alone()
        {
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
        if let Some(reason) = state.creations.rejection_of(id) {
            return Err(PluginCallError::Rejected(reason));
        }
        if begun.elapsed() > ADOPTED_WITHIN {
            return Err(PluginCallError::UnknownNetwork(id.to_owned()));
        }
        sleep(CHECK_EVERY).await;
    }
}
