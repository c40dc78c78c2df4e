//! Runs a cell in the simulator, with the same steps as [`workloads`](super::workloads).
//!
//! It has membership and the network database, but no Raft, no TLS, no data plane and no processor time.

use std::time::Duration;

use anyhow::{Context, ensure};
use rand::seq::SliceRandom;
use tokio_util::sync::CancellationToken;
use weft_core::{
    membership::{MemberStatus, Profile},
    model::{Instant, Key, TableName, Value},
    netdb::SyncState,
};
use weft_sim::{
    Links, NatTopology, PortChoice, Simulation, SimulationSettings, SyncedCluster, TrafficCounters,
    world::machine_of,
};

use super::{
    daemons::WARM_UP,
    description::Description,
    papers::PaperParameters,
    plan::{Cell, Workload, WorkloadKind},
    result::{Arrival, FalseReports, Sample},
    sightings::{FirstSightings, NETWORK},
    workloads::{REST, catch_up_writers, draw_rest, halves},
};
use crate::{
    cluster::recovery::RECOVERED_WITHIN,
    faults::{FaultKind, PartitionDirection, Victims, injector::largest_side},
    files::TomlError,
    units::Milliseconds,
};

const TABLE: &str = "experiment";
/// Virtual time between two checks of a condition.
const CHECK_INTERVAL: Duration = Duration::from_millis(1);
/// How long slow members run before the crash.
const SLOW_FOR: Duration = Duration::from_secs(60);
/// Longer than every experiment.
const FOR_EVER: Duration = Duration::from_hours(24 * 365);

/// Returns an error for the first key that the simulator cannot execute.
pub(super) fn check(description: &Description, cell: &Cell) -> Result<(), TomlError> {
    let refuse = |span, key: &str, reason: &str| {
        Err(TomlError::new(
            span,
            format!("the simulator cannot execute `{key}`: {reason}"),
        ))
    };
    if let Some(kind) = description
        .workload
        .kind
        .as_ref()
        .filter(|_| cell.workload.kind == WorkloadKind::Endpoints)
    {
        return refuse(kind.span(), "workload.type", "it has no endpoints");
    }
    if let Some(program) = &description.cluster.program {
        return refuse(
            program.span(),
            "program",
            "it runs the code of this program",
        );
    }
    for (key, value) in &description.cluster.settings {
        if !matches!(
            key.split('.').next(),
            Some("profile" | "membership" | "gossip")
        ) {
            return refuse(
                value.span(),
                key,
                "it has only the settings profile, membership and gossip",
            );
        }
    }
    for (table, (kind, victims)) in description.fault.iter().zip(&cell.faults) {
        let nodes = table
            .nodes
            .as_ref()
            .map_or(table.kind.span(), toml::Spanned::span);
        let is_of_all_links = matches!(
            kind,
            FaultKind::Loss { .. }
                | FaultKind::Delay { .. }
                | FaultKind::Bandwidth { .. }
                | FaultKind::Duplicate { .. }
        );
        match victims {
            _ if matches!(
                kind,
                FaultKind::Reorder { .. } | FaultKind::Mtu { .. } | FaultKind::FullDisk
            ) =>
            {
                return refuse(
                    table.kind.span(),
                    "fault.type",
                    &format!("it has no fault {}", table.name()),
                );
            }
            Victims::Leader => return refuse(nodes, "fault.nodes", "it has no leader"),
            Victims::Nodes(some) if is_of_all_links && some.len() < cell.nodes => {
                return refuse(
                    nodes,
                    "fault.nodes",
                    "all its links have the same properties",
                );
            }
            Victims::Nodes(_) => {}
        }
    }
    Ok(())
}

pub(super) fn paper_parameters(cell: &Cell) -> PaperParameters {
    let settings = settings(cell);
    let link = Links::default().delay;
    let delays = cell.faults.iter().filter_map(|(kind, _)| {
        let FaultKind::Delay { delay_ms, .. } = kind else {
            return None;
        };
        Some(delay_ms.0)
    });
    PaperParameters {
        nodes: cell.nodes,
        probe_period_ms: Milliseconds(settings.membership.probe_period).as_f64(),
        link_delay_ms: Milliseconds((link.start + link.end) / 2 + delays.sum::<Duration>())
            .as_f64(),
        fan_out: settings.netdb.scheme.random + 2 * settings.netdb.scheme.near,
        pushes_randomly: settings.netdb.scheme.near == 0
            && cell.settings.gossip.direct_up_to() < cell.nodes,
        only_probes: !settings.membership.stream_ping
            && settings.membership.copies == 1
            && settings.membership.neighbour_silence >= cell.workload.timeout,
    }
}

