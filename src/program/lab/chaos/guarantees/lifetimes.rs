//! The checks "expiry" and "endpoint entries": an entry vanishes on all nodes at the end of its lifetime, and not before.
//!
//! Before each round, every node writes entries that must outlast the faults. During the faults, it keeps writing entries with a short
//! TTL, and entries of an endpoint that leaves and joins again. Only confirmed writes are judged.
//!
//! A lasting entry is not judged if its node has lost its data, or if the entry has a TTL and the node's clock was stepped.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{bail, ensure};
use futures_util::future::try_join_all;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep},
};
use weft_api::{
    client::ClientError,
    http::types::{Code, PutEntries},
};

use super::{per_node, text};
use crate::{
    chaos::{endpoints::create_and_join, networks::OF_LIFETIMES, report::FaultReport},
    cluster::{NodeSlot, recovery::until},
    faults::FaultKind,
};

const WRITE_INTERVAL: Duration = Duration::from_millis(1_500);
/// Longer than the interval, so that each restart meets an entry.
const SHORT_TTL: Duration = Duration::from_secs(2);
const LONG_TTL: Duration = Duration::from_hours(30 * 24);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LifetimeKind {
    Ttl,
    Endpoint,
}

/// The clients for one kind.
pub(super) struct LifetimeClients {
    kind: LifetimeKind,
    slots: Vec<NodeSlot>,
    /// The confirmed keys, with the time from which each must vanish. The length of a round limits their number.
    ended: watch::Sender<Vec<(Instant, String)>>,
    _tasks: JoinSet<()>,
}

impl LifetimeClients {
    /// Returns `None` if a node runs a release without lifetimes, or if the cluster cannot have the endpoints.
    pub(super) async fn start(kind: LifetimeKind, slots: &[NodeSlot]) -> Option<Self> {
        if kind == LifetimeKind::Endpoint && !slots[0].has_allocator {
            return None;
        }
        let ended = watch::Sender::default();
        let mut tasks = JoinSet::new();
        for slot in slots {
            let probe = slot
                .client
                .put_all(kind.network(slot), kind.table(), &PutEntries::default())
                .await;
            if matches!(probe, Err(ClientError::Refused(failure)) if failure.code == Code::MethodNotAllowed)
            {
                return None;
            }
            tasks.spawn(kind.keep_writing(
                slot.clone(),
                per_node(WRITE_INTERVAL, slots),
                ended.clone(),
            ));
        }
        Some(Self {
            kind,
            slots: slots.to_vec(),
            ended,
            _tasks: tasks,
        })
    }

    /// Writes the entries that must stay. The key is the name of the node.
    pub(super) async fn begin_round(&self, limit: Duration) -> anyhow::Result<()> {
        let write = async |slot: &NodeSlot| {
            until(limit, async || {
                Ok(self
                    .kind
                    .put(
                        slot,
                        &slot.name,
                        LONG_TTL,
                        &format!("chaos-stays-{}", slot.node + 1),
                    )
                    .await)
            })
            .await
        };
        try_join_all(self.slots.iter().map(write)).await.map(drop)
    }

    /// Checks the recovered cluster, and adds the number of judged entries.
    pub(super) async fn check(
        &self,
        faults: &[FaultReport],
        judged: &mut u64,
        limit: Duration,
    ) -> anyhow::Result<()> {
        let now = Instant::now();
        let mut gone = BTreeSet::new();
        self.ended.send_modify(|ended| {
            gone.extend(
                ended
                    .extract_if(.., |(at, _)| *at <= now)
                    .map(|(_, key)| key),
            );
        });
        let may_lose = |fault: &FaultReport, node: usize| {
            let steps_clock =
                matches!(fault.kind, FaultKind::Clock { .. }) && fault.nodes.contains(&node);
            fault.lost.contains(&node) || (self.kind == LifetimeKind::Ttl && steps_clock)
        };
        let mut staying = self.slots.clone();
        staying.retain(|slot| !faults.iter().any(|fault| may_lose(fault, slot.node)));
        *judged += (gone.len() + staying.len()) as u64;
        until(limit, async || Ok(self.compare(&gone, &staying).await)).await
    }

    async fn compare(&self, gone: &BTreeSet<String>, staying: &[NodeSlot]) -> anyhow::Result<()> {
        let table = self.kind.table();
        for NodeSlot { name, client, .. } in &self.slots {
            let keys = BTreeSet::from_iter(
                client
                    .entries(self.kind.network(&self.slots[0]), table)
                    .await?
                    .iter()
                    .map(|entry| text(&entry.key)),
            );
            if let Some(key) = keys.intersection(gone).next() {
                bail!("the table {table} on {name} has the key {key} after its lifetime");
            }
            for owner in staying {
                ensure!(
                    keys.contains(&owner.name),
                    "the table {table} on {name} lacks the key {} during its lifetime",
                    owner.name
                );
            }
        }
        Ok(())
    }
}

impl LifetimeKind {
    fn table(self) -> &'static str {
        match self {
            Self::Ttl => "chaos_expiring",
            Self::Endpoint => "chaos_of_endpoints",
        }
    }

    fn network(self, slot: &NodeSlot) -> &'static str {
        match self {
            Self::Ttl => slot.network(OF_LIFETIMES),
            Self::Endpoint => OF_LIFETIMES,
        }
    }

    async fn keep_writing(
        self,
        slot: NodeSlot,
        interval: Duration,
        ended: watch::Sender<Vec<(Instant, String)>>,
    ) {
        let endpoint = format!("chaos-leaves-{}", slot.node + 1);
        let mut until_leave = Vec::new();
        for number in 0_u64.. {
            let life = slot.life.read().await;
            if !until_leave.is_empty()
                && slot
                    .client
                    .endpoint_leave(self.network(&slot), &endpoint)
                    .await
                    .is_ok()
            {
                ended.send_modify(|ended| {
                    ended.extend(until_leave.drain(..).map(|key| (Instant::now(), key)));
                });
            }
            let key = format!("{}/{number}", slot.name);
            if self.put(&slot, &key, SHORT_TTL, &endpoint).await.is_ok() {
                match self {
                    Self::Ttl => {
                        ended.send_modify(|ended| ended.push((Instant::now() + SHORT_TTL, key)));
                    }
                    Self::Endpoint => until_leave.push(key),
                }
            }
            drop(life);
            sleep(interval).await;
        }
    }

    /// Writes an entry with the TTL, or joins the endpoint and writes an entry for it.
    async fn put(
        self,
        slot: &NodeSlot,
        key: &str,
        ttl: Duration,
        endpoint: &str,
    ) -> anyhow::Result<()> {
        let mut request = PutEntries::new([(key.into(), "".into())]);
        match self {
            Self::Ttl => request.ttl_ms = Some(ttl.as_millis() as u64),
            Self::Endpoint => {
                create_and_join(slot, OF_LIFETIMES, endpoint).await?;
                request.endpoint = Some(endpoint.to_owned());
            }
        }
        Ok(slot
            .client
            .put_all(self.network(slot), self.table(), &request)
            .await?)
    }
}
