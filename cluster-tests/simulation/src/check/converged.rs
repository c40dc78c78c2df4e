//! After the recovery phase each attached node shows exactly the entries of live owners: no entry is lost, no deleted entry
//! reappears.

use std::collections::{BTreeMap, BTreeSet};

use weft_core::{
    model::{Key, NetworkId, NodeId, TableName, Value},
    watch::WatchFilter,
};

use super::Violation;
use crate::Simulation;

const PROPERTY: &str = "every node shows exactly the entries of live owners";

/// The expected entries of a network: for each key the values stored by its owners, one of which must be visible.
type Expected = BTreeMap<(TableName, Key), BTreeSet<(NodeId, Value)>>;

/// Checks all running machines.
pub fn converged(world: &Simulation) -> Result<(), Violation> {
    let networks: BTreeSet<NetworkId> = world
        .machines
        .iter()
        .flat_map(|machine| &machine.disk.attached)
        .copied()
        .collect();
    for network in networks {
        let expected = expected(world, network);
        let mut winners = BTreeMap::new();
        for at in world.running() {
            if world.machines[at].disk.attached.contains(&network) {
                check_machine(world, (at, network), &expected, &mut winners)?;
            }
        }
    }
    Ok(())
}

fn expected(world: &Simulation, network: NetworkId) -> Expected {
    let mut expected = Expected::new();
    for at in world.running() {
        let disk = &world.machines[at].disk;
        if !disk.attached.contains(&network) {
            continue;
        }
        for ((of, table, key), value) in &disk.entries {
            if *of == network {
                let holders = expected.entry((table.clone(), key.clone())).or_default();
                holders.insert((world.machines[at].id, value.clone()));
            }
        }
    }
    expected
}

fn check_machine(
    world: &Simulation,
    place: (usize, NetworkId),
    expected: &Expected,
    winners: &mut BTreeMap<(TableName, Key), (NodeId, Value)>,
) -> Result<(), Violation> {
    let (at, network) = place;
    let violation = |seen: String| Violation {
        property: PROPERTY,
        seen: format!(
            "at {:?}, machine {at}, network {network}: {seen}",
            world.now()
        ),
    };
    let node = world.machines[at].node.as_ref().expect("it runs");
    let filter = WatchFilter {
        network: Some(network),
        ..WatchFilter::default()
    };
    let (entries, _) = node.list(&filter);
    let seen: BTreeSet<_> = entries
        .iter()
        .map(|entry| (entry.table.clone(), entry.key.clone()))
        .collect();
    if let Some(missing) = expected.keys().find(|key| !seen.contains(key)) {
        return Err(violation(format!("{missing:?} is missing")));
    }
    for entry in entries {
        let key = (entry.table, entry.key);
        let shown = (entry.owner, entry.value);
        let holders = expected.get(&key).ok_or_else(|| {
            violation(format!(
                "{key:?} of node {} is visible, but no owner stores it",
                shown.0
            ))
        })?;
        if !holders.contains(&shown) {
            return Err(violation(format!(
                "{key:?} shows {shown:?}, its owners store {holders:?}"
            )));
        }
        let winner = winners.entry(key.clone()).or_insert_with(|| shown.clone());
        if *winner != shown {
            return Err(violation(format!(
                "{key:?} shows {shown:?}, on another node {winner:?}"
            )));
        }
    }
    Ok(())
}
