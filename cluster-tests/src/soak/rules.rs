//! The rules: comparison of the expected state with the actual one.

use std::{
    collections::BTreeMap,
    fmt,
    net::{Ipv4Addr, SocketAddr},
};

use clap::ValueEnum;

use super::{
    first_queries,
    model::{BRIDGE, Container, ENCRYPTED, Model, RunningContainer},
    names::{KnownContainers, all_names, names_in},
    observe::{SeenContainer, SeenHost},
    probe::{Requests, Responses, probe_all},
};
use crate::cluster::PublicDns;

/// The DNS server that the engine provides in user-defined networks.
const ENGINE_RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
const DNS_PORT: u16 = 53;

/// What must be satisfied after each operation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, ValueEnum)]
pub enum Rule {
    /// Each command succeeds
    Commands,
    /// A container gets an address if the network has one that no container uses
    FreeAddresses,
    /// The expected containers run, especially those with `restart: always`
    Containers,
    /// No address is used twice, and fixed addresses are kept
    Addresses,
    /// Containers resolve the names of all containers in their networks, on all hosts, and no others
    Names,
    /// The same for the first queries after each start of a container, also by the engine
    FirstQuery,
    /// While daemons are stopped, killed or frozen, and when they return, no connection and no packet is lost
    AwayConnections,
    /// During the same time, each query has the right answer
    AwayNames,
    /// Public names have their public addresses
    PublicNames,
    /// Containers of a network reach each other
    Reachability,
    /// A service and its published port lead to running containers, and hosts reach the containers of their network
    Services,
    /// Containers outside a network cannot reach it
    Isolation,
    /// Each endpoint, interface, namespace and address belongs to a running container
    Leftovers,
}

/// A rule that is not satisfied.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The rule.
    pub rule: Rule,
    /// What was expected, and what was seen.
    pub what: String,
}

impl Violation {
    pub(super) fn new(rule: Rule, what: String) -> Self {
        Self { rule, what }
    }

    /// A container that could not be started.
    pub(super) fn not_started(rule: Rule, what: String) -> Self {
        match what.contains("IpamDriver.RequestAddress") {
            true => Self::new(Rule::FreeAddresses, what),
            false => Self::new(rule, what),
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.rule, self.what)
    }
}

/// The expected containers with their actual state.
pub(super) struct Comparison<'a> {
    model: &'a Model,
    hosts: &'a [SeenHost],
    running: Vec<RunningContainer>,
    /// Containers that did not start because another one has their fixed address.
    blocked: Vec<&'a Container>,
    violations: Vec<Violation>,
}

impl<'a> Comparison<'a> {
    pub(super) fn new(model: &'a Model, hosts: &'a [SeenHost]) -> Self {
        let mut comparison = Self {
            model,
            hosts,
            running: Vec::new(),
            blocked: Vec::new(),
            violations: Vec::new(),
        };
        let mut unexpected = Vec::new();
        for container in &model.containers {
            let mut seen = hosts[container.host].containers.iter();
            let seen = seen.find(|seen| seen.name == container.name);
            match (container.is_running, seen.filter(|it| it.pid.is_some())) {
                (true, Some(seen)) => comparison.running.push(RunningContainer {
                    container: container.clone(),
                    seen: seen.clone(),
                }),
                (false, None) => {}
                (_, _) => unexpected.push((container, seen)),
            }
        }
        for (container, seen) in unexpected {
            comparison.add_unexpected(container, seen);
        }
        for (at, host) in hosts.iter().enumerate() {
            for seen in &host.containers {
                if model.find(at, &seen.name).is_none() {
                    let what = format!("h{}: {} was not removed", at + 1, seen.name);
                    comparison.violated(Rule::Leftovers, what);
                }
            }
        }
        comparison.check_addresses();
        comparison.check_leftovers();
        comparison
    }

    /// Adds a container that runs and should not, or the opposite.
    fn add_unexpected(&mut self, container: &'a Container, seen: Option<&SeenContainer>) {
        if self.is_blocked(container) {
            self.blocked.push(container);
            return;
        }
        let expected = if container.is_running {
            "running"
        } else {
            "stopped"
        };
        let state = seen.map_or("missing", |seen| &seen.state);
        let what = format!("{} is {state}, not {expected}", label(container));
        self.violations
            .push(Violation::not_started(Rule::Containers, what));
    }

