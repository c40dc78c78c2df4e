//! A cell: one measure with one cluster size and packet loss. Its simulated clusters are independent and run on all
//! cores.

use std::{
    num::NonZero,
    ops::Range,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
};

use weft_core::netdb::PushScheme;
use weft_sim::{ArrivalObserver, SimulationSettings, SyncedCluster};

use super::{
    NETWORK, Part, Row, Sample, Watched, burst, change, churn, conflict, crash, falsedown, idle,
    joining, repeated_faults, returning, unnoticed,
};

/// Above this number of machines, several samples share a simulated cluster, because large ones are slow to create.
const OWN_WORLD_MAX: usize = 200;
/// Number of samples that share a large cluster.
const SAMPLES_PER_WORLD: u64 = 10;

/// What is measured.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Measure {
    /// One change in an idle cluster: create, update, delete, join or leave a network
    Change,
    /// One write just after a fifth of the nodes crashed
    Unnoticed,
    /// Many entries created at once by one node
    Burst,
    /// One write while others write and nodes leave and join the network
    Churn,
    /// Traffic without any changes
    Idle,
    /// Two writers of one key at the same instant
    Conflict,
    /// A node that crashes, is partitioned or pauses, and returns
    Return,
    /// A node that crashes
    Crash,
    /// Healthy nodes marked as down while some other nodes pause
    FalseDown,
    /// Healthy nodes marked as down while others pause, cannot send or receive, or are partitioned
    Hardship,
    /// Nodes that join at the same time through one node
    Join,
}

impl Measure {
    /// Returns its name in a row.
    pub fn name(self) -> &'static str {
        match self {
            Self::Change => "change",
            Self::Unnoticed => "unnoticed",
            Self::Burst => "burst",
            Self::Churn => "churn",
            Self::Idle => "idle",
            Self::Conflict => "conflict",
            Self::Return => "return",
            Self::Crash => "crash",
            Self::FalseDown => "falsedown",
            Self::Hardship => "hardship",
            Self::Join => "join",
        }
    }
}

/// Timing of the failure detector.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Profile {
    /// One local network
    #[default]
    Lan,
    /// Several locations
    Wan,
}

impl Profile {
    /// Returns its name in a row.
    pub fn name(self) -> &'static str {
        match self {
            Self::Lan => "lan",
            Self::Wan => "wan",
        }
    }
}

/// One measure with one cluster size and packet loss.
#[derive(Clone, Copy, Debug)]
pub struct Cell {
    /// What is measured.
    pub measure: Measure,
    /// Number of machines.
    pub nodes: usize,
    /// Number of entries that exist or are created.
    pub entries: usize,
    /// Percentage of lost datagrams.
    pub loss_pct: f64,
    /// Number of samples.
    pub seeds: u64,
    /// The first seed.
    pub seed_base: u64,
    /// Timing of the failure detector.
    pub profile: Profile,
    /// Push targets of a new log entry.
    pub scheme: PushScheme,
    /// The disabled part of the membership protocol.
    pub without: Option<Part>,
}

impl Cell {
    /// Returns the number of simulated clusters.
    pub fn worlds(&self) -> usize {
        self.seeds_by_world().len()
    }

    /// Runs the measure. Returns a summary row, then one row for each case. `done` is called after each simulated
    /// cluster.
    pub fn run(&self, done: &(dyn Fn() + Sync)) -> Vec<Row> {
        Row::all(self, &self.samples(done))
    }

    fn seeds_by_world(&self) -> Vec<Range<u64>> {
        let shares = matches!(
            self.measure,
            Measure::Change | Measure::Return | Measure::Crash
        );
        let step = if shares && self.nodes > OWN_WORLD_MAX {
            SAMPLES_PER_WORLD
        } else {
            1
        };
        let end = self.seed_base + self.seeds;
        let starts = (self.seed_base..end).step_by(usize::try_from(step).expect("it is small"));
        starts.map(|start| start..end.min(start + step)).collect()
    }

    fn samples(&self, done: &(dyn Fn() + Sync)) -> Vec<Sample> {
        let worlds = self.seeds_by_world();
        let cores = thread::available_parallelism().map_or(1, NonZero::get);
        let next = AtomicUsize::new(0);
        let work = || {
            let mut taken = Vec::new();
            loop {
                let at = next.fetch_add(1, Ordering::Relaxed);
                let Some(seeds) = worlds.get(at) else {
                    return taken;
                };
                taken.push((at, self.measure(seeds.clone())));
                done();
            }
        };
        let mut all: Vec<(usize, Vec<Sample>)> = thread::scope(|scope| {
            let threads: Vec<_> = (0..cores.min(worlds.len()))
                .map(|_| scope.spawn(work))
                .collect();
            let taken = threads.into_iter().map(|thread| thread.join());
            taken
                .flat_map(|taken| taken.expect("the simulation does not panic"))
                .collect()
        });
        all.sort_by_key(|(at, _)| *at);
        all.into_iter().flat_map(|(_, samples)| samples).collect()
    }

    /// Takes the samples of one simulated cluster.
    fn measure(&self, seeds: Range<u64>) -> Vec<Sample> {
        match self.measure {
            Measure::Change => change::samples(self, seeds),
            Measure::Unnoticed => unnoticed::samples(self, seeds),
            Measure::Burst => burst::samples(self, seeds),
            Measure::Churn => churn::samples(self, seeds),
            Measure::Idle => idle::samples(self, seeds),
            Measure::Conflict => conflict::samples(self, seeds),
            Measure::Return => returning::samples(self, seeds),
            Measure::Crash => crash::samples(self, seeds),
            Measure::FalseDown => falsedown::samples(self, seeds),
            Measure::Hardship => repeated_faults::samples(self, seeds),
            Measure::Join => joining::samples(self, seeds),
        }
    }

    /// Returns the configuration of the nodes.
    pub(super) fn settings(&self) -> SimulationSettings {
        let mut settings = match self.profile {
            Profile::Lan => SimulationSettings::lan(),
            Profile::Wan => SimulationSettings::wan(),
        };
        settings.netdb.scheme = self.scheme;
        if let Some(part) = self.without {
            part.disable_in(&mut settings);
        }
        settings
    }

    /// Creates a converged cluster with the given number of entries.
    pub(super) fn world(&self, seed: u64, entries: usize) -> Watched {
        let settled = SyncedCluster {
            entries,
            settings: self.settings(),
            ..SyncedCluster::new(self.nodes, NETWORK)
        };
        let observer = ArrivalObserver::default();
        // In these measures, single nodes leave the network, which needs explicit attachments.
        let mut world = if matches!(self.measure, Measure::Change | Measure::Churn) {
            settled.world(seed, observer)
        } else {
            settled.world_with_listed_networks(seed, observer)
        };
        world.links.loss = self.loss_pct / 100.0;
        world
    }
}
