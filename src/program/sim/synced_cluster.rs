//! Creates simulated clusters that are already synchronised, without simulating their start and their joins.

use std::time::Duration;

use rand::RngExt;

use super::{
    observer::{EntryAddress, Observer},
    settings::SimulationSettings,
    world::{START_TIME, Simulation, id_of, machine_of},
};
use weft_core::{
    membership::MemberUpdate,
    model::{Boot, Key, NetworkId, TableName, Value},
    netdb::PutMode,
    node::Node,
};

/// Size of the value of a random entry in bytes.
const VALUE_LEN: usize = 60;
/// Table of random entries.
const TABLE: &str = "sim";

/// Virtual time after which the first machine also syncs with members that are not synced themselves, and is then synced.
const SYNCED_AFTER: Duration = Duration::from_secs(4);
/// Duration for which repeated datagrams follow after all machines have been connected.
const REPEATS_END_AFTER: Duration = Duration::from_millis(60);

/// Parameters of a synchronised cluster.
#[derive(Clone, Debug)]
pub struct SyncedCluster {
    /// Number of machines.
    pub machines: usize,
    /// Network that all machines are attached to.
    pub network: NetworkId,
    /// Number of entries in that network, distributed evenly over the machines.
    pub entries: usize,
    /// Configuration of all nodes.
    pub settings: SimulationSettings,
}

impl SyncedCluster {
    /// Returns parameters for machines on a network without entries.
    pub fn new(machines: usize, network: NetworkId) -> Self {
        Self {
            machines,
            network,
            entries: 0,
            settings: SimulationSettings::default(),
        }
    }

    /// Creates a simulation of machines that know each other and all entries, and have no pending traffic.
    ///
    /// Start and join are not simulated, so that clusters of thousands of machines can be created.
    pub fn world<O: Observer>(&self, seed: u64, observer: O) -> Simulation<O> {
        let settings = self.settings.clone();
        self.fill(Simulation::unstarted(
            seed,
            self.machines,
            observer,
            settings,
        ))
    }

    /// As [`Self::world`], with [`Simulation::list_networks`].
    #[doc(hidden)]
    pub fn world_with_listed_networks<O: Observer>(&self, seed: u64, observer: O) -> Simulation<O> {
        let settings = self.settings.clone();
        let mut world = Simulation::unstarted(seed, self.machines, observer, settings);
        world.list_networks();
        self.fill(world)
    }

    /// As [`Self::world`], with [`Simulation::use_shared_secret`].
    #[doc(hidden)]
    pub fn world_with_shared_secret<O: Observer>(&self, seed: u64, observer: O) -> Simulation<O> {
        let settings = self.settings.clone();
        let mut world = Simulation::unstarted(seed, self.machines, observer, settings);
        world.use_shared_secret();
        self.fill(world)
    }

    fn fill<O: Observer>(&self, mut world: Simulation<O>) -> Simulation<O> {
        world.start_all(self.network);
        for entry in 0..self.entries {
            let at = entry % self.machines;
            let (address, value) = world.draw_entry(self.network);
            let (network, table, key) = &address;
            let now = world.now_at(at);
            let node = world.machines[at].node.as_mut();
            let node = node.expect("the node has just been created");
            node.put(now, (*network, table, key), &value, PutMode::Create)
                .expect("a random key of 64 digits is unique");
            world.machines[at].disk.entries.insert(address, value);
        }
        for at in 1..self.machines {
            // The second exchange is needed because the first one transfers the attachments.
            let times = if at < self.entries { 2 } else { 1 };
            for _ in 0..times {
                world.exchange(0, at);
            }
        }
        world.connect_all();
        for at in 0..self.machines {
            if let Some(node) = world.machines[at].node.as_deref_mut() {
                // In a cluster that has run for long, no watcher resumes from the changes at its start.
                node.forget_changes();
            }
            world.after(at);
        }
        world
    }
}

impl<O: Observer> Simulation<O> {
    /// Creates a synchronised cluster with default settings and without entries.
    pub fn settled(seed: u64, machines: usize, network: NetworkId, observer: O) -> Self {
        SyncedCluster::new(machines, network).world(seed, observer)
    }

    /// Returns a new random entry: a key of 64 hexadecimal digits, and a value of 60 bytes that cannot be compressed.
    pub fn draw_entry(&mut self, network: NetworkId) -> (EntryAddress, Value) {
        let drawn: [u64; 4] = self.rng.random();
        let key: String = drawn.iter().map(|part| format!("{part:016x}")).collect();
        let value: [u8; VALUE_LEN] = self.rng.random();
        let table = TableName::new(TABLE).expect("the table name is valid");
        let key = Key::new(key.into_bytes()).expect("64 bytes are a valid key");
        let value = Value::new(value).expect("60 bytes are a valid value");
        ((network, table, key), value)
    }

