//! A deleted or replaced value never reappears on a node that has received the delete or the newer value, however old the
//! copies that still circulate, until the owner writes the value again.

use std::collections::BTreeMap;

use weft_core::{
    model::{NodeId, Value},
    watch::WatchFilter,
};
use weft_sim::EntryAddress;

use super::Violation;
use crate::Simulation;

const PROPERTY: &str = "a deleted value does not reappear";

/// Checks one machine, if it runs.
pub fn no_entry_reappears(world: &Simulation, at: usize) -> Result<(), Violation> {
    let Some(node) = &world.machines[at].node else {
        return Ok(());
    };
    let mut newest: BTreeMap<(NodeId, &EntryAddress), (u64, &Option<Value>)> = BTreeMap::new();
    // Sorted by log id, so that a later generation overrides an earlier one.
    let views = node.netdb().view_logs();
    for view in views.iter().filter(|view| view.shown) {
        let written = world.observer.written.log(&view.log);
        let had = written.into_iter().flat_map(|it| it.range(..=view.through));
        for (seq, (address, value)) in had {
            newest.insert((view.log.owner, address), (*seq, value));
        }
    }
    for entry in node.list(&WatchFilter::default()).0 {
        let address = (entry.network, entry.table, entry.key);
        let Some((seq, value)) = newest.get(&(entry.owner, &address)) else {
            continue;
        };
        if value.as_ref() != Some(&entry.value) {
            let seen = format!(
                "machine {at} shows {:?} of {address:?} by node {}, although its entry {seq} set it to {value:?}",
                entry.value, entry.owner
            );
            return Err(Violation {
                property: PROPERTY,
                seen,
            });
        }
    }
    Ok(())
}
