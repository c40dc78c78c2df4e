//! Writes just after a fifth of the nodes crashed, before all others have detected it: the time until all live nodes show
//! them.

use std::{collections::BTreeSet, time::Duration};

use weft_sim::world::draw;

use super::{
    Cell, NETWORK, Sample, Watched,
    observe::{rest, wait_until_idle},
};

/// One in this many nodes crashes.
const CRASHED: usize = 5;
/// Interval and number of the writes, and the time limit of each.
const WRITE_EVERY: Duration = Duration::from_millis(200);
const WRITES: u32 = 10;
const LIMIT: Duration = Duration::from_secs(30);
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

pub(super) fn samples(cell: &Cell, seed: u64) -> Vec<Sample> {
    let mut world = cell.world(seed, 0);
    wait_until_idle(&mut world);
    rest(&mut world);
    let mut crashed = BTreeSet::new();
    while crashed.len() < (cell.nodes / CRASHED).max(1) {
        crashed.insert(draw(&mut world.rng, cell.nodes));
    }
    for &at in &crashed {
        world.crash(at);
    }
    let write = |turn| {
        let (began, took) = (world.now(), write(&mut world));
        let passed = world.now().saturating_duration_since(began);
        world.run_for(WRITE_EVERY.saturating_sub(passed));
        Sample {
            case: if turn < WRITES / 2 {
                "in the 1st second"
            } else {
                "in the 2nd second"
            },
            took,
            violations: u64::from(took.is_none()),
            ..Sample::default()
        }
    };
    (0..WRITES).map(write).collect()
}

/// Writes an entry. Returns the time until all live nodes showed it.
fn write(world: &mut Watched) -> Option<Duration> {
    let writer = world.draw_running()?;
    let (address, value) = world.draw_entry(NETWORK);
    let others = world.running().into_iter().filter(|at| *at != writer);
    world.observer.forget_delays();
    let awaited = (address.clone(), Some(value.clone()));
    world.observer.expect(world.now(), awaited, others);
    world.put(writer, address, value);
    world.run_until(CHECK_INTERVAL, LIMIT, |world| world.observer.pending() == 0);
    let unseen = world.observer.drop_expectations();
    world.observer.all().longest().filter(|_| unseen == 0)
}
