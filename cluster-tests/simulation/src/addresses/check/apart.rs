//! Networks stay apart: an id or a VNI never means two networks, also not before and after a restore.

use std::collections::BTreeMap;

use weft_core::{
    allocator::Allocator,
    model::{Name, NetworkId, Vni},
};

use super::Violation;

/// The network that has had each id and each VNI. Each network of a run has another name.
#[derive(Default, Debug)]
pub struct NetworksApart {
    ids: BTreeMap<NetworkId, Name>,
    vnis: BTreeMap<Vni, Name>,
}

impl NetworksApart {
    /// Checks and records the networks of one state.
    pub fn check(&mut self, state: &Allocator) -> Result<(), Violation> {
        for network in state.networks().values() {
            let name = || network.name.clone();
            let mut owners = vec![self.ids.entry(network.id).or_insert_with(name).clone()];
            for vni in network.subnets.iter().filter_map(|subnet| subnet.vni) {
                owners.push(self.vnis.entry(vni).or_insert_with(name).clone());
            }
            if let Some(other) = owners.iter().find(|owner| **owner != network.name) {
                return Err(Violation {
                    property: "networks stay apart",
                    seen: format!("{} has the id or a VNI of {other}", network.name),
                });
            }
        }
        Ok(())
    }
}
