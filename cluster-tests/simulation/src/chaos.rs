//! A run: the faults of the schedule, then time to converge, then the checks.

use std::{collections::BTreeSet, ops::AddAssign, time::Duration};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use weft_core::{
    membership::MembershipConfig,
    model::{Key, NetworkId, TableName, Value},
    netdb,
};
use weft_sim::{NatTopology, SimulationSettings};

use super::{
    Simulation, SimulationCounters, Trace,
    check::{self, Barriers, Checkers, Connections, SyncClaims, Violation},
    fault::Faults,
    nat, recovery,
    schedule::{self, Action, KEY_SPREADS_WITHIN, Schedule, Size},
};

/// Timeout of a barrier.
const BARRIER_FOR: Duration = Duration::from_secs(3);
/// Link delays while no fault increases them.
const DELAY_MIN: Duration = Duration::from_micros(200);
const DELAY_MAX: Duration = Duration::from_millis(1);

/// The input of a run.
#[derive(Clone, Debug)]
pub struct Chaos {
    /// Seed of all random decisions.
    pub seed: u64,
    /// Number of machines, networks and steps.
    pub size: Size,
    /// The enabled faults.
    pub faults: Faults,
    /// Configuration of the nodes.
    pub settings: SimulationSettings,
    /// The actions of the chaos phase.
    pub schedule: Schedule,
    /// The routers and missing links, if the nodes may use tunnels.
    pub topology: Option<NatTopology>,
    /// Whether nodes attach implicitly, as daemons do. Each node then attaches to all networks, some only in the recovery phase, and
    /// none detaches.
    pub lists_networks: bool,
}

/// Event counts of a run, so that a test can assert that each event occurred.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct EventCounts {
    /// Raised log floors.
    pub floors_raised: u64,
    /// Applied snapshots below a floor.
    pub snapshots: u64,
    /// Generations that replaced one that was still visible.
    pub generations_replaced: u64,
    /// Barriers that completed because all nodes had the write.
    pub barriers_everywhere: u64,
    /// Barriers that timed out.
    pub barriers_late: u64,
    /// Reports that a network is synced that were compared with required entries.
    pub synced_claims: u64,
    /// Nodes marked as down because of a fault.
    pub downs: u64,
    /// Nodes that rejoined after they were marked as down.
    pub renewals: u64,
    /// Recorded state transitions of members.
    pub transitions: u64,
    /// Suspicions that expired although they were refuted.
    pub refuted: u64,
    /// Datagrams encrypted with a key that the receiver did not have.
    pub unknown_keys: u64,
    /// Skipped records of unknown types.
    pub unknown_records: u64,
    /// Time until all nodes detected the crash in the recovery phase; the maximum if several runs are added.
    pub hidden_after: Duration,
}

/// The result of a run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Report {
    /// Hash of all events.
    pub trace: Trace,
    /// Number of each action.
    pub counts: SimulationCounters,
    /// Events that the checkers counted.
    pub seen: EventCounts,
    /// Time until the nodes converged in the recovery phase.
    pub converged_after: Duration,
}

impl Chaos {
    /// Creates a run with two to seven machines, one to three networks, and faults, all determined by the seed.
    pub fn new(seed: u64) -> Self {
        let size = Size {
            machines: 2 + (seed % 6) as usize,
            networks: 1 + (seed / 6 % 3) as u32,
            steps: 120,
        };
        Self::sized(seed, size)
    }

    /// Creates a run with the given seed and size.
    pub fn sized(seed: u64, size: Size) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let faults = Faults::draw(&mut rng);
        Self {
            seed,
            size,
            settings: settings(&mut rng),
            schedule: schedule::draw(seed, size, &faults),
            faults,
            topology: None,
            lists_networks: true,
        }
    }

    /// Returns the same run in a random topology that has a path for each pair, with the faults of routers and kernels in addition.
    pub fn with_nat(mut self) -> Self {
        let topology = nat::draw_connected_topology(self.seed, self.size.machines);
        nat::add_faults(&mut self.schedule, self.seed, self.size.machines, &topology);
        self.topology = Some(topology);
        self
    }

    /// Returns the same run with networks that are not in the cluster log. Each node attaches and detaches on its own.
    pub fn with_explicit_attachments(mut self) -> Self {
        self.lists_networks = false;
        self
    }

    /// Returns the same run with a deliberate defect in the nodes.
    #[cfg(any(debug_assertions, feature = "mutations"))]
    pub fn mutated(mut self, mutation: weft_core::model::Mutation) -> Self {
        let mutated = weft_core::model::Mutated::by(mutation);
        self.settings.netdb.mutated = mutated;
        self.settings.membership.mutated = mutated;
        self
    }

    /// Executes the run.
    pub fn run(&self) -> Result<Report, Violation> {
        let checkers = Checkers::default();
        let settings = self.settings.clone();
        let mut world = Simulation::unstarted(self.seed, self.size.machines, checkers, settings);
        if self.lists_networks {
            world.list_networks();
        }
        if let Some(topology) = &self.topology {
            world.enable_nat(topology.clone());
            world.observer.connections.allow_for_tunnels();
            world.start_together();
        } else {
            (0..self.size.machines).for_each(|at| world.start(at));
        }
        let mut run = Run {
            world,
            listed: if self.lists_networks {
                self.size.networks
            } else {
                0
            },
            left: BTreeSet::new(),
            seen: EventCounts::default(),
        };
        let mut actions = Vec::from_iter(&self.schedule);
        if self.lists_networks {
            actions.retain(|(_, action)| !matches!(action, Action::Detach(..)));
        }
        for (turn, (at, action)) in actions.into_iter().enumerate() {
            let wait = at.saturating_sub(run.world.now().since_start());
            run.world.run_for(wait);
            run.check(turn % self.size.machines)?;
            tracing::info!(%action, "chaos");
            run.act(action);
            run.record_fault(action);
        }
        run.check_recovery()
    }
}

