//! The check "claims": a claim takes the key from any owner, and a lost one does not return.
//!
//! During the faults, all nodes keep claiming a few keys. In the recovered cluster each node shows the same winners, so all other claims
//! are lost. After the removal of the winners the table must be empty. Each round has new keys, so a claim that returns from a disk is
//! found in the next one.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{
    sync::{RwLock, watch},
    task::JoinSet,
    time::sleep,
};
use weft_api::{
    client::ClientError,
    http::types::{Code, Entry, PutEntries},
};

use super::{per_node, text};
use crate::{
    chaos::networks::MAIN,
    cluster::{NodeSlot, recovery::until},
};

const TABLE: &str = "chaos_claims";
const CLAIM_INTERVAL: Duration = Duration::from_millis(1_500);
const KEYS: u32 = 3;

pub(super) struct Claimants {
    slots: Vec<NodeSlot>,
    /// The number of the round. While it is held for writing, no client has a call in progress.
    round: Arc<RwLock<u64>>,
    history: watch::Sender<ClaimHistory>,
    _tasks: JoinSet<()>,
}

#[derive(Default)]
struct ClaimHistory {
    /// The confirmed claims of this round, as their key and their node.
    confirmed: BTreeSet<(String, usize)>,
    /// The values of the claims that have had no answer in time. They may take effect at any moment, and are not judged.
    unanswered: BTreeSet<String>,
    /// The first claim that was refused because the key has an owner.
    refused: Option<String>,
}

impl Claimants {
    /// Returns `None` if a node runs a release without claims.
    pub(super) async fn start(slots: &[NodeSlot], seed: u64) -> Option<Self> {
        let round = Arc::<RwLock<u64>>::default();
        let history = watch::Sender::default();
        let mut tasks = JoinSet::new();
        for slot in slots {
            let probe = claim(slot, PutEntries::default()).await;
            if matches!(probe, Err(ClientError::Refused(failure)) if [Code::BadRequest, Code::MethodNotAllowed].contains(&failure.code))
            {
                return None;
            }
            let rng = StdRng::seed_from_u64(seed.wrapping_add(slot.node as u64));
            let interval = per_node(CLAIM_INTERVAL, slots);
            tasks.spawn(keep_claiming(
                slot.clone(),
                interval,
                rng,
                round.clone(),
                history.clone(),
            ));
        }
        Some(Self {
            slots: slots.to_vec(),
            round,
            history,
            _tasks: tasks,
        })
    }

    /// Checks the recovered cluster, and adds the number of lost claims.
    pub(super) async fn check(&self, judged: &mut u64, limit: Duration) -> anyhow::Result<()> {
        let mut round = self.round.write().await;
        let of_round = format!("{round}-");
        *round += 1;
        if let Some(refused) = &self.history.borrow().refused {
            bail!("{refused}");
        }
        let winners = until(limit, async || Ok(self.winners().await)).await?;
        let mut judged_keys = BTreeSet::new();
        for (key, (value, owner)) in winners {
            if !self.history.borrow().unanswered.contains(&value) {
                ensure!(
                    key.starts_with(&of_round),
                    "the claim {value} of the key {key} has returned from an earlier round"
                );
                judged_keys.insert(key.clone());
            }
            let slot = &self.slots[owner];
            let removed = slot
                .client
                .remove(slot.network(MAIN), TABLE, &key.as_str().into())
                .await;
            removed.with_context(|| format!("{} cannot remove its claim of {key}", slot.name))?;
        }
        until(limit, async || Ok(self.check_empty().await)).await?;
        self.history.send_modify(|history| {
            let mut confirmed = std::mem::take(&mut history.confirmed);
            confirmed.retain(|(key, _)| judged_keys.contains(key));
            *judged += confirmed.len().saturating_sub(judged_keys.len()) as u64;
        });
        Ok(())
    }

    /// Returns the value and the owner of each key, if all nodes show the same.
    async fn winners(&self) -> anyhow::Result<BTreeMap<String, (String, usize)>> {
        let mut first = None;
        let mut winners = BTreeMap::new();
        for slot in &self.slots {
            let entries = list(slot).await?;
            let shown = Vec::from_iter(
                entries
                    .iter()
                    .map(|entry| (entry.key.clone(), entry.value.clone())),
            );
            ensure!(
                *first.get_or_insert_with(|| shown.clone()) == shown,
                "{} and {} show different claims",
                self.slots[0].name,
                slot.name
            );
            let own = entries.iter().filter(|entry| entry.ours);
            winners.extend(own.map(|entry| (text(&entry.key), (text(&entry.value), slot.node))));
        }
        ensure!(
            winners.len() == first.map_or(0, |shown| shown.len()),
            "a claim belongs to no running node"
        );
        Ok(winners)
    }

    async fn check_empty(&self) -> anyhow::Result<()> {
        for slot in &self.slots {
            for entry in list(slot).await? {
                let value = text(&entry.value);
                ensure!(
                    self.history.borrow().unanswered.contains(&value),
                    "{} shows the claim {value} of the key {} after the removal of the winner",
                    slot.name,
                    text(&entry.key)
                );
            }
        }
        Ok(())
    }
}

async fn keep_claiming(
    slot: NodeSlot,
    interval: Duration,
    mut rng: StdRng,
    round: Arc<RwLock<u64>>,
    history: watch::Sender<ClaimHistory>,
) {
    for number in 0_u64.. {
        let round = round.read().await;
        let key = format!("{round}-{}", rng.random_range(0..KEYS));
        let value = format!("{}-{number}", slot.name);
        let response = claim(
            &slot,
            PutEntries::new([(key.as_str().into(), value.as_str().into())]),
        )
        .await;
        history.send_modify(|history| match response {
            Ok(()) => drop(history.confirmed.insert((key, slot.node))),
            Err(ClientError::Refused(failure)) if failure.code == Code::NotOwner => {
                history
                    .refused
                    .get_or_insert(format!("{} has refused a claim: {failure}", slot.name));
            }
            Err(ClientError::NoDaemon { .. }) => {}
            Err(ClientError::Refused(failure))
                if ![Code::TimedOut, Code::Failed].contains(&failure.code) => {}
            Err(_) => drop(history.unanswered.insert(value)),
        });
        drop(round);
        sleep(interval).await;
    }
}

async fn claim(slot: &NodeSlot, mut request: PutEntries) -> Result<(), ClientError> {
    request.claim = true;
    slot.client
        .put_all(slot.network(MAIN), TABLE, &request)
        .await
}

async fn list(slot: &NodeSlot) -> anyhow::Result<Vec<Entry>> {
    let entries = slot.client.entries(slot.network(MAIN), TABLE).await;
    entries.with_context(|| slot.name.clone())
}
