//! How the Compose projects of this host use their networks.
//!
//! `docker compose down` and a prune both remove a network, and both can leave containers that refer to it. Only `down` also removes the
//! containers of the services that have run.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use weft_controller::{Controller, PROJECT_LABEL};
use weft_core::model::{NetworkId, NetworkRecord};

use super::{
    ReconcileError,
    container_list::ContainerSummary,
    copy_decision::ProjectFacts,
    listing::EngineNetwork,
    records::{self, EngineRecord},
};
use crate::docker::definition::project_of;

/// The networks of the Compose projects that have run on this host.
pub(super) struct ProjectNetworks {
    /// Whether the project has used the network here. Release 0.5.0 reads this part too.
    is_used: BTreeMap<NetworkId, bool>,
    uses: NetworkUses,
}

#[derive(Serialize, Deserialize, Clone, Default, PartialEq)]
struct NetworkUses(BTreeMap<NetworkId, NetworkUse>);

#[derive(Serialize, Deserialize, Clone, Default, PartialEq)]
#[serde(default)]
struct NetworkUse {
    /// The services that had a container in the network when one of them was last seen running.
    services: BTreeSet<String>,
    /// Whether a container outside the project has used the network.
    has_other_users: bool,
    /// Whether Weft has created the copy after `down`.
    is_restored: bool,
}

/// A container, as far as it matters here.
pub(super) struct NetworkUser<'a> {
    pub(super) project: Option<&'a String>,
    /// `None` for a container of `docker compose run`, which `down` may leave.
    pub(super) service: Option<&'a String>,
    pub(super) is_running: bool,
    /// The names of its networks.
    pub(super) networks: Vec<&'a str>,
}

/// Returns [`NetworkUser::service`] from the values of these labels of Compose.
pub(super) fn service_of<'a>(
    service: Option<&'a String>,
    one_off: Option<&String>,
) -> Option<&'a String> {
    service.filter(|_| one_off.is_none_or(|value| !value.eq_ignore_ascii_case("true")))
}

impl EngineRecord for NetworkUses {
    const KEY: &'static str = "docker.projects";
}

impl ProjectNetworks {
    pub(super) async fn read(controller: &Controller) -> Result<Self, ReconcileError> {
        Ok(Self {
            is_used: controller.engine.notes().await?.of_projects,
            uses: records::read(controller).await?,
        })
    }

    /// Changes the stored state.
    pub(super) async fn change(
        controller: &Controller,
        change: impl FnOnce(&mut Self),
    ) -> Result<(), ReconcileError> {
        let mut all = Self::read(controller).await?;
        change(&mut all);
        let Self { is_used, uses } = all;
        records::change(controller, |stored| *stored = uses).await?;
        let engine = &controller.engine;
        Ok(engine
            .change_notes(|notes| notes.of_projects = is_used)
            .await?)
    }

    /// Notes how containers use the copies. If one of them runs, they include all that run.
    pub(super) async fn record_users<'a>(
        controller: &Controller,
        copies: impl Iterator<Item = (&'a EngineNetwork, NetworkId)>,
        containers: impl Iterator<Item = NetworkUser<'a>>,
    ) -> Result<(), ReconcileError> {
        let copies = Vec::from_iter(copies.filter_map(|(copy, network)| {
            Some((network, copy.name.as_str(), copy.labels.get(PROJECT_LABEL)?))
        }));
        if copies.is_empty() {
            return Ok(());
        }
        let containers = Vec::from_iter(containers);
        let changed = Self::change(controller, |all| {
            for (network, name, project) in copies {
                all.add_users(network, name, project, &containers);
            }
        });
        changed.await
    }

    fn add_users(
        &mut self,
        network: NetworkId,
        name: &str,
        project: &String,
        containers: &[NetworkUser<'_>],
    ) {
        let is_own = |container: &&NetworkUser<'_>| container.project == Some(project);
        if !containers.iter().any(|container| is_own(&container))
            && !self.is_used.contains_key(&network)
        {
            return;
        }
        let users = containers.iter();
        let (own, others): (Vec<_>, Vec<_>) = users
            .filter(|container| container.networks.contains(&name))
            .partition(is_own);
        *self.is_used.entry(network).or_default() |= !own.is_empty();
        let used = self.uses.0.entry(network).or_default();
        used.has_other_users |= !others.is_empty();
        // The file may have lost a service. A running one remains, which `down` must remove.
        if own
            .iter()
            .any(|container| container.is_running && container.service.is_some())
        {
            used.services.clear();
        }
        used.services
            .extend(own.iter().filter_map(|own| own.service.cloned()));
    }

    /// Notes that Compose has created the copy of a network.
    pub(super) fn set_created(&mut self, network: NetworkId) {
        self.is_used.insert(network, true);
        let used = self.uses.0.entry(network).or_default();
        used.services.clear();
        used.is_restored = false;
    }

    /// Notes that Weft creates the copy of a network after `down`.
    pub(super) fn set_restored(&mut self, network: NetworkId) {
        let used = self.uses.0.entry(network).or_default();
        used.services.clear();
        used.is_restored = true;
    }

    /// Returns whether the project has been started in a copy that Weft has created after `down`.
    pub(super) fn is_in_restored_copy(&self, network: NetworkId) -> bool {
        let used = self.uses.0.get(&network);
        used.is_some_and(|used| used.is_restored && !used.services.is_empty())
    }

    /// Returns whether the project of a network has run on this host.
    pub(super) fn contains(&self, network: NetworkId) -> bool {
        self.is_used.contains_key(&network)
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(&NetworkId) -> bool) {
        self.is_used.retain(|network, _| is_kept(network));
        self.uses
            .0
            .retain(|network, _| self.is_used.contains_key(network));
    }

    /// Returns `None` unless the project of a network has run on this host. `containers` has all containers of the engine.
    pub(super) fn facts(
        &self,
        record: &NetworkRecord,
        containers: &[ContainerSummary],
        is_leased_elsewhere: bool,
    ) -> Option<ProjectFacts> {
        let is_used = *self.is_used.get(&record.id)?;
        let project = project_of(record)?;
        let used = self.uses.0.get(&record.id).cloned().unwrap_or_default();
        let (own, others): (Vec<_>, Vec<_>) = containers
            .iter()
            .map(ContainerSummary::as_user)
            .partition(|container| container.project == Some(&project));
        let is_gone = |service: &String| own.iter().all(|own| own.service != Some(service));
        let refers =
            |container: &NetworkUser<'_>| container.networks.contains(&record.name.as_str());
        Some(ProjectFacts {
            is_down: if is_used {
                used.services.is_empty() || used.services.iter().any(is_gone)
            } else {
                own.is_empty()
            },
            has_other_containers: others.iter().any(refers),
            is_needed_by_others: used.has_other_users || is_leased_elsewhere,
        })
    }
}
