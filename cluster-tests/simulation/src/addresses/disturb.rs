//! Faults: partitions, elections, restarts, removal of nodes, creation and removal of networks.

use std::net::IpAddr;

use rand::RngExt;
use weft_core::{
    allocator::Action,
    model::{Hlc, NetworkId, NodeId},
};

use super::{
    Defect,
    event::Event,
    gossip::Write,
    world::{VOTERS, World},
};

/// How long a removed node may continue before it learns of its removal: less than the cool-down.
const REMOVAL_UNKNOWN_MILLIS: u64 = 200_000;

impl World {
    pub(super) fn disturb(&mut self) {
        let pause = self.rng.random_range(5_000..60_000);
        self.after(pause, Event::Disturb);
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        let id = ids[self.rng.random_range(0..ids.len())];
        match self.rng.random_range(0..10) {
            0..=2 => self.partition(),
            3 | 4 => self.heal(),
            5 | 6 => {
                self.tally.restarts += 1;
                if let Some(node) = self.nodes.get_mut(&id) {
                    node.restart();
                }
            }
            7 => {
                let made = self.new_network();
                self.propose_at_leader(made);
            }
            8 => self.remove_random_network(),
            _ => {
                if id.0 > VOTERS && self.rng.random_bool(0.5) {
                    self.exclude_node(id);
                }
            }
        }
        self.elect();
        match self.rng.random_range(0..20) {
            0 => self.recover(),
            1..=5 => self.log.catch_up(),
            _ => {}
        }
        if self.backup.is_some() {
            match self.rng.random_range(0..30) {
                0 => self.backup = Some(self.log.state.clone()),
                1 => self.restore(),
                2 | 3 => {
                    self.names += 1;
                    self.admit(NodeId(100 + self.names));
                }
                _ => {}
            }
        }
    }

    /// Permanent loss of most voters: one surviving voter recovers the cluster from its own state. Replacement voters
    /// start at once.
    fn recover(&mut self) {
        self.names += 1;
        let request = (1 << 100) + (u128::from(self.names) << 32);
        if self.log.recover(Hlc(self.now << 16), request) {
            self.tally.recoveries += 1;
            // Responses of the lost voters that are still in flight are lost too.
            self.queue
                .retain(|_, event| !matches!(event, Event::Answer { .. }));
        }
    }

    /// Reports the leases and addresses of a node if a recovery requested them.
    pub(super) fn claim(&mut self, id: NodeId) {
        let (Some(recovered), Some(node)) = (self.log.asked.get(&id), self.nodes.get(&id)) else {
            return;
        };
        let claimed = Action::ReportLeases {
            node: id,
            recovered: *recovered,
            owned: node.owned(self.defect == Some(Defect::ClaimLess)),
        };
        let command = self.command(claimed);
        let delay = self.rng.random_range(1..3_000);
        self.after(delay, Event::Arrive { from: id, command });
    }

    fn partition(&mut self) {
        self.tally.partitions += 1;
        for node in self.nodes.values_mut() {
            let part = self.rng.random_range(0..2);
            if node.part.0 != part {
                node.part = (part, self.now);
            }
        }
    }

    fn heal(&mut self) {
        for node in self.nodes.values_mut() {
            if node.part.0 != 0 {
                node.part = (0, self.now);
            }
        }
    }

    /// Elects a voter that reaches a majority. It need not be the previous leader.
    fn elect(&mut self) {
        let voters: Vec<NodeId> = (1..=VOTERS).map(NodeId).collect();
        let reaches_most = |id: &NodeId| {
            let reached = voters.iter().filter(|other| self.can_reach(*id, **other));
            reached.count() as u64 > VOTERS / 2
        };
        let able: Vec<NodeId> = voters.iter().copied().filter(reaches_most).collect();
        let stays = self.log.leader.filter(|leader| able.contains(leader));
        let leader = match stays.filter(|_| self.rng.random_bool(0.8)) {
            Some(leader) => Some(leader),
            None if able.is_empty() => None,
            None => Some(able[self.rng.random_range(0..able.len())]),
        };
        if leader != self.log.leader {
            self.tally.elections += 1;
            self.tally.lost += self.log.elect(leader, || self.rng.random_bool(0.5));
            self.after(1, Event::Commit);
        }
    }

    fn exclude_node(&mut self, id: NodeId) {
        self.tally.exclude_node += 1;
        self.propose_at_leader(Action::RemoveMember { node: id });
        let now = self.instant();
        if let Some(node) = self.nodes.get_mut(&id).filter(|node| node.is_member()) {
            node.exclude_node = Some(now);
        }
        let receives_after = self.rng.random_range(1..REMOVAL_UNKNOWN_MILLIS);
        self.after(receives_after, Event::Stop(id));
        self.names += 1;
        self.admit(NodeId(100 + self.names));
    }

    pub(super) fn stop(&mut self, id: NodeId) {
        let Some(node) = self.nodes.remove(&id) else {
            return;
        };
        let since = node.exclude_node.unwrap_or(self.instant());
        for at in node.endpoints.into_iter().filter(|_| !node.is_unknown) {
            self.checks.holders.release(at);
            self.checks.cool_down.release(at, since);
        }
        self.gossip.forget(id);
    }

    fn remove_random_network(&mut self) {
        let networks: Vec<NetworkId> = self.log.state.networks().keys().copied().collect();
        if networks.len() > 2 {
            let id = networks[self.rng.random_range(0..networks.len())];
            self.propose_at_leader(Action::RemoveNetwork { id });
        }
    }

    pub(super) fn receive_networks(&mut self, id: NodeId) {
        let networks = self.log.state.networks();
        let now = self.instant();
        let Some(node) = self.nodes.get_mut(&id) else {
            return;
        };
        node.networks.clone_from(networks);
        node.network_states
            .retain(|network, _| networks.contains_key(network));
        let gone = node
            .endpoints
            .iter()
            .filter(|(of, _)| !networks.contains_key(of));
        let gone: Vec<(NetworkId, IpAddr)> = gone.copied().collect();
        for at in gone {
            node.endpoints.remove(&at);
            if !node.is_unknown {
                self.checks.holders.release(at);
                self.checks.cool_down.release(at, now);
            }
            self.gossip.write(id, Write { at, is_live: false });
        }
    }
}
