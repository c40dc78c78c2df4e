//! Clients that join and leave endpoints, and the checks that their entries exist on all nodes exactly while they are joined.
//!
//! Each node has endpoints in an overlay network, and in a network of the [`subscriber`](super::subscriber). The node itself lists which
//! of them are joined, so a call without a response needs no guess.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use futures_util::future::try_join_all;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{sync::RwLock, task::JoinSet, time::sleep};
use weft_api::{
    client::ClientError,
    http::types::{Code, CreateEndpoint, Endpoint, EndpointState, Entry},
};
use weft_core::{
    model::{EndpointId, Name},
    tables::{ENDPOINTS, OVERLAY_PEERS, TableKey},
};

use super::{
    impatience::Impatience,
    networks::{MAIN, OF_DRIVER},
    report::ChaosCheck,
    subscriber::{self, ReceivedEntry, Subscriber},
};
use crate::{
    cluster::{LabCluster, NodeSlot, recovery::until},
    demo::traffic::resolve,
};

/// Time between two changes in the whole cluster.
const CHANGE_INTERVAL: Duration = Duration::from_millis(200);
/// The endpoints of a node in each network: one stays joined, one has left, and two change.
const STAYING: u8 = 0;
const LEFT: u8 = 1;
const CHANGING: std::ops::Range<u8> = 2..4;

pub(super) struct EndpointClients {
    slots: Vec<NodeSlot>,
    /// While it is held for writing, no endpoint changes.
    pause: Arc<RwLock<()>>,
    _tasks: JoinSet<()>,
}

impl EndpointClients {
    /// Starts a client on each node.
    pub(super) async fn start(
        slots: &[NodeSlot],
        impatience: &Impatience,
        seed: u64,
        limit: Duration,
    ) -> anyhow::Result<Self> {
        let prepare = async |slot| {
            for network in [MAIN, OF_DRIVER] {
                for (number, is_joined) in [(STAYING, true), (LEFT, true), (LEFT, false)] {
                    until(limit, async || {
                        Ok(set_joined(slot, network, number, is_joined).await)
                    })
                    .await?;
                }
            }
            anyhow::Ok(())
        };
        try_join_all(slots.iter().map(prepare))
            .await
            .context("cannot join an endpoint")?;
        let pause = Arc::<RwLock<()>>::default();
        let mut tasks = JoinSet::new();
        for slot in slots {
            let rng = StdRng::seed_from_u64(seed.wrapping_sub(slot.node as u64));
            tasks.spawn(change_endpoints(
                slot.clone(),
                rng,
                impatience.clone(),
                CHANGE_INTERVAL * slots.len() as u32,
                pause.clone(),
            ));
        }
        Ok(Self {
            slots: slots.to_vec(),
            pause,
            _tasks: tasks,
        })
    }

    /// Pauses the clients until the tables, the drivers and the names of all nodes are correct, or until the time limit.
    pub(super) async fn check(
        &self,
        cluster: &LabCluster,
        subscribers: &[Subscriber],
        limit: Duration,
    ) -> [(ChaosCheck, anyhow::Result<()>); 3] {
        let _pause = self.pause.write().await;
        let (tables, drivers, names) = tokio::join!(
            until(limit, async || Ok(self.check_tables().await)),
            until(limit, async || Ok(self
                .check_subscribers(subscribers)
                .await)),
            until(limit, async || Ok(self.check_names(cluster).await)),
        );
        let mut contradictions = self.slots.iter().zip(subscribers);
        let consistent = contradictions.try_for_each(|(slot, subscriber)| {
            match subscriber.take_contradiction() {
                Some(contradiction) => bail!(
                    "the driver of {} got a wrong event: {contradiction}",
                    slot.name
                ),
                None => Ok(()),
            }
        });
        [
            (ChaosCheck::Endpoints, tables),
            (ChaosCheck::Subscribers, consistent.and(drivers)),
            (ChaosCheck::Names, names),
        ]
    }

    async fn check_tables(&self) -> anyhow::Result<()> {
        for (network, of_driver) in [
            (MAIN, OVERLAY_PEERS.as_str()),
            (OF_DRIVER, subscriber::TABLE),
        ] {
            let endpoints = self.endpoints_of_owners(network).await?;
            let joined = endpoints
                .iter()
                .filter(|endpoint| endpoint.state == EndpointState::Joined);
            let joined: BTreeSet<String> = joined.map(|endpoint| endpoint.id.to_string()).collect();
            let name_of = |id: &String| {
                let found = endpoints
                    .iter()
                    .find(|endpoint| endpoint.id.to_string() == *id);
                found.map_or_else(|| id.clone(), |endpoint| endpoint.name.to_string())
            };
            for (slot, table) in self
                .slots
                .iter()
                .flat_map(|slot| [(slot, ENDPOINTS.as_str()), (slot, of_driver)])
            {
                let listed: BTreeSet<String> = slot
                    .client
                    .entries(network, table)
                    .await?
                    .iter()
                    .map(endpoint_of)
                    .collect();
                let place = format!("the table {table} of network {network} on {}", slot.name);
                if let Some(id) = joined.difference(&listed).next() {
                    bail!("{place} lacks the joined endpoint {}", name_of(id));
                }
                if let Some(id) = listed.difference(&joined).next() {
                    bail!(
                        "{place} has the endpoint {}, which is not joined",
                        name_of(id)
                    );
                }
            }
        }
        Ok(())
    }

