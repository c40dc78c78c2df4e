//! Some nodes repeatedly pause or are partitioned in one or both directions. Counts how often a healthy node is marked as
//! down by a node that can reach it, or by one that only paused.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use rand::RngExt;
use weft_core::model::Instant;
use weft_sim::{
    TrafficCounters,
    world::{draw, machine_of},
};

use super::{Cell, Sample, Watched, observe::wait_until_idle};

/// Duration of the observation of each fault, and its step.
const OBSERVE_FOR: Duration = Duration::from_secs(120);
const STEP: Duration = Duration::from_millis(100);
/// Duration of a fault, and of the interval between two faults, in seconds (logarithmic distribution).
const LASTS: Range<f64> = 0.1..10.0;
const RESTS: Range<f64> = 0.1..5.0;
/// Effects of a fault are accepted until this time after its end.
const ENDED_AFTER: Duration = Duration::from_secs(2);

/// A fault that affects some of the nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RepeatedFault {
    /// Up to a third of the nodes pause, each for a different time.
    Starved,
    /// A node receives no packets, but can send.
    Deaf,
    /// A node can receive, but nothing that it sends arrives.
    Mute,
    /// Up to as many links as there are nodes fail in one direction.
    OneWay,
    /// Up to an eighth of the nodes, and at least one, are partitioned from the others but not from each other.
    Apart,
}

impl RepeatedFault {
    const ALL: [Self; 5] = [
        Self::Starved,
        Self::Deaf,
        Self::Mute,
        Self::OneWay,
        Self::Apart,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Starved => "starved",
            Self::Deaf => "deaf",
            Self::Mute => "mute",
            Self::OneWay => "one way",
            Self::Apart => "apart",
        }
    }
}

/// Takes one sample of each fault, and one with all faults.
pub(super) fn samples(cell: &Cell, seed: u64) -> Vec<Sample> {
    let mut samples =
        Vec::from(RepeatedFault::ALL.map(|one| sample(cell, seed, one.name(), &[one])));
    samples.push(sample(cell, seed, "any", &RepeatedFault::ALL));
    samples
}

fn sample(cell: &Cell, seed: u64, case: &'static str, kinds: &[RepeatedFault]) -> Sample {
    let mut world = cell.world(seed, 0);
    wait_until_idle(&mut world);
    world.observer.take_downs();
    let before = TrafficCounters::of(&world);
    let mut observer = DownObserver::default();
    let end = world.now() + OBSERVE_FOR;
    while world.now() < end {
        observer.watch_for(&mut world, RESTS);
        let kind = kinds[draw(&mut world.rng, kinds.len())];
        observer.begin(&mut world, kind);
        observer.watch_for(&mut world, LASTS);
        observer.end(&mut world);
    }
    observer.observe(&mut world, ENDED_AFTER);
    let sent = TrafficCounters::of(&world).since(&before).bytes as f64;
    Sample {
        case,
        bytes_per_node_s: Some(sent / OBSERVE_FOR.as_secs_f64() / cell.nodes as f64),
        false_downs: Some(observer.false_downs),
        violations: observer.false_downs,
        ..Sample::default()
    }
}

/// Observes the nodes, and knows which of them may mark others as down because of a fault.
#[derive(Default)]
struct DownObserver {
    /// Failed links: from, to.
    cut: BTreeSet<(usize, usize)>,
    /// Until when one machine may mark another as down.
    exempted: BTreeMap<(usize, usize), Instant>,
    false_downs: u64,
}

impl DownObserver {
    fn begin(&mut self, world: &mut Watched, kind: RepeatedFault) {
        let nodes = world.machines.len();
        match kind {
            RepeatedFault::Starved => {
                let count = 1 + draw(&mut world.rng, (nodes / 3).max(1));
                for at in draw_machines(world, count) {
                    let pause = draw_duration(world, LASTS);
                    world.pause(at, pause);
                    // Its own pause gives it no reason to mark others as down.
                    for other in 0..nodes {
                        self.exempt((other, at), world.now() + pause);
                    }
                }
            }
            RepeatedFault::Deaf => {
                let at = draw(&mut world.rng, nodes);
                self.cut
                    .extend((0..nodes).filter(|o| *o != at).map(|o| (o, at)));
            }
            RepeatedFault::Mute => {
                let at = draw(&mut world.rng, nodes);
                self.cut
                    .extend((0..nodes).filter(|o| *o != at).map(|o| (at, o)));
            }
            RepeatedFault::OneWay => {
                for _ in 0..=draw(&mut world.rng, nodes) {
                    let pair = (draw(&mut world.rng, nodes), draw(&mut world.rng, nodes));
                    self.cut.insert(pair);
                }
            }
            RepeatedFault::Apart => {
                let count = 1 + draw(&mut world.rng, (nodes / 8).max(1));
                let side = draw_machines(world, count);
                for &inside in &side {
                    for outside in (0..nodes).filter(|other| !side.contains(other)) {
                        self.cut.extend([(inside, outside), (outside, inside)]);
                    }
                }
            }
        }
        for &(from, to) in &self.cut {
            world.links.cut(from, to);
        }
    }

    fn end(&mut self, world: &mut Watched) {
        world.links.heal();
        for (from, to) in std::mem::take(&mut self.cut) {
            self.exempt((from, to), world.now());
            self.exempt((to, from), world.now());
        }
    }

    /// Accepts a down report until the effects of the fault have ended.
    fn exempt(&mut self, pair: (usize, usize), until: Instant) {
        let known = self.exempted.entry(pair).or_default();
        *known = (until + ENDED_AFTER).max(*known);
    }

    fn watch_for(&mut self, world: &mut Watched, range: Range<f64>) {
        let duration = draw_duration(world, range);
        self.observe(world, duration);
    }

    fn observe(&mut self, world: &mut Watched, duration: Duration) {
        let end = world.now() + duration;
        while world.now() < end {
            let left = end.saturating_duration_since(world.now());
            world.run_for(left.min(STEP));
            for (at, node) in world.observer.take_downs() {
                let pair = (at, machine_of(node));
                let exempted = self
                    .exempted
                    .get(&pair)
                    .is_some_and(|until| world.now() <= *until);
                let is_cut = self.cut.contains(&pair) || self.cut.contains(&(pair.1, pair.0));
                self.false_downs += u64::from(!exempted && !is_cut);
            }
        }
    }
}

/// Draws the given number of different machines.
fn draw_machines(world: &mut Watched, count: usize) -> BTreeSet<usize> {
    let nodes = world.machines.len();
    let mut drawn = BTreeSet::new();
    while drawn.len() < count {
        drawn.insert(draw(&mut world.rng, nodes));
    }
    drawn
}

/// Draws a duration with a logarithmic distribution.
fn draw_duration(world: &mut Watched, range: Range<f64>) -> Duration {
    let exponent = world.rng.random_range(range.start.ln()..range.end.ln());
    Duration::from_secs_f64(exponent.exp())
}
