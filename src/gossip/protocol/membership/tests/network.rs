//! A small simulated network with delay, loss and partitions. Its nodes can start, crash and restart.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    ops::Range,
    time::Duration,
};

use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::{
    membership::{
        Identity, MemberStatus, MemberUpdate, Membership, MembershipConfig, MembershipError,
        MembershipEvent, OutgoingRecord,
    },
    model::{Boot, Instant, NodeId},
    wire::{
        OVERHEAD,
        record::{RECORD_HEADER_LEN, RecordKind},
    },
};

enum NetworkEvent {
    Arrival {
        from: NodeId,
        outgoing: OutgoingRecord,
    },
    Wake(NodeId),
    Pong {
        to: NodeId,
        member: MemberUpdate,
    },
}

/// Nodes and the packets between them.
pub(super) struct Network {
    pub(super) now: Instant,
    pub(super) config: MembershipConfig,
    pub(super) nodes: BTreeMap<NodeId, Membership>,
    pub(super) events: Vec<(Instant, NodeId, MembershipEvent)>,
    pub(super) bytes_sent: BTreeMap<NodeId, usize>,
    pub(super) arrivals: usize,
    /// Number of expired deadlines.
    pub(super) wakes: usize,
    pub(super) loss: f64,
    /// Delay in one direction, in microseconds.
    pub(super) delay: Range<u64>,
    /// Whether nodes can open streams to each other.
    pub(super) streams: bool,
    /// Partition of each node. Packets do not cross partitions.
    pub(super) groups: BTreeMap<NodeId, u8>,
    /// Blocked directions, as (from, to).
    pub(super) cut: BTreeSet<(NodeId, NodeId)>,
    queue: BTreeMap<(Instant, u64), NetworkEvent>,
    queued: u64,
    paused: BTreeSet<NodeId>,
    rng: StdRng,
}

pub(super) fn id(number: u64) -> NodeId {
    NodeId(number)
}

pub(super) fn addr(number: u64) -> SocketAddr {
    SocketAddr::from(([10, 0, (number >> 8) as u8, number as u8], 9338))
}

pub(super) fn identity(number: u64, boot: u32) -> Identity {
    Identity {
        node: id(number),
        addr: addr(number),
        boot: Boot(boot),
        rejoin: 0,
    }
}

/// An update about a member with its first identity.
pub(super) fn claim(number: u64, state: MemberStatus) -> MemberUpdate {
    MemberUpdate {
        identity: identity(number, 1),
        incarnation: 0,
        state,
    }
}

impl Network {
    pub(super) fn new(config: MembershipConfig, seed: u64) -> Self {
        Self {
            now: Instant::from_start(Duration::from_secs(100)),
            config,
            nodes: BTreeMap::new(),
            events: Vec::new(),
            bytes_sent: BTreeMap::new(),
            arrivals: 0,
            wakes: 0,
            loss: 0.0,
            delay: 200..1_000,
            streams: false,
            groups: BTreeMap::new(),
            cut: BTreeSet::new(),
            queue: BTreeMap::new(),
            queued: 0,
            paused: BTreeSet::new(),
            rng: StdRng::seed_from_u64(seed),
        }
    }

    /// Creates nodes 1 to `count` that all see each other and have finished joining.
    pub(super) fn with_nodes(count: u64, seed: u64) -> Self {
        Self::of(MembershipConfig::lan(), count, seed)
    }

    /// As [`Self::with_nodes`], with a configuration.
    pub(super) fn of(config: MembershipConfig, count: u64, seed: u64) -> Self {
        let mut network = Self::new(config, seed);
        for number in 1..=count {
            network.join(number, 1, 1);
        }
        network.run(Duration::from_secs(5));
        network.assert_all_alive();
        network.reset_counters();
        network
    }

    /// Starts a node that knows no other member.
    pub(super) fn start(&mut self, identity: Identity) {
        let seed = self.rng.random();
        let machine = Membership::new(self.config.clone(), identity, seed, self.now);
        self.nodes.insert(identity.node, machine);
        self.process_output(identity.node);
    }

