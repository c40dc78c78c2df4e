//! A cell: one measure with one cluster size and packet loss.

use weft_core::model::{Mutated, Mutation};
use weft_sim::{ArrivalObserver, SimulationSettings, SyncedCluster};

use super::{
    NETWORK, Row, Sample, Watched, burst, change, churn, conflict, crash, falsedown, idle, joining,
    repeated_faults, returning, unnoticed,
};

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
    /// The first seed.
    pub seed_base: u64,
    /// Number of seeds. Each has a simulated cluster of its own.
    pub seeds: u64,
    /// A deliberate defect of the membership protocol.
    pub defect: Option<Mutation>,
}

impl Cell {
    /// Runs the measure. Returns a summary row, then one row for each case.
    pub fn run(&self) -> Vec<Row> {
        let seeds = self.seed_base..self.seed_base + self.seeds;
        Row::all(
            self,
            &Vec::from_iter(seeds.flat_map(|seed| self.samples(seed))),
        )
    }

    fn samples(&self, seed: u64) -> Vec<Sample> {
        match self.measure {
            Measure::Change => change::samples(self, seed),
            Measure::Unnoticed => unnoticed::samples(self, seed),
            Measure::Burst => vec![burst::sample(self, seed)],
            Measure::Churn => vec![churn::sample(self, seed)],
            Measure::Idle => vec![idle::sample(self, seed)],
            Measure::Conflict => vec![conflict::sample(self, seed)],
            Measure::Return => returning::samples(self, seed),
            Measure::Crash => vec![crash::sample(self, seed)],
            Measure::FalseDown => vec![falsedown::sample(self, seed)],
            Measure::Hardship => repeated_faults::samples(self, seed),
            Measure::Join => vec![joining::sample(self, seed)],
        }
    }

    /// Returns the configuration of the nodes.
    pub(super) fn settings(&self) -> SimulationSettings {
        let mut settings = SimulationSettings::lan();
        if let Some(defect) = self.defect {
            settings.membership.mutated = Mutated::by(defect);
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
