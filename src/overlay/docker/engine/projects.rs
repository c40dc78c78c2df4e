//! How the Compose projects of this host use their networks.
//!
//! `docker compose down` and a prune both remove a network, and both can leave containers that refer to it. Only `down` also removes the
//! containers of the services that have run.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::json;
use weft_controller::{Controller, PROJECT_LABEL};
use weft_core::model::{NetworkId, NetworkRecord};

use super::{
    ReconcileError,
    access::EngineAccess,
    container_list::{ContainerSummary, list_containers},
    copy_decision::ProjectFacts,
    copy_faults::ignored_changes,
    listing::EngineNetwork,
    records::{self, EngineRecord},
    removals::HASH_LABEL,
};
use crate::definition::project_of;

pub(super) const SERVICE_LABEL: &str = "com.docker.compose.service";
pub(super) const ONE_OFF_LABEL: &str = "com.docker.compose.oneoff";
/// The first version of Compose that compares the [hash](HASH_LABEL) of a network with its file.
const REPLACES_SINCE: [u32; 2] = [2, 32];
/// Maximum number of removed networks with a stored use. Beyond it, the project counts as new on this host.
const REMOVED_MAX: usize = 512;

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
    /// The names of the network and of its project. They identify its successor, which has another id.
    names: Option<(String, String)>,
    /// The services that had a container in the network when one of them was last seen running.
    services: BTreeSet<String>,
    /// Whether a container outside the project has used the network.
    has_other_users: bool,
    /// The services that have lost their containers while the copy stayed.
    removed: BTreeSet<String>,
    /// Whether the copy was there at an `up` that should have created it, because it was in use or was restored.
    has_outlived_down: bool,
    /// Whether the project's version of Compose replaces a network that differs from its file.
    replaces_networks: bool,
}

/// A container, as far as it matters here.
pub(super) struct NetworkUser<'a> {
    pub(super) project: Option<&'a String>,
    /// `None` for a container of `docker compose run`, which `down` may leave.
    pub(super) service: Option<&'a String>,
    /// The version of Compose that has created it.
    pub(super) compose_version: Option<&'a String>,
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

impl NetworkUse {
    /// The engine does not show `down`. It is assumed if most services are gone at the same time, or when a removed one returns. An
    /// update creates a container before it removes the former one.
    fn add_removed(&mut self, service: &str, remaining: &BTreeSet<&String>) {
        self.removed.insert(service.to_owned());
        self.removed.retain(|removed| !remaining.contains(removed));
        if self.removed.len() > remaining.len() {
            self.removed.clear();
            self.has_outlived_down = true;
        }
    }
}

