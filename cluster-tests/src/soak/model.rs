//! The expected state: which containers exist, where they run, and in which networks they are.
//!
//! The next operation depends only on this state and the seed, so a seed can be replayed. Observations change the state only if
//! containers have requested the same address.

use std::net::Ipv4Addr;

use super::{
    observe::SeenContainer,
    operation::{HostBoot, Operation},
};

/// The Weft networks that exist during the whole run: name and subnet. The names are also public top-level domains. The second network is so small that
/// the hosts have to share its addresses.
pub(super) const NETWORKS: [(&str, &str); 3] = [
    ("app", "10.60.0.0/24"),
    ("dev", "10.61.0.0/28"),
    (ENCRYPTED, "10.62.0.0/24"),
];
/// The encrypted one of them.
pub(super) const ENCRYPTED: &str = "secure";
/// The alias of all containers in that network, and the name of their service.
pub(super) const BALANCED: &str = "pool";
/// The Compose project. It has the same name and the same file on all hosts.
pub(super) const PROJECT: &str = "shop";
/// The Weft network that its file declares.
const PROJECT_NETWORK: &str = "shop_default";
/// A network on each engine's own bridge.
pub(super) const LAN: &str = "lan";
/// The engine's default bridge. Its containers use the name server of the host.
pub(super) const BRIDGE: &str = "bridge";
/// The name of the container in it, on each host.
pub(super) const OUTSIDE: &str = "outside";
/// The name of a container in the first and in the encrypted network, on each host.
pub(super) const AGENT: &str = "agent";
/// The services of the Compose project, with the number of their containers.
pub(super) const SERVICES: [(&str, usize); 2] = [("front", 2), ("back", 1)];

/// The connection of a container to a network.
#[derive(Clone, Debug)]
pub(super) struct Attachment {
    pub(super) network: &'static str,
    pub(super) address: Option<Ipv4Addr>,
    pub(super) alias: Option<&'static str>,
}

impl Attachment {
    pub(super) fn new(network: &'static str) -> Self {
        Self {
            network,
            address: None,
            alias: (network == ENCRYPTED).then_some(BALANCED),
        }
    }

    pub(super) fn is_weft(&self) -> bool {
        ![LAN, BRIDGE].contains(&self.network)
    }
}

/// A container.
#[derive(Clone, Debug)]
pub(super) struct Container {
    pub(super) host: usize,
    pub(super) name: String,
    pub(super) networks: Vec<Attachment>,
    /// Whether its restart policy is `always`.
    pub(super) is_restarted: bool,
    pub(super) is_running: bool,
    /// Whether Compose manages it.
    pub(super) is_composed: bool,
    /// Whether Podman runs it. It has only its Weft network, and no name server for other names.
    pub(super) is_of_podman: bool,
}

impl Container {
    /// The container of a host that is in no Weft network.
    fn outside(host: usize) -> Self {
        Self {
            host,
            name: OUTSIDE.to_owned(),
            networks: vec![Attachment::new(BRIDGE)],
            is_restarted: true,
            is_running: true,
            is_composed: false,
            is_of_podman: false,
        }
    }

    /// A container that runs on every host, for example to collect its logs.
    pub(super) fn agent(host: usize) -> Self {
        Self {
            name: AGENT.to_owned(),
            networks: Vec::from([NETWORKS[0].0, ENCRYPTED].map(Attachment::new)),
            ..Self::outside(host)
        }
    }

    pub(super) fn is_in(&self, network: &str) -> bool {
        let mut networks = self.networks.iter();
        networks.any(|attachment| attachment.network == network)
    }
}

/// A container that runs as expected, with its actual state.
#[derive(Clone, Debug)]
pub(super) struct RunningContainer {
    pub(super) container: Container,
    pub(super) seen: SeenContainer,
}

/// All containers.
#[derive(Clone, Debug)]
pub(super) struct Model {
    /// Number of hosts.
    pub(super) hosts: usize,
    pub(super) containers: Vec<Container>,
    /// The running containers at the last successful check.
    pub(super) last_running: Vec<RunningContainer>,
    /// The address of the service. There is none in a run with an older version.
    pub(super) service: Option<Ipv4Addr>,
}

