//! The content of a log replica is determined by its position and its floor.
//!
//! For every key the replica holds the newest entry up to its position, except a delete at or below the floor, and no
//! other entries. Each entry equals the one that the owner wrote. The floor is never above the position.

use std::collections::BTreeMap;

use weft_core::{model::OwnedLogEntry, netdb::LogView};
use weft_sim::EntryAddress;

use super::{Violation, written::Write};
use crate::Simulation;

const PROPERTY: &str = "the position and floor of a log replica determine its content";

/// Checks one machine, if it runs.
pub fn logs_are_valid(world: &Simulation, at: usize) -> Result<(), Violation> {
    let Some(node) = &world.machines[at].node else {
        return Ok(());
    };
    for view in node.netdb().view_logs() {
        let written = world.observer.written.log(&view.log);
        check(&view, written).map_err(|seen| Violation {
            property: PROPERTY,
            seen: format!("machine {at}, {:?}: {seen}", view.log),
        })?;
    }
    Ok(())
}

fn check(view: &LogView, written: Option<&BTreeMap<u64, Write>>) -> Result<(), String> {
    if view.floor > view.through {
        return Err(format!(
            "floor {} is above the log position {}",
            view.floor, view.through
        ));
    }
    if let Some(log_entry) = view
        .entries
        .iter()
        .find(|log_entry| log_entry.seq > view.through)
    {
        return Err(format!(
            "entry {} is stored above the log position {}",
            log_entry.seq, view.through
        ));
    }
    // The checkers do not record the writes of the cluster scope.
    let Some(written) = written else {
        return Ok(());
    };
    let mut newest: BTreeMap<&EntryAddress, u64> = BTreeMap::new();
    for (seq, (address, _)) in written.range(..=view.through) {
        newest.insert(address, *seq);
    }
    for log_entry in &view.entries {
        let address = (
            view.log.network,
            log_entry.table.clone(),
            log_entry.key.clone(),
        );
        let wrote = written.get(&log_entry.seq);
        if wrote != Some(&(address.clone(), log_entry.value.clone())) {
            return Err(format!(
                "stores {log_entry:?}, but its owner wrote {wrote:?}"
            ));
        }
        if newest.get(&address) != Some(&log_entry.seq) {
            return Err(format!(
                "stores {log_entry:?} although the log has a later entry for its key"
            ));
        }
    }
    let stored = |seq: u64| {
        view.entries
            .iter()
            .any(|log_entry: &OwnedLogEntry| log_entry.seq == seq)
    };
    for (address, seq) in newest {
        let is_delete = written[&seq].1.is_none();
        let is_forgotten = is_delete && seq <= view.floor;
        if !stored(seq) && !is_forgotten {
            return Err(format!(
                "entry {seq} of {address:?} is missing, floor {}",
                view.floor
            ));
        }
    }
    Ok(())
}
