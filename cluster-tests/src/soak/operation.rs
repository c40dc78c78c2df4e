//! The operations, and their random choice.

use std::{fmt, net::Ipv4Addr, path::PathBuf, time::Duration};

use rand::{RngExt, rngs::StdRng, seq::SliceRandom};

use super::model::{AGENT, Attachment, Container, ENCRYPTED, LAN, Model, NETWORKS, OUTSIDE};
use crate::cluster::Outage;

/// Names of containers.
pub(super) const NAMES: [&str; 8] = ["web", "db", "cache", "auth", "mail", "blog", "api", "proxy"];
/// Additional names: one that is also a public name, and one that several containers share.
pub(super) const ALIASES: [&str; 2] = ["auth.example.com", "www"];
/// Maximum number of containers that were started by [`Operation::Run`].
const CONTAINERS_MAX: usize = 9;
/// Maximum number of them in the small network, which has 13 addresses for containers.
const SMALL_MAX: usize = 4;
/// Number of containers of [`Operation::Jobs`].
const JOBS: usize = 8;
/// Maximum time between the starts of the first and the last host after a power failure, in milliseconds.
const BOOT_MAX: u64 = 20_000;
/// Maximum time by which an engine starts before the daemon, in milliseconds. It searches for its plugin for 15 s.
const ENGINE_FIRST_MAX: u64 = 4_000;
/// The operations with their relative frequency.
const FREQUENCIES: [(OperationKind, u32); 17] = [
    (OperationKind::Run, 20),
    (OperationKind::Change(ContainerChange::Stop), 5),
    (OperationKind::Change(ContainerChange::Start), 8),
    (OperationKind::Change(ContainerChange::Restart), 12),
    (OperationKind::Change(ContainerChange::Rename), 4),
    (OperationKind::Change(ContainerChange::Exchange), 2),
    (OperationKind::Change(ContainerChange::Remove), 6),
    (OperationKind::Change(ContainerChange::Move), 6),
    (OperationKind::Change(ContainerChange::Connect), 5),
    (OperationKind::Change(ContainerChange::Disconnect), 4),
    (OperationKind::Compose, 4),
    (OperationKind::Jobs, 4),
    (OperationKind::RestartEngine, 4),
    (OperationKind::DaemonsAway, 6),
    (OperationKind::RebootOne, 4),
    (OperationKind::RebootAll, 4),
    (OperationKind::ReloadFirewall, 2),
];

#[derive(Clone, Copy)]
enum OperationKind {
    Run,
    /// A change of an existing container.
    Change(ContainerChange),
    Compose,
    Jobs,
    RestartEngine,
    DaemonsAway,
    RebootOne,
    RebootAll,
    ReloadFirewall,
}

#[derive(Clone, Copy)]
enum ContainerChange {
    Stop,
    Start,
    Restart,
    Rename,
    Exchange,
    Remove,
    Move,
    Connect,
    Disconnect,
}

/// An everyday operation.
#[derive(Clone, Debug)]
pub(super) enum Operation {
    Run(Container),
    Stop {
        host: usize,
        name: String,
    },
    Start {
        host: usize,
        name: String,
    },
    Restart {
        host: usize,
        name: String,
    },
    Rename {
        host: usize,
        name: String,
        to: String,
    },
    /// Exchanges the names of two containers.
    Exchange {
        host: usize,
        names: [String; 2],
    },
    Remove {
        host: usize,
        name: String,
    },
    /// Removes a container, and runs it on another host with the same name and fixed address.
    Move {
        host: usize,
        name: String,
        to: usize,
    },
    Connect {
        host: usize,
        name: String,
        to: Attachment,
    },
    Disconnect {
        host: usize,
        name: String,
        network: &'static str,
    },
    ComposeUp {
        host: usize,
    },
    ComposeDown {
        host: usize,
    },
    /// Starts the containers of Podman for the first time.
    InstallPodman {
        host: usize,
    },
    RestartPodmanService {
        host: usize,
    },
    /// Runs several short-lived containers at the same time in the small network.
    Jobs {
        host: usize,
        count: usize,
    },
    /// Restarts the engine: `systemctl restart docker`, or after a crash.
    RestartEngine {
        host: usize,
        is_killed: bool,
    },
    /// Stops, kills or freezes Weft daemons for some time.
    DaemonsAway {
        hosts: Vec<usize>,
        outage: Outage,
        time: Duration,
    },
    /// Replaces the program of the daemon by a newer version, and restarts it.
    Upgrade {
        host: usize,
        program: PathBuf,
    },
    /// A power failure of some hosts.
    Reboot(Vec<HostBoot>),
    /// Replaces all rules of the host firewall by the saved ones, which do not include Weft's.
    ReloadFirewall {
        host: usize,
    },
}