impl Model {
    /// Each host has one container, in no Weft network.
    pub(super) fn new(hosts: usize) -> Self {
        Self {
            hosts,
            containers: (0..hosts).map(Container::outside).collect(),
            last_running: Vec::new(),
            service: None,
        }
    }

    pub(super) fn find(&self, host: usize, name: &str) -> Option<&Container> {
        let mut containers = self.containers.iter();
        containers.find(|it| it.host == host && it.name == name)
    }

    pub(super) fn has_podman(&self, host: usize) -> bool {
        self.containers
            .iter()
            .any(|it| it.host == host && it.is_of_podman)
    }

    /// Records that a container could not be started.
    pub(super) fn set_stopped(&mut self, stopped: &Container) {
        let mut containers = self.containers.iter_mut();
        if let Some(it) = containers.find(|it| (it.host, &it.name) == (stopped.host, &stopped.name))
        {
            it.is_running = false;
        }
    }

    /// Changes the expected state by an executed operation.
    pub(super) fn apply(&mut self, operation: &Operation) {
        match operation {
            Operation::Run(container) => self.containers.push(container.clone()),
            Operation::Move { host, name, to } => {
                self.change(*host, name, |container| container.host = *to);
            }
            Operation::Stop { host, name } => {
                self.change(*host, name, |container| container.is_running = false);
            }
            Operation::Start { host, name } => {
                self.change(*host, name, |container| container.is_running = true);
            }
            Operation::Rename { host, name, to } => {
                self.change(*host, name, |container| container.name = to.clone());
            }
            Operation::Exchange {
                host,
                names: [a, b],
            } => {
                for container in self.containers.iter_mut().filter(|it| it.host == *host) {
                    if container.name == *a {
                        container.name = b.clone();
                    } else if container.name == *b {
                        container.name = a.clone();
                    }
                }
            }
            Operation::Remove { host, name } => self.remove(*host, name),
            Operation::Connect { host, name, to } => {
                self.change(*host, name, |container| container.networks.push(to.clone()));
            }
            Operation::Disconnect {
                host,
                name,
                network,
            } => self.change(*host, name, |container| {
                container.networks.retain(|it| it.network != *network);
            }),
            Operation::InstallPodman { host } => {
                self.containers.extend(super::podman::containers(*host));
            }
            Operation::ComposeUp { host } => self.containers.extend(composed(*host)),
            Operation::ComposeDown { host } => {
                let is_removed = |it: &Container| it.host == *host && it.is_composed;
                self.containers.retain(|it| !is_removed(it));
            }
            Operation::RestartEngine { host, .. } => self.restart_engine(*host),
            Operation::Reboot(boots) => {
                for HostBoot { host, .. } in boots {
                    self.restart_engine(*host);
                }
            }
            Operation::Restart { .. }
            | Operation::RestartPodmanService { .. }
            | Operation::Jobs { .. }
            | Operation::DaemonsAway { .. }
            | Operation::Upgrade { .. }
            | Operation::ReloadFirewall { .. } => {}
        }
    }

    pub(super) fn remove(&mut self, host: usize, name: &str) {
        let is_removed = |it: &Container| it.host == host && it.name == name;
        self.containers.retain(|it| !is_removed(it));
    }

    fn change(&mut self, host: usize, name: &str, change: impl FnOnce(&mut Container)) {
        let mut containers = self.containers.iter_mut();
        if let Some(container) = containers.find(|it| it.host == host && it.name == name) {
            change(container);
        }
    }

    /// The engine starts all containers with the policy `always`, including those that `docker stop` has stopped.
    fn restart_engine(&mut self, host: usize) {
        for container in self.containers.iter_mut().filter(|it| it.host == host) {
            container.is_running = container.is_restarted;
        }
    }
}

fn composed(host: usize) -> impl Iterator<Item = Container> {
    let containers = move |(service, count): (&'static str, usize)| {
        (1..=count).map(move |number| Container {
            host,
            name: format!("{PROJECT}_{service}_{number}"),
            networks: Vec::from([PROJECT_NETWORK, NETWORKS[0].0].map(|network| Attachment {
                alias: Some(service),
                ..Attachment::new(network)
            })),
            is_restarted: true,
            is_running: true,
            is_composed: true,
            is_of_podman: false,
        })
    };
    SERVICES.into_iter().flat_map(containers)
}