/// Passes the sample of each repetition to `keep`.
pub(super) async fn run(
    cell: &Cell,
    repetitions: usize,
    keep: &mut impl FnMut(Sample),
    stop: &CancellationToken,
) -> anyhow::Result<()> {
    for seed in (0..repetitions).map(|repetition| cell.seed_of(repetition)) {
        let sample =
            tokio::task::block_in_place(|| SimulatedCell::start(cell, seed, stop)?.measure());
        if stop.is_cancelled() {
            break;
        }
        keep(sample?);
        tokio::task::yield_now().await;
    }
    Ok(())
}

struct SimulatedCell<'a> {
    world: Simulation<FirstSightings>,
    faults: Vec<(FaultKind, Vec<usize>)>,
    workload: Workload,
    has_secret: bool,
    /// The nodes that take part.
    nodes: Vec<usize>,
    /// What was sent while changes were measured.
    traffic: TrafficReading,
    /// The results besides the changes and the traffic.
    sample: Sample,
    stop: &'a CancellationToken,
}

/// The traffic of all nodes within some time.
#[derive(Clone, Copy, Default)]
struct TrafficReading {
    time: Duration,
    bytes: u64,
    /// Datagrams, and requests on streams.
    messages: u64,
}

impl TrafficReading {
    fn add_between(&mut self, before: Self, after: Self) {
        self.time += after.time - before.time;
        self.bytes += after.bytes - before.bytes;
        self.messages += after.messages - before.messages;
    }
}

impl<'a> SimulatedCell<'a> {
    fn start(cell: &Cell, seed: u64, stop: &'a CancellationToken) -> anyhow::Result<Self> {
        let cluster = SyncedCluster {
            settings: settings(cell),
            ..SyncedCluster::new(cell.nodes, NETWORK)
        };
        let mut world = if cell.settings.has_secret {
            cluster.world_with_shared_secret(seed, FirstSightings::default())
        } else {
            cluster.world_with_listed_networks(seed, FirstSightings::default())
        };
        world.set_direct_up_to(cell.settings.gossip.direct_up_to());
        if !cell.nat.is_empty() {
            put_behind_nat(&mut world, cell)?;
        }
        let faults = cell.faults_with_leader(0);
        for (kind, nodes) in &faults {
            begin(&mut world, *kind, nodes);
        }
        let nodes = largest_side(cell.nodes, &faults);
        ensure!(
            nodes.len() >= 2,
            "the faults leave no two nodes that reach each other"
        );
        // The nodes were started within one interval of the digests, and postpone their probes by the time that they have missed.
        world.run_for(WARM_UP + world.settings.netdb.digest_every);
        Ok(Self {
            world,
            faults,
            workload: cell.workload,
            has_secret: cell.settings.has_secret,
            nodes,
            traffic: TrafficReading::default(),
            sample: Sample::default(),
            stop,
        })
    }

    fn measure(mut self) -> anyhow::Result<Sample> {
        let mut changes = Vec::new();
        let mut idle = TrafficReading::default();
        while changes.len() < self.workload.count as usize {
            self.until_connected(&self.nodes.clone())?;
            let before = self.sent();
            let rest = draw_rest(
                self.world.settings.membership.probe_period,
                &mut self.world.rng,
            );
            self.world.run_for(rest);
            // Later pauses have traffic from the previous change.
            if changes.is_empty() {
                idle.add_between(before, self.sent());
            }
            match self.workload.kind {
                WorkloadKind::Convergence => changes = self.convergence()?,
                WorkloadKind::CatchUp => changes = self.catch_up()?,
                WorkloadKind::Join => changes.push(self.join()?),
                WorkloadKind::Detection => changes.push(self.detection()),
                WorkloadKind::SlowMembers => changes.push(self.slow_members()?),
                WorkloadKind::Endpoints => anyhow::bail!("the simulator has no endpoints"),
            }
        }
        let has_victim = matches!(
            self.workload.kind,
            WorkloadKind::Detection | WorkloadKind::SlowMembers
        );
        let measured = self.nodes.len() - usize::from(has_victim);
        let shares = (measured * changes.len()) as f64;
        let idle_rate = idle.messages as f64 / idle.time.as_secs_f64();
        let messages = self.traffic.messages as f64 - idle_rate * self.traffic.time.as_secs_f64();
        Ok(Sample {
            bytes: self.traffic.bytes as f64 / shares,
            messages: Some(messages / shares),
            idle_messages_per_second: Some(idle_rate / self.nodes.len() as f64),
            changes,
            ..self.sample
        })
    }