/// The start of a host after a power failure.
#[derive(Clone, Copy, Debug)]
pub(super) struct HostBoot {
    pub(super) host: usize,
    /// The times from the power failure to the start of the daemon and the engine.
    pub(super) daemon: Duration,
    pub(super) engine: Duration,
}

impl Operation {
    /// Chooses the next operation.
    pub(super) fn choose(model: &Model, rng: &mut StdRng) -> Self {
        let total = FREQUENCIES.iter().map(|(_, frequency)| frequency).sum();
        loop {
            let mut at = rng.random_range(0..total);
            for (kind, frequency) in FREQUENCIES {
                if at >= frequency {
                    at -= frequency;
                    continue;
                }
                if let Some(operation) = Self::choose_as(kind, model, rng) {
                    return operation;
                }
                break;
            }
        }
    }

    /// Returns `None` if the operation is not possible in this state.
    fn choose_as(kind: OperationKind, model: &Model, rng: &mut StdRng) -> Option<Self> {
        let host = rng.random_range(0..model.hosts);
        let is_killed = rng.random_bool(0.3);
        match kind {
            OperationKind::Run => run(model, host, rng),
            OperationKind::Compose => {
                let mut containers = model.containers.iter();
                Some(
                    match containers.any(|it| it.host == host && it.is_composed) {
                        true => Self::ComposeDown { host },
                        false => Self::ComposeUp { host },
                    },
                )
            }
            OperationKind::Jobs if is_killed && model.has_podman(host) => {
                Some(Self::RestartPodmanService { host })
            }
            OperationKind::Jobs => Some(Self::Jobs { host, count: JOBS }),
            OperationKind::RestartEngine => Some(Self::RestartEngine { host, is_killed }),
            OperationKind::DaemonsAway => Some(Self::DaemonsAway {
                hosts: match rng.random_bool(0.4) {
                    true => (0..model.hosts).collect(),
                    false => vec![host],
                },
                outage: Outage::ALL[rng.random_range(0..Outage::ALL.len())],
                time: Outage::choose_time(rng),
            }),
            OperationKind::ReloadFirewall => Some(Self::ReloadFirewall { host }),
            OperationKind::RebootOne => Some(Self::Reboot(vec![HostBoot::choose(host, rng)])),
            OperationKind::RebootAll => {
                let mut hosts: Vec<usize> = (0..model.hosts).collect();
                hosts.shuffle(rng);
                let boots = hosts.into_iter().map(|host| HostBoot::choose(host, rng));
                Some(Self::Reboot(boots.collect()))
            }
            OperationKind::Change(change) => choose_change(change, model, rng),
        }
    }

    /// Returns the host and name of the container that this operation starts or connects.
    pub(super) fn container(&self) -> Option<(usize, &str)> {
        if let Self::Run(Container { host, name, .. })
        | Self::Start { host, name }
        | Self::Restart { host, name }
        | Self::Move { host, name, .. }
        | Self::Connect { host, name, .. } = self
        {
            return Some((*host, name));
        }
        None
    }

    /// Returns the time limit until all rules are satisfied after this operation.
    pub(super) fn settled_within(&self) -> Duration {
        if let Self::Reboot(_) = self {
            Duration::from_secs(60)
        } else if let Self::RestartEngine { .. } | Self::DaemonsAway { .. } | Self::Upgrade { .. } =
            self
        {
            Duration::from_secs(30)
        } else {
            Duration::from_secs(20)
        }
    }
}

impl HostBoot {
    fn choose(host: usize, rng: &mut StdRng) -> Self {
        let daemon = rng.random_range(0..BOOT_MAX);
        let engine = match rng.random_bool(0.3) {
            true => daemon.saturating_sub(rng.random_range(0..ENGINE_FIRST_MAX)),
            false => daemon + rng.random_range(0..BOOT_MAX / 4),
        };
        Self {
            host,
            daemon: Duration::from_millis(daemon),
            engine: Duration::from_millis(engine),
        }
    }
}