/// Small limits, so that a small cluster reaches the cases of a large one: several pages, floors above the position of a
/// paused node, expired logs.
fn settings(rng: &mut StdRng) -> SimulationSettings {
    let pick = |rng: &mut StdRng, seconds: [u64; 3]| {
        Duration::from_secs(seconds[rng.random_range(0..seconds.len())])
    };
    SimulationSettings {
        membership: MembershipConfig::lan(),
        netdb: netdb::NetDbConfig {
            page: 60,
            retention: pick(rng, [4, 12, 30]),
            floor_after: pick(rng, [1, 5, 600]),
            ..netdb::NetDbConfig::default()
        },
        mixed_versions: true,
        two_clusters: false,
    }
}

/// The state of a run.
pub(super) struct Run {
    pub(super) world: Simulation,
    /// Number of listed networks.
    listed: u32,
    /// Machines whose node has left the cluster and was not stopped since.
    left: BTreeSet<usize>,
    pub(super) seen: EventCounts,
}

impl Run {
    /// Checks the properties that must always hold; the expensive ones only on machine `at`.
    pub(super) fn check(&mut self, at: usize) -> Result<(), Violation> {
        let world = &mut self.world;
        Barriers::check(world)?;
        SyncClaims::check(world)?;
        world.observer.connections.check()?;
        world.observer.renewals.check()?;
        world.observer.histories.check()?;
        world.observer.written.check()?;
        check::only_live_owners_are_visible(world)?;
        check::logs_are_valid(world, at)?;
        check::no_entry_reappears(world, at)?;
        check::queues_are_short(world, at)?;
        check::no_message_is_malformed(world, at)
    }

    fn act(&mut self, action: &Action) {
        let world = &mut self.world;
        match *action {
            Action::Put(at, network, key, value) => {
                let value = Value::new(value.to_be_bytes()).expect("short");
                world.put(at, address(network, key), value);
            }
            Action::Delete(at, network, key) => drop(world.delete(at, &address(network, key))),
            Action::Attach(at, network) => self.attach(at, NetworkId(network)),
            Action::Detach(at, network) => {
                let network = NetworkId(network);
                if !world.machines[at].disk.is_full {
                    world.observer.barriers.forget_member(at, network);
                    world.observer.claims.forget(at, Some(network));
                }
                world.detach(at, network);
            }
            Action::Barrier(at, network) => self.ask_barrier(at, NetworkId(network)),
            Action::Crash(at) => self.end(at, Simulation::crash),
            Action::LoseDisk(at) => self.end(at, Simulation::lose_disk),
            Action::LoseWrites(at) => self.end(at, Simulation::lose_writes),
            Action::SyncDisk(at) => world.sync_disk(at),
            Action::FillDisk(at) => world.fill_disk(at),
            Action::FreeDisk(at) => world.free_disk(at),
            Action::Leave(at) => {
                world.leave(at);
                self.left.insert(at);
            }
            Action::Start(at) => self.start(at),
            Action::Cut(from, to) => {
                world.counts.one_way_cuts += u64::from(world.links.cut(from, to));
            }
            Action::Partition(ref side) => {
                let parted = world.links.partition(side, world.machines.len());
                world.counts.partitions += u64::from(parted);
            }
            Action::Heal => world.links.heal(),
            Action::Loss(share) => world.links.loss = share,
            Action::Duplicates(share) => world.links.duplicates = share,
            Action::Delay(up_to) => world.links.delay = DELAY_MIN..up_to.max(DELAY_MAX),
            Action::Pause(at, duration) => world.pause(at, duration),
            Action::Clock(at, skew) => world.step_clock(at, skew - world.machines[at].skew),
            Action::AddKey => world.add_key(),
            Action::PromoteKey => world.promote_key(),
            Action::DistributeKeys(at) => world.update_keys(at),
            Action::SendUnknown(at) => world.send_unknown_record(at),
            Action::FlushRouter(router) => world.flush_router(router),
            Action::ChangeAddress(router) => world.change_router_address(router),
            Action::PowerOff(at) => self.end(at, Simulation::power_off),
            Action::ChangeWireguardKeys(at) => world.change_wireguard_keys(at),
        }
    }

