//! A barrier that returned `Everywhere` is correct: each node has the write if the requester knew its attachment and it
//! is still alive and attached.

use weft_core::{
    model::{Boot, NetworkId, NodeId},
    netdb::{BarrierId, BarrierResult, LogId, WriteId},
};
use weft_sim::Machine;

use super::Violation;
use crate::Simulation;

const PROPERTY: &str = "a completed barrier means that all nodes have the write";

/// A barrier, and the nodes that must have the write when it completes.
#[derive(Debug)]
struct RequestedBarrier {
    at: usize,
    id: BarrierId,
    version: WriteId,
    /// Machines and their boot numbers at the time of the request.
    members: Vec<(usize, Boot)>,
    is_everywhere: bool,
}

/// The requested barriers.
#[derive(Default, Debug)]
pub struct Barriers {
    asked: Vec<RequestedBarrier>,
    /// Barriers that completed because all nodes had the write, if at least one node had to have it.
    pub everywhere: u64,
    /// Barriers that timed out.
    pub late: u64,
}

impl Barriers {
    /// Records a barrier when it is requested.
    pub fn record_request(world: &mut Simulation, at: usize, asked: (BarrierId, WriteId)) {
        let (id, version) = asked;
        let network = version.log.network;
        let Some(node) = &world.machines[at].node else {
            return;
        };
        let known: Vec<NodeId> = node.netdb().attached(network).collect();
        let views = node.netdb().view_logs();
        // An attachment is known after its log entry has arrived; earlier the barrier cannot include the node.
        let is_known = |machine: &Machine| {
            let attached = machine.node.as_ref()?.netdb().written(network).ok()?.log;
            let scope = LogId {
                network: NetworkId::CLUSTER,
                epoch: 0,
                ..attached
            };
            let view = views.iter().find(|view| view.log == scope)?;
            Some(known.contains(&machine.id) && attached.epoch <= view.through)
        };
        let others = (0..world.machines.len()).filter(|other| *other != at);
        let members = others
            .map(|other| (other, &world.machines[other]))
            .filter(|(_, machine)| is_known(machine).unwrap_or(false))
            .map(|(other, machine)| (other, machine.disk.boot))
            .collect();
        world.observer.barriers.asked.push(RequestedBarrier {
            at,
            id,
            version,
            members,
            is_everywhere: false,
        });
    }

    /// Records the result of a barrier.
    pub fn note_ended(&mut self, at: usize, id: BarrierId, applied: &BarrierResult) {
        let found = self.asked.iter().position(|a| a.at == at && a.id == id);
        let Some(place) = found else {
            return;
        };
        match applied {
            BarrierResult::Everywhere => {
                self.everywhere += u64::from(!self.asked[place].members.is_empty());
                self.asked[place].is_everywhere = true;
            }
            BarrierResult::TimedOut(_) => {
                self.late += 1;
                self.asked.remove(place);
            }
        }
    }

    /// Removes the barriers of a stopped machine, and removes it from all other barriers.
    pub fn forget(&mut self, at: usize) {
        self.asked.retain(|asked| asked.at != at);
        for asked in &mut self.asked {
            asked.members.retain(|(member, _)| *member != at);
        }
    }

    /// Removes the barriers of a machine that left a network, and removes it from the other barriers of that network.
    pub fn forget_member(&mut self, at: usize, network: NetworkId) {
        self.asked
            .retain(|asked| asked.at != at || asked.version.log.network != network);
        for asked in &mut self.asked {
            if asked.version.log.network == network {
                asked.members.retain(|(member, _)| *member != at);
            }
        }
    }

    /// Removes a failed machine from the barriers of `at`, which considers it down.
    pub fn forget_dead(&mut self, at: usize, dead: usize) {
        for asked in self.asked.iter_mut().filter(|asked| asked.at == at) {
            asked.members.retain(|(member, _)| *member != dead);
        }
    }

    /// Checks the barriers that have completed since the last call.
    pub fn check(world: &mut Simulation) -> Result<(), Violation> {
        let asked = std::mem::take(&mut world.observer.barriers.asked);
        let (ended, waiting) = asked.into_iter().partition(|asked| asked.is_everywhere);
        world.observer.barriers.asked = waiting;
        let ended: Vec<RequestedBarrier> = ended;
        for asked in ended {
            for (member, boot) in &asked.members {
                check_member(world, &asked, (*member, *boot))?;
            }
        }
        Ok(())
    }
}

fn check_member(
    world: &Simulation,
    asked: &RequestedBarrier,
    member: (usize, Boot),
) -> Result<(), Violation> {
    let (member, boot) = member;
    let machine = &world.machines[member];
    let Some(node) = machine.node.as_ref().filter(|_| machine.disk.boot == boot) else {
        return Ok(());
    };
    let log = asked.version.log;
    let stored = node.netdb().logs().find(|(id, ..)| *id == log);
    let prefix = stored.map_or(0, |(_, prefix, _)| prefix);
    // A node that considers the owner down may have removed the log since.
    let is_alive = node.membership().is_alive(log.owner);
    if prefix < asked.version.seq && (is_alive || stored.is_some()) {
        return Err(Violation {
            property: PROPERTY,
            seen: format!(
                "machine {}: the barrier for entry {} of {log:?} completed, but machine {member} has the log only up to {prefix}",
                asked.at, asked.version.seq
            ),
        });
    }
    Ok(())
}
