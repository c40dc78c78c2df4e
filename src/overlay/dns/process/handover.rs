//! Passes the sockets of the sandboxes from a DNS process to its successor, so that no query is lost.
//!
//! The successor connects and writes [`TAKE_OVER`]. It then receives one message for each sandbox: its id in 8 bytes, big endian, with
//! the descriptors of its [`DnsProxy`]. The two processes may be of different releases, so this format must not change.

use std::{
    collections::BTreeMap,
    fs::{self, Permissions},
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::{fd::OwnedFd, unix::fs::PermissionsExt},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::{Pid, geteuid},
};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, Interest},
    net::{UnixListener, UnixStream},
    time::timeout,
};
use weft_dataplane::{DnsProxy, DnsRedirect, InheritedProxy, SandboxId};

const TAKE_OVER: u8 = 1;
/// Set in the id of a sandbox with a transparent proxy. Release 0.3.0 then finds no such sandbox, and opens sockets of its own.
const TRANSPARENT: u64 = 1 << 63;
/// Time limit for each step of the other process.
const STEP_MAX: Duration = Duration::from_secs(2);
const ANCILLARY_LENGTH: usize = rustix::cmsg_space!(ScmRights(3));

/// The socket at which a DNS process waits for its successor.
pub(super) struct HandoverSocket {
    listener: UnixListener,
    path: PathBuf,
    /// The user of the daemon, with which a successor starts.
    owner: u32,
}

pub(super) struct Successor {
    stream: UnixStream,
    owner: u32,
}

impl HandoverSocket {
    pub(super) fn bind(control_socket: &Path) -> io::Result<Self> {
        let path = path(control_socket);
        let _missing = fs::remove_file(&path);
        let listener = UnixListener::bind(&path)?;
        fs::set_permissions(&path, Permissions::from_mode(0o600))?;
        Ok(Self {
            listener,
            path,
            owner: geteuid().as_raw(),
        })
    }

    pub(super) fn exists(&self) -> bool {
        self.path.exists()
    }

    /// Cancel-safe.
    pub(super) async fn accept(&self) -> io::Result<Successor> {
        Ok(Successor {
            stream: self.listener.accept().await?.0,
            owner: self.owner,
        })
    }
}

impl Successor {
    pub(super) async fn hand_over(
        mut self,
        proxies: Vec<(SandboxId, Arc<DnsProxy>)>,
    ) -> io::Result<()> {
        // A client may have connected before the permissions were set.
        let is_allowed = self.stream.peer_cred()?.uid() == self.owner;
        if !is_allowed || timeout(STEP_MAX, self.stream.read_u8()).await?? != TAKE_OVER {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        for (SandboxId(id), proxy) in proxies {
            let id = if proxy.is_transparent() {
                id | TRANSPARENT
            } else {
                id
            };
            let send = || {
                let descriptors = proxy.descriptors();
                let mut space = [MaybeUninit::uninit(); ANCILLARY_LENGTH];
                let mut ancillary = SendAncillaryBuffer::new(&mut space);
                ancillary.push(SendAncillaryMessage::ScmRights(&descriptors));
                Ok(sendmsg(
                    &self.stream,
                    &[IoSlice::new(&id.to_be_bytes())],
                    &mut ancillary,
                    SendFlags::NOSIGNAL,
                )?)
            };
            timeout(STEP_MAX, self.stream.async_io(Interest::WRITABLE, send)).await??;
        }
        Ok(())
    }
}

/// Returns the proxies of the previous process, if there is one. One that does not hand them over is killed.
pub(super) async fn take_over(control_socket: &Path) -> BTreeMap<SandboxId, InheritedProxy> {
    let mut proxies = BTreeMap::new();
    let Ok(mut stream) = UnixStream::connect(path(control_socket)).await else {
        return proxies;
    };
    let received = async {
        stream.write_u8(TAKE_OVER).await?;
        while let Some((id, descriptors)) = timeout(STEP_MAX, receive(&stream)).await?? {
            let inherited = InheritedProxy {
                sockets: DnsRedirect::from_descriptors(descriptors)?,
                is_transparent: id & TRANSPARENT != 0,
            };
            proxies.insert(SandboxId(id & !TRANSPARENT), inherited);
        }
        io::Result::Ok(())
    };
    if received.await.is_err() {
        kill_peer(stream).await;
    }
    proxies
}

/// Ends the DNS process of the daemon with this control socket, if there is one.
pub async fn stop(control_socket: &Path) {
    let path = path(control_socket);
    if let Ok(stream) = UnixStream::connect(&path).await {
        kill_peer(stream).await;
    }
    // This also ends a process in another PID namespace.
    let _missing = fs::remove_file(path);
}

async fn receive(stream: &UnixStream) -> io::Result<Option<(u64, [OwnedFd; 3])>> {
    let read = || {
        let (mut id, mut space) = ([0; 8], [MaybeUninit::uninit(); ANCILLARY_LENGTH]);
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let buffers = &mut [IoSliceMut::new(&mut id)];
        if recvmsg(stream, buffers, &mut ancillary, RecvFlags::CMSG_CLOEXEC)?.bytes == 0 {
            return Ok(None);
        }
        let Some(RecvAncillaryMessage::ScmRights(descriptors)) = ancillary.drain().next() else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        let descriptors = descriptors.collect::<Vec<_>>().try_into();
        let descriptors = descriptors.map_err(|_fewer| io::ErrorKind::InvalidData)?;
        Ok(Some((u64::from_be_bytes(id), descriptors)))
    };
    stream.async_io(Interest::READABLE, read).await
}

/// Kills the process that listens at the other end, and waits for its end.
async fn kill_peer(mut stream: UnixStream) {
    let pid = stream.peer_cred().ok().and_then(|peer| peer.pid());
    // Zero is a process outside of this PID namespace.
    if let Some(pid) = pid.filter(|pid| *pid > 0)
        && kill(Pid::from_raw(pid), Signal::SIGKILL).is_ok()
    {
        let _closed = timeout(STEP_MAX, stream.read_to_end(&mut Vec::new())).await;
    }
}

fn path(control_socket: &Path) -> PathBuf {
    control_socket.with_file_name("dns.sock")
}
