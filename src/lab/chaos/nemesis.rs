//! Begins and ends the faults of one round.
//!
//! **Invariant:** [`Nemesis::run`] ends every fault that it has begun, also after an error or an interruption.

use std::{collections::BTreeMap, time::Duration};

use anyhow::Context;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use weft_dataplane::{LinkEffect, LinkFault};

use super::{
    cluster::ChaosCluster,
    entries,
    fault::{FaultKind, Round, Victims},
    history::{Call, CallResult, Recorder},
    recovery::RecoveredCluster,
    report::FaultReport,
    user_command::UserCommand,
};

pub(super) struct Nemesis<'a> {
    cluster: &'a mut ChaosCluster,
    /// The state at the start of the round.
    before: &'a RecoveredCluster,
    recorder: &'a Recorder,
    /// The faults that have begun and not ended, by their position in the round.
    active: BTreeMap<usize, ActiveFault>,
    ended: Vec<FaultReport>,
}

struct ActiveFault {
    report: FaultReport,
    /// The start, in the time of the recorder.
    called: u64,
    links: Vec<LinkFault>,
}

impl<'a> Nemesis<'a> {
    pub(super) fn new(
        cluster: &'a mut ChaosCluster,
        before: &'a RecoveredCluster,
        recorder: &'a Recorder,
    ) -> Self {
        Self {
            cluster,
            before,
            recorder,
            active: BTreeMap::new(),
            ended: Vec::new(),
        }
    }

    /// Executes a round, and returns its faults in the order of their start. With a command, all faults last until it has ended.
    pub(super) async fn run(
        mut self,
        round: &Round,
        command: Option<&mut UserCommand>,
        stop: &CancellationToken,
    ) -> (Vec<FaultReport>, anyhow::Result<()>) {
        let mut result = self.follow(round, command, stop).await;
        while let Some(slot) = self.active.keys().next().copied() {
            result = result.and(self.end(slot).await);
        }
        self.ended.sort_by_key(|fault| fault.start_ms);
        (self.ended, result)
    }

    async fn follow(
        &mut self,
        round: &Round,
        command: Option<&mut UserCommand>,
        stop: &CancellationToken,
    ) -> anyhow::Result<()> {
        let began = Instant::now();
        let starts = round
            .iter()
            .enumerate()
            .map(|(slot, fault)| (began + fault.start, slot));
        let mut due: Vec<(Instant, usize)> = starts.collect();
        while let Some(next) = due.iter().min().copied() {
            due.retain(|other| *other != next);
            let (at, slot) = next;
            if stop.run_until_cancelled(sleep_until(at)).await.is_none() {
                return Ok(());
            }
            if self.active.contains_key(&slot) {
                self.end(slot).await?;
            } else if self
                .begin(slot, round[slot].kind, &round[slot].victims)
                .await?
                && command.is_none()
            {
                due.push((Instant::now() + round[slot].length, slot));
                stop.run_until_cancelled(self.write_conflict(slot)).await;
            }
        }
        if let Some(command) = command {
            let node = self
                .cluster
                .slots
                .iter()
                .find(|slot| !self.has(slot.node, FaultKind::stops_nodes));
            let node = node.unwrap_or(&self.cluster.slots[0]);
            command.run(node.client.socket(), stop).await;
        }
        Ok(())
    }

    /// Creates a conflict if the fault is a partition and the first of its round. After other faults, a node may not answer, which
    /// would delay the round.
    async fn write_conflict(&self, slot: usize) {
        let fault = &self.active[&slot];
        let is_first = self.active.len() == 1 && self.ended.is_empty();
        if is_first && matches!(fault.report.kind, FaultKind::Partition { .. }) {
            entries::write_conflict(&self.cluster.slots, &fault.report.nodes, fault.called).await;
        }
    }

    /// Returns `false` if no victim remains: a node has at most one fault besides those of links.
    async fn begin(
        &mut self,
        slot: usize,
        kind: FaultKind,
        victims: &Victims,
    ) -> anyhow::Result<bool> {
        let mut nodes = match victims {
            Victims::Leader => vec![self.before.leader],
            Victims::Nodes(nodes) => nodes.clone(),
        };
        nodes.retain(|node| kind.is_of_links() || !self.has(*node, |other| !other.is_of_links()));
        if nodes.is_empty() {
            return Ok(false);
        }
        let called = self.recorder.now();
        let fault = ActiveFault {
            report: FaultReport::begin(
                kind,
                nodes.clone(),
                nodes == [self.before.leader],
                called / 1_000,
            ),
            called,
            links: Vec::new(),
        };
        // Before the action, which may fail for only some of the nodes.
        self.active.insert(slot, fault);
        let begun = match kind {
            FaultKind::Kill | FaultKind::LoseDisk => self.cluster.kill(&nodes).await,
            FaultKind::Restart => self.cluster.stop(&nodes).await,
            FaultKind::Pause => self.cluster.set_paused(&nodes, true).await,
            FaultKind::FullDisk => self.cluster.set_disks_full(&nodes, true),
            FaultKind::Partition { .. } | FaultKind::Loss { .. } | FaultKind::Delay { .. } => {
                self.change_links(slot).await
            }
        };
        begun.with_context(|| format!("cannot begin the fault \"{kind}\""))?;
        Ok(true)
    }

