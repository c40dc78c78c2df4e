//! The rules for the answers to DNS queries.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
};

use super::{
    model::{Attachment, BALANCED, BRIDGE, Container, RunningContainer},
    rules::{Rule, Violation, label},
};
use crate::cluster::{Answers, PublicDns};

/// Public names, below and beside the names of networks.
const PUBLIC_NAMES: [&str; 3] = ["vercel.app", "www.example.dev", "auth.example.com"];

/// The containers that a client may find, if they are in one of its networks.
pub(super) struct KnownContainers<'a> {
    /// Containers that must be in the answers.
    pub(super) required: Vec<&'a RunningContainer>,
    /// Containers that started or ended at about the time of the query.
    pub(super) optional: Vec<&'a RunningContainer>,
}

impl KnownContainers<'_> {
    /// Returns the violations in the answers that a client has received.
    pub(super) fn check(&self, client: &Container, answers: &Answers) -> Vec<Violation> {
        let mut violations = Vec::new();
        for (name, found) in answers {
            let required = addresses(&self.required, client, name);
            let optional = addresses(&self.optional, client, name);
            let Some(found) = found else {
                let what = format!("{} has no answer for {name}", label(client));
                violations.push(Violation::new(Rule::Names, what));
                continue;
            };
            let public = name.contains('.').then_some(PublicDns::ANSWER);
            let public = BTreeSet::from_iter(public);
            if required.is_empty() && *found == public || is_complete(found, &required, &optional) {
                continue;
            }
            let (rule, expected) = match required.is_empty() && !public.is_empty() {
                true => (Rule::PublicNames, format!("{public:?}")),
                false => (Rule::Names, format!("{required:?}")),
            };
            let client = label(client);
            let what = format!("{client} resolves {name} to {found:?} instead of {expected}");
            violations.push(Violation::new(rule, what));
        }
        violations
    }
}

/// The addresses of a name in each network.
type NetworkAddresses = BTreeMap<&'static str, BTreeSet<Ipv4Addr>>;

/// Returns whether an answer has only known addresses, and all required ones of each network that it uses. If several
/// networks of a client have a name, Docker also answers from only one of them.
fn is_complete(
    found: &BTreeSet<Ipv4Addr>,
    required: &NetworkAddresses,
    optional: &NetworkAddresses,
) -> bool {
    let mut unknown = found.clone();
    for (network, addresses) in required.iter().chain(optional) {
        let is_used = !addresses.is_disjoint(found);
        if is_used
            && required
                .get(network)
                .is_some_and(|all| !all.is_subset(found))
        {
            return false;
        }
        unknown.retain(|address| !addresses.contains(address));
    }
    !found.is_empty() && unknown.is_empty()
}

/// Returns the addresses of the containers that have this name in a network of the client.
fn addresses(others: &[&RunningContainer], client: &Container, name: &str) -> NetworkAddresses {
    let mut addresses = NetworkAddresses::new();
    for RunningContainer { container, seen } in others {
        for attachment in &container.networks {
            let network = attachment.network;
            let is_shared = client.is_in(network)
                && network != BRIDGE
                && (attachment.is_weft() || client.host == container.host);
            if is_shared
                && names_of(container, attachment).contains(name)
                && let Some(address) = seen.addresses.get(network)
            {
                addresses.entry(network).or_default().insert(*address);
            }
        }
    }
    addresses
}

/// Returns the names of all these containers, and some public ones.
pub(super) fn all_names(running: &[RunningContainer]) -> BTreeSet<String> {
    let mut names: BTreeSet<String> = PUBLIC_NAMES.map(str::to_owned).into();
    for RunningContainer { container, .. } in running {
        for attachment in &container.networks {
            names.extend(names_of(container, attachment));
        }
    }
    names
}

/// Returns the names of the containers in one network.
pub(super) fn names_in(running: &[RunningContainer], network: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for RunningContainer { container, .. } in running {
        let attachments = container.networks.iter().filter(|it| it.network == network);
        names.extend(attachments.flat_map(|attachment| names_of(container, attachment)));
    }
    names
}

/// Returns the names of a container in a network, with and without the name of the network.
fn names_of(container: &Container, attachment: &Attachment) -> BTreeSet<String> {
    let alias = attachment.alias.filter(|alias| *alias != BALANCED);
    let names = [Some(container.name.as_str()), alias];
    let names: Vec<&str> = names.into_iter().flatten().collect();
    let qualified = names.iter().filter(|_| attachment.is_weft());
    let qualified = qualified.map(|name| format!("{name}.{}", attachment.network));
    let short = names.iter().map(|name| (*name).to_owned());
    short.chain(qualified).collect()
}
