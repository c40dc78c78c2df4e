//! The messages between a daemon and its DNS process, one JSON value in each line. Both are the same program, so the format may change.

use std::{io, path::PathBuf, time::Duration};

use futures_util::{Stream, StreamExt, future::ready};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::AsyncWriteExt,
    net::{UnixStream, unix::OwnedWriteHalf},
};
use tokio_util::codec::{FramedRead, LinesCodec};

use crate::{
    core::model::{EndpointId, NetworkId},
    dataplane::{DnsServers, SandboxId},
    dns::follower::NameChange,
};

/// Interval of [`ProcessRequest::Ping`].
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ProcessRequest {
    /// The first request.
    Configure(ProcessConfig),
    Names(NameChange),
    Enter(SandboxedPlace),
    Leave(EndpointId),
    /// The names and the endpoints are complete: the process replaces the previous one.
    Start,
    Ping,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ProcessReport {
    State(EndpointId, ServerState),
    Pong,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ProcessConfig {
    /// The control socket of the daemon. The process has its socket in the same directory.
    pub(crate) control_socket: PathBuf,
    pub(crate) ttl: Duration,
    /// How long the process answers without a daemon.
    pub(crate) keep_stale_for: Duration,
}

/// Where an endpoint is.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct SandboxedPlace {
    pub(crate) endpoint: EndpointId,
    pub(crate) network: NetworkId,
    /// The path of the namespace. An engine may create it after the join.
    pub(crate) path: PathBuf,
    pub(crate) servers: DnsServers,
}

/// The state of the server for one endpoint.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum ServerState {
    Starting,
    /// The namespace does not exist yet, or no longer has its path, or needs no server.
    Idle,
    Serving(SandboxId),
    /// With the reason.
    Failed(String),
}

pub(crate) struct MessageWriter(OwnedWriteHalf);

impl MessageWriter {
    pub(crate) async fn send<T: Serialize>(
        &mut self,
        messages: impl IntoIterator<Item = T>,
    ) -> io::Result<()> {
        let mut lines = Vec::new();
        for message in messages {
            serde_json::to_writer(&mut lines, &message)?;
            lines.push(b'\n');
        }
        self.0.write_all(&lines).await
    }
}

/// Returns the received messages, which end at the first error, and the writer.
pub(crate) fn split<T: DeserializeOwned>(
    stream: UnixStream,
) -> (impl Stream<Item = T> + Unpin, MessageWriter) {
    let (read, write) = stream.into_split();
    let lines = FramedRead::new(read, LinesCodec::new());
    let messages = lines.scan((), |(), line| {
        ready(line.ok().and_then(|line| serde_json::from_str(&line).ok()))
    });
    (messages, MessageWriter(write))
}
