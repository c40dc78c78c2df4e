//! Which networks of the engine were Weft's, and which names belonged to other networks.
//!
//! A name is no identity: a bridge of this host can have the name of a network of the cluster. The engine forgets a removed network, but
//! its stopped containers and its Compose project still use its name.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weft_controller::{Controller, PROJECT_LABEL};
use weft_core::model::NetworkId;

use super::{
    ReconcileError,
    container_list::ContainerSummary,
    listing::EngineNetwork,
    records::{self, EngineRecord},
};

/// The key of a record that exists while the engine has networks of Weft, or containers that refer to them.
#[doc(hidden)]
pub const COPIES_RECORD: &str = "docker.copies";
/// Maximum number of removed networks of other drivers. Beyond it, the oldest is forgotten, and its name is free for a copy.
const REMOVED_MAX: usize = 512;

#[derive(Default)]
pub(super) struct NetworkOwnership {
    copies: CopyIds,
    others: OtherNetworks,
}

/// The ids of Weft's networks. A removed one stays while a container refers to it.
#[derive(Serialize, Deserialize, Clone, Default, PartialEq)]
struct CopyIds(BTreeSet<String>);

/// The networks of other drivers, the oldest first. A removed one stays if it is from Compose or has clashed, or while a container
/// refers to it.
#[derive(Serialize, Deserialize, Clone, Default, PartialEq)]
struct OtherNetworks(Vec<OtherNetwork>);

#[derive(Serialize, Deserialize, Clone, Default, PartialEq)]
#[serde(default)]
pub(super) struct OtherNetwork {
    name: String,
    /// The Compose project that has created it.
    pub(super) project: Option<String>,
    /// The network of the cluster that had its name at the same time.
    pub(super) clashed_with: Option<NetworkId>,
}

impl OtherNetwork {
    /// Returns whether it may return, even if no container refers to it.
    fn may_return(&self) -> bool {
        self.project.is_some() || self.clashed_with.is_some()
    }
}

impl EngineRecord for CopyIds {
    const KEY: &'static str = COPIES_RECORD;
}

impl EngineRecord for OtherNetworks {
    const KEY: &'static str = "docker.other-networks";
}

impl NetworkOwnership {
    pub(super) async fn read(controller: &Controller) -> Result<Self, ReconcileError> {
        Ok(Self {
            copies: records::read(controller).await?,
            others: records::read(controller).await?,
        })
    }

    /// Stores the changes, unless there are none.
    pub(super) async fn write(&self, controller: &Controller) -> Result<(), ReconcileError> {
        records::change(controller, |stored: &mut CopyIds| {
            stored.clone_from(&self.copies);
        })
        .await?;
        records::change(controller, |stored: &mut OtherNetworks| {
            stored.clone_from(&self.others);
        })
        .await?;
        Ok(())
    }

    /// Adds networks that belong to Weft, or did so.
    pub(super) fn add_copies(&mut self, ids: impl IntoIterator<Item = String>) {
        self.copies.0.extend(ids);
    }

    /// Adds the networks that the engine lists. `in_cluster` returns the cluster's network with a name.
    pub(super) fn add_listed(
        &mut self,
        listed: &[EngineNetwork],
        driver: &str,
        in_cluster: impl Fn(&str) -> Option<NetworkId>,
    ) {
        let (ours, others): (Vec<_>, Vec<_>) =
            listed.iter().partition(|network| network.driver == driver);
        let known = &mut self.others.0;
        for network in &others {
            let at = known.iter().position(|other| other.name == network.name);
            let at = at.unwrap_or_else(|| {
                known.push(OtherNetwork::default());
                known.len() - 1
            });
            known[at] = OtherNetwork {
                name: network.name.clone(),
                project: network.labels.get(PROJECT_LABEL).cloned(),
                clashed_with: in_cluster(&network.name).or(known[at].clashed_with),
            };
        }
        known.retain(|other| ours.iter().all(|network| network.name != other.name));
        let mut excess = known.len().saturating_sub(others.len() + REMOVED_MAX);
        known.retain(|other| {
            let is_evicted = excess > 0 && !is_listed(listed, &other.name);
            excess -= usize::from(is_evicted);
            !is_evicted
        });
        self.add_copies(ours.iter().map(|network| network.id.clone()));
    }

