//! The input of a reconciliation.

use std::collections::{BTreeMap, BTreeSet};

use weft_controller::{ListedNetwork, engines::unapplied_options::unapplied_options};
use weft_core::model::{NetworkId, NetworkRecord};

use super::{listing::EngineNetwork, ownership::NetworkOwnership};
use crate::definition::added_options;

/// The networks of the engine and of the cluster.
pub(super) struct NetworkLists {
    /// The networks of the engine.
    pub(super) listed: Vec<EngineNetwork>,
    /// The networks of the cluster.
    pub(super) wanted: Vec<ListedNetwork>,
    /// The network of Weft for each listed network that has one.
    pub(super) ours: BTreeMap<String, NetworkId>,
    pub(super) ownership: NetworkOwnership,
    /// The networks with a removed copy that Compose may replace soon.
    pub(super) may_be_replaced: BTreeSet<NetworkId>,
}

impl NetworkLists {
    /// Returns the records of the cluster's networks.
    pub(super) fn records(&self) -> impl Iterator<Item = &NetworkRecord> {
        self.wanted.iter().map(|state| &state.network)
    }

    /// Returns whether the engine lists a network with this id.
    pub(super) fn has(&self, id: &str) -> bool {
        self.listed.iter().any(|listed| listed.id == id)
    }

    /// Returns the engine's network with this name.
    pub(super) fn named(&self, name: &str) -> Option<&EngineNetwork> {
        self.listed.iter().find(|listed| listed.name == name)
    }

    /// Returns the networks of the engine that belong to a network of Weft.
    pub(super) fn copies(&self) -> impl Iterator<Item = (&EngineNetwork, NetworkId)> {
        let listed = self.listed.iter();
        listed.filter_map(|network| Some((network, *self.ours.get(&network.id)?)))
    }

    /// Returns the unapplied options that only the engine's networks have, by the id of the network.
    pub(super) fn unapplied_options(&self) -> BTreeMap<String, Vec<String>> {
        let of_network = |network: &EngineNetwork| {
            let id = self.ours.get(&network.id)?;
            unapplied_options(&network.options, network.internal).first()?;
            let record = self.records().find(|record| record.id == *id)?;
            let added = added_options(record, &network.options);
            Some((
                network.id.clone(),
                unapplied_options(&added, network.internal),
            ))
        };
        self.listed.iter().filter_map(of_network).collect()
    }
}
