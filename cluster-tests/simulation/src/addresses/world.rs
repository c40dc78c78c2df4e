//! The simulated cluster: clock, network and event queue.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use weft_core::{
    allocator::{
        Action, Allocator, AllocatorError, LeaseRequest, LeaseStep, NetworkSpec, Proposal,
        RequestedSubnet, SubnetSpec,
    },
    model::{Family, Hlc, Instant, Name, NetworkId, NodeId, Prefix},
};

use super::{
    AddressCounts, Checks, Defect, Violation, check,
    check::CoolDown,
    event::Event,
    genesis::founded,
    gossip::{Gossip, Write},
    log::{Applied, Log},
    node::Node,
    operation::{Operation, of, unnumbered},
    scale::Scale,
};

/// Number of voters: the first nodes.
pub(super) const VOTERS: u64 = 3;
/// How long a node waits for a response, and the interval of its retries.
const PROPOSE_MILLIS: u64 = 10_000;
const RETRY_MILLIS: u64 = 1_000;

/// The state of a run.
#[derive(Debug)]
pub(super) struct World {
    pub(super) rng: StdRng,
    /// In milliseconds.
    pub(super) now: u64,
    pub(super) queue: BTreeMap<(u64, u64), Event>,
    events: u64,
    requests: u128,
    pub(super) names: u64,
    pub(super) log: Log,
    /// `None` in a run without restores.
    pub(super) backup: Option<Allocator>,
    pub(super) gossip: Gossip,
    pub(super) nodes: BTreeMap<NodeId, Node>,
    pub(super) checks: Checks,
    pub(super) defect: Option<Defect>,
    pub(super) tally: AddressCounts,
    scale: Scale,
}

