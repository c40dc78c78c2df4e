//! The WireGuard interface that carries the VXLAN packets of all encrypted networks, and gossip and streams across NAT.
//!
//! The interface outlives the daemon. Its keys are in a file beside the network namespaces, and are only used again while the
//! interface exists.

mod kernel;
pub(super) mod paths;
mod routes;
mod too_big;
mod userspace;

use std::{
    fs::{self, OpenOptions},
    io::{self, Write},
    net::IpAddr,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use rtnetlink::{LinkUnspec, LinkWireguard, MulticastGroup};
use tokio::{sync::Notify, task::JoinSet};
use weft_wireguard::control::{ControlRequest, DeviceStatus, StartConfig};

pub(super) use self::userspace::FormerProcess;
use super::{
    kernel::{address, link, namespace, netlink::Netlink, notifications},
    nft::vtep_allowlist::VtepAllowlists,
    refused,
};
pub use weft_contract::{WIREGUARD_INTERFACE, WireguardKind};

use weft_core::overlay::{PeerChange, PeerStatus, Underlay, WireguardKeys, WireguardPeers};

use crate::{DataplaneError, core::model::Prefix};

/// The names of the files beside the directory of the namespaces.
const KEYS_FILE: &str = "wireguard.keys";
const SOCKET_FILE: &str = "wireguard.sock";

/// A clock that goes back by less passes the time of the last handshake before the next one, which is due after two minutes.
const HARMLESS_STEP: Duration = Duration::from_secs(60);

/// The WireGuard interface of this host. It is created by [`Self::reconcile`].
pub struct WireguardInterface {
    kind: WireguardKind,
    port: u16,
    advertised: Option<IpAddr>,
    namespaces: PathBuf,
    host: Netlink,
    allowlists: Arc<VtepAllowlists>,
    /// Receives the notifications about routes while the interface is in use.
    listener: Option<JoinSet<()>>,
    /// The last reading of the wall clock. The first one is the time at which an earlier run has stored its keys.
    clock: Option<SystemTime>,
}

impl WireguardInterface {
    /// Selects the implementation: the requested one, or else the kernel's if it exists. Returns why this host cannot encrypt.
    pub(super) async fn open(
        namespaces: &Path,
        allowlists: Arc<VtepAllowlists>,
        requested: Option<WireguardKind>,
        port: u16,
    ) -> io::Result<Self> {
        if !allowlists.is_enforced() {
            return Err(io::Error::other(
                "the kernel lacks nftables, which rejects plain text",
            ));
        }
        if !Path::new("/proc/sys/net/ipv6").exists() {
            return Err(io::Error::other(
                "the kernel lacks IPv6, which is used inside the tunnels: boot without ipv6.disable=1",
            ));
        }
        let keys = fs::metadata(namespaces.with_file_name(KEYS_FILE));
        Ok(Self {
            clock: keys.and_then(|keys| keys.modified()).ok(),
            kind: select(requested).await?,
            port,
            advertised: None,
            namespaces: std::path::absolute(namespaces)?,
            host: Netlink::open()?,
            allowlists,
            listener: None,
        })
    }

    /// Sets the address under which peers know this host. The userspace implementation starts its handshakes with direct
    /// peers from there.
    #[must_use]
    pub fn with_advertised(mut self, address: IpAddr) -> Self {
        self.advertised = Some(address);
        self
    }

    /// Returns the implementation.
    pub fn kind(&self) -> WireguardKind {
        self.kind
    }

    /// Returns the UDP port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the keys of the interface that an earlier run has left.
    pub async fn stored_keys(&self) -> Option<WireguardKeys> {
        let stored = fs::read(self.namespaces.with_file_name(KEYS_FILE)).ok()?;
        link::find(&self.host, WIREGUARD_INTERFACE).await.ok()??;
        serde_json::from_slice(&stored).ok()
    }

    /// Returns whether the wall clock was set back since the last call, so that the interface needs a new key. A handshake has a
    /// timestamp, and peers ignore it as a replay unless it is later than all others of the same key.
    #[doc(hidden)]
    #[expect(clippy::disallowed_methods, reason = "WireGuard reads this clock")]
    pub fn was_clock_set_back(&mut self) -> bool {
        let now = SystemTime::now();
        let before = self.clock.replace(now);
        before.is_some_and(|before| before > now + HARMLESS_STEP)
    }

    /// Creates or corrects the interface, its peers and its routes. `damaged` is notified when this must be repeated.
    pub async fn reconcile(
        &mut self,
        desired: Underlay,
        (keys, peers): (&WireguardKeys, &WireguardPeers),
        damaged: &Arc<Notify>,
    ) -> Result<(), DataplaneError> {
        let failed = || {
            refused(format!(
                "set up {WIREGUARD_INTERFACE} on UDP port {}",
                self.port
            ))
        };
        if self.listener.is_none() {
            self.listener = Some(listen(damaged.clone()).map_err(failed())?);
        }
        self.store_keys(keys)
            .map_err(refused("store the WireGuard keys"))?;
        routes::add_unreachable(&self.host)
            .await
            .map_err(failed())?;
        let is_ours = |actual: &DeviceStatus| {
            // After a move, the peers would answer to the former address.
            let has_moved = actual
                .advertised
                .is_some_and(|it| Some(it) != self.advertised);
            (actual.key, actual.port) == (keys.interface.public(), self.port) && !has_moved
        };
        if !self.status().await.is_ok_and(|actual| is_ours(&actual)) {
            remove_link(&self.host).await?;
            self.create(keys).await.map_err(failed())?;
        }
        let found = link::find(&self.host, WIREGUARD_INTERFACE).await?;
        let found = found.ok_or_else(|| failed()(io::ErrorKind::NotFound.into()))?;
        self.set_up(found.index, desired).await.map_err(failed())?;
        self.select_sources(peers).await?;
        // Peers come last: after the handshake they send their queued packets, which need the address.
        self.apply(&peers.compare(keys, &self.peers().await?)).await
    }

    /// Lets the routing table select the source for [`WireguardPeers::routed`]. The kernel's WireGuard does that for all peers, and a
    /// process of release 0.4.0 for none.
    #[doc(hidden)]
    pub async fn select_sources(&self, peers: &WireguardPeers) -> Result<(), DataplaneError> {
        if self.kind == WireguardKind::Kernel {
            return Ok(());
        }
        let failed = || refused("select the source addresses of WireGuard");
        let actual = self.status().await.map_err(failed())?.routed;
        let routed = peers.routed();
        if actual.is_some_and(|actual| actual != routed) {
            let request = ControlRequest::SetRouted { routed };
            userspace::request(&self.socket(), &request)
                .await
                .map_err(failed())?;
        }
        Ok(())
    }

    /// Changes peers of the existing interface.
    pub async fn apply(&self, changes: &[PeerChange]) -> Result<(), DataplaneError> {
        let applied = match self.kind {
            _ if changes.is_empty() => Ok(()),
            WireguardKind::Kernel => kernel::apply(changes),
            WireguardKind::Userspace => {
                let request = ControlRequest::Change(changes.to_vec());
                userspace::request(&self.socket(), &request).await.map(drop)
            }
        };
        applied.map_err(refused("change WireGuard peers"))
    }

    /// Returns the peers of the existing interface.
    pub async fn peers(&self) -> Result<Vec<PeerStatus>, DataplaneError> {
        Ok(self
            .status()
            .await
            .map_err(refused("list WireGuard peers"))?
            .peers)
    }

    /// Removes the interface, unless the kernel has tunnels of an encrypted network or of gossip.
    pub async fn remove_if_unused(&mut self) -> Result<(), DataplaneError> {
        self.listener = None;
        remove_if_unused(&self.host, &self.namespaces, &self.allowlists).await
    }

    async fn status(&self) -> io::Result<DeviceStatus> {
        match self.kind {
            WireguardKind::Kernel => kernel::status(),
            WireguardKind::Userspace => {
                let request = ControlRequest::Change(Vec::new());
                let status = userspace::request(&self.socket(), &request).await?;
                Ok(status.ok_or(io::ErrorKind::InvalidData)?)
            }
        }
    }

    async fn create(&self, keys: &WireguardKeys) -> io::Result<()> {
        match self.kind {
            WireguardKind::Kernel => {
                link::add(&self.host, LinkWireguard::new(WIREGUARD_INTERFACE).build()).await?;
                kernel::configure(&keys.interface, self.port)
            }
            WireguardKind::Userspace => {
                let start = StartConfig {
                    interface: WIREGUARD_INTERFACE.to_owned(),
                    socket: self.socket(),
                    port: self.port,
                    advertised: self.advertised,
                    key: keys.interface.clone(),
                };
                userspace::start(&start).await
            }
        }
    }

    async fn set_up(&self, index: u32, desired: Underlay) -> io::Result<()> {
        // Many hosts disable IPv6 for new interfaces. If that cannot be changed, adding the address fails.
        let _ = fs::write(
            format!("/proc/sys/net/ipv6/conf/{WIREGUARD_INTERFACE}/disable_ipv6"),
            "0",
        );
        let link = LinkUnspec::new_with_index(index).mtu(desired.mtu).up();
        link::set(&self.host, link.build()).await?;
        let own = Prefix(desired.vtep.0.into());
        address::add(&self.host, index, own).await?;
        // The kernel could choose the address of an earlier node on this host as the source of streams.
        let listed = address::list(&self.host).await.map_err(io::Error::other)?;
        for former in address::of(index, &listed).filter(|address| *address != own) {
            address::remove(&self.host, index, former).await?;
        }
        routes::add(&self.host, index).await
    }

    fn store_keys(&self, keys: &WireguardKeys) -> io::Result<()> {
        let path = self.namespaces.with_file_name(KEYS_FILE);
        let new = path.with_extension("new");
        if new.exists() {
            fs::remove_file(&new)?;
        }
        let mut file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&new)?;
        file.write_all(&serde_json::to_vec(keys)?)?;
        fs::rename(new, path)
    }

    fn socket(&self) -> PathBuf {
        self.namespaces.with_file_name(SOCKET_FILE)
    }
}