    /// Returns whether another container received the fixed address of this one while it was stopped. It may have received a
    /// different address since then, if both hosts were restarted. Docker's bridge has the same conflict.
    fn is_blocked(&self, container: &Container) -> bool {
        let mut assigned = Vec::new();
        for other in self.running.iter().chain(&self.model.last_running) {
            let attachments = other.container.networks.iter();
            for attachment in attachments.filter(|it| it.address.is_none()) {
                let address = other.seen.addresses.get(attachment.network);
                assigned.extend(address.map(|address| (attachment.network, Some(*address))));
            }
        }
        let mut attachments = container.networks.iter();
        attachments.any(|it| assigned.contains(&(it.network, it.address)))
    }

    /// Returns the containers that run as expected.
    pub(super) fn running(&self) -> Vec<RunningContainer> {
        self.running.clone()
    }

    /// Returns the containers that stay stopped until they are started again, because another one had their fixed address.
    pub(super) fn blocked(&self) -> Vec<Container> {
        self.blocked.iter().map(|it| (*it).clone()).collect()
    }

    fn violated(&mut self, rule: Rule, what: String) {
        self.violations.push(Violation::new(rule, what));
    }

    fn check_addresses(&mut self) {
        let mut users = BTreeMap::<(&str, Ipv4Addr), String>::new();
        let mut violations = Vec::new();
        for RunningContainer { container, seen } in &self.running {
            for attachment in container.networks.iter().filter(|it| it.is_weft()) {
                let network = attachment.network;
                let Some(address) = seen.addresses.get(network) else {
                    violations.push(format!("{} has no address in {network}", label(container)));
                    continue;
                };
                if attachment.address.is_some_and(|fixed| fixed != *address) {
                    violations.push(format!(
                        "{} has the address {address} instead of {:?}",
                        label(container),
                        attachment.address
                    ));
                }
                if let Some(other) = users.insert((network, *address), label(container)) {
                    violations.push(format!("{} and {other} have {address}", label(container)));
                }
            }
        }
        for what in violations {
            self.violated(Rule::Addresses, what);
        }
    }

    fn check_leftovers(&mut self) {
        let mut endpoints = Vec::new();
        for RunningContainer { container, .. } in &self.running {
            for attachment in container.networks.iter().filter(|it| it.is_weft()) {
                let node = format!("h{}", container.host + 1);
                endpoints.push((container.name.clone(), node, attachment.network.to_owned()));
            }
        }
        endpoints.sort();
        for (at, host) in self.hosts.iter().enumerate() {
            let node = format!("h{}", at + 1);
            if host.endpoints != endpoints {
                let (listed, expected) = differences(&host.endpoints, &endpoints);
                let what = format!("{node} lists the endpoints {listed:?} instead of {expected:?}");
                self.violations.push(Violation::new(Rule::Leftovers, what));
            }
            let mut interfaces = BTreeMap::<String, usize>::new();
            for (_, _, network) in endpoints.iter().filter(|(_, of, _)| *of == node) {
                *interfaces.entry(network.clone()).or_default() += 1;
            }
            // Only Docker holds addresses. Each container of Podman has one network.
            let containers = self.running.iter().map(|it| &it.container);
            let of_podman = containers.filter(|it| it.host == at && it.is_of_podman);
            let held = interfaces.values().sum::<usize>() - of_podman.count();
            if self.model.service.is_some() {
                *interfaces.entry(ENCRYPTED.to_owned()).or_default() += 1;
            }
            let is_clear = host.interfaces == interfaces
                && host.stray.is_empty()
                && usize::try_from(host.held) == Ok(held);
            if !is_clear {
                let what = format!(
                    "{node} has the interfaces {:?} {:?} and {} addresses instead of {interfaces:?}",
                    host.interfaces, host.stray, host.held
                );
                self.violations.push(Violation::new(Rule::Leftovers, what));
            }
        }
    }

