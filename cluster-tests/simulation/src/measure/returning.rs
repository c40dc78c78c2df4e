//! A node crashes, is partitioned or pauses: the time until its entry is hidden on all other nodes, and after its return
//! until the entry is visible everywhere again. Also measures the traffic of the return, including the entries that
//! others wrote meanwhile.

use std::{collections::BTreeSet, time::Duration};

use weft_core::model::Value;
use weft_sim::{
    EntryAddress, TrafficCounters,
    world::{draw, id_of},
};

use super::{
    Cell, NETWORK, Sample, Watched,
    observe::{rest, wait_until_idle},
};

/// Time limit until all nodes have detected the change.
const LIMIT: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// Duration of the absence: by then the node is marked as down.
const AWAY_FOR: Duration = Duration::from_secs(15);

/// Time for the entries of the others to reach all nodes; also the duration of the traffic measurement after a return.
const CATCH_UP_FOR: Duration = Duration::from_secs(1);

/// Reason of the absence.
#[derive(Clone, Copy)]
enum AbsenceReason {
    Crash,
    Partition,
    Pause,
}

impl AbsenceReason {
    fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Crash => ("crash hidden", "crash back"),
            Self::Partition => ("partition hidden", "partition back"),
            Self::Pause => ("pause hidden", "pause back"),
        }
    }
}

/// Takes two samples for each reason: hidden, and returned.
pub(super) fn samples(cell: &Cell, seed: u64) -> Vec<Sample> {
    let mut world = cell.world(seed, 0);
    wait_until_idle(&mut world);
    let reasons = [
        AbsenceReason::Crash,
        AbsenceReason::Partition,
        AbsenceReason::Pause,
    ];
    reasons
        .map(|away| sample(&mut world, away, cell.entries))
        .concat()
}

fn sample(world: &mut Watched, away: AbsenceReason, entries: usize) -> [Sample; 2] {
    let at = draw(&mut world.rng, world.machines.len());
    let (address, value) = world.draw_entry(NETWORK);
    world.put(at, address.clone(), value.clone());
    let idle = rest(world);
    world.observer.take_downs();
    let (hidden, back) = away.names();

    let gone_at = world.now();
    let hidden = wait(world, at, &address, None, hidden, |world| match away {
        AbsenceReason::Crash => world.crash(at),
        AbsenceReason::Partition => {
            let nodes = world.machines.len();
            world.links.partition(&BTreeSet::from([at]), nodes);
        }
        AbsenceReason::Pause => world.pause(at, AWAY_FOR),
    });
    let was_away = world.now().saturating_duration_since(gone_at);
    // A paused program continues by itself; the measurement of its return starts then.
    world.run_for(AWAY_FOR.saturating_sub(was_away));
    let missed = write_without(world, at, entries);
    let (before, began) = (TrafficCounters::of(world), world.now());
    let back = wait(world, at, &address, Some(value), back, |world| match away {
        AbsenceReason::Crash => world.start(at),
        AbsenceReason::Partition => world.links.heal(),
        AbsenceReason::Pause => {}
    });
    world.run_for(CATCH_UP_FOR);
    let lasted = world.now().saturating_duration_since(began);
    let sent = TrafficCounters::of(world).since(&before).bytes as f64;
    let sent = (sent - idle * lasted.as_secs_f64()).max(0.0);
    world.delete(at, &address);
    rest(world);
    let back = Sample {
        bytes_per_node: Some(sent / world.machines.len() as f64),
        times_content: (missed > 0).then(|| sent / missed as f64),
        ..back
    };
    [hidden, back]
}

/// Lets the other nodes write entries. Returns the size of their keys and values in bytes.
fn write_without(world: &mut Watched, away: usize, entries: usize) -> usize {
    let nodes = world.machines.len();
    let mut content = 0;
    for _ in 0..entries {
        let writer = (away + 1 + draw(&mut world.rng, nodes - 1)) % nodes;
        let (address, value) = world.draw_entry(NETWORK);
        content += address.2.as_bytes().len() + value.as_bytes().len();
        world.put(writer, address, value);
    }
    if entries > 0 {
        world.run_for(CATCH_UP_FOR);
    }
    content
}

/// Applies `act` to a machine and waits until all others show its entry in the expected state. Any other node that is
/// marked as down meanwhile is a violation.
fn wait(
    world: &mut Watched,
    at: usize,
    address: &EntryAddress,
    shown: Option<Value>,
    case: &'static str,
    act: impl FnOnce(&mut Watched),
) -> Sample {
    world.observer.forget_delays();
    let others = (0..world.machines.len()).filter(|other| *other != at);
    world
        .observer
        .expect(world.now(), (address.clone(), shown), others);
    act(world);
    world.run_until(CHECK_INTERVAL, LIMIT, |world| world.observer.pending() == 0);
    let unseen = world.observer.drop_expectations();
    // The partitioned node itself correctly marks all others as down.
    let downs = world.observer.take_downs();
    let false_downs = downs
        .iter()
        .filter(|(by, node)| *by != at && *node != id_of(at));
    Sample {
        case,
        took: world.observer.all().longest(),
        violations: unseen as u64 + false_downs.count() as u64,
        ..Sample::default()
    }
}
