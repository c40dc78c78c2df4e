//! What the daemon does for the paths of its node, in a simulation with NAT: it applies the plan, sends packets, and opens connections.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use bytes::Bytes;
use rand::RngExt;
use weft_core::{
    model::{Boot, Instant, NodeId, Vtep},
    netdb::{CallId, StreamCall},
    node::Node,
    overlay::{wireguard_address, wireguard_node},
    paths::{BIND_PREFIX, CALL_WITHIN, PROBE_PREFIX, PathCall, PathCallResult, PathSettings},
};

use super::{
    nat::{NatRouters, RoutedPacket},
    observer::Observer,
    topology::NatTopology,
    tunnels::{GOSSIP_PORT, HostKernel, KernelVerdict, OutgoingPacket, PacketBody},
    underlay::NatUnderlay,
    world::{STREAM_TIMEOUT, SimEvent, Simulation, machine_of},
};

const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(25);
/// Interval at which a daemon without a live member looks for members that do not reach it.
const LONELY_CHECK_EVERY: Duration = Duration::from_secs(2);
/// Delay until TCP repeats its first packet. It doubles.
const SYN_AGAIN: Duration = Duration::from_secs(1);
/// Interval at which a pending connection looks for a new address of its member.
const REDIAL_EVERY: Duration = Duration::from_millis(50);
/// Number of timeouts of one node at one instant that counts as a busy loop.
const TIMEOUTS_AT_ONCE_MAX: u32 = 100;

/// The state of a simulation with NAT.
#[derive(Debug)]
pub(super) struct NatState {
    pub(super) underlay: NatUnderlay,
    /// The version of the plan that each kernel has from the running program.
    applied: Vec<Option<u64>>,
    /// The time of the last timeout of each machine, and the number of timeouts at that time.
    timeouts: Vec<(Instant, u32)>,
}

/// The source of a datagram, and the port of a pair if it has arrived there.
#[derive(Clone, Copy, Debug)]
pub(super) struct DatagramOrigin {
    pub(super) source: SocketAddr,
    pub(super) port: Option<u16>,
}

/// An event that a kernel handles, also while the program is paused or stopped.
#[derive(Debug)]
pub(super) enum KernelEvent {
    Packet(RoutedPacket, PacketBody),
    KeepAlive(usize),
    Connect(PendingConnection),
}

/// An input of a program.
#[derive(Debug)]
pub(super) enum PathInput {
    Call {
        from: (usize, Boot),
        source: IpAddr,
        call: PathCall,
        deadline: Instant,
    },
    CallResult(NodeId, SocketAddr, PathCallResult),
    LonelyCheck,
}

impl PathInput {
    pub(super) fn is_call(&self) -> bool {
        matches!(self, Self::Call { .. } | Self::CallResult(..))
    }
}

#[derive(Debug)]
enum ConnectionPurpose {
    Stream(StreamCall),
    Path(PathCall),
}

#[derive(Debug)]
pub(super) struct PendingConnection {
    from: (usize, Boot),
    purpose: ConnectionPurpose,
    deadline: Instant,
    address: Option<SocketAddr>,
    next_syn: Instant,
    syn_again: Duration,
}

impl<O: Observer> Simulation<O> {
    /// Puts the machines into a topology, and lets their nodes use tunnels. Call it at most once.
    ///
    /// From now on, the simulation panics if the timeouts of a node form a busy loop.
    pub fn enable_nat(&mut self, topology: NatTopology) {
        let machines = 0..self.machines.len();
        let address = |at| (topology.addresses.get(&at).copied()).unwrap_or(self.addr(at).ip());
        let addresses: Vec<IpAddr> = machines.clone().map(address).collect();
        let kernels = (addresses.iter())
            .map(|address| HostKernel::new(*address, self.rng.random()))
            .collect();
        let routers = NatRouters::new(&topology, &addresses, self.rng.random());
        self.nat = Some(Box::new(NatState {
            underlay: NatUnderlay {
                topology,
                routers,
                kernels,
            },
            applied: vec![None; machines.len()],
            timeouts: vec![(self.now(), 0); machines.len()],
        }));
        for at in machines {
            let phase = KEEP_ALIVE_EVERY.mul_f64(self.rng.random());
            self.schedule_kernel(self.now() + phase, KernelEvent::KeepAlive(at));
            self.enable_paths(at);
            self.after(at);
        }
    }

