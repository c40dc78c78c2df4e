//! The control socket. A client writes a [`ControlRequest`] as JSON and closes its side. The response is `null`, or the
//! [`DeviceStatus`] for an empty list of changes.
//!
//! The process outlives upgrades of the daemon, so later versions may only add optional fields, and requests that such a field
//! announces.

use std::{
    collections::BTreeSet,
    convert::Infallible,
    fs::{self, File, Permissions},
    io::{self, BufReader, Read, Write},
    net::{IpAddr, Ipv6Addr},
    os::unix::{
        fs::{MetadataExt, OpenOptionsExt, PermissionsExt},
        net::{UnixListener, UnixStream},
    },
    path::PathBuf,
    time::Duration,
};

use nix::{
    libc::O_PATH,
    sys::socket::{getsockopt, sockopt::PeerCredentials},
    unistd::geteuid,
};
use serde::{Deserialize, Serialize};
use weft_core::overlay::{PeerChange, PeerStatus, WireguardPublicKey, WireguardSecret};

use crate::Device;

/// Maximum length of a message in bytes, enough for 30,000 peers. A longer one is rejected.
pub const MESSAGE_MAX: u64 = 16 << 20;
/// Time limit for a request.
pub const TIMEOUT: Duration = Duration::from_secs(5);

/// The initial configuration.
#[derive(Debug, Serialize, Deserialize)]
pub struct StartConfig {
    /// The name of the interface.
    pub interface: String,
    /// The path of the control socket.
    pub socket: PathBuf,
    /// The UDP port.
    pub port: u16,
    /// The address under which peers know this host. It need not be an address of the host.
    pub advertised: Option<IpAddr>,
    /// The private key.
    pub key: WireguardSecret,
}

/// A request of the daemon.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum ControlRequest {
    /// Changes peers.
    Change(Vec<PeerChange>),
    /// Replaces [`DeviceStatus::routed`].
    SetRouted {
        /// The addresses of the peers inside the tunnels.
        routed: BTreeSet<Ipv6Addr>,
    },
}

/// The state of a WireGuard interface.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct DeviceStatus {
    /// Its public key.
    pub key: WireguardPublicKey,
    /// Its UDP port.
    pub port: u16,
    /// The source address of its handshakes, if the route does not select it.
    #[serde(default)]
    pub advertised: Option<IpAddr>,
    /// The peers for which the routing table selects the source instead. `None` if the interface does not support
    /// [`ControlRequest::SetRouted`].
    #[serde(default)]
    pub routed: Option<BTreeSet<Ipv6Addr>>,
    /// Its peers.
    pub peers: Vec<PeerStatus>,
}

pub(crate) struct Listener {
    socket: UnixListener,
    /// The file of the socket. Without privileges, the process may not be able to search its directory.
    file: File,
    /// The user of the daemon.
    owner: u32,
}

impl Listener {
    pub(crate) fn bind(path: PathBuf) -> io::Result<Self> {
        if path.exists() {
            fs::remove_file(&path)?;
        }
        let socket = UnixListener::bind(&path)?;
        fs::set_permissions(&path, Permissions::from_mode(0o600))?;
        Ok(Self {
            socket,
            file: File::options().read(true).custom_flags(O_PATH).open(path)?,
            owner: geteuid().as_raw(),
        })
    }

    /// Fails if the socket was removed: then no daemon could remove a peer.
    pub(crate) fn check_exists(&self) -> io::Result<()> {
        if self.file.metadata()?.nlink() == 0 {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(())
    }
}

pub(crate) fn serve(device: &Device) -> io::Result<Infallible> {
    loop {
        let (stream, _address) = device.control.socket.accept()?;
        // The client detects the missing response.
        let _ = respond(device, stream);
    }
}

fn respond(device: &Device, mut stream: UnixStream) -> io::Result<()> {
    // A client may have connected before the permissions were set.
    if getsockopt(&stream, PeerCredentials)?.uid() != device.control.owner {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    let request = BufReader::new((&stream).take(MESSAGE_MAX));
    let mut status = None;
    match serde_json::from_reader(request)? {
        ControlRequest::Change(changes) if changes.is_empty() => {
            status = Some(device.peers.status(device.socket.port()?));
        }
        ControlRequest::Change(changes) => device.peers.apply(changes),
        ControlRequest::SetRouted { routed } => device.peers.set_routed(&routed),
    }
    device.send_due();
    stream.write_all(&serde_json::to_vec(&status)?)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};
    use weft_core::overlay::PeerConfig;

    use super::*;

    #[test]
    fn changes_are_a_plain_list_as_in_earlier_releases() {
        let set = PeerChange::Set(PeerConfig {
            key: [1; 32],
            preshared: WireguardSecret([2; 32]),
            address: Ipv6Addr::LOCALHOST,
            endpoint: Some(([192, 0, 2, 1], 9339).into()),
        });
        for changes in [vec![], vec![set, PeerChange::Remove([3; 32])]] {
            let released = json!(changes);

            let request = ControlRequest::Change(changes);

            assert_eq!(json!(request), released);
            assert_eq!(from_value::<ControlRequest>(released).unwrap(), request);
        }
    }
}
