//! No node rejects a message as malformed: all nodes of a run follow the protocol, whatever faults occur.

use weft_core::netdb::RejectReason;

use super::Violation;
use crate::Simulation;

/// Reasons that no correct node causes, whatever faults occur. Other reasons are possible: a clock may be wrong, and a
/// node that lost its disk may receive logs of an earlier generation that it does not know.
const NEVER: [RejectReason; 3] = [
    RejectReason::Malformed,
    RejectReason::Inconsistent,
    RejectReason::Endless,
];

/// Checks that one machine, if it runs, has not rejected a message as malformed or inconsistent since its start, and has built
/// no record that exceeds a datagram.
pub fn no_message_is_malformed(world: &Simulation, at: usize) -> Result<(), Violation> {
    let Some(node) = &world.machines[at].node else {
        return Ok(());
    };
    if node.oversized_records() > 0 {
        return Err(Violation {
            property: "no record exceeds its datagram",
            seen: format!("machine {at} dropped {} records", node.oversized_records()),
        });
    }
    let stats = node.stats();
    let is_refused = |refusal: &RejectReason| stats.netdb.refused.contains_key(refusal);
    if stats.membership_errors == 0 && !NEVER.iter().any(is_refused) {
        return Ok(());
    }
    Err(Violation {
        property: "correct nodes send only valid messages",
        seen: format!(
            "machine {at} rejected messages {:?} (last of each reason: {:?}) and {} membership records",
            stats.netdb.refused, stats.netdb.refused_last, stats.membership_errors
        ),
    })
}
