//! Begins and ends faults in a cluster.

use std::{collections::BTreeMap, net::Ipv4Addr, num::NonZeroU64, time::Duration};

use anyhow::Context;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use weft_dataplane::{LinkEffect, LinkFault, VirtualHost};

use super::FaultKind;
use crate::{cluster::LabCluster, local::secret::SeedRecords};

/// The faults that have begun and not ended, by a number below [`LinkFault::SLOTS`]. Dropping it ends only those of links.
#[derive(Default)]
pub(crate) struct FaultInjector {
    active: BTreeMap<usize, ActiveFault>,
    /// The seed of the delays of packets.
    seed: u64,
}

struct ActiveFault {
    kind: FaultKind,
    nodes: Vec<usize>,
    links: Vec<LinkFault>,
}

impl FaultInjector {
    pub(crate) fn with_seed(seed: u64) -> Self {
        Self {
            active: BTreeMap::new(),
            seed,
        }
    }

    /// Returns whether a node is the victim of an active fault of such a kind.
    pub(crate) fn has(&self, node: usize, is_such: impl Fn(FaultKind) -> bool) -> bool {
        let mut faults = self.active.values();
        faults.any(|fault| is_such(fault.kind) && fault.nodes.contains(&node))
    }

    /// Returns the largest group of running nodes that no partition divides.
    pub(crate) fn largest_side(&self, nodes: usize) -> Vec<usize> {
        let faults = self.active.values();
        largest_side(
            nodes,
            &Vec::from_iter(faults.map(|fault| (fault.kind, fault.nodes.clone()))),
        )
    }

    /// Begins a fault. It must be ended also after an error, which may affect only some of the nodes.
    pub(crate) async fn begin(
        &mut self,
        cluster: &mut LabCluster,
        slot: usize,
        kind: FaultKind,
        nodes: &[usize],
    ) -> anyhow::Result<()> {
        let fault = ActiveFault {
            kind,
            nodes: nodes.to_vec(),
            links: Vec::new(),
        };
        self.active.insert(slot, fault);
        let begun = match kind {
            FaultKind::Kill | FaultKind::LoseDisk => cluster.kill(nodes).await,
            FaultKind::Restart
            | FaultKind::Upgrade
            | FaultKind::Rollback
            | FaultKind::NextSecret => cluster.stop(nodes).await,
            FaultKind::Pause => cluster.set_paused(nodes, true).await,
            FaultKind::FullDisk => cluster.set_disks_full(nodes, true),
            FaultKind::Seeds { is_stale } => set_seeds(
                cluster,
                if is_stale {
                    SeedRecords::Stale
                } else {
                    SeedRecords::Empty
                },
            ),
            FaultKind::Clock { step_ms } => step_clocks(cluster, nodes, step_ms).await,
            FaultKind::Partition { .. }
            | FaultKind::Link
            | FaultKind::Loss { .. }
            | FaultKind::Delay { .. }
            | FaultKind::Bandwidth { .. }
            | FaultKind::Duplicate { .. }
            | FaultKind::Mtu { .. }
            | FaultKind::Reorder { .. } => self.change_links(cluster, slot).await,
        };
        begun.with_context(|| format!("cannot begin the fault \"{kind}\""))
    }

    /// Ends a fault. A node that has lost its disk stays stopped.
    pub(crate) async fn end(
        &mut self,
        cluster: &mut LabCluster,
        slot: usize,
    ) -> anyhow::Result<()> {
        let Some(ActiveFault { kind, nodes, links }) = self.active.remove(&slot) else {
            return Ok(());
        };
        let ended = match kind {
            FaultKind::Kill | FaultKind::Restart | FaultKind::Upgrade | FaultKind::Rollback => {
                self.start(cluster, &nodes).await
            }
            FaultKind::LoseDisk => Ok(()),
            FaultKind::NextSecret => {
                for node in &nodes {
                    cluster.as_local()?.advance_secret(*node)?;
                }
                self.start(cluster, &nodes).await
            }
            FaultKind::Seeds { .. } => set_seeds(cluster, SeedRecords::Current),
            FaultKind::Pause => cluster.set_paused(&nodes, false).await,
            FaultKind::FullDisk => cluster.set_disks_full(&nodes, false),
            FaultKind::Clock { .. } => step_clocks(cluster, &nodes, 0).await,
            FaultKind::Partition { .. }
            | FaultKind::Link
            | FaultKind::Loss { .. }
            | FaultKind::Delay { .. }
            | FaultKind::Bandwidth { .. }
            | FaultKind::Duplicate { .. }
            | FaultKind::Mtu { .. }
            | FaultKind::Reorder { .. } => remove(links).await,
        };
        ended.with_context(|| format!("cannot end the fault \"{kind}\""))
    }

    /// Ends the faults of a cluster that is about to be removed: those of links, and pauses.
    pub(crate) async fn abandon(mut self, cluster: &mut LabCluster) -> anyhow::Result<()> {
        self.active
            .retain(|_, fault| fault.kind.is_of_links() || fault.kind == FaultKind::Pause);
        let mut result = Ok(());
        while let Some(slot) = self.active.keys().next().copied() {
            result = result.and(self.end(cluster, slot).await);
        }
        result
    }

    async fn start(&mut self, cluster: &mut LabCluster, nodes: &[usize]) -> anyhow::Result<()> {
        cluster.start(nodes).await?;
        // A container starts with a new network namespace, and possibly with another address.
        if cluster.project().is_some() {
            for slot in Vec::from_iter(self.active.keys().copied()) {
                self.change_links(cluster, slot).await?;
            }
        }
        Ok(())
    }