impl World {
    pub(super) fn new(seed: u64, defect: Option<Defect>, scale: Scale) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut world = Self {
            log: Log::new(founded(&mut rng)),
            rng,
            // A recovery derives its numbers from the date.
            now: 1_800_000_000_000,
            queue: BTreeMap::new(),
            events: 0,
            requests: 1_000,
            names: 0,
            backup: None,
            gossip: Gossip::default(),
            nodes: BTreeMap::new(),
            checks: Checks::default(),
            defect,
            tally: AddressCounts::default(),
            scale,
        };
        for id in 1..=scale.nodes {
            world.admit(NodeId(id));
        }
        world.log.elect(Some(NodeId(1)), || true);
        for _ in 0..scale.networks {
            let made = world.new_network();
            world.propose_at_leader(made);
        }
        if scale.is_disturbed {
            world.after(10_000, Event::Disturb);
        }
        world
    }

    pub(super) fn run(&mut self, seconds: u64) -> Result<(), Violation> {
        let end = self.now + seconds * 1_000;
        while let Some(next) = self.queue.first_entry().filter(|next| next.key().0 <= end) {
            self.now = next.key().0;
            let event = next.remove();
            self.handle(event)?;
        }
        self.now = end;
        Ok(())
    }

    fn handle(&mut self, event: Event) -> Result<(), Violation> {
        match event {
            Event::Act(id) => self.act(id),
            Event::Tick(id) => self.tick(id),
            Event::Receive { to, owner } => {
                if self.can_reach(to, owner) {
                    self.gossip.sync(to, owner);
                }
                Ok(())
            }
            Event::Arrive { from, command } => {
                self.arrive(from, command);
                Ok(())
            }
            Event::Commit => self.commit(),
            Event::Answer {
                to,
                life,
                request,
                applied,
            } => self.answer(to, life, request, &applied),
            Event::Ask {
                node,
                life,
                network,
                request,
            } => {
                self.ask(node, life, network, request);
                Ok(())
            }
            Event::Transfer {
                to,
                network,
                transfer,
            } => self.transfer(to, network, transfer),
            Event::Reply {
                to,
                network,
                from,
                wanted,
                reply,
            } => self.handle_reply(to, network, from, wanted, reply),
            Event::Overdue {
                node,
                network,
                step,
            } => self.handle_overdue(node, network, step),
            Event::Stop(id) => {
                self.stop(id);
                Ok(())
            }
            Event::Disturb => {
                self.disturb();
                Ok(())
            }
        }
    }

    fn act(&mut self, id: NodeId) -> Result<(), Violation> {
        let pause = self.rng.random_range(500..12_000);
        let Some(node) = self.nodes.get(&id) else {
            return Ok(());
        };
        let networks: Vec<NetworkId> = node.networks.keys().copied().collect();
        let endpoints: Vec<(NetworkId, IpAddr)> = node.endpoints.iter().copied().collect();
        self.after(pause, Event::Act(id));
        if networks.is_empty() {
            return Ok(());
        }
        let network = networks[self.rng.random_range(0..networks.len())];
        let is_full = endpoints.len() >= self.scale.endpoints_max;
        if !self.scale.is_disturbed {
            return match is_full {
                true => Ok(()),
                false => self.begin(id, network, LeaseRequest::Any(Family::V4)),
            };
        }
        if !endpoints.is_empty() && (is_full || self.rng.random_bool(0.45)) {
            let at = endpoints[self.rng.random_range(0..endpoints.len())];
            self.remove(id, at);
            return Ok(());
        }
        let requested = match self.rng.random_bool(0.35) {
            true => LeaseRequest::Specific(self.random_address(id, network)),
            false => LeaseRequest::Any(Family::V4),
        };
        self.begin(id, network, requested)
    }

    /// Returns addresses whose release all nodes have received, and unused blocks.
    fn tick(&mut self, id: NodeId) -> Result<(), Violation> {
        let now = self.instant();
        let has_propagated = self.defect == Some(Defect::SkipBarrier) || self.has_propagated(id);
        let Some(node) = self.nodes.get_mut(&id) else {
            return Ok(());
        };
        let mut back: Vec<(NetworkId, LeaseRequest)> = Vec::new();
        for (network, network_state) in node.network_states.iter_mut().filter(|_| has_propagated) {
            let returnable = network_state.lease_client.returnable(now).into_iter();
            back.extend(returnable.map(|lease| (*network, LeaseRequest::Return(lease))));
        }
        self.after(1_000, Event::Tick(id));
        let others: Vec<NodeId> = self.nodes.keys().copied().collect();
        for other in others
            .into_iter()
            .filter(|other| self.can_reach(id, *other))
            .collect::<Vec<_>>()
        {
            self.gossip.sync(id, other);
        }
        if self
            .log
            .leader
            .is_some_and(|leader| self.can_reach(id, leader))
        {
            self.receive_networks(id);
            self.readmit(id)?;
            self.claim(id);
        }
        for (network, requested) in back {
            self.begin(id, network, requested)?;
        }
        Ok(())
    }

    pub(super) fn begin(
        &mut self,
        id: NodeId,
        network: NetworkId,
        requested: LeaseRequest,
    ) -> Result<(), Violation> {
        let now = self.instant();
        let Some(node) = self.nodes.get_mut(&id).filter(|node| !node.is_unknown) else {
            return Ok(());
        };
        let network_state = node.network_states.get(&network);
        if network_state.is_some_and(|network_state| network_state.operation.is_some()) {
            return Ok(());
        }
        let step = node.step(network, requested, now);
        self.proceed(id, network, requested, step)
    }

    fn proceed(
        &mut self,
        id: NodeId,
        network: NetworkId,
        requested: LeaseRequest,
        step: LeaseStep,
    ) -> Result<(), Violation> {
        match step {
            LeaseStep::Done | LeaseStep::Rejected(_) | LeaseStep::Transferred(_) => {
                self.end_operation(id, network, requested, &step)
            }
            LeaseStep::Allocated { address, cut_short } => {
                let is_named = matches!(requested, LeaseRequest::Specific(_));
                self.create(id, network, address, is_named, cut_short)
            }
            LeaseStep::Send(action) => {
                let action = match self.defect {
                    Some(Defect::ReturnUnnumbered) => unnumbered(action),
                    Some(_) | None => action,
                };
                let command = self.command(action);
                let deadline = self.now + PROPOSE_MILLIS;
                let request = command.request;
                let Some(node) = self.nodes.get_mut(&id) else {
                    return Ok(());
                };
                let life = node.life;
                let network_state = node.network_states.entry(network).or_default();
                network_state.operation = Some(Operation {
                    requested,
                    command,
                    deadline,
                });
                self.after(
                    0,
                    Event::Ask {
                        node: id,
                        life,
                        network,
                        request,
                    },
                );
                Ok(())
            }
        }
    }

    fn create(
        &mut self,
        id: NodeId,
        network: NetworkId,
        address: IpAddr,
        is_named: bool,
        is_cut_short: bool,
    ) -> Result<(), Violation> {
        let at = (network, address);
        self.checks.holders.take(at, id)?;
        let cool_down = self.checks.cool_down.take(at, self.instant());
        if !is_named && !is_cut_short {
            CoolDown::check(at, cool_down)?;
        }
        self.check_propagated(id, at)?;
        let is_isolated = !self
            .log
            .leader
            .is_some_and(|leader| self.can_reach(id, leader));
        self.tally.reused += u64::from(cool_down.is_some());
        self.tally.cut_short += u64::from(is_cut_short);
        self.tally.named += u64::from(is_named);
        self.tally.dynamic += u64::from(!is_named);
        self.tally.isolated += u64::from(is_isolated);
        if let Some(node) = self.nodes.get_mut(&id) {
            node.endpoints.insert(at);
            node.network_states.entry(at.0).or_default().search = None;
        }
        self.write(id, at, true);
        Ok(())
    }

    pub(super) fn remove(&mut self, id: NodeId, at: (NetworkId, IpAddr)) {
        let now = self.instant();
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        node.endpoints.remove(&at);
        // The cool-down of a removed node's addresses starts at its removal, although the node continued to use them.
        let since = node.exclude_node.unwrap_or(now);
        if let Some(network_state) = node.network_states.get_mut(&at.0) {
            network_state.lease_client.release(at.1, now);
        }
        self.tally.removed += 1;
        if !node.is_unknown {
            self.checks.holders.release(at);
            self.checks.cool_down.release(at, since);
        }
        self.write(id, at, false);
    }

    /// Writes an entry and delivers it to most reachable nodes after a short delay.
    fn write(&mut self, id: NodeId, at: (NetworkId, IpAddr), is_live: bool) {
        self.gossip.write(id, Write { at, is_live });
        let others: Vec<NodeId> = self.nodes.keys().copied().collect();
        for to in others {
            // Lost messages are delivered by the next tick.
            if self.rng.random_bool(0.3) {
                continue;
            }
            let delay = self.rng.random_range(1..200);
            self.after(delay, Event::Receive { to, owner: id });
        }
    }

    fn ask(&mut self, id: NodeId, life: u64, network: NetworkId, request: u128) {
        let now = self.instant();
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.life == life) else {
            return;
        };
        let operation = node
            .network_states
            .get(&network)
            .and_then(|network_state| network_state.operation.clone());
        let Some(operation) = operation.filter(|asked| asked.command.request == request) else {
            return;
        };
        if self.now >= operation.deadline {
            self.tally.unanswered += 1;
            let is_used_on = self.defect == Some(Defect::UseUnanswered);
            if let (true, LeaseRequest::Return(lease)) = (is_used_on, operation.requested)
                && let Some(record) = node.networks.get(&network).cloned()
            {
                node.take_for_new(&record, lease.prefix, u64::MAX, now);
            }
            node.unanswered(network);
            let is_isolated = !self
                .log
                .leader
                .is_some_and(|leader| self.can_reach(id, leader));
            self.tally.refused_isolated += u64::from(is_isolated);
            return;
        }
        let command = operation.command;
        let copies = if self.rng.random_bool(0.05) { 2 } else { 1 };
        for _ in 0..copies {
            // A few are delayed until the sender has timed out.
            let delay = match self.rng.random_range(0..20) {
                0 => self.rng.random_range(1_000..60_000),
                1 => continue,
                _ => self.rng.random_range(1..30),
            };
            self.after(
                delay,
                Event::Arrive {
                    from: id,
                    command: command.clone(),
                },
            );
        }
        self.after(
            RETRY_MILLIS,
            Event::Ask {
                node: id,
                life,
                network,
                request,
            },
        );
    }

    fn arrive(&mut self, from: NodeId, mut command: Proposal) {
        let Some(leader) = self.log.leader else {
            return;
        };
        // It may have been in flight when its sender was partitioned.
        if !self.can_reach(from, leader) && self.rng.random_bool(0.9) {
            return;
        }
        command.at = Hlc(self.now << 16);
        self.log.propose(from, command);
        let delay = self.rng.random_range(1..20);
        self.after(delay, Event::Commit);
    }

    fn commit(&mut self) -> Result<(), Violation> {
        if self.log.leader.is_none() {
            return Ok(());
        }
        let (before, log_entries) = (
            self.log.state.networks().len(),
            self.log.state.last_entry_seq(),
        );
        for (from, command, applied, cut_short) in self.log.commit() {
            self.tally.applied += 1;
            if let Some((network, prefix)) = cut_short {
                self.tally.cut_short += 1;
                self.checks.cool_down.exempt(network, prefix);
            }
            let is_old = self.log.state.last_entry_seq() == log_entries && applied.is_ok();
            self.tally.repeated += u64::from(is_old);
            match (&command.action, &applied) {
                (Action::ReturnLease { .. } | Action::ReturnBlock { .. }, Ok(_)) => {
                    self.tally.returned += 1;
                }
                (_, Err(AllocatorError::StaleLease { .. })) => self.tally.stale += 1,
                _ => {}
            }
            // A late report belongs to an earlier recovery.
            if let Action::ReportLeases { recovered, .. } = &command.action
                && self.log.asked.get(&from) == Some(recovered)
                && let Some(node) = self.nodes.get_mut(&from)
            {
                self.log.asked.remove(&from);
                // The recovery assigned new numbers to all leases.
                node.network_states
                    .values_mut()
                    .for_each(|network_state| network_state.lease_client.invalidate());
            }
            let Some(node) = self.nodes.get(&from) else {
                continue;
            };
            let (life, request) = (node.life, command.request);
            if self.rng.random_bool(0.9) && of(&command.action).is_some() {
                let to = from;
                let delay = self.rng.random_range(1..30);
                self.after(
                    delay,
                    Event::Answer {
                        to,
                        life,
                        request,
                        applied,
                    },
                );
            }
        }
        let networks = self.log.state.networks().len();
        self.tally.networks += networks.saturating_sub(before) as u64;
        check::vnis(&self.log.state)?;
        self.checks.apart.check(&self.log.state)?;
        self.check_leases()
    }

    fn answer(
        &mut self,
        id: NodeId,
        life: u64,
        request: u128,
        applied: &Applied,
    ) -> Result<(), Violation> {
        let (now, defect) = (self.instant(), self.defect);
        let is_reached = self
            .log
            .leader
            .is_some_and(|leader| self.can_reach(id, leader));
        let Some(node) = self.nodes.get_mut(&id).filter(|node| node.life == life) else {
            return Ok(());
        };
        let waits = |operation: &Operation| operation.command.request == request;
        let mut network_states = node.network_states.iter_mut();
        let asked = network_states
            .find(|(_, network_state)| network_state.operation.as_ref().is_some_and(waits));
        let Some((network, network_state)) = asked.filter(|_| is_reached) else {
            return Ok(());
        };
        let network = *network;
        let Some(operation) = network_state.operation.take() else {
            return Ok(());
        };
        let Some(record) = node.networks.get(&network).cloned() else {
            return Ok(());
        };
        let step = node.handle_answer(&record, operation.requested, applied, now, defect);
        match (&step, applied) {
            (LeaseStep::Done, Err(refused)) => {
                self.handle_refusal(id, network, operation.requested, refused)?;
            }
            _ => self.proceed(id, network, operation.requested, step)?,
        }
        self.check_leases()
    }

    pub(super) fn admit(&mut self, id: NodeId) {
        self.propose_at_leader(admission(id));
        self.nodes.insert(id, Node::new(id));
        let first = self.rng.random_range(0..2_000);
        self.after(first, Event::Act(id));
        self.after(first, Event::Tick(id));
    }

    /// Proposes a command directly at the leader.
    pub(super) fn propose_at_leader(&mut self, action: Action) {
        let mut command = self.command(action);
        command.at = Hlc(self.now << 16);
        self.log.propose(NodeId(0), command);
        self.after(5, Event::Commit);
    }

    pub(super) fn new_network(&mut self) -> Action {
        self.names += 1;
        let length = match self.scale.is_disturbed {
            true => self.rng.random_range(24..=28),
            false => 24,
        };
        let size = format!("0.0.0.0/{length}").parse().map(Prefix).ok();
        let subnet = RequestedSubnet {
            prefix: size,
            gateway: None,
        };
        Action::AllocateNetwork(NetworkSpec {
            name: Name::new(&format!("net{}", self.names)).expect("a short name"),
            driver: Name::new("overlay").expect("a short name"),
            options: BTreeMap::new(),
            subnets: vec![SubnetSpec::from(subnet)],
            vxlan: true,
            v6: false,
            avoid: Vec::new(),
        })
    }

    fn random_address(&mut self, id: NodeId, network: NetworkId) -> IpAddr {
        let record = self
            .nodes
            .get(&id)
            .and_then(|node| node.networks.get(&network));
        let subnet = record.and_then(|record| record.subnets.first());
        let hosts: Vec<IpAddr> = subnet.map_or_else(Vec::new, |s| s.prefix.0.hosts().collect());
        // Only a few candidates, so that the same address is requested repeatedly.
        let some = hosts.len().min(6);
        match some {
            0 => IpAddr::from([0, 0, 0, 0]),
            some => hosts[hosts.len() - 1 - self.rng.random_range(0..some)],
        }
    }

    pub(super) fn command(&mut self, action: Action) -> Proposal {
        self.requests += 1;
        Proposal {
            at: Hlc::default(),
            request: self.requests,
            action,
        }
    }

    pub(super) fn can_reach(&self, a: NodeId, b: NodeId) -> bool {
        let part = |id| self.nodes.get(&id).map(|node| node.part.0);
        part(a).is_some() && part(a) == part(b)
    }

    pub(super) fn after(&mut self, millis: u64, event: Event) {
        self.events += 1;
        self.queue.insert((self.now + millis, self.events), event);
    }

    pub(super) fn instant(&self) -> Instant {
        Instant::from_start(Duration::from_millis(self.now))
    }
}

pub(super) fn admission(node: NodeId) -> Action {
    let name = Name::new(&format!("n{node}")).expect("a short name");
    let key = [7; 32];
    Action::AdmitNode { node, name, key }
}