fn run(model: &Model, host: usize, rng: &mut StdRng) -> Option<Operation> {
    let (network, small) = (NETWORKS[0].0, NETWORKS[1].0);
    let network = if rng.random_bool(0.3) { small } else { network };
    let mut attachment = Attachment::new(network);
    if network != small && rng.random_bool(0.5) {
        attachment.address = free_address(model, rng);
    }
    if rng.random_bool(0.3) {
        attachment.alias = Some(ALIASES[rng.random_range(0..ALIASES.len())]);
    }
    let mut networks = vec![attachment];
    if rng.random_bool(0.2) {
        networks.insert(0, Attachment::new(LAN));
    }
    let is_restarted = rng.random_bool(0.7);
    let name = free_name(model, host, rng)?;
    let is_full = of_user(model).count() >= CONTAINERS_MAX;
    if is_full || (network == small && in_small(model) >= SMALL_MAX) {
        return None;
    }
    Some(Operation::Run(Container {
        host,
        name,
        networks,
        is_restarted,
        is_running: true,
        is_composed: false,
        is_of_podman: false,
    }))
}

fn in_small(model: &Model) -> usize {
    let containers = model.containers.iter();
    containers.filter(|it| it.is_in(NETWORKS[1].0)).count()
}

/// Returns an address that is not the fixed address of another container.
fn free_address(model: &Model, rng: &mut StdRng) -> Option<Ipv4Addr> {
    let last = rng.random_range(2..255);
    let mut addresses = (last..255)
        .chain(2..last)
        .map(|last| Ipv4Addr::new(10, 60, 0, last));
    addresses.find(|address| {
        let mut attachments = model.containers.iter().flat_map(|it| &it.networks);
        !attachments.any(|it| it.address == Some(*address))
    })
}

/// Returns the containers that [`Operation::Run`] has started.
fn of_user(model: &Model) -> impl Iterator<Item = &Container> {
    let is_permanent = |it: &Container| [OUTSIDE, AGENT].contains(&it.name.as_str());
    let containers = model.containers.iter();
    containers.filter(move |it| !it.is_composed && !it.is_of_podman && !is_permanent(it))
}

/// Returns a name that no container of the host has.
fn free_name(model: &Model, host: usize, rng: &mut StdRng) -> Option<String> {
    let name = NAMES[rng.random_range(0..NAMES.len())];
    let is_free = model.find(host, name).is_none();
    is_free.then(|| name.to_owned())
}