    async fn check_subscribers(&self, subscribers: &[Subscriber]) -> anyhow::Result<()> {
        for (slot, subscriber) in self.slots.iter().zip(subscribers) {
            let entries = slot.client.entries(OF_DRIVER, subscriber::TABLE).await?;
            let expected = |entry: &Entry| ReceivedEntry {
                owner: entry.owner.to_string(),
                value: entry.value.0.to_vec(),
            };
            let of_others = entries.iter().filter(|entry| !entry.ours);
            let table: BTreeMap<_, _> = of_others
                .map(|entry| (endpoint_of(entry), expected(entry)))
                .collect();
            let replayed = subscriber.entries();
            if let Some(key) = table
                .keys()
                .chain(replayed.keys())
                .find(|key| table.get(*key) != replayed.get(*key))
            {
                let state = |entry: Option<&ReceivedEntry>| {
                    entry.map_or("absent".to_owned(), |entry| {
                        format!("owned by {}", entry.owner)
                    })
                };
                bail!(
                    "by the events that the driver of {} has received, the entry {key} is {}; in the table it is {}",
                    slot.name,
                    state(replayed.get(key)),
                    state(table.get(key))
                );
            }
        }
        Ok(())
    }

    /// Asks the DNS server of each node for each endpoint in the overlay network.
    async fn check_names(&self, cluster: &LabCluster) -> anyhow::Result<()> {
        let endpoints = &self.endpoints_of_owners(MAIN).await?;
        let ask = async |slot: &NodeSlot| {
            let host = cluster.host(slot.node)?;
            for endpoint in endpoints {
                let name = format!("{}.{MAIN}", endpoint.name);
                let address = endpoint
                    .address
                    .filter(|_| endpoint.state == EndpointState::Joined);
                let expected = address.map(|address| address.0.addr());
                let answer = resolve(&host, &name)
                    .await
                    .with_context(|| format!("{} does not resolve {name}", slot.name))?;
                let show = |address: Option<IpAddr>| {
                    address.map_or("no address".to_owned(), |address| address.to_string())
                };
                let answer = answer.map(IpAddr::V4);
                ensure!(
                    answer == expected,
                    "{name} has {} on {}, and should have {}",
                    show(answer),
                    slot.name,
                    show(expected)
                );
            }
            Ok(())
        };
        try_join_all(self.slots.iter().map(ask)).await.map(drop)
    }

    /// Returns the endpoints of a network, each as its own node has stored it.
    async fn endpoints_of_owners(&self, network: &str) -> anyhow::Result<Vec<Endpoint>> {
        let mut all = Vec::new();
        for slot in &self.slots {
            let node = slot.client.status().await?.node;
            let listed = slot.client.endpoints(Some(network)).await?;
            all.extend(listed.into_iter().filter(|endpoint| endpoint.node == node));
        }
        Ok(all)
    }
}

async fn change_endpoints(
    slot: NodeSlot,
    mut rng: StdRng,
    impatience: Impatience,
    interval: Duration,
    pause: Arc<RwLock<()>>,
) {
    loop {
        sleep(interval).await;
        let _running = pause.read().await;
        let _life = slot.life.read().await;
        let network = if rng.random() { MAIN } else { OF_DRIVER };
        let change = set_joined(&slot, network, rng.random_range(CHANGING), rng.random());
        // The checks ask the node for the result.
        let _ = impatience.sometimes(&mut rng, change).await;
    }
}

async fn set_joined(
    slot: &NodeSlot,
    network: &str,
    number: u8,
    is_joined: bool,
) -> anyhow::Result<()> {
    let name = format!("chaos-t{}-{number}", slot.node + 1);
    if !is_joined {
        slot.client.endpoint_leave(network, &name).await?;
        return Ok(());
    }
    create_and_join(slot, network, &name).await
}

/// Joins an endpoint, which may exist.
pub(super) async fn create_and_join(
    slot: &NodeSlot,
    network: &str,
    name: &str,
) -> anyhow::Result<()> {
    match slot
        .client
        .endpoint_create(network, &CreateEndpoint::new(Name::new(name)?))
        .await
    {
        Err(ClientError::Refused(failure)) if failure.code == Code::EndpointExists => {}
        created => drop(created?),
    }
    slot.client.endpoint_join(network, name).await?;
    Ok(())
}

/// Returns the id of the endpoint of an entry, as text.
fn endpoint_of(entry: &Entry) -> String {
    let id = EndpointId::from_bytes(&entry.key.0);
    id.map_or_else(
        || String::from_utf8_lossy(&entry.key.0).into_owned(),
        |id| id.to_string(),
    )
}