    fn convergence(&mut self) -> anyhow::Result<Vec<Vec<Arrival>>> {
        let table = TableName::new(TABLE)?;
        for node in &self.nodes {
            self.world.with(*node, |node, _| {
                node.record_deliveries(NETWORK, table.clone());
            });
        }
        let before = self.sent();
        let writers = if self.workload.all_write {
            self.nodes.len()
        } else {
            1
        };
        let mut writes = Vec::new();
        for number in 0..self.workload.count as usize {
            ensure!(!self.stop.is_cancelled(), "interrupted");
            self.world
                .run_for(Duration::from_secs(1) / self.workload.rate);
            let writer = self.nodes[number % writers];
            writes.push((self.write(writer, number)?, writer, self.world.now()));
        }
        self.until_entries(writes.len());
        self.traffic.add_between(before, self.sent());
        let changes = writes.iter().map(|(key, writer, at)| {
            let others = self.nodes.iter().filter(|node| *node != writer);
            others
                .map(|node| self.entry_arrival(key, *node, *at))
                .collect()
        });
        Ok(changes.collect())
    }

    fn catch_up(&mut self) -> anyhow::Result<Vec<Vec<Arrival>>> {
        let nodes = self.nodes.clone();
        let (first, second) = halves(&nodes);
        let partition = FaultKind::Partition {
            direction: PartitionDirection::Both,
        };
        begin(&mut self.world, partition, second);
        self.until_connected(first)?;
        self.until_connected(second)?;
        let writers = catch_up_writers(&nodes, self.workload.count);
        let keys = writers
            .iter()
            .enumerate()
            .map(|(number, writer)| self.write(*writer, number));
        let keys: Vec<Key> = keys.collect::<anyhow::Result<_>>()?;
        self.world.run_for(REST);

        self.world.links.heal();
        for (kind, victims) in self
            .faults
            .iter()
            .filter(|(kind, _)| matches!(kind, FaultKind::Partition { .. } | FaultKind::Link))
        {
            begin(&mut self.world, *kind, victims);
        }
        let began = self.world.now();
        let before = self.sent();
        self.until_entries(keys.len());
        self.traffic.add_between(before, self.sent());
        let changes = keys.iter().zip(&writers).map(|(key, writer)| {
            let other_side = nodes
                .iter()
                .filter(|node| first.contains(node) != first.contains(writer));
            other_side
                .map(|node| self.entry_arrival(key, *node, began))
                .collect()
        });
        Ok(changes.collect())
    }

    fn detection(&mut self) -> Vec<Arrival> {
        let victim = self.nodes[self.nodes.len() - 1];
        let began = self.world.now();
        self.world.crash(victim);
        self.world.observer.crashed = Some((self.world.machines[victim].id, None));
        let others = self.nodes[..self.nodes.len() - 1].to_vec();
        let (arrivals, _) = self.until_seen(victim, &others, false);
        let suspected = self.world.observer.crashed.take().and_then(|(_, at)| at);
        let after = suspected.map(|at| Milliseconds(at.saturating_duration_since(began)).as_f64());
        self.sample.first_suspicions_ms.push(after);
        self.world.start(victim);
        arrivals
    }

    /// Counts the reports of members that run, and then kills a healthy one.
    fn slow_members(&mut self) -> anyhow::Result<Vec<Arrival>> {
        let mut healthy = self.nodes.clone();
        let count = self.workload.slow as usize;
        ensure!(
            healthy.len() >= count + 2,
            "the faults leave fewer than two healthy nodes"
        );
        // Neighbours on the ring watch each other, so the position of the slow members matters.
        healthy.shuffle(&mut self.world.rng);
        let slow = healthy.split_off(healthy.len() - count);
        let victim = healthy.pop().context("no nodes")?;
        healthy.sort_unstable();
        for node in self.nodes.iter().filter(|_| !self.workload.is_protected) {
            self.world.with(*node, |node, _| node.ignore_overload());
        }
        for node in &slow {
            self.world.slow_down(*node, self.workload.lag);
        }
        self.world.observer.downs.clear();
        self.run_until(SLOW_FOR, |_| false);

        let mut reports = FalseReports::default();
        for (member, count) in &self.world.observer.downs {
            if slow.contains(&machine_of(*member)) {
                reports.of_slow += count;
            } else if self.nodes.contains(&machine_of(*member)) {
                reports.of_healthy += count;
            }
        }
        self.sample.false_reports = Some(reports);
        // A node that regards the victim as down by mistake would not report the crash.
        let id = self.world.machines[victim].id;
        self.run_until(self.workload.timeout, |world| {
            let mut programs = healthy
                .iter()
                .filter_map(|node| world.machines[*node].node.as_ref());
            programs.all(|program| program.membership().is_alive(id))
        });
        self.world.crash(victim);
        Ok(self.until_seen(victim, &healthy, false).0)
    }