/// Removes the interface with its routes and files, unless the kernel has tunnels of an encrypted network or of gossip.
pub(super) async fn remove_if_unused(
    host: &Netlink,
    namespaces: &Path,
    allowlists: &VtepAllowlists,
) -> Result<(), DataplaneError> {
    let keys = namespaces.with_file_name(KEYS_FILE);
    if !keys.exists() || paths::has_tunnels(namespaces) || allowlists.has_encrypted().await? {
        return Ok(());
    }
    remove_link(host).await?;
    routes::remove_unreachable(host)
        .await
        .map_err(refused("remove the route of WireGuard"))?;
    // Only the userspace implementation has a socket.
    let _ = fs::remove_file(namespaces.with_file_name(SOCKET_FILE));
    fs::remove_file(keys).map_err(refused("remove the WireGuard keys"))
}

async fn remove_link(host: &Netlink) -> Result<(), DataplaneError> {
    let Some(found) = link::find(host, WIREGUARD_INTERFACE).await? else {
        return Ok(());
    };
    link::remove(host, found.index)
        .await
        .map_err(refused(format!("remove link {WIREGUARD_INTERFACE}")))
}

fn listen(damaged: Arc<Notify>) -> io::Result<JoinSet<()>> {
    notifications::listen_to(
        &[MulticastGroup::Ipv6Route],
        |_| false,
        move |message| {
            if message.is_none_or(routes::is_removal) {
                damaged.notify_one();
            }
        },
    )
}

/// Returns the first implementation that works. The kernel's is tried in a temporary namespace.
async fn select(requested: Option<WireguardKind>) -> io::Result<WireguardKind> {
    let mut reasons = Vec::new();
    if requested != Some(WireguardKind::Userspace) {
        let netlink = namespace::in_new_namespace(Netlink::open).await?;
        match link::add(&netlink, LinkWireguard::new(WIREGUARD_INTERFACE).build()).await {
            Ok(()) => return Ok(WireguardKind::Kernel),
            Err(error) => reasons.push(format!("the kernel lacks WireGuard ({})", error.kind())),
        }
    }
    if requested != Some(WireguardKind::Kernel) {
        match OpenOptions::new()
            .read(true)
            .write(true)
            .open("/dev/net/tun")
        {
            Ok(_) => return Ok(WireguardKind::Userspace),
            Err(error) => reasons.push(format!("/dev/net/tun cannot be opened ({})", error.kind())),
        }
    }
    Err(io::Error::other(reasons.join(", and ")))
}
