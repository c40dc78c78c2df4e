//! Groups the clients of an audit, and selects a source that includes one group and no other service.

use std::collections::{BTreeMap, BTreeSet};

use super::PolicySource;
use crate::model::{ComposeService, Name};

/// Minimum number of hexadecimal digits in a name that an engine derives from an id.
const SHORT_ID: usize = 12;

/// Maximum number of further containers that a row of the audit names.
const OTHER_CLIENTS_MAX: usize = 8;

/// The names of a container or host, which may have ended.
#[derive(Clone, Copy)]
pub(super) struct ClientNames<'a> {
    pub(super) name: &'a Name,
    pub(super) sources: &'a BTreeSet<PolicySource>,
    pub(super) service: Option<&'a ComposeService>,
}

/// The clients that share a row of the audit.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum ClientGroup {
    /// The replicas of a service, or its jobs.
    Service(ComposeService),
    /// The hosts, or the containers with random names and these aliases. A row for each job would flood the log.
    Unnamed(BTreeSet<PolicySource>),
    Container(Name),
}

/// The known clients of a network.
#[derive(Default)]
pub(super) struct KnownClients {
    /// The groups of which a source includes a member.
    groups: BTreeMap<PolicySource, BTreeSet<ClientGroup>>,
    /// The sources that include all members of a group.
    common: BTreeMap<ClientGroup, BTreeSet<PolicySource>>,
    /// The containers of each group that is only guessed from their names.
    guessed: BTreeMap<ClientGroup, BTreeSet<Name>>,
}

impl ClientNames<'_> {
    pub(super) fn group(self) -> ClientGroup {
        if let Some(service) = self.service {
            return ClientGroup::Service(service.clone());
        }
        let aliases = BTreeSet::from_iter(
            self.sources
                .iter()
                .filter(|source| self.is_alias(source))
                .cloned(),
        );
        if aliases.contains(&PolicySource::Host)
            || (looks_random(self.name.as_str()) && !aliases.is_empty())
        {
            return ClientGroup::Unnamed(aliases);
        }
        ClientGroup::Container(self.name.clone())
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
        let is_job = self.service.is_some_and(|service| service.is_job);
        self.is_alias(source) || (!is_job && !is_id(&source.to_string()))
    }

    fn is_alias(self, source: &PolicySource) -> bool {
        let name = source.to_string();
        !is_id(&name) && !name.eq_ignore_ascii_case(self.name.as_str())
    }
}

impl ClientGroup {
    fn is_same_service(&self, other: &Self) -> bool {
        self == other
            || matches!((self, other), (Self::Service(own), Self::Service(other)) if own.name == other.name)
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
        if matches!(&group, ClientGroup::Unnamed(aliases) if !aliases.contains(&PolicySource::Host))
        {
            let names = self.guessed.entry(group.clone()).or_default();
            names.insert(client.name.clone());
        }
        self.common
            .entry(group)
            .and_modify(|common| common.retain(|source| client.sources.contains(source)))
            .or_insert_with(|| client.sources.clone());
    }

    /// Returns the further containers of a client's group, if only their names suggest that they are its replicas.
    pub(super) fn guessed_replicas(&self, client: ClientNames<'_>) -> Vec<Name> {
        let names = self.guessed.get(&client.group()).into_iter().flatten();
        let others = names.filter(|name| *name != client.name);
        others.take(OTHER_CLIENTS_MAX).cloned().collect()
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

/// Returns whether a name has the form that engines choose, as in `happy_curie`.
fn looks_random(name: &str) -> bool {
    let is_word = |text: &str| text.bytes().all(|byte| byte.is_ascii_lowercase());
    is_id(name)
        || name
            .split_once('_')
            .is_some_and(|(first, second)| is_word(first) && is_word(second))
}

fn is_id(name: &str) -> bool {
    name.len() >= SHORT_ID && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}