    /// Starts all machines and attaches them. The first one knows all others; they know no other member yet.
    fn start_all(&mut self, network: NetworkId) {
        let boot = Boot::after(Boot::default(), START_TIME.0 / 1000);
        for machine in &mut self.machines {
            machine.disk.boot = boot;
            machine.disk.attached.insert(network);
        }
        for at in 0..self.machines.len() {
            if at > 0 {
                let part = self.draw_part(self.phase().0);
                self.set_time(SYNCED_AFTER + part);
            }
            let now = self.now_at(at);
            let mut node = self.create_node(at, boot);
            let attached = self.attach_function(at)(&mut node, now, network);
            attached.expect("a new node can attach");
            if self.carries_listed(at) {
                // This publishes the statement on which implicit attachments rest.
                node.ready(now)
                    .expect("a new node can announce that it is ready");
            }
            if at == 0 {
                let others = 1..self.machines.len();
                node.apply_members(now, others.map(|at| self.member(at)).collect());
            }
            discard_output(&mut node);
            self.observer.started(at, &node);
            self.machines[at].node = Some(Box::new(node));
        }
        self.set_time(SYNCED_AFTER + self.phase().0);
    }

    /// Returns the periods in which machines are started and then connected. They are spread so that the timers of
    /// the machines have different phases: a node sends its first digest one period after its start, and its first
    /// probe one period after it knows other members.
    fn phase(&self) -> (Duration, Duration) {
        let digests = self.settings.netdb.digest_every;
        let probes = self.settings.membership.probe_period.min(digests / 2);
        (digests - probes, probes.saturating_sub(REPEATS_END_AFTER))
    }

    fn draw_part(&mut self, whole: Duration) -> Duration {
        whole.mul_f64(self.rng.random())
    }

    /// Lets one machine sync completely with another, without virtual time passing.
    fn exchange(&mut self, requester: usize, asked: usize) {
        let now = self.now_at(requester);
        let Some(mut node) = self.machines[requester].node.take() else {
            return;
        };
        node.sync_with(now, id_of(asked));
        while let Some(call) = node.poll_stream() {
            let answering = self.machines[machine_of(call.id.to)].node.as_mut();
            let reply = answering.and_then(|other| {
                other
                    .handle_stream(now, id_of(requester), &call.request)
                    .ok()
            });
            match reply {
                Some(reply) => drop(node.handle_stream_reply(now, call.id, &reply)),
                None => node.handle_stream_failed(now, call.id),
            }
        }
        discard_output(&mut node);
        self.machines[requester].node = Some(node);
    }

    /// Gives all machines the member list and the state of the first machine.
    fn connect_all(&mut self) {
        let (met, within) = (self.now(), self.phase().1);
        let members: Vec<MemberUpdate> =
            (0..self.machines.len()).map(|at| self.member(at)).collect();
        for at in 0..self.machines.len() {
            let part = self.draw_part(within);
            self.set_time(met.since_start() + part);
            let (now, known) = (self.now_at(at), members.clone());
            let (before, from) = self.machines.split_at_mut(at);
            let node = from[0].node.as_deref_mut().expect("all nodes were created");
            match before.first().and_then(|first| first.node.as_deref()) {
                None => node.mark_synced(now, known),
                Some(first) => node.clone_state_from(now, known, first),
            }
            discard_output(node);
            self.set_time(met.since_start() + part + REPEATS_END_AFTER);
            let now = self.now_at(at);
            if let Some(node) = self.machines[at].node.as_deref_mut() {
                node.handle_timeout(now);
                discard_output(node);
            }
        }
        self.set_time(met.since_start() + within + REPEATS_END_AFTER);
    }
}

/// Discards the output of a node, because all other nodes already have it.
fn discard_output(node: &mut Node) {
    while node.poll_transmit().is_some() {}
    while node.poll_stream().is_some() {}
    while node.poll_event().is_some() {}
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NoObserver;
    use weft_core::netdb::SyncState;

    const NETWORK: NetworkId = NetworkId(1);

    fn world() -> Simulation {
        let settled = SyncedCluster {
            entries: 20,
            ..SyncedCluster::new(70, NETWORK)
        };
        settled.world(7, NoObserver)
    }

    #[test]
    fn synced_cluster_is_complete_and_quiet() {
        let mut world = world();

        for (at, machine) in world.machines.iter_mut().enumerate() {
            let node = machine.node.as_mut().unwrap();
            assert_eq!(node.membership().alive().count(), 69);
            assert_eq!(node.netdb().attached(NETWORK).count(), 70);
            assert!(
                node.netdb()
                    .networks()
                    .all(|(_, state)| state == SyncState::Synced)
            );
            let owned = node.netdb().len() - 70;
            assert_eq!(owned, 20, "{at}");
        }
        world.run_for(Duration::from_secs(3));
        assert_eq!(world.counts.requests, 0, "no node sends a stream request");
    }

    #[test]
    fn write_is_visible_to_others_only_after_arrival() {
        let mut world = world();
        let ((network, table, key), value) = world.draw_entry(NETWORK);
        let shows = |world: &Simulation, at: usize| {
            let node = world.machines[at].node.as_ref().unwrap();
            node.netdb()
                .get(network, table.as_str(), key.as_bytes())
                .is_some()
        };

        world.put(5, (network, table.clone(), key.clone()), value);

        assert!(shows(&world, 5));
        assert!((0..70).all(|at| at == 5 || !shows(&world, at)));
        world.detach(6, NETWORK);
        world.run_for(Duration::from_secs(1));
        assert!((0..70).all(|at| shows(&world, at) == (at != 6)));
    }
}
