//! The networks of a run. All have an option by which a later run finds them, if this one is killed.

use std::{collections::BTreeMap, net::Ipv4Addr, time::Duration};

use anyhow::{Context, ensure};
use weft_api::{
    client::ClientError,
    http::{
        Exit,
        services::CreateService,
        types::{Code, CreateNetwork, CreateSubnet, Network, UpdateNetwork},
    },
};
use weft_core::{
    model::{Name, Prefix},
    phrases::NEEDS_KERNEL,
    policy::MODE_OPTION,
};

use super::subscriber::DRIVER;
use crate::cluster::{
    NodeSlot,
    recovery::{RECOVERED_WITHIN, until},
};

/// The option with the number of the request that created a network; not a number if the history does not cover it.
pub(super) const REQUEST: &str = "chaos.request";
/// The network of entries, names and traffic.
pub(super) const MAIN: &str = "chaos";
/// The network of the table driver.
pub(super) const OF_DRIVER: &str = "chaos-driver";
/// The network of entries with a lifetime. Its driver is `null`, so its endpoints do not change the kernels during their check.
pub(super) const OF_LIFETIMES: &str = "chaos-lifetimes";
/// A network with enough addresses for the endpoints of all clients.
pub(super) const WIDE: &str = "chaos-wide";
/// The service in [`MAIN`].
pub(super) const SERVICE: &str = "chaos-service";
pub(super) const SERVICE_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 19, 31, 250);
/// The permanent networks, in addresses that are reserved for tests (RFC 2544). Nodes compete for the addresses of the last one.
const PERMANENT: [(&str, &str, Option<&str>); 5] = [
    (MAIN, "overlay", Some("198.19.0.0/19")),
    (OF_DRIVER, DRIVER, Some("198.19.96.0/19")),
    (OF_LIFETIMES, "null", None),
    (WIDE, "overlay", Some("198.19.32.0/19")),
    ("chaos-narrow", "overlay", Some("198.19.64.0/27")),
];
const REMOVED_WITHIN: Duration = Duration::from_secs(60);

/// Creates the permanent networks, and returns those for the endpoints of clients when all nodes have them.
pub(super) async fn create(slots: &[NodeSlot]) -> anyhow::Result<Vec<Network>> {
    let mut networks = Vec::new();
    for (name, driver, prefix) in PERMANENT {
        let subnet = prefix
            .map(str::parse)
            .transpose()?
            .map(|prefix| CreateSubnet {
                prefix: Some(Prefix(prefix)),
                ..CreateSubnet::default()
            });
        let requested = CreateNetwork {
            driver: Name::new(driver)?,
            subnets: Vec::from_iter(subnet),
            options: BTreeMap::from([(REQUEST.to_owned(), "permanent".to_owned())]),
            ..CreateNetwork::overlay(Name::new(name)?)
        };
        let client = &slots[0].client;
        let created = until(RECOVERED_WITHIN, async || {
            Ok(match client.network_create(&requested).await {
                Ok(network) => Ok(network),
                Err(ClientError::Refused(failure)) if failure.code == Code::NetworkExists => {
                    let mut listed = client.networks().await?.into_iter();
                    // An earlier attempt succeeded, unless it is a network of the user.
                    match listed.find(|network| network.name == requested.name) {
                        Some(network) if network.options.contains_key(REQUEST) => Ok(network),
                        Some(_) => return Err(failure.into()),
                        None => Err(failure.into()),
                    }
                }
                Err(ClientError::Refused(failure)) if failure.code.exit() != Exit::Unavailable => {
                    return Err(failure.into());
                }
                Err(error) => Err(error.into()),
            })
        });
        networks.push(
            created
                .await
                .with_context(|| format!("cannot create the network {name}"))?,
        );
    }
    for slot in slots {
        for (name, ..) in PERMANENT {
            let synced = until(RECOVERED_WITHIN, async || {
                let synced = slot
                    .client
                    .network_until_synced(name, Duration::from_secs(10));
                Ok(synced.await.map_err(anyhow::Error::from))
            });
            synced
                .await
                .with_context(|| format!("{} lacks the network {name}", slot.name))?;
        }
    }
    Ok(networks.split_off(3))
}