    fn join(&mut self) -> anyhow::Result<Vec<Arrival>> {
        let mut others = self.nodes.clone();
        let new = others.pop().context("no nodes")?;
        let former = self.world.machines[new].id;
        self.world.lose_disk(new);
        for node in others.iter().filter(|_| !self.has_secret) {
            self.world
                .with(*node, |node, now| node.remove_member(now, former));
        }
        self.until_connected(&others)?;
        self.world.run_for(REST);
        self.world.join(new, others[0]);
        let (mut arrivals, ready) = self.until_seen(new, &others, true);
        arrivals.push(Arrival::new(new, ready));
        Ok(arrivals)
    }

    /// Waits until the other nodes have seen a node come up or go down. For one that comes up, also returns when it was ready.
    fn until_seen(
        &mut self,
        last: usize,
        others: &[usize],
        is_up: bool,
    ) -> (Vec<Arrival>, Option<Duration>) {
        let id = self.world.machines[last].id;
        let began = self.world.now();
        let before = self.sent();
        self.world.observer.members.clear();
        let mut ready = None;
        self.run_until(self.workload.timeout, |world| {
            if is_up && ready.is_none() && is_ready(world, last, others.len() + 1) {
                ready = Some(world.now().saturating_duration_since(began));
            }
            let seen = world
                .observer
                .members
                .range((id, is_up, 0)..=(id, is_up, usize::MAX));
            ready.is_some() == is_up
                && seen
                    .filter(|((.., node), _)| others.binary_search(node).is_ok())
                    .count()
                    == others.len()
        });
        self.traffic.add_between(before, self.sent());
        let seen = |node: usize| self.world.observer.members.get(&(id, is_up, node));
        let arrivals = others.iter().map(|node| {
            Arrival::new(
                *node,
                seen(*node).map(|at| at.saturating_duration_since(began)),
            )
        });
        (arrivals.collect(), ready)
    }

    fn write(&mut self, writer: usize, number: usize) -> anyhow::Result<Key> {
        let key = Key::new(number.to_string().into_bytes())?;
        let value = Value::new(vec![b'x'; self.workload.size as usize])?;
        let written = self.world.put(
            writer,
            (NETWORK, TableName::new(TABLE)?, key.clone()),
            value,
        );
        written.context("a simulated node has refused a write")?;
        Ok(key)
    }

    fn until_entries(&mut self, count: usize) {
        let expected = count * self.nodes.len();
        self.run_until(self.workload.timeout, |world| {
            world.observer.entries.len() >= expected
        });
    }

    fn entry_arrival(&self, key: &Key, node: usize, began: Instant) -> Arrival {
        let seen = self.world.observer.entries.get(&(key.clone(), node));
        let program = self.world.machines[node].node.as_ref();
        Arrival {
            delivery: program.and_then(|program| program.netdb().deliveries()?.get(key).copied()),
            ..Arrival::new(node, seen.map(|at| at.saturating_duration_since(began)))
        }
    }

    fn until_connected(&mut self, nodes: &[usize]) -> anyhow::Result<()> {
        for node in nodes {
            let is_connected = self.run_until(RECOVERED_WITHIN, |world| {
                is_ready(world, *node, nodes.len())
            });
            ensure!(
                is_connected,
                "simulated node {} is not ready for the measurement",
                node + 1
            );
        }
        Ok(())
    }

    /// Returns whether the condition became true in time. A signal ends the wait.
    fn run_until(
        &mut self,
        limit: Duration,
        mut is_done: impl FnMut(&Simulation<FirstSightings>) -> bool,
    ) -> bool {
        let ended = self.world.run_until(CHECK_INTERVAL, limit, |world| {
            self.stop.is_cancelled() || is_done(world)
        });
        ended.is_some() && !self.stop.is_cancelled()
    }

