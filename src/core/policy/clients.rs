//! Groups the clients of an audit, and selects a source that includes one group and no other service.
//!
//! Nodes do not replicate the project of a container, but Compose writes it into the name: `PROJECT-SERVICE-1` for a replica, and
//! `PROJECT-SERVICE-run-ID` for a job. Its *stem* is `PROJECT-SERVICE`. A container with `container_name` is a service of its own.

use std::collections::{BTreeMap, BTreeSet};

use super::PolicySource;
use crate::model::Name;

/// Minimum number of hexadecimal digits in a name that an engine derives from an id.
const SHORT_ID: usize = 12;
const SEPARATORS: [char; 2] = ['-', '_'];

/// The names of a container or host, which may have ended.
#[derive(Clone, Copy)]
pub(super) struct ClientNames<'a> {
    pub(super) name: &'a Name,
    pub(super) sources: &'a BTreeSet<PolicySource>,
    pub(super) is_standalone: bool,
}

/// What the replicas of a service have in common, or its jobs. Outside of Compose, containers with equal aliases are replicas.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct ClientGroup {
    pub(super) stems: BTreeSet<String>,
    names: BTreeSet<String>,
    is_job: bool,
}

/// The known clients of a network.
#[derive(Default)]
pub(super) struct KnownClients {
    /// The groups of which a source includes a member.
    groups: BTreeMap<PolicySource, BTreeSet<ClientGroup>>,
    /// The sources that include all members of a group.
    common: BTreeMap<ClientGroup, BTreeSet<PolicySource>>,
}

impl ClientNames<'_> {
    pub(super) fn group(self) -> ClientGroup {
        let own = self.name.as_str().to_ascii_lowercase();
        let mut group = ClientGroup::default();
        for name in self.sources.iter().map(PolicySource::to_string) {
            let is_incidental = is_id(&name) || (self.is_standalone && name == own);
            if let Some((stem, is_job)) = self.read_stem(&name) {
                group.stems.insert(stem.to_owned());
                group.is_job |= is_job;
            } else if !is_incidental {
                group.names.insert(name);
            }
        }
        if group == ClientGroup::default() {
            group.names.insert(own);
        }
        group
    }

    /// Returns the best of the accepted sources for a label. An alias outlives the container, and includes its replicas.
    pub(super) fn preferred_source(
        self,
        accepts: impl Fn(&PolicySource) -> bool,
    ) -> Option<PolicySource> {
        let own = self.name.as_str().to_ascii_lowercase();
        let rank = |source: &&PolicySource| {
            let name = source.to_string();
            // Compose makes the name of a service a part of the names of its containers.
            (is_id(&name), name == own, !own.contains(&name), name.len())
        };
        let accepted = self.sources.iter().filter(|source| accepts(source));
        accepted.min_by_key(rank).cloned()
    }

    /// Returns whether a successor of the container can have this source.
    fn is_lasting(self, source: &PolicySource) -> bool {
        let name = source.to_string();
        !is_id(&name) && self.read_stem(&name).is_none_or(|(_, is_job)| !is_job)
    }

    /// Returns the stem of a name, and whether it is that of a job. The service in it must be a source.
    fn read_stem(self, name: &str) -> Option<(&str, bool)> {
        possible_stems(name).find(|(stem, _)| {
            self.sources.iter().any(|source| {
                let project = stem.strip_suffix(source.to_string().as_str());
                project.is_some_and(|project| project.ends_with(SEPARATORS))
            })
        })
    }
}

impl ClientGroup {
    fn is_same_service(&self, other: &Self) -> bool {
        self == other || (!self.stems.is_empty() && self.stems == other.stems)
    }
}

impl KnownClients {
    pub(super) fn insert(&mut self, client: ClientNames<'_>) {
        let group = client.group();
        for source in client.sources {
            self.groups
                .entry(source.clone())
                .or_default()
                .insert(group.clone());
        }
        self.common
            .entry(group)
            .and_modify(|common| common.retain(|source| client.sources.contains(source)))
            .or_insert_with(|| client.sources.clone());
    }

    /// Returns a source that includes the whole group of a known client, and no other service. `None` if it needs another alias.
    pub(super) fn exclusive_source(&self, client: ClientNames<'_>) -> Option<PolicySource> {
        let group = client.group();
        let common = self.common.get(&group)?;
        client.preferred_source(|source| {
            let mut included = self.groups.get(source).into_iter().flatten();
            common.contains(source)
                && client.is_lasting(source)
                && included.all(|other| group.is_same_service(other))
        })
    }
}

/// Returns the stems that a name in lower case may have, each with whether it is then that of a job.
pub(super) fn possible_stems(name: &str) -> impl Iterator<Item = (&str, bool)> {
    // Compose prefixes an id while it replaces a container.
    let prefixed = name.split_once('_').filter(|(prefix, _)| is_id(prefix));
    let name = prefixed.map_or(name, |(_, rest)| rest);
    let (stem, last) = name.rsplit_once(SEPARATORS).unwrap_or_default();
    let is_number = |text: &str| text.parse::<u32>().is_ok();
    let of_run = stem
        .rsplit_once(SEPARATORS)
        .filter(|(_, word)| *word == "run" && (is_id(last) || is_number(last)));
    let is_of_podman_run = last.strip_prefix("tmp").is_some_and(is_number);
    let stems = [
        of_run.map(|(stem, _)| (stem, true)),
        is_of_podman_run.then_some((stem, true)),
        is_number(last).then_some((stem, false)),
    ];
    stems.into_iter().flatten()
}

fn is_id(name: &str) -> bool {
    name.len() >= SHORT_ID && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}
