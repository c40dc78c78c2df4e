//! Backups of the allocator's state, and restores. Unlike a lagging voter, a backup may lack members and removals, and can be restored
//! more than once.

use weft_core::{
    allocator::{Action, Proposal, ReceivedLog, StateComparison},
    model::{Hlc, NodeId},
};

use super::{
    Defect, Violation,
    event::Event,
    node::Node,
    world::{World, admission},
};

impl World {
    /// Replaces the state by the last backup. The members repeat the removals that they know.
    pub(super) fn restore(&mut self) {
        let Some(backup) = self.backup.clone() else {
            return;
        };
        self.log.state = backup;
        let is_removed = |node: &NodeId| !self.nodes.get(node).is_some_and(Node::is_member);
        let removed: Vec<NodeId> = self
            .log
            .state
            .members()
            .keys()
            .copied()
            .filter(is_removed)
            .collect();
        self.names += 1;
        let request = (1 << 100) + (u128::from(self.names) << 32);
        if self.defect != Some(Defect::RestoreWithoutRecovery) {
            self.log.recover_state(Hlc(self.now << 16), request);
        }
        for node in removed {
            self.apply_at_once(Action::RemoveMember { node });
        }
        self.tally.restores += 1;
        self.queue
            .retain(|_, event| !matches!(event, Event::Answer { .. }));
        // The leader cannot wait for a node that it does not know. The addresses of such a node count again after its report.
        for node in self.nodes.values_mut() {
            if !node.is_unknown && !self.log.state.members().contains_key(&node.id) {
                node.is_unknown = true;
                for at in &node.endpoints {
                    self.checks.holders.release(*at);
                }
            }
        }
    }

    /// Admits a node that the restored state lacks, and leases the addresses of its endpoints. An endpoint is removed if its address
    /// is not free.
    pub(super) fn readmit(&mut self, id: NodeId) -> Result<(), Violation> {
        let Some(node) = self
            .nodes
            .get_mut(&id)
            .filter(|node| node.is_unknown && node.is_member())
        else {
            return Ok(());
        };
        node.restart();
        let endpoints = node.endpoints.clone();
        self.apply_at_once(admission(id));
        // Until all reports have arrived, the leader leases no address.
        let now = Hlc(self.now << 16);
        if self.log.state.compare(id, ReceivedLog::default(), now) != StateComparison::Complete {
            return Ok(());
        }
        for at @ (network, address) in endpoints {
            let lease = Action::LeaseAddress {
                network,
                node: id,
                address,
            };
            if self.apply_at_once(lease) || self.defect == Some(Defect::KeepUnleased) {
                self.checks.holders.take(at, id)?;
            } else {
                self.tally.conflicts += 1;
                self.remove(id, at);
            }
        }
        self.tally.readmitted += 1;
        self.nodes
            .entry(id)
            .and_modify(|node| node.is_unknown = false);
        Ok(())
    }

    /// Returns whether the command was accepted.
    fn apply_at_once(&mut self, action: Action) -> bool {
        let command = Proposal {
            at: Hlc(self.now << 16),
            ..self.command(action)
        };
        let applied = self.log.state.apply(&command);
        self.log.state.take_new_entries();
        if let Action::RemoveMember { node } = command.action {
            self.log.asked.remove(&node);
        }
        applied.is_ok()
    }
}