    /// Sends requests from each running container, and returns all violations.
    pub(super) async fn finish(mut self) -> anyhow::Result<Vec<Violation>> {
        let requests = self.running.iter().map(|client| Requests {
            pages: self.pages(&client.container),
            ..queries(client, &self.running)
        });
        let responses = probe_all(requests.collect()).await?;
        let known = KnownContainers {
            required: self.running.iter().collect(),
            optional: Vec::new(),
        };
        let mut violations = std::mem::take(&mut self.violations);
        for (client, response) in self.running.iter().zip(&responses) {
            violations.extend(known.check(&client.container, &response.names));
            violations.extend(self.check_pages(&client.container, response));
        }
        violations.extend(self.check_first_queries());
        Ok(violations)
    }

    /// Returns the addresses of all web servers in Weft networks, and whether this client must reach them.
    fn pages(&self, client: &Container) -> BTreeMap<Ipv4Addr, bool> {
        let mut pages = BTreeMap::new();
        for RunningContainer { container, seen } in &self.running {
            for attachment in container.networks.iter().filter(|it| it.is_weft()) {
                let address = seen.addresses.get(attachment.network);
                pages.extend(address.map(|address| (*address, client.is_in(attachment.network))));
            }
        }
        pages
    }

    /// Checks the containers that have started since the last check. They must have found those that ran all the time.
    fn check_first_queries(&self) -> Vec<Violation> {
        let before = &self.model.last_running;
        let is_old = |it: &&RunningContainer| before.iter().any(|old| old.seen.pid == it.seen.pid);
        let known = KnownContainers {
            required: self.running.iter().filter(is_old).collect(),
            optional: self.running.iter().chain(before).collect(),
        };
        let mut faults = Vec::new();
        for RunningContainer { container, seen } in self
            .running
            .iter()
            .filter(|it| !is_old(it) && !it.container.is_of_podman)
        {
            match first_queries::answers(seen.pid.unwrap_or_default()) {
                Ok(mut answers) => {
                    // The engine had connected such a container to its own networks, before the start failed.
                    answers.retain(|name, _| self.blocked.iter().all(|it| it.name != *name));
                    let violations = known.check(container, &answers);
                    faults.extend(violations.into_iter().map(|it| it.what));
                }
                Err(error) => faults.push(format!("{}: {error:#}", label(container))),
            }
        }
        let violation = |what| Violation::new(Rule::FirstQuery, what);
        faults.into_iter().map(violation).collect()
    }

    fn check_pages(&self, container: &Container, response: &Responses) -> Vec<Violation> {
        let mut violations = Vec::new();
        for RunningContainer {
            container: other,
            seen,
        } in &self.running
        {
            for attachment in other.networks.iter().filter(|it| it.is_weft()) {
                let Some(address) = seen.addresses.get(attachment.network) else {
                    continue;
                };
                let page = response.pages.get(address);
                let is_shared = container.is_in(attachment.network);
                let is_correct = match is_shared {
                    true => page == Some(&seen.hostname),
                    false => page.is_none(),
                };
                if !is_correct {
                    let (rule, verb) = match is_shared {
                        true => (Rule::Reachability, "cannot reach"),
                        false => (Rule::Isolation, "can reach"),
                    };
                    let (from, to) = (label(container), label(other));
                    let what = format!("{from} {verb} {to} at {address}: {page:?}");
                    violations.push(Violation::new(rule, what));
                }
            }
        }
        violations
    }
}

/// Returns the DNS queries of a client for the names of all running containers.
pub(super) fn queries(client: &RunningContainer, running: &[RunningContainer]) -> Requests {
    let resolver = match client.container.is_in(BRIDGE) {
        true => PublicDns::SERVER,
        false => ENGINE_RESOLVER,
    };
    Requests {
        pid: client.seen.pid.unwrap_or_default(),
        resolver: SocketAddr::from((resolver, DNS_PORT)),
        names: match client.container.is_of_podman {
            true => names_in(running, client.container.networks[0].network),
            false => all_names(running),
        },
        pages: BTreeMap::new(),
    }
}

pub(super) fn label(container: &Container) -> String {
    format!("{}@h{}", container.name, container.host + 1)
}

/// Returns what only the first and only the second list contains.
fn differences<T: Ord + Clone>(one: &[T], other: &[T]) -> (Vec<T>, Vec<T>) {
    let only = |one: &[T], other: &[T]| {
        let only = one.iter().filter(|it| !other.contains(it));
        only.cloned().collect()
    };
    (only(one, other), only(other, one))
}
