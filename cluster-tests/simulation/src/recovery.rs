//! The recovery phase of a run: without faults all nodes must converge within a bound that follows from their configuration.
//! After a further retention period without changes, each node must hold only current entries.

use std::time::Duration;

use weft_core::netdb;
use weft_sim::SimulationSettings;

use super::{
    chaos::Run,
    check::{self, Violation},
    nat,
    schedule::PAUSE_MAX,
    world::draw,
};

/// Interval of the convergence checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Interval of the checks for the detection of a crash.
const FAST_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Returns the maximum time until all nodes converge. `nodes` includes nodes that have failed permanently.
///
/// The worst case is the sum of these steps: paused programs continue; interrupted streams time out; failed nodes are
/// detected after one and a half rounds of probes; nodes wrongly marked as down are contacted one at a time in random
/// order (after four rounds per node all but e⁻⁴ of the pairs have had contact, and a returned node is announced to all);
/// the grace period of generations that never became ready ends; digests repair the remaining differences along the ring.
pub fn bound(settings: &SimulationSettings, nodes: usize) -> Duration {
    let nodes = u32::try_from(nodes).unwrap_or(u32::MAX);
    let membership = &settings.membership;
    let noticed = membership.probe_period * nodes * 2 + membership.suspect_for;
    let returned = membership.announce_down_every.mul_f64(1.25) * nodes * 4;
    let digests = settings.netdb.digest_every.mul_f64(1.1) * nodes;
    PAUSE_MAX + netdb::STREAM_RETRIED_AFTER + noticed + returned + settings.netdb.grace + digests
}

/// Returns the time until obsolete data is removed: logs of failed nodes, tombstones, superseded generations.
pub fn kept_for(settings: &SimulationSettings, nodes: usize) -> Duration {
    let nodes = u32::try_from(nodes).unwrap_or(u32::MAX);
    let rounds = settings.netdb.digest_every.mul_f64(1.1) * (nodes + 2);
    settings.netdb.retention.max(settings.netdb.grace) + rounds
}

/// Ends all faults, waits for convergence, and checks that it persists. Returns the time until convergence.
pub(super) fn check_recovery(run: &mut Run) -> Result<Duration, Violation> {
    run.end_faults();
    let starts = |id: u64| (id >> 32) as usize + 1;
    let ids = run.world.machines.iter().map(|machine| machine.id.0);
    let nodes = ids.map(starts).sum();
    let limit = bound(&run.world.settings, nodes);
    let is_fault_free = |world: &mut super::Simulation| agree(world).is_ok();
    let took = run.world.run_until(CHECK_INTERVAL, limit, is_fault_free);
    agree(&run.world)?;
    check_all(run)?;
    let rest = kept_for(&run.world.settings, nodes);
    run.world.run_for(rest);
    agree(&run.world)?;
    check_all(run)?;
    check::no_stale_state_is_stored(&run.world)?;
    check::no_member_is_suspected(&run.world)?;
    crash_one(run)?;
    Ok(took.unwrap_or(limit))
}

/// Stops one program without other faults: all nodes must detect it in time.
fn crash_one(run: &mut Run) -> Result<(), Violation> {
    let world = &mut run.world;
    let at = draw(&mut world.rng, world.machines.len());
    let gone = world.machines[at].id;
    let mut limit = check::hidden_within(&world.settings.membership);
    if world.has_nat() {
        // The suspicion of the first member, and that of a member which only confirms its report.
        limit += nat::tunnel_suspicion() * 2;
    }
    run.crash(at);
    let is_hidden = |world: &mut super::Simulation| check::is_hidden(world, gone).is_ok();
    let took = run.world.run_until(FAST_CHECK_INTERVAL, limit, is_hidden);
    check::is_hidden(&run.world, gone)?;
    run.seen.hidden_after = took.unwrap_or(limit);
    check_all(run)
}

fn agree(world: &super::Simulation) -> Result<(), Violation> {
    check::members_agree(world)?;
    nat::pairs_are_connected(world)?;
    check::converged(world)
}

fn check_all(run: &mut Run) -> Result<(), Violation> {
    for at in 0..run.world.machines.len() {
        run.check(at)?;
    }
    check::mirrored(&run.world)?;
    run.world.observer.nonces.check()
}
