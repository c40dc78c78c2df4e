//! Sandboxes that other programs create and delete, found by their path.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    net::IpAddr,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use rtnetlink::{
    RouteMessageBuilder,
    packet_route::{RouteNetlinkMessage, route::RouteAttribute},
};
use tokio::io::{Interest, unix::AsyncFd};

use crate::{
    SandboxId,
    core::model::Mac,
    linux::{
        host::host_routes,
        kernel::{address, link, namespace, netlink::Netlink},
    },
};

/// The network namespace of a sandbox. It exists at least as long as this value.
#[derive(Debug)]
pub struct OpenSandbox {
    /// Its identity.
    pub id: SandboxId,
    pub(crate) file: File,
}

impl OpenSandbox {
    /// Opens the namespace at a path. Returns `None` if there is none.
    pub fn at(path: &Path) -> io::Result<Option<Self>> {
        let Some(file) = namespace::open(path)? else {
            return Ok(None);
        };
        let id = SandboxId(namespace::number(&file)?);
        Ok(Some(Self { id, file }))
    }

    /// Returns a path of the namespace with this identity and an interface with this MAC address, by a name or by a process in it.
    /// The identity alone is not enough, because the kernel reuses it.
    #[doc(hidden)]
    pub async fn find(id: SandboxId, mac: Mac) -> Option<PathBuf> {
        let visible = tokio::task::spawn_blocking(namespace::visible).await.ok()?;
        let has_id = |(_, file): &(PathBuf, File)| {
            namespace::number(file).is_ok_and(|number| number == id.0)
        };
        let (path, file) = visible.into_iter().find(has_id)?;
        Self { id, file }.has_link(mac).await.then_some(path)
    }

    /// Returns whether it has an interface with this MAC address; `false` if that cannot be read.
    #[doc(hidden)]
    pub async fn has_link(&self, mac: Mac) -> bool {
        let Ok(inside) = namespace::visit(&self.file, Netlink::open) else {
            return false;
        };
        let links = link::list(&inside).await;
        links.is_ok_and(|links| links.iter().any(|link| link.mac == Some(mac)))
    }

    /// Deletes a link in the namespace of this process. Returns whether it existed.
    #[doc(hidden)]
    pub async fn remove_host_link(name: &str) -> io::Result<bool> {
        let host = Netlink::open()?;
        let Some(found) = link::find(&host, name).await.map_err(io::Error::other)? else {
            return Ok(false);
        };
        link::remove(&host, found.index).await.map(|()| true)
    }

    /// Returns whether it is the namespace of this process.
    pub fn is_host(&self) -> bool {
        let own = Self::at(Path::new(namespace::THREAD_NAMESPACE));
        own.is_ok_and(|own| own.is_some_and(|own| own.id == self.id))
    }

    /// Returns its descriptor.
    #[doc(hidden)]
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Runs `work` in a thread inside it, for example to open sockets.
    pub async fn run<T: Send + 'static>(
        self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        namespace::inside(self.file, work).await
    }

    /// Returns whether new interfaces in it get no IPv6.
    #[doc(hidden)]
    pub fn has_disabled_ipv6(&self) -> bool {
        let read = namespace::visit(&self.file, || {
            fs::read("/proc/sys/net/ipv6/conf/all/disable_ipv6")
        });
        read.is_ok_and(|value| value.starts_with(b"1"))
    }

    /// Lets its kernel ignore all ARP requests, and so the [echoes](crate::linux::echo_packet) of other hosts.
    pub fn ignore_arp(&self) -> io::Result<()> {
        namespace::visit(&self.file, || {
            fs::write("/proc/sys/net/ipv4/conf/all/arp_ignore", "8")
        })
    }

    /// Returns the router through which it reaches an address; `None` if it needs none.
    #[doc(hidden)]
    pub async fn next_hop(&self, to: IpAddr) -> io::Result<Option<IpAddr>> {
        let length = if to.is_ipv4() { 32 } else { 128 };
        let asked = RouteMessageBuilder::<IpAddr>::new().destination_prefix(to, length);
        let asked = RouteNetlinkMessage::GetRoute(asked.map_err(io::Error::other)?.build());
        let inside = namespace::visit(&self.file, Netlink::open)?;
        let RouteNetlinkMessage::NewRoute(route) = inside.get(asked).await? else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        Ok(route.attributes.iter().find_map(|attribute| {
            let RouteAttribute::Gateway(router) = attribute else {
                return None;
            };
            host_routes::ip(router)
        }))
    }

    /// Returns the addresses of its interfaces.
    pub async fn addresses(self) -> io::Result<Vec<IpAddr>> {
        let inside = namespace::inside(self.file, Netlink::open).await?;
        let listed = address::list(&inside).await.map_err(io::Error::other)?;
        Ok(listed.iter().map(|(_, prefix)| prefix.0.addr()).collect())
    }
}

/// Returns the namespaces in which a visible process runs. It blocks.
pub fn sandboxes_with_processes() -> io::Result<BTreeSet<SandboxId>> {
    let of_task = |task: &Path| fs::metadata(task.join("ns/net")).map(|it| SandboxId(it.ino()));
    let mut found = BTreeSet::new();
    for process in fs::read_dir("/proc")? {
        let process = process?.path();
        match of_task(&process) {
            Ok(sandbox) => found.extend([sandbox]),
            // The first thread of a process may end before the others.
            Err(_) => {
                let tasks = fs::read_dir(process.join("task"))
                    .into_iter()
                    .flatten()
                    .flatten();
                found.extend(tasks.filter_map(|task| of_task(&task.path()).ok()));
            }
        }
    }
    Ok(found)
}

/// Notifications of mounts and unmounts, by which programs give a namespace its path and remove it.
#[derive(Debug)]
pub struct MountChanges(AsyncFd<File>);

impl MountChanges {
    /// Subscribes to the mount namespace of this process.
    #[expect(
        deprecated,
        reason = "its replacement is unsafe; a `File` keeps its descriptor"
    )]
    pub fn open() -> io::Result<Self> {
        let file = File::open("/proc/self/mountinfo")?;
        AsyncFd::with_interest(file, Interest::READABLE).map(Self)
    }

    /// Waits for a change since the last call. The first call returns at once.
    pub async fn next(&self) -> io::Result<()> {
        // The file is always readable, but the kernel signals that again after each change.
        self.0.readable().await?.clear_ready();
        Ok(())
    }
}
