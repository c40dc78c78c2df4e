//! A node rejoins with a new identity only if another node marked it as down. In the recovery phase no node is marked as
//! down.

use std::collections::BTreeSet;

use weft_core::{membership::MembershipEvent, model::NodeId};

use super::Violation;

const PROPERTY: &str = "no healthy node is marked as down or has to rejoin";

/// Nodes marked as down, and nodes that rejoined without that.
#[derive(Default, Debug)]
pub struct Renewals {
    down: BTreeSet<NodeId>,
    /// Number of nodes that rejoined with a new identity.
    pub renewed: u64,
    is_fault_free: bool,
    violation: Option<String>,
}

impl Renewals {
    /// Records a membership event of a machine.
    pub fn note(&mut self, at: usize, event: &MembershipEvent) {
        match event {
            MembershipEvent::Down(node) => {
                self.down.insert(*node);
                if self.is_fault_free {
                    self.violate(format!(
                        "machine {at} marked node {node} as down in the recovery phase"
                    ));
                }
            }
            MembershipEvent::Rejoined(identity) => {
                self.renewed += 1;
                if !self.down.remove(&identity.node) {
                    self.violate(format!(
                        "machine {at} rejoined as {identity:?}, although no node had marked it as down"
                    ));
                }
            }
            MembershipEvent::Up(_)
            | MembershipEvent::Left(_)
            | MembershipEvent::Moved(..)
            | MembershipEvent::DuplicateId { .. } => {}
        }
    }

    /// Starts the recovery phase: from now on no node may be marked as down.
    pub fn note_end_of_faults(&mut self) {
        self.is_fault_free = true;
    }

    fn violate(&mut self, seen: String) {
        self.violation.get_or_insert(seen);
    }

    /// Checks the property.
    pub fn check(&self) -> Result<(), Violation> {
        Violation::fail_if_some(PROPERTY, self.violation.as_ref())
    }
}