    /// Returns whether [`Self::forget_unused`] may have an effect.
    pub(super) fn has_removed(&self, listed: &[EngineNetwork]) -> bool {
        let is_removed = |id: &String| listed.iter().all(|network| network.id != *id);
        let mut others = self.others.0.iter();
        self.copies.0.iter().any(is_removed)
            || others.any(|other| !other.may_return() && !is_listed(listed, &other.name))
    }

    /// Forgets the removed networks that are no longer needed. `containers` has all containers of the engine.
    pub(super) fn forget_unused(
        &mut self,
        listed: &[EngineNetwork],
        containers: &[ContainerSummary],
    ) {
        let references = || containers.iter().flat_map(ContainerSummary::networks);
        let copies = &mut self.copies.0;
        self.others.0.retain(|other| {
            other.may_return()
                || is_listed(listed, &other.name)
                || references().any(|(name, id)| name == other.name && !copies.contains(id))
        });
        copies.retain(|copy| {
            listed.iter().any(|network| network.id == *copy)
                || references().any(|(_, id)| id == copy.as_str())
        });
    }

    /// Returns whether the network with this id is one of Weft, or was one.
    pub(super) fn is_copy(&self, id: &str) -> bool {
        self.copies.0.contains(id)
    }

    /// Returns the last network with this name, if it had another driver.
    pub(super) fn other(&self, name: &str) -> Option<&OtherNetwork> {
        self.others.0.iter().find(|other| other.name == name)
    }
}

fn is_listed(listed: &[EngineNetwork], name: &str) -> bool {
    listed.iter().any(|network| network.name == name)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn removed_network_is_kept_for_its_containers_or_its_project() {
        let mut ownership = NetworkOwnership::default();
        let listed = [
            network("used", "bridge", None),
            network("unused", "bridge", None),
            network("shop", "bridge", Some("shop")),
            network("app", "weft", None),
            network("idle", "weft", None),
        ];
        ownership.add_listed(&listed, "weft", |_| None);
        let networks = json!({"used": {"NetworkID": "used"}, "app": {"NetworkID": "app"}});
        let container = from_value(json!({"NetworkSettings": {"Networks": networks}})).unwrap();

        ownership.forget_unused(&[], &[container]);

        let is_other = ["used", "unused", "shop"].map(|name| ownership.other(name).is_some());
        assert_eq!(is_other, [true, false, true]);
        assert_eq!(
            ["app", "idle"].map(|id| ownership.is_copy(id)),
            [true, false]
        );
    }

    #[test]
    fn network_of_weft_takes_a_name() {
        let mut ownership = NetworkOwnership::default();
        ownership.add_listed(&[network("shop", "bridge", Some("shop"))], "weft", |_| None);

        ownership.add_listed(&[network("shop", "weft", Some("shop"))], "weft", |_| None);

        assert!(ownership.other("shop").is_none());
    }

    #[test]
    fn oldest_removed_network_is_forgotten_at_the_limit() {
        let mut ownership = NetworkOwnership::default();
        let of_compose = |name: &str| network(name, "bridge", Some("ci"));

        for number in 0..=REMOVED_MAX + 1 {
            let listed = [of_compose("lasting"), of_compose(&number.to_string())];
            ownership.add_listed(&listed, "weft", |_| None);
        }

        let is_known = ["lasting", "0", "1"].map(|name| ownership.other(name).is_some());
        assert_eq!(is_known, [true, false, true]);
    }

    fn network(name: &str, driver: &str, project: Option<&str>) -> EngineNetwork {
        let labels = project.map(|project| json!({ PROJECT_LABEL: project }));
        from_value(json!({"Id": name, "Name": name, "Driver": driver, "Labels": labels})).unwrap()
    }
}
