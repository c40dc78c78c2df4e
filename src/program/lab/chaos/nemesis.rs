//! Schedules the faults of one round.
//!
//! **Invariant:** [`Nemesis::run`] ends every fault that it has begun, also after an error or an interruption.

use std::{collections::BTreeMap, path::PathBuf};

use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::{
    entries,
    history::{Call, CallResult, Recorder},
    report::FaultReport,
    user_command::UserCommand,
};
use crate::{
    cluster::{LabCluster, recovery::RecoveredCluster},
    faults::{Fault, FaultKind, Round, Victims, injector::FaultInjector},
};

/// The programs between which an upgrade changes, unless it names one.
pub(super) struct RunPrograms {
    /// The program with which the nodes start.
    pub(super) first: PathBuf,
    pub(super) this: PathBuf,
}

pub(super) struct Nemesis<'a> {
    cluster: &'a mut LabCluster,
    /// The state at the start of the round.
    before: &'a RecoveredCluster,
    recorder: &'a Recorder,
    programs: &'a RunPrograms,
    injector: FaultInjector,
    /// The faults that have begun and not ended, by their position in the round.
    active: BTreeMap<usize, BegunFault>,
    ended: Vec<FaultReport>,
    /// The list to which it adds each fault that a victim does not get, once.
    skipped: &'a mut Vec<String>,
}

struct BegunFault {
    report: FaultReport,
    /// The start, in the time of the recorder.
    called: u64,
}

impl<'a> Nemesis<'a> {
    pub(super) fn new(
        cluster: &'a mut LabCluster,
        before: &'a RecoveredCluster,
        recorder: &'a Recorder,
        programs: &'a RunPrograms,
        skipped: &'a mut Vec<String>,
    ) -> Self {
        Self {
            cluster,
            before,
            recorder,
            programs,
            injector: FaultInjector::default(),
            active: BTreeMap::new(),
            ended: Vec::new(),
            skipped,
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
            } else if self.begin(slot, &round[slot]).await? && command.is_none() {
                due.push((Instant::now() + round[slot].length, slot));
                stop.run_until_cancelled(self.write_conflict(slot)).await;
            }
        }
        if let Some(command) = command {
            let side = self.injector.largest_side(self.cluster.slots.len());
            let node = &self.cluster.slots[side.first().copied().unwrap_or_default()];
            let faults = self
                .active
                .values()
                .map(|fault| fault.report.kind.to_string());
            command
                .run(
                    node.client.socket(),
                    &Vec::from_iter(faults).join(", "),
                    stop,
                )
                .await;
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

    /// Returns why a node cannot get a fault. It has at most one besides those of links.
    fn obstacle(&self, kind: FaultKind, node: usize) -> Option<String> {
        let name = &self.cluster.slots[node].name;
        if kind.is_of_nodes() && self.injector.has(node, FaultKind::is_of_nodes) {
            return Some(format!(
                "{name} does not get \"{kind}\": it has another fault"
            ));
        }
        if matches!(kind, FaultKind::Clock { .. }) && !self.cluster.can_step_clock(node) {
            return Some(format!(
                "the clock of {name} is not stepped: its daemon is starting, or older than 0.4.0"
            ));
        }
        if self.cluster.is_light(node) {
            let needs_daemon = matches!(
                kind,
                FaultKind::FullDisk | FaultKind::Upgrade | FaultKind::Rollback
            );
            return needs_daemon
                .then(|| format!("{name} does not get \"{kind}\": it is a light node"));
        }
        (kind == FaultKind::LoseDisk && self.cluster.has_allocator() && self.next_public(node).is_none()).then(|| {
            format!("{name} keeps its disk: all other nodes are behind NAT, so a new node could not join")
        })
    }

    /// Returns `false` if no victim remains.
    async fn begin(&mut self, slot: usize, fault: &Fault) -> anyhow::Result<bool> {
        let mut nodes = match &fault.victims {
            Victims::Leader => Vec::from_iter(self.before.leader),
            Victims::Nodes(nodes) => nodes.clone(),
        };
        nodes.retain(|node| {
            let obstacle = self.obstacle(fault.kind, *node);
            let is_possible = obstacle.is_none();
            let new = obstacle.filter(|obstacle| !self.skipped.contains(obstacle));
            self.skipped.extend(new);
            is_possible
        });
        if nodes.is_empty() {
            return Ok(false);
        }
        let called = self.recorder.now();
        let mut report = FaultReport::begin(
            fault.kind,
            nodes.clone(),
            nodes == self.before.leader.as_slice(),
            called / 1_000,
        );
        if matches!(fault.kind, FaultKind::Upgrade | FaultKind::Rollback) {
            self.change_program(fault, &mut report)?;
        }
        let kind = report.kind;
        if kind.ends_processes() && kind != FaultKind::LoseDisk {
            report
                .lost
                .extend(nodes.iter().filter(|node| self.cluster.is_light(**node)));
        }
        self.active.insert(slot, BegunFault { report, called });
        self.injector
            .begin(self.cluster, slot, kind, &nodes)
            .await?;
        if let Some(begun) = self.active.get_mut(&slot) {
            begun.report.in_effect_ms = Some(self.recorder.now_ms());
        }
        Ok(true)
    }

    /// Selects the program with which the victims start again.
    fn change_program(&mut self, fault: &Fault, report: &mut FaultReport) -> anyhow::Result<()> {
        let local = self.cluster.as_local()?;
        let RunPrograms { first, this } = self.programs;
        let (kind, program) = match &fault.program {
            Some(program) => (fault.kind, program),
            None if local.program(report.nodes[0]) == this => (FaultKind::Rollback, first),
            None => (FaultKind::Upgrade, this),
        };
        for node in &report.nodes {
            local.set_program(*node, program);
        }
        report.kind = kind;
        report.program = Some(program.display().to_string());
        Ok(())
    }

    async fn end(&mut self, slot: usize) -> anyhow::Result<()> {
        let Some(BegunFault { mut report, called }) = self.active.remove(&slot) else {
            return Ok(());
        };
        report.end_ms = self.recorder.now() / 1_000;
        let has_lost_disks = report.kind == FaultKind::LoseDisk;
        let lost = report.lost.clone();
        self.ended.push(report);
        // With these locks, no client call is in progress or starts before the new nodes run.
        let mut lives = Vec::new();
        for node in &lost {
            let mut life = self.cluster.slots[*node].life.clone().write_owned().await;
            *life += 1;
            lives.push(life);
        }
        self.injector.end(self.cluster, slot).await?;
        for node in lost.into_iter().filter(|_| has_lost_disks) {
            self.replace(node, called).await?;
        }
        Ok(())
    }

    async fn replace(&mut self, node: usize, lost_at: u64) -> anyhow::Result<()> {
        if self.cluster.is_light(node) {
            return self.cluster.start(&[node]).await;
        }
        self.recorder
            .keep(node, (Call::LoseNode, lost_at), CallResult::Done);
        // With a secret, a new node needs no other one.
        let through = self.next_public(node).unwrap_or(node);
        let join = self
            .cluster
            .remove(node, self.before.ids[node], through)
            .await?;
        self.cluster.join(node, &join).await
    }

    /// Returns the node through which the replacement of a node joins.
    fn next_public(&self, node: usize) -> Option<usize> {
        let others = (node + 1..self.cluster.daemons().len()).chain(0..node);
        self.cluster.first_public(others)
    }
}