impl NetworkUser<'_> {
    fn replaces_networks(&self) -> bool {
        let version = self.compose_version.map_or("", String::as_str);
        let numbers = version.trim_start_matches('v').split('.');
        let numbers = numbers.map_while(|number| number.parse::<u32>().ok());
        numbers.ge(REPLACES_SINCE)
    }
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
    ///
    /// Returns a warning for each copy that ignores the changes in its project's file.
    pub(super) async fn record_users<'a>(
        controller: &Controller,
        copies: impl Iterator<Item = (&'a EngineNetwork, NetworkId)>,
        containers: impl Iterator<Item = NetworkUser<'a>>,
    ) -> Result<Vec<String>, ReconcileError> {
        let copies =
            Vec::from_iter(copies.filter_map(|(copy, network)| {
                Some((network, copy, copy.labels.get(PROJECT_LABEL)?))
            }));
        let mut warnings = Vec::new();
        if copies.is_empty() {
            return Ok(warnings);
        }
        let containers = Vec::from_iter(containers);
        let changed = Self::change(controller, |all| {
            for (network, copy, project) in copies {
                all.add_users(network, &copy.name, project, &containers);
                let runs_there = |user: &NetworkUser<'_>| {
                    user.is_running
                        && user.project == Some(project)
                        && user.networks.contains(&copy.name.as_str())
                };
                if all.ignores_changes(network, copy) && containers.iter().any(runs_there) {
                    warnings.push(ignored_changes(&copy.name, project));
                }
            }
        });
        changed.await?;
        Ok(warnings)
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
        if !own.is_empty() {
            used.names = Some((name.to_owned(), project.clone()));
        }
        // The file may have lost a service. A running one remains, which `down` must remove.
        let running = own
            .iter()
            .filter(|own| own.is_running && own.service.is_some());
        let mut services = running.clone().filter_map(|own| own.service);
        used.has_outlived_down |= services.any(|service| used.removed.contains(service));
        if let Some(replaces) = running.map(|own| own.replaces_networks()).max() {
            used.services.clear();
            used.replaces_networks = replaces;
        }
        used.services
            .extend(own.iter().filter_map(|own| own.service.cloned()));
    }

    /// Notes the removal of a container, with the labels in its event. `down` keeps a network in which another container runs.
    pub(super) async fn record_removal(
        engine: &EngineAccess,
        copies: impl Iterator<Item = (&EngineNetwork, NetworkId)>,
        labels: &BTreeMap<String, String>,
        existed: impl Fn(&ContainerSummary) -> bool,
    ) -> Result<(), ReconcileError> {
        let project = labels.get(PROJECT_LABEL);
        let service = service_of(labels.get(SERVICE_LABEL), labels.get(ONE_OFF_LABEL));
        let Some(service) = service.filter(|_| project.is_some()) else {
            return Ok(());
        };
        for (copy, network) in copies.filter(|(copy, _)| copy.labels.get(PROJECT_LABEL) == project)
        {
            let mut listed =
                list_containers(&engine.client, &json!({"network": [copy.name]})).await?;
            listed.retain(&existed);
            if !listed.iter().any(|user| user.is_in_state("running")) {
                continue;
            }
            let users = Vec::from_iter(listed.iter().map(ContainerSummary::as_user));
            let own = users.iter().filter(|user| user.project == project);
            let remaining: BTreeSet<&String> = own.filter_map(|own| own.service).collect();
            let changed = Self::change(&engine.controller, |all| {
                if let Some(used) = all.uses.0.get_mut(&network) {
                    used.add_removed(service, &remaining);
                }
            });
            changed.await?;
        }
        Ok(())
    }

    /// Notes that Compose has created the copy of a network.
    pub(super) fn set_created(&mut self, network: NetworkId) {
        self.is_used.insert(network, true);
        let used = self.uses.0.entry(network).or_default();
        used.services.clear();
        used.removed.clear();
        used.has_outlived_down = false;
    }

    /// Notes that Weft creates the copy of a network for the stopped containers of its project. The engine does not show whether `start` or
    /// `up` follows.
    pub(super) fn set_restored(&mut self, network: NetworkId) {
        self.uses.0.entry(network).or_default().has_outlived_down = true;
    }

    /// Notes that Weft or an operator creates the copy of a network after `down`.
    pub(super) fn set_outlived_down(&mut self, network: NetworkId) {
        let used = self.uses.0.entry(network).or_default();
        used.services.clear();
        used.has_outlived_down = true;
    }

    /// Returns whether an `up` after `down` has no effect on the copy.
    fn ignores_changes(&self, network: NetworkId, copy: &EngineNetwork) -> bool {
        self.uses.0.get(&network).is_some_and(|used| {
            let is_compared = used.replaces_networks && copy.labels.contains_key(HASH_LABEL);
            used.has_outlived_down && !is_compared
        })
    }

    /// Returns whether the project of a network has run on this host.
    pub(super) fn contains(&self, network: NetworkId) -> bool {
        self.is_used.contains_key(&network)
    }

    /// Forgets the removed networks, but passes the use of each on to a later network with its name and project.
    pub(super) fn retain<'a>(
        &mut self,
        records: impl Iterator<Item = &'a NetworkRecord>,
        is_kept: impl Fn(&NetworkId) -> bool,
    ) {
        let by_name = BTreeMap::from_iter(records.map(|record| (record.name.as_str(), record)));
        let replaced = self.uses.0.iter().filter_map(|(former, used)| {
            let (name, project) = used.names.as_ref()?;
            let record = by_name.get(name.as_str())?;
            (record.id != *former && project_of(record).as_ref() == Some(project))
                .then_some((*former, record.id))
        });
        for (former, successor) in Vec::from_iter(replaced) {
            self.is_used.remove(&former);
            if let Some(used) = self.uses.0.remove(&former) {
                self.is_used.entry(successor).or_insert(true);
                self.uses.0.entry(successor).or_insert(used);
            }
        }
        self.is_used.retain(|network, _| is_kept(network));
        let mut removed = 0;
        self.uses.0.retain(|network, used| {
            self.is_used.contains_key(network) || {
                removed += 1;
                used.names.is_some() && removed <= REMOVED_MAX
            }
        });
    }

    /// Returns `None` unless the project of a network has run on this host. `containers` has all containers of the engine.
    pub(super) fn facts(
        &self,
        record: &NetworkRecord,
        containers: &[ContainerSummary],
        is_used_elsewhere: bool,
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
            has_own_containers: own.iter().any(refers),
            has_other_containers: others.iter().any(refers),
            is_needed_by_others: used.has_other_users || is_used_elsewhere,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removal_of_most_services_counts_as_down() {
        let is_down = |removals: &[(&str, &[&str])]| {
            let mut used = NetworkUse::default();
            for (service, remaining) in removals {
                let remaining = Vec::from_iter(remaining.iter().map(ToString::to_string));
                used.add_removed(service, &remaining.iter().collect());
            }
            used.has_outlived_down
        };

        assert!(is_down(&[("proxy", &[])]));
        assert!(is_down(&[("app", &["db", "tool"]), ("db", &["tool"])]));
        assert!(!is_down(&[("proxy", &["proxy"])]));
        assert!(!is_down(&[("app", &["db"]), ("db", &["app"])]));
    }

    #[test]
    fn only_a_known_new_compose_replaces_networks() {
        let replaces = |version: &str| {
            let user = NetworkUser {
                project: None,
                service: None,
                compose_version: Some(&version.to_owned()),
                is_running: true,
                networks: Vec::new(),
            };
            user.replaces_networks()
        };

        assert_eq!(
            ["1.29.2", "2.26.1", "2.4.0", "dev"].map(replaces),
            [false; 4]
        );
        assert_eq!(["2.32.0", "v2.40.3", "5.0.1-2"].map(replaces), [true; 3]);
    }
}
