//! The simulation: machines, links, virtual time and the event queue.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use rand::{Rng, RngExt, SeedableRng, rngs::StdRng};

use super::{
    link::Links,
    machine::{Machine, SimulationCounters},
    observer::{NoObserver, Observer},
    path_io::{DatagramOrigin, KernelEvent, NatState, PathInput},
    processor::{SharedProcessor, SimThread},
    settings::SimulationSettings,
    trace::Trace,
};
use weft_core::{
    membership::{Identity, MemberStatus, MemberUpdate},
    model::{Boot, ClusterId, Generation, Instant, NetworkId, NodeId, Now, UnixMillis},
    netdb::{CallId, PutMode, StreamCall, WriteError},
    node::{MEMBERS_REQUEST, Node, NodeConfig, NodeEvent, SeedList},
    wire::{
        founding::FOUNDING_LEN,
        keyring::{ClusterKey, KeyId, Keyring},
        signature::{EmptySigner, Unsigned},
        versions::{NEWEST, OLDEST},
    },
};

/// Wall clock at the start of a simulation: a time in 2026.
pub(super) const START_TIME: UnixMillis = UnixMillis(1_790_000_000_000);
/// Timeout of a stream request.
pub(super) const STREAM_TIMEOUT: Duration = Duration::from_secs(10);

/// A scheduled event.
#[derive(Debug)]
pub(super) enum SimEvent {
    Datagram {
        to: usize,
        boot: Boot,
        bytes: Bytes,
        origin: Option<Box<DatagramOrigin>>,
    },
    /// A datagram that waited until the receiver's link was free.
    Received {
        to: usize,
        boot: Boot,
        bytes: Bytes,
        origin: Option<Box<DatagramOrigin>>,
    },
    Request {
        from: (usize, Boot),
        call: CallId,
        bytes: Vec<u8>,
    },
    Reply {
        to: (usize, Boot),
        call: CallId,
        bytes: Option<Vec<u8>>,
    },
    Timer {
        node: usize,
        boot: Boot,
        due: Instant,
    },
    /// An input that has waited on a slow machine.
    Late(usize, Box<Self>),
    /// A shared core is free for the next thread.
    CoreFree(Option<SimThread>),
    Kernel(Box<KernelEvent>),
    Path {
        to: usize,
        boot: Boot,
        input: Box<PathInput>,
    },
}

/// A simulated cluster.
pub struct Simulation<O = NoObserver> {
    now: Instant,
    queue: BTreeMap<(Instant, u64), SimEvent>,
    scheduled: u64,
    /// Random generator of the simulation. Test code can use it too.
    pub rng: StdRng,
    /// Properties of the links.
    pub links: Links,
    /// All machines.
    pub machines: Vec<Machine>,
    /// Hash of all events.
    pub trace: Trace,
    /// Counters of events and faults.
    pub counts: SimulationCounters,
    /// Observer of the simulation.
    pub observer: O,
    /// Configuration of all nodes.
    pub settings: SimulationSettings,
    /// Keys for programs that start.
    pub(super) keyring: Keyring,
    cluster: ClusterId,
    /// See [`Self::set_direct_up_to`].
    direct_up_to: Option<usize>,
    /// See [`Self::list_networks`].
    pub(super) lists_networks: bool,
    /// See [`Self::use_shared_secret`].
    has_shared_secret: bool,
    /// `None` while processor time is free.
    pub(super) processor: Option<SharedProcessor>,
    /// See [`Self::enable_nat`].
    pub(super) nat: Option<Box<NatState>>,
}

impl Simulation {
    /// Creates a simulation of running machines that know each other, as after a join.
    pub fn new(seed: u64, machines: usize) -> Self {
        Self::observed(seed, machines, NoObserver)
    }
}

impl<O: Observer> Simulation<O> {
    /// As [`Simulation::new`], with an observer.
    pub fn observed(seed: u64, machines: usize, observer: O) -> Self {
        Self::set_up(seed, machines, observer, SimulationSettings::default())
    }

    /// As [`Simulation::observed`], with settings.
    pub fn set_up(seed: u64, machines: usize, observer: O, settings: SimulationSettings) -> Self {
        let mut world = Self::unstarted(seed, machines, observer, settings);
        for at in 0..machines {
            world.start(at);
        }
        world
    }

