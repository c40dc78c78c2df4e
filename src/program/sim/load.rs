//! Load simulation for capacity planning: nodes create, update and delete random entries, and the propagation is
//! measured.

use std::{ops::Range, time::Duration};

use rand::RngExt;

use super::{
    arrivals::ArrivalObserver,
    delay_histogram::DelayHistogram,
    machine::SimulationCounters,
    observer::EntryAddress,
    settings::SimulationSettings,
    synced_cluster::SyncedCluster,
    traffic::TrafficCounters,
    world::{Simulation, draw},
};
use weft_core::model::NetworkId;

/// Network that all nodes are attached to.
const NETWORK: NetworkId = NetworkId(1);
/// Warm-up time, and the time for which idle traffic is measured.
const SETTLE_FOR: Duration = Duration::from_secs(2);
const IDLE_FOR: Duration = Duration::from_secs(2);
/// Time limit for the last events to arrive.
const ARRIVE_WITHIN: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Percentage of events that create an entry, and that update one. The others delete one.
const CREATES: u32 = 50;
const UPDATES: u32 = 30;

/// Parameters of a load simulation.
#[derive(Clone, Debug)]
pub struct LoadSimulation {
    /// Number of nodes.
    pub nodes: usize,
    /// Number of entries at the start.
    pub entries: usize,
    /// Number of simulated events.
    pub events: u64,
    /// Average number of events per second.
    pub rate: f64,
    /// Share of lost datagrams.
    pub loss: f64,
    /// Delay of a datagram.
    pub delay: Range<Duration>,
    /// Random seed.
    pub seed: u64,
    /// Configuration of all nodes.
    pub settings: SimulationSettings,
}

/// Result of a load simulation.
#[derive(Clone, Debug)]
pub struct LoadReport {
    /// Delay of each event to each other node.
    pub each: DelayHistogram,
    /// Delay of each event to the last node.
    pub all: DelayHistogram,
    /// Time from the first event to the last arrival.
    pub lasted: Duration,
    /// Traffic in that time.
    pub tally: TrafficCounters,
    /// Idle traffic of all nodes together, in bytes per second.
    pub idle_bytes: f64,
    /// Number of events that did not reach all nodes.
    pub missing: usize,
    /// Number of nodes whose entries differ from those of the first node.
    pub diverged: usize,
    /// Counters of the complete run.
    pub counts: SimulationCounters,
}

impl LoadSimulation {
    /// Runs the simulation. `progress` is called with the number of events so far.
    pub fn run(&self, mut progress: impl FnMut(u64)) -> LoadReport {
        let mut world = self.world();
        world.run_for(SETTLE_FOR);
        let before = TrafficCounters::of(&world);
        world.run_for(IDLE_FOR);
        let idle = TrafficCounters::of(&world).since(&before);

        let (before, began) = (TrafficCounters::of(&world), world.now());
        let mut entries = LoadEntries::of(&world);
        for event in 0..self.events {
            let wait = -f64::ln(1.0 - world.rng.random::<f64>()) / self.rate;
            world.run_for(Duration::from_secs_f64(wait));
            entries.change(&mut world);
            progress(event + 1);
        }
        world.run_until(CHECK_INTERVAL, ARRIVE_WITHIN, |world| {
            world.observer.pending() == 0
        });
        let lasted = world.now().saturating_duration_since(began);
        let missing = world.observer.drop_expectations();
        LoadReport {
            each: world.observer.each().clone(),
            all: world.observer.all().clone(),
            lasted,
            tally: TrafficCounters::of(&world).since(&before),
            idle_bytes: idle.bytes as f64 / IDLE_FOR.as_secs_f64(),
            missing,
            diverged: diverged(&mut world),
            counts: world.counts.clone(),
        }
    }

    fn world(&self) -> Simulation<ArrivalObserver> {
        let settled = SyncedCluster {
            entries: self.entries,
            settings: self.settings.clone(),
            ..SyncedCluster::new(self.nodes, NETWORK)
        };
        let mut world = settled.world_with_listed_networks(self.seed, ArrivalObserver::default());
        world.links.loss = self.loss;
        world.links.delay = self.delay.clone();
        world
    }
}

/// The existing entries and their owners.
struct LoadEntries(Vec<(usize, EntryAddress)>);

impl LoadEntries {
    fn of(world: &Simulation<ArrivalObserver>) -> Self {
        let machines = world.machines.iter().enumerate();
        let owned = machines.flat_map(|(at, machine)| {
            let entries = machine.disk.entries.keys();
            entries.map(move |address| (at, address.clone()))
        });
        Self(owned.collect())
    }

    /// Creates, updates or deletes a random entry, and measures the propagation to all other nodes. An entry with a
    /// pending change is not changed.
    fn change(&mut self, world: &mut Simulation<ArrivalObserver>) {
        let kind = world.rng.random_range(0..100);
        let picked = (kind >= CREATES && !self.0.is_empty())
            .then(|| draw(&mut world.rng, self.0.len()))
            .filter(|place| !world.observer.awaits(&self.0[*place].1));
        let (fresh, value) = world.draw_entry(NETWORK);
        let Some(place) = picked else {
            let at = draw(&mut world.rng, world.machines.len());
            expect(world, at, (fresh.clone(), Some(value.clone())));
            world.put(at, fresh.clone(), value);
            self.0.push((at, fresh));
            return;
        };
        if kind < CREATES + UPDATES {
            let (at, address) = self.0[place].clone();
            expect(world, at, (address.clone(), Some(value.clone())));
            world.put(at, address, value);
        } else {
            let (at, address) = self.0.swap_remove(place);
            expect(world, at, (address.clone(), None));
            world.delete(at, &address);
        }
    }
}

fn expect(
    world: &mut Simulation<ArrivalObserver>,
    by: usize,
    pending: (EntryAddress, Option<weft_core::model::Value>),
) {
    let others = (0..world.machines.len()).filter(|at| *at != by);
    world.observer.expect(world.now(), pending, others);
}

/// Returns the number of nodes whose entries differ from those of the first node.
fn diverged(world: &mut Simulation<ArrivalObserver>) -> usize {
    let nodes = world.machines.iter_mut().filter_map(|at| at.node.as_mut());
    let roots: Vec<Option<u64>> = nodes.map(|node| node.root(NETWORK)).collect();
    roots.iter().filter(|root| **root != roots[0]).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load() -> LoadSimulation {
        LoadSimulation {
            nodes: 10,
            entries: 50,
            events: 200,
            rate: 1000.0,
            loss: 0.0,
            delay: Duration::from_micros(200)..Duration::from_millis(1),
            seed: 7,
            settings: SimulationSettings::default(),
        }
    }

    #[test]
    fn all_events_arrive_and_runs_are_reproducible() {
        let mut received = 0;

        let outcome = load().run(|events| received = events);

        assert_eq!(received, 200);
        assert_eq!((outcome.missing, outcome.diverged), (0, 0));
        assert_eq!(outcome.all.len(), 200);
        assert_eq!(outcome.each.len(), 200 * 9);
        let again = load().run(|_| {});
        assert_eq!((again.all, again.tally), (outcome.all, outcome.tally));
    }

    #[test]
    fn all_events_arrive_despite_packet_loss() {
        let outcome = LoadSimulation {
            loss: 0.2,
            ..load()
        }
        .run(|_| {});

        assert_eq!((outcome.missing, outcome.diverged), (0, 0));
        assert!(outcome.counts.lost > 0);
    }
}