    /// Lets a program that has just started use tunnels, if the simulation has NAT.
    pub(super) fn enable_paths(&mut self, at: usize) {
        let now = self.now_at(at);
        let Some((nat, node)) = self.nat.as_mut().zip(self.machines[at].node.as_mut()) else {
            return;
        };
        let kernel = &mut nat.underlay.kernels[at];
        kernel.is_on = true;
        let settings = PathSettings {
            wireguard: kernel.keys,
            port: GOSSIP_PORT,
            is_address_own: true,
            relays: nat.underlay.topology.relays(at),
        };
        node.enable_paths(now, settings, kernel.plan().clone());
        nat.applied[at] = None;
        self.schedule_lonely_check(at);
    }

    /// Applies the plan of a node, and sends the output of its paths.
    pub(super) fn follow_paths(&mut self, at: usize, node: &mut Node) {
        let Some(nat) = &mut self.nat else {
            return;
        };
        let version = node.paths().version();
        if nat.applied[at].replace(version) != Some(version) {
            let changed = nat.underlay.kernels[at].apply(node.paths().plan());
            if !changed.is_empty() {
                self.charge_change(at);
            }
            self.send_keep_alives(at, changed);
        }
        while let Some(sent) = node.poll_port_transmit() {
            self.record_sent(at, &sent.transmit.datagram);
            let packet = OutgoingPacket {
                port: sent.port,
                to: sent.transmit.to,
                hops: sent.hops,
                body: PacketBody::Plain(sent.transmit.datagram),
            };
            self.send_packet(at, &packet);
        }
        while let Some(call) = node.poll_path_call() {
            self.counts.stream_bytes += call.request.len() as u64;
            self.open_connection(at, ConnectionPurpose::Path(call), CALL_WITHIN);
        }
    }

    /// Sends a datagram from the socket of gossip.
    pub(super) fn send_through_nat(&mut self, at: usize, to: SocketAddr, datagram: Bytes) {
        self.record_sent(at, &datagram);
        let from = self.machines[at].id;
        match self.underlay().packet(from, to, datagram) {
            Some(packet) => self.send_packet(at, &packet),
            None => self.counts.lost += 1,
        }
    }

    pub(super) fn open_stream_through_nat(&mut self, at: usize, call: StreamCall) {
        self.open_connection(at, ConnectionPurpose::Stream(call), STREAM_TIMEOUT);
    }

    /// Returns whether the packets of a stream pass between a machine and a node now.
    pub(super) fn stream_passes(&mut self, at: usize, node: NodeId) -> bool {
        let address = self.stream_address(at, node);
        let now = self.now();
        let from = self.machines[at].id;
        let Some(nat) = &mut self.nat else {
            return false;
        };
        let passes = if wireguard_node(Vtep(address.ip())).is_some() {
            nat.underlay.round_trip(now, &self.links, from, node)
        } else {
            let reached = nat.underlay.connect(&self.links, at, address.ip());
            reached.is_some_and(|(to, _)| to == machine_of(node))
        };
        passes && self.machines[machine_of(node)].id == node
    }

    pub(super) fn count_timeout(&mut self, at: usize) {
        let now = self.now();
        if let Some(nat) = &mut self.nat {
            let (last, count) = nat.timeouts[at];
            let count = if last == now { count + 1 } else { 1 };
            assert!(
                count < TIMEOUTS_AT_ONCE_MAX,
                "machine {at} has a busy timer loop at {now:?}"
            );
            nat.timeouts[at] = (now, count);
        }
    }

    pub(super) fn handle_kernel_event(&mut self, event: KernelEvent) {
        match event {
            KernelEvent::Packet(routed, body) => self.receive_packet(routed, body),
            KernelEvent::KeepAlive(at) => {
                let peers = self.underlay().kernels[at].plan().tunnels.keys();
                let peers = peers.copied().collect();
                self.send_keep_alives(at, peers);
                self.schedule_kernel(self.now() + KEEP_ALIVE_EVERY, KernelEvent::KeepAlive(at));
            }
            KernelEvent::Connect(connection) => self.continue_connection(connection),
        }
    }

