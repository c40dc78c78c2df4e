//! One write while others write, and while nodes leave the network and join it again (networkdb's churn test).
//!
//! Every 20 ms another node creates eight entries; every fifth time one node leaves or joins. One write is tracked until
//! all permanently attached nodes show it.

use std::time::Duration;

use rand::RngExt;
use weft_sim::world::draw;

use super::{Cell, NETWORK, Sample, Watched, observe::wait_until_idle};

const STEP: Duration = Duration::from_millis(20);
const STEPS: usize = 250;
const WRITES_PER_STEP: usize = 8;
const STEPS_PER_MOVE: usize = 5;
/// One in this many nodes leaves and joins.
const MOVERS: usize = 5;
/// Time limit for the tracked write after the churn, and then for convergence.
const LIMIT: Duration = Duration::from_secs(30);

pub(super) fn sample(cell: &Cell, seed: u64) -> Sample {
    let mut world = cell.world(seed, 0);
    wait_until_idle(&mut world);
    let movers = cell.nodes / MOVERS;
    let stable = cell.nodes - movers;
    let tracked = world.rng.random_range(STEPS / 5..STEPS * 4 / 5);

    for step in 0..STEPS {
        write_untracked(&mut world, step % cell.nodes);
        if step % STEPS_PER_MOVE == 0 && movers > 0 {
            let at = stable + step / STEPS_PER_MOVE % movers;
            if world.machines[at].disk.attached.contains(&NETWORK) {
                world.detach(at, NETWORK);
            } else {
                world.attach(at, NETWORK);
            }
        }
        let part = STEP.mul_f64(world.rng.random_range(0.0..1.0));
        world.run_for(part);
        if step == tracked {
            track(&mut world, stable);
        }
        world.run_for(STEP - part);
    }

    let seen = world.run_until(STEP, LIMIT, |world| world.observer.pending() == 0);
    let agreed = world.run_until(STEP * 10, LIMIT, agree);
    Sample {
        took: world.observer.all().longest(),
        diverged: Some(agreed.is_none()),
        violations: u64::from(seen.is_none()),
        ..Sample::default()
    }
}

/// Creates entries that are not tracked. A machine that is not attached creates none.
fn write_untracked(world: &mut Watched, at: usize) {
    for _ in 0..WRITES_PER_STEP {
        let (address, value) = world.draw_entry(NETWORK);
        world.put(at, address, value);
    }
}

/// Writes the tracked entry.
fn track(world: &mut Watched, stable: usize) {
    let (address, value) = world.draw_entry(NETWORK);
    let writer = draw(&mut world.rng, stable);
    let awaited = (address.clone(), Some(value.clone()));
    let others = (0..stable).filter(|at| *at != writer);
    world.observer.expect(world.now(), awaited, others);
    world.put(writer, address, value);
}

/// Returns whether all attached nodes have the same data.
fn agree(world: &mut Watched) -> bool {
    let nodes = world.machines.iter_mut().filter_map(|at| at.node.as_mut());
    let mut roots = nodes.filter_map(|node| node.root(NETWORK));
    let first = roots.next();
    roots.all(|root| Some(root) == first)
}
