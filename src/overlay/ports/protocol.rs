//! The messages between a daemon and a process. Each has its length in 4 bytes, big endian, then JSON, and may have a descriptor.
//!
//! A process begins each connection with `true` and a descriptor for each of its sockets, and then `false`. The daemon may be of another
//! release, so this part must not change. Only a daemon of the same program sends requests.

use std::{
    collections::{BTreeSet, VecDeque},
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    net::IpAddr,
    os::fd::{BorrowedFd, OwnedFd},
    path::PathBuf,
};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{io::Interest, net::UnixStream};
use weft_core::{
    model::{Name, Prefix},
    services::choice::BackendChoice,
};

use crate::{SocketKey, limits::PortLimitCounts};

/// Maximum length of a message. A longer one ends the connection.
const MESSAGE_MAX: usize = 16 << 20;
const ANCILLARY_LENGTH: usize = rustix::cmsg_space!(ScmRights(1));

/// The first message to a new process, with the descriptor of its namespace.
#[derive(Serialize, Deserialize)]
pub(crate) struct ProcessStart {
    /// The socket at which it waits for later daemons.
    pub(crate) socket: PathBuf,
    pub(crate) control_socket: PathBuf,
}

/// A request of the daemon.
#[derive(Debug, Serialize, Deserialize)]
pub enum PortsRequest {
    /// Has the descriptor of a socket for the next [`Self::Configure`].
    Socket,
    /// Replaces the backends of a service.
    Backends(Name, BackendChoice),
    /// Serves these sockets, and closes all others.
    Configure(PortsConfig),
    /// Resets the TCP connections to these backends.
    Reset(BTreeSet<IpAddr>),
    /// Is answered when all earlier requests are in effect.
    Ping,
}

/// The published ports of one network.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PortsConfig {
    /// The sockets.
    pub sockets: Vec<SocketTarget>,
    /// The addresses of the host in the network.
    pub host: Vec<IpAddr>,
    /// Clients with these addresses get that of the host, because a backend would send its replies elsewhere.
    pub replaced: Vec<Prefix>,
}

/// Where the clients of a socket are connected.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SocketTarget {
    /// The socket.
    pub key: SocketKey,
    /// The service.
    pub service: Name,
    /// The port of its backends.
    pub port: u16,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum PortsReport {
    /// With the counts since the previous one.
    Pong(PortLimitCounts),
    /// The last report of a process that cannot continue.
    Failed(String),
}

/// Reads the messages of a connection.
#[derive(Default)]
pub(crate) struct MessageReader {
    bytes: Vec<u8>,
    descriptors: VecDeque<OwnedFd>,
}

impl MessageReader {
    /// Returns the next message. Cancel-safe.
    pub(crate) async fn next<T: DeserializeOwned>(&mut self, stream: &UnixStream) -> io::Result<T> {
        loop {
            if let Some((length, rest)) = self.bytes.split_first_chunk() {
                let length = u32::from_be_bytes(*length) as usize;
                if length > MESSAGE_MAX {
                    return Err(io::ErrorKind::InvalidData.into());
                }
                if let Some((message, later)) = rest.split_at_checked(length) {
                    let message = serde_json::from_slice(message);
                    self.bytes = later.to_vec();
                    return Ok(message?);
                }
            }
            stream
                .async_io(Interest::READABLE, || self.receive(stream))
                .await?;
        }
    }

    /// Returns the descriptor of the last message.
    pub(crate) fn descriptor(&mut self) -> io::Result<OwnedFd> {
        let missing = || io::Error::other("no descriptor was received: too many files are open");
        self.descriptors.pop_front().ok_or_else(missing)
    }

    fn receive(&mut self, stream: &UnixStream) -> io::Result<()> {
        let mut bytes = [0; 4_096];
        let mut space = [MaybeUninit::uninit(); ANCILLARY_LENGTH];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let buffers = &mut [IoSliceMut::new(&mut bytes)];
        let length = recvmsg(stream, buffers, &mut ancillary, RecvFlags::CMSG_CLOEXEC)?.bytes;
        if length == 0 {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "it has ended"));
        }
        self.bytes.extend_from_slice(&bytes[..length]);
        for message in ancillary.drain() {
            if let RecvAncillaryMessage::ScmRights(descriptors) = message {
                self.descriptors.extend(descriptors);
            }
        }
        Ok(())
    }
}

pub(crate) fn encode(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let json = serde_json::to_vec(message)?;
    let length = u32::try_from(json.len()).map_err(io::Error::other)?;
    Ok([&length.to_be_bytes()[..], &json].concat())
}

pub(crate) async fn send(
    stream: &UnixStream,
    message: &impl Serialize,
    mut descriptor: Option<BorrowedFd<'_>>,
) -> io::Result<()> {
    let bytes = encode(message)?;
    let mut rest = &bytes[..];
    while !rest.is_empty() {
        let write = || {
            let mut space = [MaybeUninit::uninit(); ANCILLARY_LENGTH];
            let mut ancillary = SendAncillaryBuffer::new(&mut space);
            if descriptor.is_some() {
                ancillary.push(SendAncillaryMessage::ScmRights(descriptor.as_slice()));
            }
            Ok(sendmsg(
                stream,
                &[IoSlice::new(rest)],
                &mut ancillary,
                SendFlags::NOSIGNAL,
            )?)
        };
        rest = &rest[stream.async_io(Interest::WRITABLE, write).await?..];
        descriptor = None;
    }
    Ok(())
}