    /// Passes an input to the program of a machine. `is_current`: it is for this start of the program.
    pub(super) fn handle_path_input(&mut self, at: usize, is_current: bool, input: PathInput) {
        match input {
            PathInput::Call {
                from,
                source,
                call,
                deadline,
            } => {
                let result = self.answer_path_call(at, from.0, source, &call);
                let arrives = self.now() + self.links.draw_call_delay(&mut self.rng, 0);
                self.end_path_call(from, &call, result, arrives, deadline);
            }
            PathInput::CallResult(to, address, result) if is_current => {
                self.with(at, |node, now| {
                    node.handle_path_call_result(now, to, address, result);
                });
            }
            PathInput::LonelyCheck if is_current => self.check_if_lonely(at),
            PathInput::CallResult(..) | PathInput::LonelyCheck => {}
        }
    }

    pub(super) fn underlay(&mut self) -> &mut NatUnderlay {
        let nat = self.nat.as_mut();
        &mut nat.expect("`enable_nat` was called").underlay
    }

    fn record_sent(&mut self, at: usize, datagram: &[u8]) {
        self.counts.bytes += datagram.len() as u64;
        self.trace.note(datagram);
        let envelope = match datagram {
            [BIND_PREFIX | PROBE_PREFIX, envelope @ ..] => envelope,
            _ => datagram,
        };
        self.observer.datagram_sent(at, envelope);
    }

    fn send_keep_alives(&mut self, at: usize, peers: Vec<NodeId>) {
        let from = self.machines[at].id;
        for peer in peers {
            if let Some(packet) = self.underlay().kernels[at].encrypt(from, peer, Bytes::new()) {
                self.send_packet(at, &packet);
            }
        }
    }

    fn send_packet(&mut self, at: usize, packet: &OutgoingPacket) {
        let now = self.now();
        let nat = self.nat.as_mut();
        let Some(routed) = nat.and_then(|nat| nat.underlay.route(now, &self.links, at, packet))
        else {
            self.counts.lost += 1;
            return;
        };
        let arrivals = self.links.draw_arrivals(&mut self.rng);
        self.counts.lost += u64::from(arrivals.is_empty());
        self.counts.duplicated += u64::from(arrivals.len() > 1);
        let len = packet.body.datagram().len();
        let departs = self.links.depart(now, self.machines[at].sends_from, len);
        self.machines[at].sends_from = departs;
        for delay in arrivals {
            let event = KernelEvent::Packet(routed, packet.body.clone());
            self.schedule_kernel(departs + delay, event);
        }
    }

    fn receive_packet(&mut self, routed: RoutedPacket, body: PacketBody) {
        let RoutedPacket { to, port, source } = routed;
        let origin = match self.underlay().kernels[to].receive(port, source, &body) {
            KernelVerdict::Forward(next) => {
                let packet = OutgoingPacket {
                    port: GOSSIP_PORT,
                    to: next,
                    hops: None,
                    body,
                };
                return self.send_packet(to, &packet);
            }
            KernelVerdict::Socket(port) => DatagramOrigin { source, port },
            KernelVerdict::Decrypted(from) if !body.datagram().is_empty() => DatagramOrigin {
                source: SocketAddr::new(wireguard_address(from).into(), GOSSIP_PORT),
                port: None,
            },
            KernelVerdict::Decrypted(_) | KernelVerdict::Drop => return,
        };
        self.handle(SimEvent::Datagram {
            to,
            boot: self.machines[to].disk.boot,
            bytes: body.datagram().clone(),
            origin: Some(Box::new(origin)),
        });
    }

    fn stream_address(&mut self, at: usize, node: NodeId) -> SocketAddr {
        let tunnel = self.underlay().kernels[at].plan().tunnels.get(&node);
        let planned = tunnel.and_then(|tunnel| tunnel.streams);
        planned.unwrap_or_else(|| self.addr(machine_of(node)))
    }

    fn open_connection(&mut self, at: usize, purpose: ConnectionPurpose, within: Duration) {
        self.continue_connection(PendingConnection {
            from: (at, self.machines[at].disk.boot),
            purpose,
            deadline: self.now() + within,
            address: None,
            next_syn: self.now(),
            syn_again: SYN_AGAIN,
        });
    }

