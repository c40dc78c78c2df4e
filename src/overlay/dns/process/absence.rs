//! The work of the DNS process while its daemon is away.

use std::{collections::BTreeSet, path::Path};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
    task::spawn_blocking,
    time::{Instant, timeout},
};
use weft_dataplane::{SandboxId, sandboxes_with_processes};

use super::{
    endpoints::ServedEndpoints,
    protocol::{PING_INTERVAL, ProcessConfig},
};

/// Number of checks in which another daemon has answered, after which it will not replace this process.
const OTHER_DAEMON_CHECKS: u32 = 5;

/// The time without a daemon.
pub(super) struct DaemonAbsence {
    config: ProcessConfig,
    since: Instant,
    /// Number of consecutive checks in which another daemon has answered.
    answers: u32,
    /// The namespaces that had a process at the last check.
    in_use: BTreeSet<SandboxId>,
}

impl DaemonAbsence {
    pub(super) fn new(config: ProcessConfig) -> Self {
        Self {
            config,
            since: Instant::now(),
            answers: 0,
            in_use: BTreeSet::new(),
        }
    }

    /// Called for each request of the daemon.
    pub(super) fn reset(&mut self) {
        self.since = Instant::now();
        self.in_use.clear();
    }

    /// Stops the Docker containers that have ended since the last call from answering echoes, so that other hosts remove their names.
    /// The engine keeps their interfaces while it waits for the daemon, and never uses their namespaces again.
    pub(super) async fn find_ended_containers(&mut self, endpoints: &ServedEndpoints) {
        if endpoints.engine_sandboxes().next().is_none() {
            return;
        }
        let Ok(Ok(in_use)) = spawn_blocking(sandboxes_with_processes).await else {
            return;
        };
        let ended = &self.in_use - &in_use;
        self.in_use = in_use;
        if ended.is_empty() {
            return;
        }
        for sandbox in (endpoints.engine_sandboxes()).filter(|it| ended.contains(&it.id)) {
            // Otherwise the names stay until the engine gives up.
            let _ = sandbox.ignore_arp();
        }
    }

    /// Returns whether the names are no longer valid.
    pub(super) async fn is_too_long(&mut self, is_connected: bool) -> bool {
        let has_other = !is_connected && answers(&self.config.control_socket).await;
        self.answers = if has_other { self.answers + 1 } else { 0 };
        self.answers >= OTHER_DAEMON_CHECKS || self.since.elapsed() > self.config.keep_stale_for
    }
}

/// Returns whether a daemon answers. It binds its socket long before it is ready.
async fn answers(control_socket: &Path) -> bool {
    let request = async {
        let mut stream = UnixStream::connect(control_socket).await?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
        stream.read_u8().await
    };
    matches!(timeout(PING_INTERVAL / 2, request).await, Ok(Ok(_)))
}
