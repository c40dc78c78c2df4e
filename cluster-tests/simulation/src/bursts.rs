//! Many nodes with a shared secret start at once, while they write, crash, pause and lose packets. The tree of such a start has no
//! redundancy, so each of its nodes may be the one that fails.

use std::{collections::BTreeSet, time::Duration};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use weft_core::model::{Key, NetworkId, Value};
use weft_sim::{NoObserver, Simulation, SimulationSettings};

const NETWORK: NetworkId = NetworkId::BUILT_IN;
/// Number of actions after the last start.
const LATER_ACTIONS: usize = 30;
/// Time limit after the last fault. A call on a stream may just have begun its timeout.
const CONVERGED_WITHIN: Duration = Duration::from_secs(30);
const STEP: Duration = Duration::from_millis(250);

/// A node does not show exactly the entries of the running nodes.
#[derive(Debug, thiserror::Error)]
#[error("machine {at} shows {shown} entries, which are not the {stored} of the running machines")]
pub struct Diverged {
    at: usize,
    shown: usize,
    stored: usize,
}

/// Runs one seed. Returns whether a node has noticed a burst.
pub fn run(seed: u64) -> Result<bool, Diverged> {
    let mut rng = StdRng::seed_from_u64(seed);
    let machines = rng.random_range(12..=48);
    let gap_max = [1, 20, 150][rng.random_range(0..3)];
    let mut world =
        Simulation::unstarted(seed, machines, NoObserver, SimulationSettings::default());
    world.use_shared_secret();
    world.links.loss = [0.0, 0.0, 0.05, 0.3][rng.random_range(0..4)];
    let mut has_burst = false;
    for at in 0..machines + LATER_ACTIONS {
        if at < machines {
            world.machines[at].disk.attached.insert(NETWORK);
            join(&mut world, at);
            write(&mut world, at);
        }
        if at >= machines || rng.random_bool(0.3) {
            act(&mut world, &mut rng, machines.min(at + 1));
        }
        world.run_for(Duration::from_millis(rng.random_range(0..=gap_max)));
        let mut nodes = world.machines.iter().flat_map(|machine| &machine.node);
        has_burst |= nodes.any(|node| node.netdb().has_start_burst());
    }
    world.links.heal();
    world.links.loss = 0.0;
    // As the search of each node does: a node whose seed has failed is a group of its own.
    let running = world.running();
    for &at in running.iter().skip(1) {
        world.meet(at, running[0]);
    }
    world.run_until(STEP, CONVERGED_WITHIN, |world| check(world).is_ok());
    check(&world).map(|()| has_burst)
}

fn join(world: &mut Simulation, at: usize) {
    let seed = world.draw_running().unwrap_or(at);
    world.join(at, seed);
}

fn write(world: &mut Simulation, at: usize) {
    let (address, value) = world.draw_entry(NETWORK);
    world.put(at, address, value);
}

/// Disturbs one of the machines that have started, or writes there.
fn act(world: &mut Simulation, rng: &mut StdRng, started: usize) {
    let at = rng.random_range(0..started);
    if world.machines[at].node.is_none() {
        return join(world, at);
    }
    match rng.random_range(0..10) {
        0 | 1 => world.crash(at),
        2 => world.pause(at, Duration::from_millis(rng.random_range(0..3_000))),
        3 => {
            let side = BTreeSet::from_iter((0..started).filter(|_| rng.random_bool(0.2)));
            world.links.partition(&side, world.machines.len());
        }
        4 => world.links.heal(),
        5 | 6 => {
            if let Some(address) = world.machines[at].disk.entries.keys().next().cloned() {
                world.delete(at, &address);
            }
        }
        _ => write(world, at),
    }
}

fn check(world: &Simulation) -> Result<(), Diverged> {
    let running = world.running();
    let stored = running
        .iter()
        .flat_map(|at| &world.machines[*at].disk.entries);
    let stored: BTreeSet<(&Key, &Value)> = stored.map(|((.., key), value)| (key, value)).collect();
    for at in running {
        let nodes = world.machines[at].node.iter();
        let shown = Vec::from_iter(nodes.flat_map(|node| node.netdb().list(NETWORK, None)));
        if BTreeSet::from_iter(shown.iter().map(|entry| (&entry.key, &entry.value))) != stored {
            return Err(Diverged {
                at,
                shown: shown.len(),
                stored: stored.len(),
            });
        }
    }
    Ok(())
}