    /// Sends the first packet of a connection if it is due, or if the address has changed.
    fn continue_connection(&mut self, mut connection: PendingConnection) {
        let now = self.now();
        let (at, boot) = connection.from;
        if self.machines[at].disk.boot != boot {
            return;
        }
        let address = match &connection.purpose {
            ConnectionPurpose::Stream(call) => self.stream_address(at, call.id.to),
            ConnectionPurpose::Path(call) => call.address,
        };
        if connection.address.replace(address) != Some(address) {
            connection.next_syn = now;
            connection.syn_again = SYN_AGAIN;
        }
        let is_due = connection.next_syn <= now;
        let PendingConnection { from, deadline, .. } = connection;
        let nat = self.nat.as_ref().filter(|_| is_due);
        let reached = nat.and_then(|nat| nat.underlay.connect(&self.links, at, address.ip()));
        match (connection.purpose, reached) {
            (ConnectionPurpose::Stream(call), _) if deadline <= now => {
                self.fail_stream(from, call.id);
            }
            (ConnectionPurpose::Path(call), _) if deadline <= now => {
                self.end_path_call(from, &call, PathCallResult::Failed, now, deadline);
            }
            (ConnectionPurpose::Stream(call), _) if is_due && self.reaches(at, call.id.to) => {
                self.send_request(from, call);
            }
            (ConnectionPurpose::Path(call), Some((to, source))) => {
                // The handshakes of TCP and TLS precede the request.
                let delay = (0..5).map(|_| self.links.draw_delay(&mut self.rng)).sum();
                let input = PathInput::Call {
                    from,
                    source,
                    call,
                    deadline,
                };
                self.schedule_input(now + delay, (to, self.machines[to].disk.boot), input);
            }
            (purpose, _) => {
                connection.purpose = purpose;
                if is_due {
                    connection.next_syn = now + connection.syn_again;
                    connection.syn_again *= 2;
                }
                self.schedule_kernel(now + REDIAL_EVERY, KernelEvent::Connect(connection));
            }
        }
    }

    fn fail_stream(&mut self, to: (usize, Boot), call: CallId) {
        let bytes = None;
        self.schedule(self.now(), SimEvent::Reply { to, call, bytes });
    }

    fn answer_path_call(
        &mut self,
        at: usize,
        from: usize,
        source: IpAddr,
        call: &PathCall,
    ) -> PathCallResult {
        // TLS rejects another node at the same address.
        if self.machines[at].id != call.to {
            return PathCallResult::Failed;
        }
        let caller = self.machines[from].id;
        let source = SocketAddr::new(source, self.rng.random());
        let answer = self.with(at, |node, now| {
            node.answer_path_call(now, caller, source, &call.request)
        });
        match answer {
            Some(Some(reply)) => {
                self.counts.stream_bytes += reply.len() as u64;
                PathCallResult::Answered(reply)
            }
            Some(None) => PathCallResult::Unsupported,
            None => PathCallResult::Failed,
        }
    }

    fn end_path_call(
        &mut self,
        caller: (usize, Boot),
        call: &PathCall,
        result: PathCallResult,
        arrives: Instant,
        deadline: Instant,
    ) {
        let result = if arrives <= deadline {
            result
        } else {
            PathCallResult::Failed
        };
        let input = PathInput::CallResult(call.to, call.address, result);
        self.schedule_input(arrives.min(deadline).max(self.now()), caller, input);
    }

    fn check_if_lonely(&mut self, at: usize) {
        let Some(node) = &self.machines[at].node else {
            return;
        };
        if node.membership().alive().next().is_none() {
            let members = node.membership().members();
            for member in Vec::from_iter(members.map(|member| member.identity.node)) {
                let other = machine_of(member);
                let machine = &self.machines[other];
                let answers = machine.id == member && machine.node.is_some();
                if answers && self.can_call(at, other) && !self.can_call(other, at) {
                    self.with(at, |node, now| node.check_path(now, member));
                }
            }
        }
        self.schedule_lonely_check(at);
    }

    fn schedule_lonely_check(&mut self, at: usize) {
        let program = (at, self.machines[at].disk.boot);
        let due = self.now() + LONELY_CHECK_EVERY;
        self.schedule_input(due, program, PathInput::LonelyCheck);
    }

    fn schedule_input(&mut self, due: Instant, (to, boot): (usize, Boot), input: PathInput) {
        let input = Box::new(input);
        self.schedule(due, SimEvent::Path { to, boot, input });
    }

    fn schedule_kernel(&mut self, due: Instant, event: KernelEvent) {
        self.schedule(due, SimEvent::Kernel(Box::new(event)));
    }
}