    /// Applies a fault of links, or replaces its rules. The receiver of a packet drops or delays it.
    async fn change_links(&mut self, cluster: &LabCluster, slot: usize) -> anyhow::Result<()> {
        let has_ended = |kind| matches!(kind, FaultKind::Kill | FaultKind::Restart);
        let exists = |node: &usize| cluster.project().is_none() || !self.has(*node, has_ended);
        let hosts: Vec<usize> = (0..cluster.slots.len()).filter(exists).collect();
        let Some(ActiveFault { kind, nodes, links }) = self.active.get_mut(&slot) else {
            return Ok(());
        };
        remove(std::mem::take(links)).await?;
        for receiver in &hosts {
            let is_affected = |sender: &&usize| {
                *sender != receiver
                    && kind.affects(nodes.contains(sender), nodes.contains(receiver))
            };
            let senders = hosts.iter().filter(is_affected);
            let senders: Vec<_> = senders.map(|sender| cluster.address(*sender)).collect();
            if !senders.is_empty() {
                links.push(
                    apply(
                        *kind,
                        &cluster.host(*receiver)?,
                        slot,
                        senders,
                        self.seed.wrapping_add(*receiver as u64),
                    )
                    .await?,
                );
            }
        }
        Ok(())
    }
}

/// Returns the largest group of running nodes that none of these faults divides; of equal ones, that with the first node. It
/// begins with a node that has no broken link, if there is one: that node asks all others for their measurements.
pub(crate) fn largest_side(nodes: usize, faults: &[(FaultKind, Vec<usize>)]) -> Vec<usize> {
    let mut sides = BTreeMap::<Vec<bool>, Vec<usize>>::new();
    for node in 0..nodes {
        let is_victim = |is_such: fn(FaultKind) -> bool| {
            let faults = faults.iter().filter(move |(kind, _)| is_such(*kind));
            faults.map(move |(_, victims)| victims.contains(&node))
        };
        if !is_victim(FaultKind::stops_nodes).any(|is_stopped| is_stopped) {
            sides
                .entry(is_victim(FaultKind::is_detectable).collect())
                .or_default()
                .push(node);
        }
    }
    let largest = sides
        .into_values()
        .min_by_key(|side| (usize::MAX - side.len(), side[0]));
    let mut side = largest.unwrap_or_default();
    let has_broken_link = |node| {
        faults
            .iter()
            .any(|(kind, ends)| *kind == FaultKind::Link && ends.contains(node))
    };
    if let Some(at) = side.iter().position(|node| !has_broken_link(node)) {
        side[..=at].rotate_right(1);
    }
    side
}

fn set_seeds(cluster: &mut LabCluster, records: SeedRecords) -> anyhow::Result<()> {
    Ok(cluster.as_local()?.set_seed_records(records)?)
}

async fn step_clocks(cluster: &LabCluster, nodes: &[usize], step_ms: i32) -> anyhow::Result<()> {
    for node in nodes {
        cluster.step_clock(*node, step_ms).await?;
    }
    Ok(())
}

async fn apply(
    kind: FaultKind,
    host: &VirtualHost,
    slot: usize,
    senders: Vec<Ipv4Addr>,
    seed: u64,
) -> anyhow::Result<LinkFault> {
    let mut rng = StdRng::seed_from_u64(seed);
    let effect = match kind {
        FaultKind::Partition { .. } | FaultKind::Link => LinkEffect::Loss(1_000),
        FaultKind::Loss { permille } => LinkEffect::Loss(permille),
        FaultKind::Delay {
            delay_ms,
            jitter_ms,
        } => {
            let delays = delay_ms.0 - jitter_ms.0..=delay_ms.0 + jitter_ms.0;
            LinkEffect::Delay(Box::new(move || rng.random_range(delays.clone())))
        }
        FaultKind::Reorder { permille, delay_ms } => LinkEffect::Delay(Box::new(move || {
            let is_late = rng.random_ratio(permille.into(), 1_000);
            if is_late { delay_ms.0 } else { Duration::ZERO }
        })),
        FaultKind::Duplicate { permille } => {
            return Ok(LinkFault::duplicate(host, slot, senders, permille).await?);
        }
        FaultKind::Mtu { bytes } => {
            return Ok(LinkFault::limit_size(host, slot, senders, bytes.into()).await?);
        }
        FaultKind::Bandwidth { kbit_per_second } => {
            let rate =
                NonZeroU64::new(u64::from(kbit_per_second) * 1_000).context("no bandwidth")?;
            return Ok(LinkFault::limit_bandwidth(host, slot, senders, rate).await?);
        }
        FaultKind::Kill
        | FaultKind::Restart
        | FaultKind::Pause
        | FaultKind::FullDisk
        | FaultKind::LoseDisk
        | FaultKind::Clock { .. }
        | FaultKind::Upgrade
        | FaultKind::Rollback
        | FaultKind::NextSecret
        | FaultKind::Seeds { .. } => anyhow::bail!("it is no fault of links"),
    };
    Ok(LinkFault::begin(host, slot, senders, effect).await?)
}

/// Ends faults of links in parallel: the kernel blocks for some milliseconds for each.
async fn remove(links: Vec<LinkFault>) -> anyhow::Result<()> {
    let removals = links.into_iter().map(LinkFault::end);
    futures_util::future::try_join_all(removals).await?;
    Ok(())
}