    /// Records which nodes are affected by an action.
    fn record_fault(&mut self, action: &Action) {
        let now = self.world.now();
        let machines = self.world.machines.len();
        let connections = &mut self.world.observer.connections;
        if let Action::Pause(at, duration) = *action {
            connections.record_fault(at, machines, now + duration);
        }
        // A node without the new key cannot read datagrams encrypted with it until it receives the key.
        let until = if let Action::AddKey = action {
            Some(now + KEY_SPREADS_WITHIN)
        } else if let Action::PromoteKey | Action::DistributeKeys(_) = action {
            Some(now)
        } else {
            None
        };
        if let Some(until) = until {
            for at in 0..machines {
                connections.record_fault(at, machines, until);
            }
        }
        Connections::note(&mut self.world);
    }

    fn attach(&mut self, at: usize, network: NetworkId) {
        let attached = |world: &Simulation| world.machines[at].disk.attached.contains(&network);
        let before = attached(&self.world);
        self.world.attach(at, network);
        if !before && attached(&self.world) {
            SyncClaims::note_attached(&mut self.world, at, network);
        }
    }

    fn ask_barrier(&mut self, at: usize, network: NetworkId) {
        let asked = self.world.with(at, |node, now| {
            let version = node.netdb().written(network).ok()?;
            Some((
                node.applied(now, version, now.instant + BARRIER_FOR),
                version,
            ))
        });
        if let Some(asked) = asked.flatten() {
            Barriers::record_request(&mut self.world, at, asked);
        }
    }

    fn end(&mut self, at: usize, how: fn(&mut Simulation, usize)) {
        self.count(at);
        self.left.remove(&at);
        how(&mut self.world, at);
    }

    fn start(&mut self, at: usize) {
        if self.world.machines[at].node.is_none() {
            self.world.start(at);
        }
    }

    /// Stops the program of a machine in the recovery phase.
    pub(super) fn crash(&mut self, at: usize) {
        self.end(at, Simulation::crash);
        self.record_fault(&Action::Crash(at));
    }

    /// Adds the statistics of a machine before its program ends.
    fn count(&mut self, at: usize) {
        if let Some(node) = &self.world.machines[at].node {
            let stats = node.stats();
            self.seen += EventCounts {
                floors_raised: stats.netdb.floors_raised,
                snapshots: stats.netdb.snapshots,
                generations_replaced: stats.netdb.generations_replaced,
                refuted: stats.membership.refuted,
                unknown_keys: stats.rejections.unknown_key,
                unknown_records: stats.unknown_records,
                ..EventCounts::default()
            };
        }
    }

    /// Ends all faults and starts all stopped nodes.
    pub(super) fn end_faults(&mut self) {
        self.world.links.heal();
        self.world.links.loss = 0.0;
        self.world.links.duplicates = 0.0;
        self.world.links.delay = DELAY_MIN..DELAY_MAX;
        for at in std::mem::take(&mut self.left) {
            self.end(at, Simulation::crash);
        }
        for at in 0..self.world.machines.len() {
            self.world.free_disk(at);
            self.start(at);
            self.world.update_keys(at);
            for network in 1..=self.listed {
                self.attach(at, NetworkId(network));
            }
            self.record_fault(&Action::DistributeKeys(at));
        }
        nat::add_unknown_nodes(&mut self.world);
    }

    fn check_recovery(mut self) -> Result<Report, Violation> {
        let converged_after = recovery::check_recovery(&mut self)?;
        for at in 0..self.world.machines.len() {
            self.count(at);
        }
        let checkers = &self.world.observer;
        self.seen.barriers_everywhere = checkers.barriers.everywhere;
        self.seen.barriers_late = checkers.barriers.late;
        self.seen.synced_claims = checkers.claims.checked;
        self.seen.downs = checkers.connections.explained;
        self.seen.renewals = checkers.renewals.renewed;
        self.seen.transitions = checkers.histories.transitions;
        Ok(Report {
            trace: self.world.trace,
            counts: self.world.counts.clone(),
            seen: self.seen,
            converged_after,
        })
    }
}

impl AddAssign for EventCounts {
    fn add_assign(&mut self, other: Self) {
        self.floors_raised += other.floors_raised;
        self.snapshots += other.snapshots;
        self.generations_replaced += other.generations_replaced;
        self.barriers_everywhere += other.barriers_everywhere;
        self.barriers_late += other.barriers_late;
        self.synced_claims += other.synced_claims;
        self.downs += other.downs;
        self.renewals += other.renewals;
        self.transitions += other.transitions;
        self.refuted += other.refuted;
        self.unknown_keys += other.unknown_keys;
        self.unknown_records += other.unknown_records;
        self.hidden_after = self.hidden_after.max(other.hidden_after);
    }
}

fn address(network: u32, key: u8) -> (NetworkId, TableName, Key) {
    let table = TableName::new("t").expect("a letter");
    let key = Key::new(vec![key]).expect("one byte");
    (NetworkId(network), table, key)
}