/// Creates the service, when each node has an endpoint. Returns the reason if their kernel or their containers do not allow services.
pub(super) async fn create_service(slot: &NodeSlot) -> anyhow::Result<Option<String>> {
    let requested = CreateService {
        name: Name::new(SERVICE)?,
        addresses: vec![SERVICE_ADDRESS.into()],
        ports: Default::default(),
        publish: Default::default(),
        on: Default::default(),
        sticky: false,
    };
    until(RECOVERED_WITHIN, async || {
        match slot.client.service_create(MAIN, &requested).await {
            Ok(_) => Ok(Ok(None)),
            Err(ClientError::Refused(failure)) if failure.message.contains(NEEDS_KERNEL) => {
                // The daemon may have reverted the creation.
                let _ = slot.client.service_remove(MAIN, SERVICE).await;
                Ok(Ok(Some(failure.message)))
            }
            // An earlier attempt may have succeeded.
            Err(_) if slot.client.service(MAIN, SERVICE).await.is_ok() => Ok(Ok(None)),
            Err(ClientError::Refused(failure)) if failure.code.exit() != Exit::Unavailable => {
                Err(failure.into())
            }
            Err(error) => Ok(Err(error.into())),
        }
    })
    .await
}

/// Enforces the policy of [`MAIN`]. Returns the reason if the nodes are too old for that, or their kernel does not allow it.
pub(super) async fn enforce_policy(slot: &NodeSlot) -> anyhow::Result<Option<String>> {
    let set_mode = async |mode: &str| {
        let requested = UpdateNetwork {
            options: BTreeMap::from([(MODE_OPTION.to_owned(), mode.to_owned())]),
            ..UpdateNetwork::default()
        };
        slot.client.network_update(MAIN, &requested).await
    };
    // An older node would store the option, and ignore it.
    if let Err(error) = slot.client.policies(Some(MAIN)).await {
        return Ok(Some(format!("{} has no policies: {error}", slot.name)));
    }
    let reason = match set_mode("enforce").await {
        Ok(updated) => updated.outdated.into_iter().next().map(|node| node.reason),
        Err(ClientError::Refused(failure)) => Some(failure.message),
        Err(error) => return Err(error.into()),
    };
    if reason.is_some() {
        set_mode("open").await?;
    }
    Ok(reason)
}

/// Returns the networks, if all nodes list the same.
pub(super) async fn agreed(slots: &[NodeSlot]) -> anyhow::Result<Vec<Network>> {
    let first = slots[0].client.networks().await?;
    for slot in &slots[1..] {
        let is_same = slot.client.networks().await? == first;
        ensure!(
            is_same,
            "{} and {} list different networks",
            slots[0].name,
            slot.name
        );
    }
    Ok(first)
}

/// Removes the networks of this and of earlier runs, with their endpoints and entries.
pub(super) async fn remove_all(slots: &[NodeSlot]) -> anyhow::Result<()> {
    let removed = until(REMOVED_WITHIN, async || Ok(try_to_remove(slots).await)).await;
    removed.context("cannot remove the networks of the chaos test; the next run tries again")
}

async fn try_to_remove(slots: &[NodeSlot]) -> anyhow::Result<()> {
    let mut networks = agreed(slots).await?;
    networks.retain(|network| network.options.contains_key(REQUEST));
    for network in &networks {
        let id = network.id.to_string();
        for service in slots[0].client.services(Some(&id)).await? {
            slots[0]
                .client
                .service_remove(&id, service.name.as_str())
                .await?;
        }
        for slot in slots {
            let node = slot.client.status().await?.node;
            let endpoints = slot.client.endpoints(Some(&id)).await?;
            for endpoint in endpoints.iter().filter(|endpoint| endpoint.node == node) {
                slot.client
                    .endpoint_remove(&id, &endpoint.id.to_string())
                    .await?;
            }
        }
    }
    for network in &networks {
        match slots[0]
            .client
            .network_remove(&network.id.to_string())
            .await
        {
            Err(ClientError::Refused(failure)) if failure.code == Code::NoSuchNetwork => {}
            removed => removed?,
        }
    }
    ensure!(networks.is_empty(), "a node still lists a network");
    Ok(())
}
