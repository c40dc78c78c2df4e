//! Which containers are the backends of a service that labels define. A name or an alias is not enough, because Compose projects
//! that share a network often have services with equal names.
//!
//! The service belongs to the project of its oldest container with its ports in the labels. Every container of that project with the
//! name in its labels is a backend. A container of another project, or of none, must name the service itself, and not contradict
//! its ports.
//!
//! A restart makes a container the youngest. So the node of each container of another project adds the [owner](labels::OWNER) to its
//! labels, and such a container cannot become the owner. The node removes that label when the owner has been absent for [`KEPT_FOR`].

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{
    choice::BackendDistance,
    labels::{self, OWNER, agrees, is_plain},
    reservations::is_reservation,
};
use crate::{
    keys::{DEFAULT_NAME, PROJECT, SINCE},
    model::{ContainerLabels, Name, ServiceSpec},
};

/// How long a service outlives the last container of its project, so that it keeps its ports and its owner while that is replaced.
pub const KEPT_FOR: Duration = Duration::from_secs(30);

/// The request of a container's labels to be a backend of a service.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ServiceClaim {
    service: Name,
    spec: ServiceSpec,
    preference: BackendDistance,
    /// Its Compose project. Nodes of release 0.3.0 replicate none.
    project: Option<String>,
    /// Whether the name is that in the Compose file, because no label has one.
    has_default_name: bool,
    /// When its node has received the labels, in milliseconds of its clock.
    since: u64,
    /// The other project to which its node has found the service to belong.
    owner: Option<String>,
}

/// The project to which a service belongs, as one node has observed it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ServiceOwner {
    project: Option<String>,
    /// Since when the project has had no container.
    absent_since: Option<Duration>,
}

impl ServiceClaim {
    /// Reads replicated labels; `None` if they name no service, or are invalid.
    pub fn read(labels: &ContainerLabels) -> Option<Self> {
        let read = labels::read(labels).ok()??;
        let since = labels.get(SINCE).and_then(|since| since.parse().ok());
        Some(Self {
            service: read.name,
            spec: read.spec,
            preference: read.preference,
            project: labels.get(PROJECT).cloned(),
            has_default_name: labels.contains_key(DEFAULT_NAME),
            since: since.unwrap_or(u64::MAX),
            owner: labels.get(OWNER).cloned(),
        })
    }

    /// Returns the name of the service.
    pub fn service(&self) -> &Name {
        &self.service
    }

    /// Returns the properties that the labels give the service.
    pub fn spec(&self) -> &ServiceSpec {
        &self.spec
    }

    /// Returns the value of the label `weft.prefer`.
    pub(super) fn preference(&self) -> BackendDistance {
        self.preference
    }

    /// Returns whether the labels must not change or keep the service, because it belongs to another project and is not shared.
    pub fn is_overruled(&self, service: Option<&ServiceSpec>) -> bool {
        self.owner.is_some()
            && service.is_some_and(|service| !self.shares(service) && !is_reservation(service))
    }

    /// Returns whether the labels have other ports than the service, or another `weft.sticky`.
    pub fn contradicts(&self, service: &ServiceSpec) -> bool {
        !agrees(&self.spec, service) && !is_plain(&self.spec)
    }

    /// Returns the value of the label [`OWNER`].
    pub fn owner(&self) -> Option<&str> {
        self.owner.as_deref()
    }

    /// Records a change of that label.
    pub fn set_owner(&mut self, owner: Option<String>) {
        self.owner = owner;
    }

    /// Returns whether the container is a backend, whichever project the service belongs to.
    fn shares(&self, service: &ServiceSpec) -> bool {
        !self.has_default_name && !self.contradicts(service)
    }
}

impl ServiceOwner {
    /// Starts with the owner that the containers of this node have from the previous run of the daemon.
    pub fn restore<'a>(mut own: impl Iterator<Item = &'a ServiceClaim>) -> Self {
        Self {
            project: own.find_map(|claim| claim.owner.clone()),
            absent_since: None,
        }
    }

    /// Handles the current service and all its claims. `now` is the time since any fixed instant.
    pub fn handle_claims<'a>(
        &mut self,
        service: Option<&ServiceSpec>,
        claims: impl Iterator<Item = &'a ServiceClaim> + Clone,
        now: Duration,
    ) {
        // Any project may give ports to a service that has none.
        let has_owner =
            |spec: &&ServiceSpec| spec.from_labels && !is_plain(spec) && !is_reservation(spec);
        let Some(service) = service.filter(has_owner) else {
            *self = Self::default();
            return;
        };
        let is_of_owner =
            |claim: &ServiceClaim| claim.owner.is_none() && claim.project == self.project;
        if self.project.is_some() && !claims.clone().any(is_of_owner) {
            if now.saturating_sub(*self.absent_since.get_or_insert(now)) < KEPT_FOR {
                return;
            }
            self.project = None;
        }
        self.absent_since = None;
        if let Some(oldest) = oldest_project(service, claims) {
            self.project = Some(oldest.clone());
        }
    }

    /// Returns whether the service has an owner.
    pub fn is_known(&self) -> bool {
        self.project.is_some()
    }

    /// Returns whether the owner has no container, so that it expires.
    pub fn is_absent(&self) -> bool {
        self.absent_since.is_some()
    }

    /// Returns the value that the label [`OWNER`] of a container must have.
    pub fn label(&self, claim: &ServiceClaim) -> Option<&str> {
        let own = claim.project.as_deref()?;
        self.project.as_deref().filter(|project| *project != own)
    }
}

/// Returns those of the containers that are backends of a service from labels.
pub fn backends<'a, K>(
    service: &str,
    spec: &ServiceSpec,
    containers: impl Iterator<Item = (K, &'a ServiceClaim)>,
) -> Vec<K> {
    let named = containers.filter(|(_, claim)| claim.service.as_str() == service);
    let named: Vec<_> = named.collect();
    let owner = oldest_project(spec, named.iter().map(|(_, claim)| *claim));
    let is_backend = |claim: &ServiceClaim| {
        (owner.is_some() && claim.project.as_ref() == owner) || claim.shares(spec)
    };
    let chosen = named.into_iter().filter(|(_, claim)| is_backend(claim));
    chosen.map(|(key, _)| key).collect()
}

/// Returns the project of the oldest container that has the ports of a service, and no other owner.
fn oldest_project<'a>(
    service: &ServiceSpec,
    claims: impl Iterator<Item = &'a ServiceClaim>,
) -> Option<&'a String> {
    let defining = claims.filter(|claim| claim.owner.is_none() && agrees(&claim.spec, service));
    let projects = defining.filter_map(|claim| Some((claim.since, claim.project.as_ref()?)));
    projects.min().map(|(_, project)| project)
}
