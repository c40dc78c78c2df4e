//! Chooses the pool of a network that the engine is creating. The request does not name the network.
//!
//! After `docker compose down`, the cluster still has the networks that `up` creates, possibly all at once. These requests are answered
//! one after the other. A wrong guess is corrected while Compose waits for the next network, and the last one needs no guess.
//!
//! **Invariant:** two networks of the engine have the same id of a pool only if that id names their Weft network.

use std::sync::Arc;

use tokio::{
    sync::Mutex,
    time::{Instant, sleep},
};
use weft_controller::ControllerError;
use weft_core::{
    ipam::{check_range, checked},
    model::{Family, Name, NetworkRecord, Prefix},
};

use super::{
    HandlerState,
    call::PluginCallError,
    new_network::{ADOPTED_WITHIN, CHECK_EVERY, networks_in_creation, parse_subnet},
    pool::{PoolId, network_by_subnet, other_pools},
};
use crate::{
    definition::project_of,
    engine::{FollowerRequest, overlap},
};

/// Maximum number of offered subnets. The engine requests another one for each that overlaps a route; at the limit the creation fails.
const OFFERS_MAX: usize = 256;

/// Held from the choice of a subnet until its offer is noted. Each family has a lock, because a request for IPv4 may wait for the
/// creation of another network.
#[derive(Clone, Default)]
pub(super) struct OfferLocks {
    v4: Arc<Mutex<()>>,
    v6: Arc<Mutex<()>>,
}

impl OfferLocks {
    fn of(&self, family: Family) -> &Mutex<()> {
        match family {
            Family::V4 => &self.v4,
            Family::V6 => &self.v6,
        }
    }
}

/// Offers the requested subnet, or any if `requested` is empty. `name` is the name in the IPAM options.
pub(super) async fn offer_pool(
    state: &HandlerState,
    name: Option<&String>,
    family: Family,
    requested: &str,
) -> Result<PoolId, PluginCallError> {
    if let Some(name) = name {
        Name::new(name).map_err(|source| PluginCallError::Name {
            text: name.clone(),
            source,
        })?;
    }
    let asked = (!requested.is_empty())
        .then(|| parse_subnet(requested))
        .transpose()?;
    if let Some(asked) = asked {
        // The holder of the lock may wait for this copy.
        if state.creations.copying().contains(&asked) {
            return offer_chosen(state, asked).await;
        }
        make_room(state, asked).await;
    }
    let _lock = state.offer_locks.of(family).lock().await;
    let meant = match name {
        Some(_) => Vec::new(),
        // The engine requests IPv4 first.
        None if family == Family::V4 => settle_earlier_guess(state).await?,
        None => networks_in_creation(state).await?,
    };
    if let Some(asked) = asked {
        check_chosen(state, asked, name.is_some()).await?;
        return offer_chosen(state, asked).await;
    }
    let mut taken = state.creations.offered();
    taken.extend(state.creations.requested());
    taken.extend(state.creations.copying());
    taken.extend(other_pools(&state.controller).await?.into_keys());
    let guess = subnets_of(&meant)
        .find(|prefix| Family::of(prefix.0.addr()) == family && !taken.contains(prefix));
    let prefix = match guess {
        Some(prefix) => prefix,
        None => free_subnet(state, family, &taken).await?,
    };
    state.creations.offer(prefix, true);
    Ok(PoolId {
        network: None,
        prefix,
    })
}

/// A subnet that a user has chosen has priority over one that Weft has just chosen, so the order of their requests does not matter.
async fn make_room(state: &HandlerState, asked: Prefix) {
    let creations = &state.creations;
    // An earlier request may be choosing its subnet. Later ones avoid this one.
    drop(
        state
            .offer_locks
            .of(Family::of(asked.0.addr()))
            .lock()
            .await,
    );
    let is_undecided =
        |offered: &Prefix| overlap(*offered, asked) && creations.is_undecided(*offered);
    wait_while(|| creations.offered().iter().any(is_undecided)).await;
    let mut recent = creations.recent();
    recent.retain(|recent| overlap(*recent, asked));
    if !recent.is_empty() {
        state
            .changes
            .requests()
            .send(FollowerRequest::Move(recent), ADOPTED_WITHIN)
            .await;
    }
}

