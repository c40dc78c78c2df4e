//! Random topologies with NAT, their faults, and the property that each pair with a path uses it.

use std::time::Duration;

use rand::{RngExt, SeedableRng, rngs::StdRng};
use weft_core::membership::{MemberStatus, MembershipConfig};
use weft_sim::{NatTopology, NoObserver, Observer, PortChoice, Simulation, SimulationSettings};

use super::{Action, Schedule, Violation};

/// Limit of the faults of routers and kernels in one run.
const FAULTS_MAX: usize = 8;

/// Returns the time that a member with a tunnel has to refute a suspicion.
pub fn tunnel_suspicion() -> Duration {
    MembershipConfig::wan().suspect_for
}

/// Draws routers of one or two levels, machines behind them, and missing links. Some pairs may have no path.
pub fn draw_topology(rng: &mut StdRng, machines: usize) -> NatTopology {
    let mut topology = NatTopology::default();
    let draw_ports =
        |rng: &mut StdRng| [PortChoice::Kept, PortChoice::Random][rng.random_range(0..2)];
    for _ in 0..rng.random_range(1..=3) {
        let outer = topology.add_router(None, draw_ports(rng));
        if rng.random_bool(0.3) {
            topology.add_router(Some(outer), draw_ports(rng));
        }
    }
    let has_equal_addresses = rng.random_bool(0.5);
    let mut hosts = vec![0; topology.routers()];
    for at in 0..machines {
        if rng.random_bool(0.65) {
            let router = rng.random_range(0..topology.routers());
            topology.place(at, router);
            hosts[router] += 1;
            if has_equal_addresses {
                topology.set_address(at, [192, 168, 0, hosts[router]].into());
            }
        }
        if rng.random_bool(0.1) {
            topology.disable_relay(at);
        }
    }
    for _ in 0..rng.random_range(0..3) {
        let from = rng.random_range(0..machines);
        let to = rng.random_range(0..machines);
        topology.remove_link(from, to);
        if rng.random_bool(0.5) {
            topology.remove_link(to, from);
        }
    }
    topology
}

/// Draws a topology in which each pair has a path.
pub fn draw_connected_topology(seed: u64, machines: usize) -> NatTopology {
    let mut rng = StdRng::seed_from_u64(!seed);
    loop {
        let topology = draw_topology(&mut rng, machines);
        let mut world =
            Simulation::unstarted(seed, machines, NoObserver, SimulationSettings::lan());
        world.enable_nat(topology.clone());
        let has_path = |(one, other)| {
            can_either_call(&world, one, other) || !world.common_relays(one, other).is_empty()
        };
        if pairs(machines).all(has_path) {
            return topology;
        }
    }
}

/// Adds the faults of routers and kernels to a schedule.
pub fn add_faults(schedule: &mut Schedule, seed: u64, machines: usize, topology: &NatTopology) {
    let mut rng = StdRng::seed_from_u64(seed.rotate_left(32));
    let end = schedule.last().map_or(Duration::ZERO, |(at, _)| *at);
    for _ in 0..rng.random_range(0..=FAULTS_MAX) {
        let time = end.mul_f64(rng.random());
        let at = rng.random_range(0..machines);
        let router = rng.random_range(0..topology.routers());
        let action = match rng.random_range(0..4) {
            0 => Action::FlushRouter(router),
            1 => Action::ChangeAddress(router),
            2 => Action::ChangeWireguardKeys(at),
            _ => {
                let off_for = Duration::from_millis(rng.random_range(1..10_000));
                schedule.push((time + off_for, Action::Start(at)));
                Action::PowerOff(at)
            }
        };
        schedule.push((time, action));
    }
    schedule.sort_by_key(|(at, _)| *at);
}

/// Does what an operator does with `weft node add`, for the nodes that are new or have left, and cannot call a member.
pub fn add_unknown_nodes<O: Observer>(world: &mut Simulation<O>) {
    let both_ways = |(one, other)| [(one, other), (other, one)];
    for (at, through) in pairs(world.machines.len()).flat_map(both_ways) {
        if !knows(world, through, at) && world.can_call(through, at) && !world.can_call(at, through)
        {
            world.introduce(at, through);
        }
    }
}

/// Returns each pair of machines once.
pub fn pairs(machines: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..machines).flat_map(move |one| (one + 1..machines).map(move |other| (one, other)))
}

/// Returns whether one machine can call the other, or both can call a running member that relays.
pub fn has_path<O: Observer>(world: &Simulation<O>, one: usize, other: usize) -> bool {
    let is_member = |relay: &usize| is_alive(world, *relay, *relay);
    can_either_call(world, one, other) || world.common_relays(one, other).iter().any(is_member)
}

/// As [`has_path`], but a node can only call the members that it knows. One behind NAT does not notice a new id of a public machine.
pub fn has_known_path<O: Observer>(world: &Simulation<O>, one: usize, other: usize) -> bool {
    let calls =
        |from, to| world.can_call(from, to) && (knows(world, from, to) || world.can_call(to, from));
    let is_usable = |relay: &usize| {
        is_alive(world, *relay, *relay) && calls(one, *relay) && calls(other, *relay)
    };
    calls(one, other) || calls(other, one) || world.common_relays(one, other).iter().any(is_usable)
}

/// Checks that the running nodes of each pair with a path consider each other alive, and that their packets pass.
pub fn pairs_are_connected<O: Observer>(world: &Simulation<O>) -> Result<(), Violation> {
    let runs = |at: usize| world.machines[at].node.is_some();
    for (one, other) in pairs(world.machines.len()) {
        if !runs(one) || !runs(other) || !has_path(world, one, other) {
            continue;
        }
        let is_up = is_alive(world, one, other) && is_alive(world, other, one);
        if !is_up || !world.is_connected(one, other) {
            return Err(Violation {
                property: "every pair with a path uses it",
                seen: format!(
                    "at {:?}, machines {one} and {other} are not connected; alive: {is_up}",
                    world.now()
                ),
            });
        }
    }
    Ok(())
}

fn can_either_call<O: Observer>(world: &Simulation<O>, one: usize, other: usize) -> bool {
    world.can_call(one, other) || world.can_call(other, one)
}

fn knows<O: Observer>(world: &Simulation<O>, at: usize, member: usize) -> bool {
    let node = world.machines[at].node.as_ref();
    let known = node.and_then(|node| node.membership().member(world.machines[member].id));
    known.is_some_and(|member| member.state != MemberStatus::Left)
}

fn is_alive<O: Observer>(world: &Simulation<O>, at: usize, member: usize) -> bool {
    let node = world.machines[at].node.as_ref();
    node.is_some_and(|node| node.membership().is_alive(world.machines[member].id))
}
