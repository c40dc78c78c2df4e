//! Nodes without processor time: some nodes pause repeatedly.

use std::{ops::Range, time::Duration};

use rand::RngExt;
use weft_core::model::Instant;
use weft_sim::world::draw;

use super::Watched;

/// One in this many nodes pauses, and at least one.
const STARVED: usize = 50;
/// Duration of a pause in seconds (logarithmic distribution).
const PAUSES: Range<f64> = 0.1..10.0;
/// Interval at which each running node of the set may pause again, and the probability.
const DRAW_EVERY: Duration = Duration::from_millis(500);
const AGAIN: f64 = 0.2;

/// The set of nodes that pause, each with the end of its pause.
pub(super) struct PausedNodes {
    until: Vec<(usize, Instant)>,
    drawn: Instant,
}

impl PausedNodes {
    /// Draws the set, without the machine `but`.
    pub(super) fn draw(world: &mut Watched, but: Option<usize>) -> Self {
        let nodes = world.machines.len();
        let count = (nodes / STARVED).max(1);
        let mut starved = Self {
            until: Vec::new(),
            drawn: world.now(),
        };
        while starved.until.len() < count {
            let at = draw(&mut world.rng, nodes);
            if !starved.has(at) && Some(at) != but {
                starved.until.push((at, world.now()));
            }
        }
        starved
    }

    /// Returns whether a machine is in the set.
    pub(super) fn has(&self, at: usize) -> bool {
        self.until.iter().any(|(starved, _)| *starved == at)
    }

    /// Starts new pauses at random.
    pub(super) fn proceed(&mut self, world: &mut Watched) {
        let now = world.now();
        if now < self.drawn + DRAW_EVERY {
            return;
        }
        self.drawn = now;
        for (at, until) in &mut self.until {
            if *until <= now && world.rng.random_bool(AGAIN) {
                let exponent = world.rng.random_range(PAUSES.start.ln()..PAUSES.end.ln());
                let pause = Duration::from_secs_f64(exponent.exp());
                *until = now + pause;
                world.pause(*at, pause);
            }
        }
    }

    /// Runs the cluster until all pauses have ended.
    pub(super) fn wait(&self, world: &mut Watched) {
        let last = self.until.iter().map(|(_, until)| *until).max();
        let left = last.map_or(Duration::ZERO, |last| {
            last.saturating_duration_since(world.now())
        });
        world.run_for(left);
    }
}
