//! The messages between a daemon and its DNS process, one JSON value in each line. Both are the same program, so the format may change.

use std::{io, path::PathBuf, time::Duration};

use futures_util::{Stream, StreamExt, future::ready};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::AsyncWriteExt,
    net::{UnixStream, unix::OwnedWriteHalf},
};
use tokio_util::codec::{FramedRead, LinesCodec};
use weft_core::model::{EndpointId, NetworkId};
use weft_dataplane::{DnsServers, SandboxId};

use crate::{SearchedNetwork, follower::NameChange, limits::DnsLimitCounts};

/// Interval of [`ProcessRequest::Ping`].
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ProcessRequest {
    /// The first request.
    Configure(ProcessConfig),
    Names(NameChange),
    Enter(SandboxedPlace),
    Describe(EndpointId, ContainerDescription),
    Leave(EndpointId),
    /// The names and the endpoints are complete: the process replaces the previous one.
    Start,
    Ping,
}

/// The networks of an endpoint's Docker container.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ContainerDescription {
    pub(crate) networks: Vec<SearchedNetwork>,
    /// `false` while the aliases of another container in its bridges are unknown.
    pub(crate) is_complete: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ProcessReport {
    State(EndpointId, ServerState),
    /// With the counts since the previous one.
    Pong(DnsLimitCounts),
    /// The last report of a process that aborts, with the place and the message.
    Panicked(String),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ProcessConfig {
    /// The control socket of the daemon. The process has its socket in the same directory.
    pub control_socket: PathBuf,
    pub ttl: Duration,
    /// How long the process answers without a daemon.
    pub keep_stale_for: Duration,
}

/// Where an endpoint is.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SandboxedPlace {
    pub endpoint: EndpointId,
    pub network: NetworkId,
    /// The path of the namespace. An engine may create it after the join.
    pub path: PathBuf,
    pub servers: DnsServers,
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

/// Sends [`ProcessReport::Panicked`] without the runtime, which may be the part that has failed.
pub(super) fn send_panic(mut daemon: impl io::Write, text: String) -> io::Result<()> {
    let mut line = serde_json::to_vec(&ProcessReport::Panicked(text))?;
    line.push(b'\n');
    daemon.write_all(&line)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn daemon_receives_a_panic_of_several_lines_as_one_report() {
        let (daemon, process) = UnixStream::pair().unwrap();
        let text = "panicked at server.rs:1:1:\nno socket";

        send_panic(process.into_std().unwrap(), text.to_owned()).unwrap();

        let report = split(daemon).0.next().await;
        assert!(matches!(report, Some(ProcessReport::Panicked(received)) if received == text));
    }
}
