//! After the recovery phase the nodes that each node considers alive are exactly the running ones.

use std::collections::BTreeSet;

use weft_core::{membership::MemberStatus, model::NodeId};

use super::Violation;
use crate::Simulation;

/// Checks all running machines.
pub fn members_agree(world: &Simulation) -> Result<(), Violation> {
    let running = world.running();
    let ids: BTreeSet<NodeId> = running.iter().map(|at| world.machines[*at].id).collect();
    for at in running {
        let node = world.machines[at].node.as_ref().expect("it runs");
        let me = world.machines[at].id;
        let alive: BTreeSet<NodeId> = node.membership().alive().chain([me]).collect();
        if alive != ids {
            return Err(Violation {
                property: "every node knows the live members",
                seen: format!("machine {at} considers {alive:?} alive, but {ids:?} are running"),
            });
        }
    }
    Ok(())
}

/// Checks that no member is suspect after a long recovery phase: each running node has refuted its suspicions, even if the
/// suspecting node has failed.
pub fn no_member_is_suspected(world: &Simulation) -> Result<(), Violation> {
    for at in world.running() {
        let node = world.machines[at].node.as_ref().expect("it runs");
        let mut members = node.membership().members();
        if let Some(suspect) = members.find(|member| member.state == MemberStatus::Suspect) {
            return Err(Violation {
                property: "every suspicion ends",
                seen: format!("machine {at} still has the suspect member {suspect:?}"),
            });
        }
    }
    Ok(())
}