/// Waits until the last guess is confirmed or corrected. Returns [`networks_in_creation`].
async fn settle_earlier_guess(state: &HandlerState) -> Result<Vec<NetworkRecord>, PluginCallError> {
    let all = state.controller.context.network_list().await?;
    // The loop cannot decide while it creates a copy, and the engine delays that until it has created a network of the same name.
    let can_decide = || state.creations.copying().is_empty();
    wait_while(|| {
        can_decide() && subnets_of(&all).any(|prefix| state.creations.is_undecided(prefix))
    })
    .await;
    let networks = networks_in_creation(state).await?;
    if can_decide() && !networks.is_empty() && !other_pools(&state.controller).await?.is_empty() {
        let request = FollowerRequest::Pools(networks.iter().filter_map(project_of).collect());
        state.changes.requests().send(request, ADOPTED_WITHIN).await;
    }
    Ok(networks)
}

/// Waits at most for the time of an adoption.
async fn wait_while(condition: impl Fn() -> bool) {
    let deadline = Instant::now() + ADOPTED_WITHIN;
    while condition() && Instant::now() < deadline {
        sleep(CHECK_EVERY).await;
    }
}

fn subnets_of(networks: &[NetworkRecord]) -> impl Iterator<Item = Prefix> {
    let subnets = networks.iter().flat_map(|network| &network.subnets);
    subnets.map(|subnet| subnet.prefix)
}

/// Checks a subnet that a user has chosen. Removes an unused network of Compose that overlaps it.
async fn check_chosen(
    state: &HandlerState,
    asked: Prefix,
    has_name: bool,
) -> Result<(), PluginCallError> {
    checked(asked).map_err(|error| PluginCallError::Rejected(error.to_string()))?;
    check_range(asked).map_err(ControllerError::from)?;
    let overlaps = |has: &Prefix| overlap(*has, asked);
    let conflict = |networks: Vec<NetworkRecord>| {
        networks.into_iter().find_map(|network| {
            let may_be_meant = !has_name && state.creations.is_missing(network.id);
            let overlay = network.subnets.iter().filter(|subnet| subnet.vni.is_some());
            let mut others = overlay
                .map(|subnet| subnet.prefix)
                .filter(|has| *has != asked || !may_be_meant);
            let has = others.find(overlaps)?;
            Some(PluginCallError::SubnetInUse {
                asked,
                network: network.name,
                has,
            })
        })
    };
    if state.creations.taken().iter().any(overlaps) {
        return Err(PluginCallError::PoolInUse(asked));
    }
    let controller = &state.controller;
    let networks = controller.context.network_list().await?;
    // A new network that could not move still has its copy, and its first containers may follow.
    let recent = state.creations.recent();
    let is_new = |network: &NetworkRecord| {
        let mut prefixes = network.subnets.iter().map(|subnet| &subnet.prefix);
        !state.creations.is_missing(network.id)
            && prefixes.any(|has| overlaps(has) && recent.contains(has))
    };
    let must_stay = networks.iter().any(is_new);
    match conflict(networks) {
        None => return Ok(()),
        Some(error) if must_stay => return Err(error),
        Some(_) => {}
    }
    controller
        .unused_networks
        .free_subnet_of_compose(asked)
        .await?;
    conflict(controller.context.network_list().await?).map_or(Ok(()), Err)
}

async fn offer_chosen(state: &HandlerState, prefix: Prefix) -> Result<PoolId, PluginCallError> {
    if !other_pools(&state.controller).await?.contains_key(&prefix) {
        state.creations.offer(prefix, false);
        return Ok(PoolId {
            network: None,
            prefix,
        });
    }
    let network = network_by_subnet(&state.controller, prefix).await?;
    let network = Some(network.ok_or(PluginCallError::PoolInUse(prefix))?.id);
    Ok(PoolId { network, prefix })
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
