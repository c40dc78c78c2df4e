//! Executes the steps that change forwarding and neighbour entries, in batches.

use super::expected::Object;
use crate::{
    DataplaneError, Step,
    core::model::{NetworkId, Vni},
    linux::{
        NetworkNamespace,
        kernel::{
            fdb, neighbour,
            netlink::{self, NetlinkChange},
        },
    },
};

/// Returns the VNI of a step that changes a forwarding or neighbour entry. Such steps can be executed in any order.
pub(crate) fn tunnel_of(step: &Step) -> Option<Vni> {
    match *step {
        Step::SetFdb { vni, .. }
        | Step::RemoveFdb { vni, .. }
        | Step::SetNeighbour { vni, .. }
        | Step::RemoveNeighbour { vni, .. } => Some(vni),
        Step::SetAllowlist { .. }
        | Step::RemoveAllowlist(_)
        | Step::AddLink(..)
        | Step::UpdateLink(..)
        | Step::RemoveLink(_) => None,
    }
}

/// Executes steps for forwarding and neighbour entries.
pub(crate) async fn execute_entry_steps(
    network: NetworkId,
    space: &NetworkNamespace,
    steps: &[Step],
) -> Result<(), DataplaneError> {
    let (mut changes, mut added) = (Vec::new(), Vec::new());
    for step in steps {
        let tunnel = tunnel_of(step).and_then(|vni| space.expected.tunnel(vni));
        let tunnel = tunnel.ok_or(DataplaneError::LinkGone(network))?;
        let Some((change, entry, exists)) = change_entry(tunnel, step) else {
            continue;
        };
        changes.push(change);
        match exists {
            true => added.push(entry),
            false => space.expected.remove(&entry),
        }
    }
    for entry in added {
        space.expected.add(entry);
    }
    let executed = space.netlink.execute_all(changes).await;
    executed.map_err(|(number, error)| {
        netlink::refused_in(network, format!("execute {:?}", steps.get(number)))(error)
    })
}

/// Returns the change for a step, its entry, and whether the entry exists afterwards.
fn change_entry(tunnel: u32, step: &Step) -> Option<(NetlinkChange, Object, bool)> {
    let fdb = |mac| Object::Fdb(tunnel, mac);
    let neighbour = |address| Object::Neighbour(tunnel, address);
    match *step {
        Step::SetFdb { mac, vtep, .. } => Some((fdb::set(tunnel, mac, vtep), fdb(mac), true)),
        Step::RemoveFdb { mac, .. } => Some((fdb::remove(tunnel, mac), fdb(mac), false)),
        Step::SetNeighbour { address, mac, .. } => {
            let change = neighbour::set(tunnel, address, mac);
            Some((change, neighbour(address), true))
        }
        Step::RemoveNeighbour { address, .. } => {
            let change = neighbour::remove(tunnel, address);
            Some((change, neighbour(address), false))
        }
        Step::SetAllowlist { .. }
        | Step::RemoveAllowlist(_)
        | Step::AddLink(..)
        | Step::UpdateLink(..)
        | Step::RemoveLink(_) => None,
    }
}