    async fn end(&mut self, slot: usize) -> anyhow::Result<()> {
        let Some(ActiveFault {
            mut report,
            called,
            links,
        }) = self.active.remove(&slot)
        else {
            return Ok(());
        };
        report.end_ms = self.recorder.now() / 1_000;
        let (kind, nodes) = (report.kind, report.nodes.clone());
        self.ended.push(report);
        let ended = match kind {
            FaultKind::Kill | FaultKind::Restart => self.start(&nodes).await,
            FaultKind::LoseDisk => self.replace(nodes[0], called).await,
            FaultKind::Pause => self.cluster.set_paused(&nodes, false).await,
            FaultKind::FullDisk => self.cluster.set_disks_full(&nodes, false),
            FaultKind::Partition { .. } | FaultKind::Loss { .. } | FaultKind::Delay { .. } => {
                remove(links).await
            }
        };
        ended.with_context(|| format!("cannot end the fault \"{kind}\""))
    }

    async fn start(&mut self, nodes: &[usize]) -> anyhow::Result<()> {
        self.cluster.start(nodes).await?;
        // A container starts with a new network namespace, and possibly with another address.
        if self.cluster.project().is_some() {
            for slot in Vec::from_iter(self.active.keys().copied()) {
                self.change_links(slot).await?;
            }
        }
        Ok(())
    }

    async fn replace(&mut self, node: usize, lost_at: u64) -> anyhow::Result<()> {
        // With this lock, no client call is in progress or starts before the new node runs.
        let mut life = self.cluster.slots[node].life.clone().write_owned().await;
        *life += 1;
        self.recorder
            .keep(node, (Call::LoseNode, lost_at), CallResult::Done);
        self.cluster.replace(node, self.before.ids[node]).await
    }

    /// Applies a fault of links, or replaces its rules. The receiver of a packet drops or delays it.
    async fn change_links(&mut self, slot: usize) -> anyhow::Result<()> {
        let has_ended = |kind| matches!(kind, FaultKind::Kill | FaultKind::Restart);
        let exists = |node: &usize| self.cluster.project().is_none() || !self.has(*node, has_ended);
        let hosts: Vec<usize> = (0..self.cluster.slots.len()).filter(exists).collect();
        let Some(fault) = self.active.get_mut(&slot) else {
            return Ok(());
        };
        remove(std::mem::take(&mut fault.links)).await?;
        let FaultReport { kind, nodes, .. } = &fault.report;
        for receiver in &hosts {
            let is_affected = |sender: &&usize| {
                *sender != receiver
                    && kind.affects(nodes.contains(sender), nodes.contains(receiver))
            };
            let senders = hosts.iter().filter(is_affected);
            let senders: Vec<_> = senders
                .map(|sender| self.cluster.address(*sender))
                .collect();
            if !senders.is_empty() {
                let host = self.cluster.host(*receiver)?;
                let effect = effect(*kind, *receiver as u64);
                fault
                    .links
                    .push(LinkFault::begin(&host, slot, senders, effect).await?);
            }
        }
        Ok(())
    }

    /// Returns whether a node is the victim of an active fault of such a kind.
    fn has(&self, node: usize, is_such: impl Fn(FaultKind) -> bool) -> bool {
        let mut faults = self.active.values().map(|fault| &fault.report);
        faults.any(|fault| is_such(fault.kind) && fault.nodes.contains(&node))
    }
}

fn effect(kind: FaultKind, seed: u64) -> LinkEffect {
    if let FaultKind::Delay {
        delay_ms,
        jitter_ms,
    } = kind
    {
        let mut rng = StdRng::seed_from_u64(seed);
        let micros = (delay_ms - jitter_ms) * 1_000..=(delay_ms + jitter_ms) * 1_000;
        return LinkEffect::Delay(Box::new(move || {
            Duration::from_micros(rng.random_range(micros.clone()))
        }));
    }
    if let FaultKind::Loss { permille } = kind {
        return LinkEffect::Loss(permille);
    }
    LinkEffect::Loss(1_000)
}

/// Ends faults of links in parallel: the kernel blocks for some milliseconds for each.
async fn remove(links: Vec<LinkFault>) -> anyhow::Result<()> {
    let removals = links
        .into_iter()
        .map(|link| tokio::task::spawn_blocking(move || drop(link)));
    futures_util::future::try_join_all(removals).await?;
    Ok(())
}