/// Chooses a change of an existing container.
fn choose_change(change: ContainerChange, model: &Model, rng: &mut StdRng) -> Option<Operation> {
    let containers: Vec<&Container> = of_user(model).collect();
    if containers.is_empty() {
        return None;
    }
    let container = containers[rng.random_range(0..containers.len())];
    let (host, name) = (container.host, container.name.clone());
    let is_running = container.is_running;
    match change {
        ContainerChange::Stop => is_running.then_some(Operation::Stop { host, name }),
        ContainerChange::Start => (!is_running).then_some(Operation::Start { host, name }),
        ContainerChange::Restart => is_running.then_some(Operation::Restart { host, name }),
        ContainerChange::Remove => Some(Operation::Remove { host, name }),
        ContainerChange::Rename => {
            let to = free_name(model, host, rng)?;
            Some(Operation::Rename { host, name, to })
        }
        ContainerChange::Exchange => {
            let mut others = containers.iter();
            let other = others.find(|it| it.host == host && it.name != name)?;
            let names = [name, other.name.clone()];
            Some(Operation::Exchange { host, names })
        }
        ContainerChange::Move => {
            let to = (host + rng.random_range(1..model.hosts)) % model.hosts;
            let is_free = is_running && model.find(to, &name).is_none();
            is_free.then_some(Operation::Move { host, name, to })
        }
        ContainerChange::Connect => {
            let networks = [NETWORKS[0].0, NETWORKS[1].0, ENCRYPTED, LAN];
            let network = networks[rng.random_range(0..networks.len())];
            let is_full = network == NETWORKS[1].0 && in_small(model) >= SMALL_MAX;
            let is_possible = !container.is_in(network) && !is_full;
            let to = Attachment::new(network);
            is_possible.then_some(Operation::Connect { host, name, to })
        }
        ContainerChange::Disconnect => {
            let attachments = &container.networks;
            let network = attachments[rng.random_range(0..attachments.len())].network;
            let is_possible = attachments.len() > 1;
            is_possible.then_some(Operation::Disconnect {
                host,
                name,
                network,
            })
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Run(container) => write_run(f, container),
            Self::Stop { host, name } => write!(f, "h{}: stop {name}", host + 1),
            Self::Start { host, name } => write!(f, "h{}: start {name}", host + 1),
            Self::Restart { host, name } => write!(f, "h{}: restart {name}", host + 1),
            Self::Rename { host, name, to } => write!(f, "h{}: rename {name} {to}", host + 1),
            Self::Exchange {
                host,
                names: [a, b],
            } => {
                write!(f, "h{}: exchange the names of {a} and {b}", host + 1)
            }
            Self::Remove { host, name } => write!(f, "h{}: remove {name}", host + 1),
            Self::Move { host, name, to } => {
                write!(f, "h{}: move {name} to h{}", host + 1, to + 1)
            }
            Self::Connect { host, name, to } => {
                write!(f, "h{}: connect {name} to {}", host + 1, to.network)
            }
            Self::Disconnect {
                host,
                name,
                network,
            } => write!(f, "h{}: disconnect {name} from {network}", host + 1),
            Self::InstallPodman { host } => write!(f, "h{}: start Podman's containers", host + 1),
            Self::RestartPodmanService { host } => {
                write!(f, "h{}: replace Podman's service", host + 1)
            }
            Self::ComposeUp { host } => write!(f, "h{}: docker-compose up", host + 1),
            Self::ComposeDown { host } => write!(f, "h{}: docker-compose down", host + 1),
            Self::Jobs { host, count } => {
                write!(f, "h{}: run {count} short-lived containers", host + 1)
            }
            Self::RestartEngine { host, is_killed } => {
                write!(f, "h{}: {} the engine", host + 1, restarted(*is_killed))
            }
            Self::DaemonsAway {
                hosts,
                outage,
                time,
            } => {
                let hosts: Vec<String> = hosts.iter().map(|at| format!("h{}", at + 1)).collect();
                write!(f, "{}: daemon {outage} for {time:.1?}", hosts.join(", "))
            }
            Self::Upgrade { host, .. } => write!(f, "h{}: upgrade the daemon", host + 1),
            Self::Reboot(boots) => {
                f.write_str("power failure")?;
                for HostBoot {
                    host,
                    daemon,
                    engine,
                } in boots
                {
                    let host = host + 1;
                    write!(
                        f,
                        "; h{host}: daemon after {daemon:.1?}, engine after {engine:.1?}"
                    )?;
                }
                Ok(())
            }
            Self::ReloadFirewall { host } => write!(f, "h{}: reload the firewall", host + 1),
        }
    }
}

fn write_run(f: &mut fmt::Formatter<'_>, container: &Container) -> fmt::Result {
    write!(f, "h{}: run {}", container.host + 1, container.name)?;
    for Attachment {
        network,
        address,
        alias,
    } in &container.networks
    {
        write!(f, ", network {network}")?;
        if let Some(address) = address {
            write!(f, " address {address}")?;
        }
        if let Some(alias) = alias {
            write!(f, " alias {alias}")?;
        }
    }
    match container.is_restarted {
        true => write!(f, ", restart always"),
        false => Ok(()),
    }
}

fn restarted(is_killed: bool) -> &'static str {
    if is_killed {
        "kill and start"
    } else {
        "restart"
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn seed_determines_the_operations() {
        assert_eq!(operations(7), operations(7));
        assert_ne!(operations(7), operations(8));
    }

    fn operations(seed: u64) -> Vec<String> {
        let (mut model, mut rng) = (Model::new(3), StdRng::seed_from_u64(seed));
        let mut operations = Vec::new();
        for host in 0..3 {
            model.apply(&Operation::Run(Container::agent(host)));
        }
        for _ in 0..100 {
            let operation = Operation::choose(&model, &mut rng);
            model.apply(&operation);
            operations.push(operation.to_string());
        }
        operations
    }
}
