//! Network namespaces that act as hosts and containers, for a cluster on one machine.

use std::{
    fs::File,
    io,
    os::fd::AsRawFd,
    path::{Path, PathBuf},
};

use rtnetlink::{
    LinkBridge, LinkMessageBuilder, LinkUnspec,
    packet_route::link::{InfoData, InfoKind, InfoVeth},
};

use crate::{
    DataplaneError,
    core::model::Prefix,
    linux::{
        host::kernel_features,
        kernel::{
            address, link, namespace,
            netlink::{Netlink, refused},
        },
    },
};

/// The bridge that connects the hosts.
pub(crate) const BRIDGE: &str = "underlay";
/// The interface of each host.
pub(crate) const INTERFACE: &str = "eth0";

/// A network namespace, mounted at a path.
#[derive(Debug)]
pub struct VirtualHost {
    path: PathBuf,
    file: File,
    /// Its port of the bridge, if it has one.
    port: Option<String>,
}

impl VirtualHost {
    /// Creates a namespace whose only interface is the loopback interface. It exists until its path is unmounted.
    pub async fn create(path: PathBuf) -> Result<Self, DataplaneError> {
        let file = namespace::create(&path).await;
        let file = file.map_err(refused("create a network namespace"))?;
        let host = Self {
            path,
            file,
            port: None,
        };
        set_up(&host.netlink().await?, "lo", None).await?;
        Ok(host)
    }

    /// Opens an existing namespace, such as that of a container.
    pub fn open(path: PathBuf) -> io::Result<Self> {
        let file = File::open(&path)?;
        Ok(Self {
            path,
            file,
            port: None,
        })
    }

    /// Creates a host for each address, in a directory, and connects them by a bridge. Fails if the kernel does not support
    /// the data plane here.
    pub async fn create_connected(
        directory: &Path,
        addresses: &[Prefix],
    ) -> Result<Vec<Self>, DataplaneError> {
        let missing = kernel_features::detect(directory).await;
        if let Err(missing) = missing {
            let missing: Vec<String> = missing.iter().map(ToString::to_string).collect();
            return Err(DataplaneError::Refused {
                what: "connect network namespaces".to_owned(),
                reason: format!("missing {}", missing.join(", ")),
            });
        }
        // Its mount keeps it after this function has returned.
        let switch = Self::create(directory.join(BRIDGE))
            .await?
            .netlink()
            .await?;
        let bridge = LinkBridge::new(BRIDGE).up().build();
        let created = link::add(&switch, bridge).await;
        created.map_err(refused("create a bridge"))?;
        let bridge = find(&switch, BRIDGE).await?;
        let mut hosts = Vec::new();
        for (number, address) in (1..).zip(addresses) {
            let mut host = Self::create(directory.join(format!("host{number}"))).await?;
            let port = format!("port{number}");
            host.connect(&switch, Some(bridge), &port).await?;
            host.port = Some(port);
            set_up(&host.netlink().await?, INTERFACE, Some(*address)).await?;
            hosts.push(host);
        }
        Ok(hosts)
    }

    /// Disconnects a host of [`Self::create_connected`] as if its cable were pulled, or connects it again.
    pub async fn set_connected(&self, is_connected: bool) -> Result<(), DataplaneError> {
        let switch = self.switch()?.netlink().await?;
        let port = LinkUnspec::new_with_index(
            find(&switch, self.port.as_deref().unwrap_or_default()).await?,
        );
        let port = if is_connected { port.up() } else { port.down() };
        link::set(&switch, port.build())
            .await
            .map_err(refused("change a port of the bridge"))
    }

    /// Returns where the namespace is mounted.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Runs `work` on a thread in the namespace. Sockets that it opens and processes that it starts remain there.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        namespace::inside(self.file.try_clone()?, work).await
    }

    pub(crate) fn namespace(&self) -> io::Result<File> {
        self.file.try_clone()
    }

    /// Opens the namespace of the bridge.
    pub(crate) fn switch(&self) -> Result<Self, DataplaneError> {
        let switch = Self::open(self.path.with_file_name(BRIDGE));
        switch.map_err(refused("open the namespace of the bridge"))
    }

    /// Creates a veth pair between another namespace and the host. Its end there may be a port of a bridge.
    pub(crate) async fn connect(
        &self,
        other: &Netlink,
        bridge: Option<u32>,
        port: &str,
    ) -> Result<(), DataplaneError> {
        let interface = LinkUnspec::new_with_name(INTERFACE)
            .setns_by_fd(self.file.as_raw_fd())
            .build();
        let mut pair = LinkMessageBuilder::<LinkUnspec>::new_with_info_kind(InfoKind::Veth)
            .name(port)
            .up()
            .set_info_data(InfoData::Veth(InfoVeth::Peer(interface)));
        if let Some(bridge) = bridge {
            pair = pair.controller(bridge);
        }
        let created = link::add(other, pair.build()).await;
        created.map_err(refused("create a veth pair"))
    }

    pub(crate) async fn netlink(&self) -> Result<Netlink, DataplaneError> {
        let opened = self.run(Netlink::open).await;
        opened.map_err(refused("open a netlink socket in a network namespace"))
    }
}

pub(crate) async fn set_up(
    netlink: &Netlink,
    name: &str,
    address: Option<Prefix>,
) -> Result<(), DataplaneError> {
    let index = find(netlink, name).await?;
    let message = LinkUnspec::new_with_index(index).up().build();
    let up = link::set(netlink, message).await;
    up.map_err(refused(format!("set interface {name} up")))?;
    if let Some(address) = address {
        let added = address::add(netlink, index, address).await;
        added.map_err(refused(format!("add {address} to interface {name}")))?;
    }
    Ok(())
}

pub(crate) async fn find(netlink: &Netlink, name: &str) -> Result<u32, DataplaneError> {
    let found = link::find(netlink, name).await?;
    let found = found.ok_or_else(|| DataplaneError::Refused {
        what: format!("find interface {name}"),
        reason: "it does not exist".to_owned(),
    })?;
    Ok(found.index)
}