    /// Starts a node and gives it the member list of `seed`, as a join on a stream does.
    pub(super) fn join(&mut self, number: u64, boot: u32, seed: u64) {
        self.start(identity(number, boot));
        if number != seed {
            let list = self.nodes[&id(seed)].list();
            self.on(number, |machine, now| machine.apply(now, list));
        }
    }

    pub(super) fn crash(&mut self, number: u64) {
        self.nodes.remove(&id(number));
    }

    /// Pauses a node. Packets to it wait.
    pub(super) fn pause(&mut self, number: u64) {
        self.paused.insert(id(number));
    }

    pub(super) fn resume(&mut self, number: u64) {
        self.paused.remove(&id(number));
        self.queue_up(self.now, NetworkEvent::Wake(id(number)));
    }

    /// Calls a function with a node, and sends its output.
    pub(super) fn on<T>(
        &mut self,
        number: u64,
        act: impl FnOnce(&mut Membership, Instant) -> T,
    ) -> T {
        let machine = self.nodes.get_mut(&id(number)).unwrap();
        let result = act(machine, self.now);
        self.process_output(id(number));
        result
    }

    pub(super) fn run(&mut self, duration: Duration) {
        let until = self.now + duration;
        self.run_until(until, |_| false);
    }

    /// Runs until `done` or until the limit. Returns how long it took until `done`.
    pub(super) fn time_until(
        &mut self,
        limit: Duration,
        done: impl FnMut(&Self) -> bool,
    ) -> Option<Duration> {
        let start = self.now;
        let until = start + limit;
        self.run_until(until, done)
            .then(|| self.now.saturating_duration_since(start))
    }

    fn run_until(&mut self, until: Instant, mut done: impl FnMut(&Self) -> bool) -> bool {
        loop {
            if done(self) {
                return true;
            }
            let Some(entry) = self.queue.first_entry().filter(|e| e.key().0 <= until) else {
                self.now = until;
                return false;
            };
            let ((at, _), event) = entry.remove_entry();
            self.now = at;
            match event {
                NetworkEvent::Wake(node) => self.wake(node),
                NetworkEvent::Arrival { from, outgoing } => self.arrive(from, outgoing),
                NetworkEvent::Pong { to, member } if self.nodes.contains_key(&to) => {
                    self.on(to.0, |machine, now| machine.handle_stream_pong(now, member));
                }
                NetworkEvent::Pong { .. } => {}
            }
        }
    }

    fn wake(&mut self, node: NodeId) {
        if self.paused.contains(&node) {
            return;
        }
        if let Some(machine) = self.nodes.get_mut(&node)
            && machine.poll_timeout().is_some_and(|at| at <= self.now)
        {
            machine.handle_timeout(self.now);
            self.wakes += 1;
            self.process_output(node);
        }
    }

    fn arrive(&mut self, from: NodeId, outgoing: OutgoingRecord) {
        if self.paused.contains(&outgoing.to) {
            // The packet stays in the socket until the node resumes.
            let later = self.now + Duration::from_micros(500);
            self.queue_up(later, NetworkEvent::Arrival { from, outgoing });
            return;
        }
        let Some(machine) = self.nodes.get_mut(&outgoing.to) else {
            return;
        };
        if machine.as_member().identity.addr != outgoing.addr {
            return;
        }
        self.arrivals += 1;
        machine.record_datagram(self.now, from);
        let handled: Result<(), MembershipError> = if outgoing.kind == RecordKind::FOCA {
            machine.handle_datagram(self.now, from, &outgoing.body)
        } else {
            assert_eq!(outgoing.kind, RecordKind::MEMBERS);
            machine.handle_update(self.now, from, &outgoing.body)
        };
        handled.unwrap();
        self.process_output(outgoing.to);
    }