    /// Returns the traffic since the start.
    fn sent(&self) -> TrafficReading {
        TrafficReading {
            time: self.world.now().since_start(),
            bytes: TrafficCounters::of(&self.world).bytes,
            messages: self.world.observer.datagrams + self.world.counts.requests,
        }
    }
}

fn settings(cell: &Cell) -> SimulationSettings {
    let mut settings = match cell.settings.config.profile {
        Profile::Lan | Profile::Local => SimulationSettings::lan(),
        Profile::Wan => SimulationSettings::wan(),
    };
    settings.membership = cell.settings.config.membership.clone();
    settings.netdb = cell.settings.gossip.apply(settings.netdb);
    settings
}

/// Gives each node of [`Cell::nat`] a router, and waits until all pairs have a path.
fn put_behind_nat(world: &mut Simulation<FirstSightings>, cell: &Cell) -> anyhow::Result<()> {
    let ports = if cell.has_random_ports {
        PortChoice::Random
    } else {
        PortChoice::Kept
    };
    let mut topology = NatTopology::default();
    for node in &cell.nat {
        let router = topology.add_router(None, ports);
        topology.place(*node, router);
    }
    world.enable_nat(topology);
    let connected = world.run_until(REST, RECOVERED_WITHIN, |world| {
        (cell.nat.iter()).all(|node| {
            let mut others = (0..cell.nodes).filter(|other| other != node);
            is_ready(world, *node, cell.nodes)
                && others.all(|other| world.is_connected(*node, other))
        })
    });
    ensure!(
        connected.is_some(),
        "the simulated nodes behind NAT have no path to all others"
    );
    Ok(())
}

fn is_ready(world: &Simulation<FirstSightings>, node: usize, members: usize) -> bool {
    world.machines[node].node.as_ref().is_some_and(|node| {
        let live =
            node.membership().list().into_iter().filter(|member| {
                matches!(member.state, MemberStatus::Alive | MemberStatus::Suspect)
            });
        live.count() == members
            && node
                .netdb()
                .networks()
                .all(|(_, state)| state != SyncState::Syncing)
    })
}

/// Begins a fault that [`check`] has accepted.
fn begin(world: &mut Simulation<FirstSightings>, kind: FaultKind, victims: &[usize]) {
    let links: &mut Links = &mut world.links;
    let combine =
        |share: f64, permille: u16| 1.0 - (1.0 - share) * (1.0 - f64::from(permille) / 1e3);
    match kind {
        FaultKind::Loss { permille } => links.loss = combine(links.loss, permille),
        FaultKind::Duplicate { permille } => links.duplicates = combine(links.duplicates, permille),
        FaultKind::Delay {
            delay_ms,
            jitter_ms,
        } => {
            links.delay.start += delay_ms.0 - jitter_ms.0;
            links.delay.end += delay_ms.0 + jitter_ms.0;
        }
        FaultKind::Bandwidth { kbit_per_second } => {
            links.bytes_per_second = links.bytes_per_second.min(kbit_per_second * 125);
            // Half a second, as with real daemons.
            links.receive_buffer = links.bytes_per_second / 2;
        }
        FaultKind::Partition { .. } | FaultKind::Link => {
            let is_victim: Vec<bool> = (0..world.machines.len())
                .map(|node| victims.contains(&node))
                .collect();
            for (from, to) in
                (0..is_victim.len()).flat_map(|from| (0..is_victim.len()).map(move |to| (from, to)))
            {
                if kind.affects(is_victim[from], is_victim[to]) {
                    links.cut(from, to);
                }
            }
        }
        FaultKind::Kill | FaultKind::Restart => victims.iter().for_each(|node| world.crash(*node)),
        FaultKind::Pause => victims.iter().for_each(|node| world.pause(*node, FOR_EVER)),
        FaultKind::Clock { step_ms } => victims
            .iter()
            .for_each(|node| world.step_clock(*node, step_ms.into())),
        FaultKind::Reorder { .. }
        | FaultKind::Mtu { .. }
        | FaultKind::FullDisk
        | FaultKind::LoseDisk
        | FaultKind::Upgrade
        | FaultKind::Rollback
        | FaultKind::NextSecret
        | FaultKind::Seeds { .. } => {}
    }
}