    /// Creates a simulation whose machines are not started.
    pub fn unstarted(
        seed: u64,
        machines: usize,
        observer: O,
        settings: SimulationSettings,
    ) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let keyring = Keyring::new(KeyId(1), ClusterKey::random(&mut rng));
        let cluster = ClusterId::random(&mut rng);
        Self {
            now: Instant::default(),
            queue: BTreeMap::new(),
            scheduled: 0,
            rng,
            links: Links::default(),
            machines: (0..machines).map(|at| Machine::new(id_of(at))).collect(),
            trace: Trace::default(),
            counts: SimulationCounters::default(),
            observer,
            settings,
            keyring,
            cluster,
            direct_up_to: None,
            lists_networks: false,
            has_shared_secret: false,
            processor: None,
            nat: None,
        }
    }

    /// Returns the advertised address of a machine.
    pub(super) fn addr(&self, at: usize) -> SocketAddr {
        if let Some(nat) = &self.nat {
            return SocketAddr::new(nat.underlay.routers.address(at), 9338);
        }
        SocketAddr::from(([10, (at >> 16) as u8, (at >> 8) as u8, at as u8], 9338))
    }

    fn machine_at(addr: SocketAddr) -> usize {
        match addr.ip() {
            std::net::IpAddr::V4(ip) => {
                let [_, high, middle, low] = ip.octets();
                usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low)
            }
            std::net::IpAddr::V6(_) => unreachable!("simulated machines have no IPv6 addresses"),
        }
    }

    /// Returns the virtual time.
    pub fn now(&self) -> Instant {
        self.now
    }

    pub(super) fn now_at(&self, at: usize) -> Now {
        let millis = self.now.since_start().as_millis() as i64 + self.machines[at].skew;
        Now {
            instant: self.now,
            wall: UnixMillis(START_TIME.0.saturating_add_signed(millis)),
        }
    }

    /// Starts the program of a machine with a new boot number and a new generation, and writes its entries again from
    /// disk. On a full disk the new boot number cannot be stored, so the start fails.
    pub fn start(&mut self, at: usize) {
        let known = self.known_members(at);
        self.start_with_members(at, known);
    }

    /// Starts the program of a machine that joins through another one, and gives it the member list of that machine.
    pub fn join(&mut self, at: usize, through: usize) {
        if self.has_shared_secret {
            self.start_with_members(at, Vec::new());
            self.with(at, Node::begin_search);
            self.meet(at, through);
            self.with(at, Node::end_search);
            return;
        }
        let seed = self.machines[through].node.as_ref();
        let known = seed.map_or_else(Vec::new, |seed| seed.membership().list());
        self.start_with_members(at, known);
    }

    /// Lets the search of a node with a shared secret find another machine.
    #[doc(hidden)]
    pub fn meet(&mut self, at: usize, seed: usize) {
        let requester = self.machines[at].id;
        if !self.admits_frame(seed, self.mark_of(at)) || !self.admits_frame(at, self.mark_of(seed))
        {
            return;
        }
        let reply = self.with(seed, |node, now| {
            node.handle_stream(now, requester, MEMBERS_REQUEST)
        });
        if let Some(list) = reply.and_then(|reply| SeedList::decode(&reply.ok()?).ok()) {
            let seed = self.machines[seed].id;
            self.with(at, |node, now| node.meet(now, seed, list));
        }
    }

    fn mark_of(&self, at: usize) -> [u8; FOUNDING_LEN] {
        self.machines[at].disk.founding.mark()
    }

    /// Applies the rule of the founding id to a frame, as the streams of a running program do.
    fn admits_frame(&self, at: usize, mark: [u8; FOUNDING_LEN]) -> bool {
        let machine = &self.machines[at];
        machine.node.is_some() && machine.disk.founding.admit(mark).is_ok()
    }

    /// Returns the frame with a request or a reply of a machine.
    fn frame_of(&self, at: usize, mut body: Vec<u8>) -> Vec<u8> {
        if self.has_shared_secret {
            body.extend(self.mark_of(at));
        }
        body
    }

    /// Returns the body of a frame, unless the machine drops it.
    fn body_for<'a>(&self, at: usize, frame: &'a [u8]) -> Option<&'a [u8]> {
        if !self.has_shared_secret {
            return Some(frame);
        }
        let (body, mark) = frame.split_last_chunk()?;
        self.admits_frame(at, *mark).then_some(body)
    }

    fn start_with_members(&mut self, at: usize, members: Vec<MemberUpdate>) {
        if !self.accepts_writes(at) {
            return;
        }
        let now = self.now_at(at);
        let machine = &mut self.machines[at];
        machine.disk.boot = Boot::after(machine.disk.boot, now.wall.0 / 1000);
        let boot = machine.disk.boot;
        let mut node = self.create_node(at, boot);
        node.apply_members(now, members);
        self.observer.started(at, &node);
        let disk = self.machines[at].disk.clone();
        for network in disk.attached {
            let attached = self.attach_function(at)(&mut node, now, network);
            attached.expect("a new node can attach");
        }
        for (address, value) in disk.entries {
            let (network, table, key) = &address;
            // If another node's entry with this key is visible, this node still writes its own.
            let written = node.put(now, (*network, table, key), &value, PutMode::Upsert);
            if let Ok(version) = written {
                self.observer.wrote(at, version, (&address, Some(&value)));
            }
        }
        node.ready(now)
            .expect("a new node can announce that it is ready");
        let disk = &mut self.machines[at].disk;
        disk.synced = (disk.attached.clone(), disk.entries.clone());
        self.machines[at].node = Some(Box::new(node));
        self.machines[at].timer = None;
        self.enable_paths(at);
        self.after(at);
    }

    /// Creates the program of a machine. It knows no other member.
    pub(super) fn create_node(&mut self, at: usize, boot: Boot) -> Node {
        let is_old = self.settings.mixed_versions && (at + boot.0 as usize).is_multiple_of(2);
        let (cluster, keyring) = self.cluster_of(at);
        let config = NodeConfig {
            cluster,
            node: self.machines[at].id,
            addr: self.addr(at),
            boot,
            generation: Generation::begun_by(boot),
            keyring,
            signer: if self.has_shared_secret {
                Arc::new(EmptySigner::new(self.machines[at].id))
            } else {
                Arc::new(Unsigned)
            },
            newest: if is_old { OLDEST } else { NEWEST },
            membership: self.settings.membership.clone(),
            netdb: self.settings.netdb.clone(),
            seed: self.rng.random(),
        };
        let mut node = Node::new(config, self.now_at(at));
        if let Some(members) = self.direct_up_to {
            node.set_direct_up_to(members);
        }
        if self.carries_listed(at) {
            node.carry_listed_networks();
        }
        if self.has_shared_secret {
            node.use_shared_secret(&self.machines[at].disk.founding);
        }
        node
    }

    /// Treats all networks as listed, so that nodes attach implicitly, as daemons do. Call it before the first start.
    ///
    /// With [`SimulationSettings::mixed_versions`], one in eight starts is that of a release which knows only explicit attachments.
    #[doc(hidden)]
    pub fn list_networks(&mut self) {
        self.lists_networks = true;
    }

    /// Lets all programs behave as in a cluster with a shared secret. Call it before the first start.
    #[doc(hidden)]
    pub fn use_shared_secret(&mut self) {
        self.list_networks();
        self.has_shared_secret = true;
    }

    /// Returns whether the program of a machine attaches implicitly.
    #[doc(hidden)]
    pub fn carries_listed(&self, at: usize) -> bool {
        let start = at + self.machines[at].disk.boot.0 as usize;
        self.lists_networks && !(self.settings.mixed_versions && start.is_multiple_of(8))
    }

    /// Returns how the program of a machine attaches to a network.
    pub(super) fn attach_function(
        &self,
        at: usize,
    ) -> fn(&mut Node, Now, NetworkId) -> Result<(), WriteError> {
        if self.carries_listed(at) {
            Node::attach_listed
        } else {
            Node::attach
        }
    }

    /// Applies [`Node::set_direct_up_to`] to all programs, also to those that start later.
    pub fn set_direct_up_to(&mut self, members: usize) {
        self.direct_up_to = Some(members);
        for node in self
            .machines
            .iter_mut()
            .filter_map(|machine| machine.node.as_mut())
        {
            node.set_direct_up_to(members);
        }
    }

    /// Returns the cluster of a machine, and its keys.
    fn cluster_of(&self, at: usize) -> (ClusterId, Keyring) {
        if !self.is_of_second(at) {
            return (self.cluster, self.keyring.clone());
        }
        let second = ClusterId(!self.cluster.0);
        let key = ClusterKey::random(&mut StdRng::seed_from_u64(second.0 as u64));
        (second, Keyring::new(KeyId(1), key))
    }

    fn is_of_second(&self, at: usize) -> bool {
        self.settings.two_clusters && at % 2 == 1
    }

    /// Returns the members that a machine has on disk: addresses of the others, not necessarily their current boot
    /// numbers.
    pub(super) fn known_members(&self, at: usize) -> Vec<MemberUpdate> {
        let others = (0..self.machines.len()).filter(|other| *other != at);
        let known = others.filter(|other| self.machines[*other].disk.boot != Boot::default());
        known.map(|other| self.member(other)).collect()
    }

    pub(super) fn member(&self, at: usize) -> MemberUpdate {
        MemberUpdate {
            identity: Identity {
                node: self.machines[at].id,
                addr: self.addr(at),
                boot: self.machines[at].disk.boot,
                rejoin: 0,
            },
            incarnation: 0,
            state: MemberStatus::Alive,
        }
    }

    /// Calls a function with the node of a machine, and sends its output. Does nothing and returns `None` if the
    /// program is stopped.
    pub fn with<T>(&mut self, at: usize, f: impl FnOnce(&mut Node, Now) -> T) -> Option<T> {
        let now = self.now_at(at);
        let done = self.machines[at]
            .node
            .as_deref_mut()
            .map(|node| f(node, now))?;
        self.after(at);
        Some(done)
    }

    pub(super) fn schedule(&mut self, at: Instant, event: SimEvent) {
        self.scheduled += 1;
        self.queue.insert((at, self.scheduled), event);
    }

    /// Sends the output of a node and delivers its events.
    pub(super) fn after(&mut self, at: usize) {
        let Some(mut node) = self.machines[at].node.take() else {
            return;
        };
        self.observer.touched(at, self.now, &node);
        let boot = self.machines[at].disk.boot;
        self.follow_paths(at, &mut node);
        while let Some(transmit) = node.poll_transmit() {
            if self.has_nat() {
                self.send_through_nat(at, transmit.to, transmit.datagram);
            } else {
                self.send_datagram(at, transmit.to, &transmit.datagram);
            }
        }
        while let Some(call) = node.poll_stream() {
            if self.has_nat() {
                self.open_stream_through_nat(at, call);
            } else if self.reaches(at, call.id.to) {
                self.send_request((at, boot), call);
            } else {
                self.schedule(
                    self.now + STREAM_TIMEOUT,
                    SimEvent::Reply {
                        to: (at, boot),
                        call: call.id,
                        bytes: None,
                    },
                );
            }
        }
        while let Some(event) = node.poll_event() {
            if matches!(event, NodeEvent::Member(_) | NodeEvent::Changed) {
                self.charge_change(at);
            }
            match event {
                NodeEvent::Member(event) => self.observer.member(at, self.now, &event),
                NodeEvent::Changed => self.observer.changed(at, self.now, &node),
                NodeEvent::Synced(network, state) => {
                    self.observer.synced(at, self.now, (network, state), &node);
                }
                NodeEvent::Barrier(id, applied) => {
                    self.observer.barrier(at, self.now, (id, &applied));
                }
            }
        }
        let timeout = node.poll_timeout();
        if let Some(due) =
            timeout.filter(|due| self.machines[at].timer.is_none_or(|timer| *due < timer))
        {
            self.machines[at].timer = Some(due);
            let timer = SimEvent::Timer {
                node: at,
                boot,
                due,
            };
            self.schedule(due.max(self.now), timer);
        }
        self.machines[at].node = Some(node);
    }

    pub(super) fn send_request(&mut self, from: (usize, Boot), call: StreamCall) {
        let StreamCall { id, request } = call;
        let request = self.frame_of(from.0, request);
        self.counts.stream_bytes += request.len() as u64;
        let delay = self.links.draw_call_delay(&mut self.rng, request.len());
        let event = SimEvent::Request {
            from,
            call: id,
            bytes: request,
        };
        self.schedule(self.now + delay, event);
    }

    /// Returns whether a machine can open a stream to a node: both directions are open, the node still exists, and
    /// both belong to the same cluster.
    pub(super) fn reaches(&mut self, at: usize, node: NodeId) -> bool {
        let to = machine_of(node);
        let open = if self.has_nat() {
            self.stream_passes(at, node)
        } else {
            self.can_call(at, to)
        };
        let is_ours = self.is_of_second(at) == self.is_of_second(to);
        open && is_ours && self.machines[to].id == node
    }

    fn send_datagram(&mut self, from: usize, to: SocketAddr, datagram: &Bytes) {
        let to = Self::machine_at(to);
        self.counts.bytes += datagram.len() as u64;
        self.observer.datagram_sent(from, datagram);
        self.trace.note(datagram);
        let arrivals = if self.links.is_open_for_datagrams(from, to) {
            self.links.draw_arrivals(&mut self.rng)
        } else {
            Vec::new()
        };
        match arrivals.len() {
            0 => self.counts.lost += 1,
            1 => {}
            _ => self.counts.duplicated += 1,
        }
        let boot = self.machines[to].disk.boot;
        let sender = &mut self.machines[from];
        sender.sends_from = self
            .links
            .depart(self.now, sender.sends_from, datagram.len());
        let departs = sender.sends_from;
        if let Some(delay) = arrivals.first() {
            let overtakes = sender.overtakes(to, departs, departs + *delay);
            self.counts.overtaking += u64::from(overtakes);
        }
        for delay in arrivals {
            self.schedule(
                departs + delay,
                SimEvent::Datagram {
                    to,
                    boot,
                    bytes: datagram.clone(),
                    origin: None,
                },
            );
        }
    }

    /// Handles the next event that is not later than `end`. Returns whether there was one.
    fn step(&mut self, end: Instant) -> bool {
        let Some(entry) = self
            .queue
            .first_entry()
            .filter(|entry| entry.key().0 <= end)
        else {
            return false;
        };
        let ((at, _), event) = entry.remove_entry();
        self.now = self.now.max(at);
        self.counts.events += 1;
        self.trace.note_number(at.since_start().as_nanos() as u64);
        self.handle(event);
        true
    }

    pub(super) fn handle(&mut self, event: SimEvent) {
        let to = match event {
            SimEvent::Datagram { to, .. }
            | SimEvent::Received { to, .. }
            | SimEvent::Path { to, .. } => to,
            SimEvent::Request { call, .. } => machine_of(call.to),
            SimEvent::Reply { to, .. } => to.0,
            SimEvent::Timer { node, .. } => node,
            SimEvent::Late(to, input) => return self.enqueue(to, *input),
            SimEvent::CoreFree(previous) => return self.run_next_thread(previous),
            SimEvent::Kernel(event) => return self.handle_kernel_event(*event),
        };
        if self.machines[to].paused_until > self.now {
            return self.schedule(self.machines[to].paused_until, event);
        }
        let SimEvent::Datagram {
            boot,
            bytes,
            to,
            origin,
        } = event
        else {
            return self.submit(to, event);
        };
        if boot != self.machines[to].disk.boot {
            return;
        }
        let line = self.machines[to].receives_from;
        let Some(received) = self.links.arrive(self.now, line, bytes.len()) else {
            self.counts.overrun += 1;
            return;
        };
        self.machines[to].receives_from = received;
        let event = SimEvent::Received {
            to,
            boot,
            bytes,
            origin,
        };
        match line > self.now {
            true => self.schedule(line, event),
            false => self.submit(to, event),
        }
    }

    /// Lets the program of a machine handle an input.
    pub(super) fn execute(&mut self, to: usize, event: SimEvent) {
        let current = self.machines[to].disk.boot;
        match event {
            SimEvent::Received {
                boot,
                bytes,
                to,
                origin,
            } if boot == current => self.receive(to, &bytes, origin.as_deref()),
            SimEvent::Path { boot, input, .. } => {
                self.handle_path_input(to, boot == current, *input);
            }
            SimEvent::Request { from, call, bytes } => self.answer(from, call, &bytes),
            SimEvent::Reply {
                to: (_, boot),
                call,
                bytes,
            } if boot == current => {
                let reply = bytes.as_deref().and_then(|frame| self.body_for(to, frame));
                self.with(to, |node, now| match reply {
                    Some(reply) => drop(node.handle_stream_reply(now, call, reply)),
                    None => node.handle_stream_failed(now, call),
                });
            }
            // This timer is outdated if an earlier one was scheduled after it.
            SimEvent::Timer { boot, due, .. }
                if boot == current && self.machines[to].timer == Some(due) =>
            {
                self.machines[to].timer = None;
                self.count_timeout(to);
                let due =
                    |node: &Node, now: Instant| node.poll_timeout().is_some_and(|at| at <= now);
                self.with(to, |node, now| {
                    if due(node, now.instant) {
                        node.handle_timeout(now);
                    }
                });
            }
            // The event belongs to an earlier start of the program.
            SimEvent::Datagram { .. }
            | SimEvent::Received { .. }
            | SimEvent::Reply { .. }
            | SimEvent::Timer { .. }
            | SimEvent::Late(..)
            | SimEvent::Kernel(_)
            | SimEvent::CoreFree(_) => {}
        }
    }

    fn receive(&mut self, to: usize, datagram: &[u8], origin: Option<&DatagramOrigin>) {
        self.counts.datagrams += 1;
        // The node counts rejected datagrams, and tests check the counters.
        let _ = self.with(to, |node, now| {
            let Some(&DatagramOrigin { source, port }) = origin else {
                return node.handle_datagram(now, datagram);
            };
            let received = match port {
                Some(_) => node.receive_path_datagram(now, port, source, datagram),
                None => node.receive_datagram_from(now, source, datagram),
            };
            node.handle_backlog(now, usize::MAX);
            received
        });
    }

    fn answer(&mut self, from: (usize, Boot), call: CallId, request: &[u8]) {
        let to = call.to;
        self.counts.requests += 1;
        self.trace.note(request);
        let open = self.reaches(from.0, to);
        // The receiver knows the caller from its certificate.
        let requester = self.machines[from.0].id;
        let at = machine_of(to);
        let request = open.then(|| self.body_for(at, request)).flatten();
        let answer = request.and_then(|request| {
            self.with(at, |node, now| {
                node.handle_stream(now, requester, request).ok()
            })?
        });
        let answer = answer.map(|reply| self.frame_of(at, reply));
        let sent = answer.as_ref().map_or(0, Vec::len);
        self.counts.stream_bytes += sent as u64;
        let delay = match &answer {
            Some(answer) => self.links.draw_call_delay(&mut self.rng, answer.len()),
            None => STREAM_TIMEOUT,
        };
        self.schedule(
            self.now + delay,
            SimEvent::Reply {
                to: from,
                call,
                bytes: answer,
            },
        );
    }

    /// Sets the virtual time. Used during the setup, to start machines at different times.
    pub(super) fn set_time(&mut self, since_start: Duration) {
        self.now = Instant::from_start(since_start);
    }

    /// Runs the simulation for a while.
    pub fn run_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.step(end) {}
        self.now = end;
    }

    /// Runs until `done` returns true, which is checked at intervals of `every`, at most for `limit`. Returns the
    /// time that it took.
    pub fn run_until(
        &mut self,
        every: Duration,
        limit: Duration,
        mut done: impl FnMut(&mut Self) -> bool,
    ) -> Option<Duration> {
        let start = self.now;
        while self.now.saturating_duration_since(start) < limit {
            if done(self) {
                return Some(self.now.saturating_duration_since(start));
            }
            self.run_for(every);
        }
        done(self).then(|| self.now.saturating_duration_since(start))
    }

    /// Returns the running machines.
    pub fn running(&self) -> Vec<usize> {
        (0..self.machines.len())
            .filter(|at| self.machines[*at].node.is_some())
            .collect()
    }

    /// Returns a random running machine.
    pub fn draw_running(&mut self) -> Option<usize> {
        let running = self.running();
        (!running.is_empty()).then(|| running[draw(&mut self.rng, running.len())])
    }
}

/// Returns the id of a machine's first node, which is on its first disk.
pub fn id_of(at: usize) -> NodeId {
    NodeId(at as u64 + 1)
}

/// Returns the machine of a node.
pub fn machine_of(node: NodeId) -> usize {
    (node.0 & u64::from(u32::MAX)) as usize - 1
}

/// Returns a random index below `len`.
pub fn draw(rng: &mut impl Rng, len: usize) -> usize {
    rng.random_range(0..len)
}