    fn process_output(&mut self, node: NodeId) {
        let Some(machine) = self.nodes.get_mut(&node) else {
            return;
        };
        let mut sent = Vec::new();
        while let Some(outgoing) = machine.poll_transmit() {
            sent.push(outgoing);
        }
        while let Some(event) = machine.poll_event() {
            self.events.push((self.now, node, event));
        }
        assert_history(machine);
        let asked: Vec<NodeId> = std::iter::from_fn(|| machine.poll_stream_ping()).collect();
        if let Some(at) = machine.poll_timeout() {
            self.queue_up(at.max(self.now), NetworkEvent::Wake(node));
        }
        for asked in asked {
            if let Some(member) = self.ask_on_a_stream(node, asked) {
                let back = self.now + Duration::from_millis(2);
                self.queue_up(back, NetworkEvent::Pong { to: node, member });
            }
        }
        for outgoing in sent {
            let len = OVERHEAD + RECORD_HEADER_LEN + outgoing.body.len();
            *self.bytes_sent.entry(node).or_default() += len;
            if self.is_cut(node, outgoing.to) || self.rng.random_bool(self.loss) {
                continue;
            }
            let delay = Duration::from_micros(self.rng.random_range(self.delay.clone()));
            let arrival = NetworkEvent::Arrival {
                from: node,
                outgoing,
            };
            self.queue_up(self.now + delay, arrival);
        }
    }

    fn ask_on_a_stream(&self, from: NodeId, to: NodeId) -> Option<MemberUpdate> {
        let open = self.streams && !self.is_cut(from, to);
        let answers = open && !self.paused.contains(&to);
        let asked = self.nodes.get(&to).filter(|_| answers)?;
        Some(asked.as_member())
    }

    fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.groups.get(&from) != self.groups.get(&to) || self.cut.contains(&(from, to))
    }

    fn queue_up(&mut self, at: Instant, event: NetworkEvent) {
        self.queued += 1;
        self.queue.insert((at, self.queued), event);
    }

    pub(super) fn reset_counters(&mut self) {
        self.events.clear();
        self.bytes_sent.clear();
        self.arrivals = 0;
        self.wakes = 0;
    }

    /// Returns whether all other running nodes see `number` as alive, or all as not alive.
    pub(super) fn all_see(&self, number: u64, alive: bool) -> bool {
        self.nodes
            .iter()
            .filter(|(node, _)| **node != id(number))
            .all(|(_, machine)| machine.is_alive(id(number)) == alive)
    }

    pub(super) fn all_see_each_other(&self) -> bool {
        let hashes: BTreeSet<u64> = self.nodes.values().map(|node| node.swim.hash()).collect();
        hashes.len() == 1
            && self
                .nodes
                .values()
                .all(|machine| machine.alive().count() + 1 == self.nodes.len())
    }

    pub(super) fn assert_all_alive(&self) {
        for (node, machine) in &self.nodes {
            let alive: Vec<_> = machine.alive().collect();
            assert_eq!(alive.len() + 1, self.nodes.len(), "{node} sees {alive:?}");
        }
        assert!(self.all_see_each_other());
    }

    /// Returns the events of one node.
    pub(super) fn events_at(&self, number: u64) -> Vec<MembershipEvent> {
        self.events
            .iter()
            .filter(|(_, node, _)| *node == id(number))
            .map(|(_, _, event)| *event)
            .collect()
    }

    pub(super) fn count(&self, wanted: impl Fn(&MembershipEvent) -> bool) -> usize {
        self.events
            .iter()
            .filter(|(_, _, event)| wanted(event))
            .count()
    }
}

/// Checks that the last transition of each member matches its state.
fn assert_history(machine: &Membership) {
    for member in machine.members() {
        let last = machine.history().last(member.identity.node).unwrap();
        assert_eq!(
            (last.identity, last.state),
            (member.identity, Some(member.state))
        );
    }
    let us = machine.as_member();
    let last = machine.history().last(us.identity.node).unwrap();
    assert_eq!((last.identity, last.state), (us.identity, Some(us.state)));
}
