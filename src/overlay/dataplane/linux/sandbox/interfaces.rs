//! The interfaces through which packets can enter a sandbox. They are read from the kernel, so all runtimes are treated alike.

use std::{collections::BTreeSet, fs::File, io};

use rtnetlink::{
    MulticastGroup,
    packet_route::{RouteNetlinkMessage, link::InfoKind},
};
use tokio::{sync::watch, task::JoinSet};

use crate::{
    core::model::{Mac, Prefix},
    linux::{
        OpenSandbox,
        kernel::{
            address,
            link::{self, KernelLink},
            namespace,
            netlink::Netlink,
            notifications,
        },
    },
};

/// The bridges to which runtimes connect containers without the user's request.
const DEFAULT_BRIDGES: [&str; 5] = [
    "cni-podman0",
    "docker0",
    "docker_gwbridge",
    "nerdctl0",
    "podman0",
];

/// The interfaces of one sandbox, without its own tunnels and bridges.
#[derive(Clone, Debug, Default)]
pub struct SandboxInterfaces {
    /// The interfaces.
    pub all: Vec<SandboxInterface>,
    /// The id that the host has for the namespace.
    id_in_host: Option<i32>,
}

/// An interface that leads out of its sandbox.
#[derive(Clone, Debug)]
pub struct SandboxInterface {
    /// Its name in the sandbox.
    pub name: String,
    /// Its MAC address.
    pub mac: Option<Mac>,
    /// Its addresses, except for link-local ones.
    pub addresses: Vec<Prefix>,
    /// `None` if the host cannot filter its packets, as with macvlan.
    pub port: Option<HostPort>,
    pub(super) index: u32,
}

/// The end of a veth pair in the host's namespace.
#[derive(Clone, Debug)]
pub struct HostPort {
    pub(super) link: KernelLink,
    pub(super) bridge: Option<KernelLink>,
    /// The host's addresses in the bridge, if that is the default bridge of a Docker engine without its proxy.
    pub(super) hairpin_gateways: Vec<Prefix>,
}

/// The links of the host that have changed.
#[derive(Debug, Default)]
pub struct PortChanges {
    names: BTreeSet<String>,
    namespaces: BTreeSet<i32>,
    is_incomplete: bool,
}

impl SandboxInterfaces {
    /// Reads the current interfaces.
    pub async fn read(sandbox: &OpenSandbox) -> io::Result<Self> {
        let host = Netlink::open()?;
        let inside = namespace::inside(sandbox.file.try_clone()?, Netlink::open).await?;
        let links = link::list(&inside).await.map_err(io::Error::other)?;
        let addresses = address::list(&inside).await.map_err(io::Error::other)?;
        let id_of_host = namespace::id_of(&inside, &File::open(namespace::THREAD_NAMESPACE)?).await;
        let mut all = Vec::new();
        for link in links {
            let ends_in_host =
                link.kind == Some(InfoKind::Veth) && link.pair_namespace == id_of_host;
            let port = match link.pair.filter(|_| ends_in_host) {
                Some(index) => HostPort::read(&host, index).await?,
                None => None,
            };
            let is_physical = link.kind.is_none() && !link.is_loopback;
            // The ports of a bridge in the sandbox lead to nested containers.
            let is_usable = link.bridge == 0 && link.is_up;
            if port.is_some() || (is_usable && (is_physical || link.pair_namespace.is_some())) {
                all.push(SandboxInterface {
                    addresses: address::of(link.index, &addresses).collect(),
                    name: link.name,
                    mac: link.mac,
                    port,
                    index: link.index,
                });
            }
        }
        let id_in_host = namespace::id_of(&host, &sandbox.file)
            .await
            .filter(|id| *id >= 0);
        Ok(Self { all, id_in_host })
    }
}

impl HostPort {
    /// Returns the name of its bridge; `None` if the host routes its packets.
    pub fn bridge(&self) -> Option<&str> {
        self.bridge.as_ref().map(|bridge| bridge.name.as_str())
    }

    /// Returns whether it is isolated, like the ports of all uplinks that Weft manages.
    pub fn is_isolated(&self) -> bool {
        self.link.is_isolated
    }

    /// Returns whether a user has created its bridge, so that its containers reach each other on purpose.
    pub fn is_shared(&self) -> bool {
        !self.is_isolated()
            && self
                .bridge()
                .is_some_and(|name| !DEFAULT_BRIDGES.contains(&name))
    }

    /// Returns `None` if it was deleted, or belongs to another kind of switch.
    async fn read(host: &Netlink, index: u32) -> io::Result<Option<Self>> {
        let Some(link) = link::find_index(host, index)
            .await
            .map_err(io::Error::other)?
        else {
            return Ok(None);
        };
        let bridge = match link.bridge {
            0 => None,
            index => link::find_index(host, index)
                .await
                .map_err(io::Error::other)?,
        };
        let can_filter = bridge
            .as_ref()
            .is_none_or(|bridge| bridge.kind == Some(InfoKind::Bridge));
        let mut hairpin_gateways = Vec::new();
        if link.has_hairpin_mode
            && bridge
                .as_ref()
                .is_some_and(|bridge| bridge.name == "docker0")
        {
            let of_host = address::list(host).await.map_err(io::Error::other)?;
            hairpin_gateways.extend(address::of(link.bridge, &of_host));
        }
        Ok(can_filter.then_some(Self {
            link,
            bridge,
            hairpin_gateways,
        }))
    }
}

impl PortChanges {
    /// Adds each change to `changes`, until the returned set is dropped.
    pub fn listen(changes: watch::Sender<Self>) -> io::Result<JoinSet<()>> {
        let handle = move |message: Option<&RouteNetlinkMessage>| {
            changes.send_modify(|all| all.add(message));
        };
        notifications::listen_to(&[MulticastGroup::Link], |_| true, handle)
    }

    /// Returns whether these interfaces may be outdated.
    pub fn affect(&self, interfaces: &SandboxInterfaces) -> bool {
        // The notification of a deleted port does not name the namespace.
        let mut ports = interfaces
            .all
            .iter()
            .filter_map(|interface| interface.port.as_ref());
        self.is_incomplete
            || ports.any(|port| self.names.contains(&port.link.name))
            || interfaces
                .id_in_host
                .is_none_or(|id| self.namespaces.contains(&id))
    }

    fn add(&mut self, message: Option<&RouteNetlinkMessage>) {
        self.is_incomplete |= message.is_none();
        if let Some(RouteNetlinkMessage::NewLink(changed) | RouteNetlinkMessage::DelLink(changed)) =
            message
        {
            let changed = link::read(changed.clone());
            self.names.insert(changed.name);
            self.namespaces.extend(changed.pair_namespace);
        }
    }
}
