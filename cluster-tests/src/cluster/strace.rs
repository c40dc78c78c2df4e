//! `strace` on a running node: makes system calls fail, or records them.

use std::{fs, process::Stdio, time::Duration};

use anyhow::{Context, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tempfile::NamedTempFile;
use tokio::{
    process::{Child, Command},
    time::{sleep, timeout},
};

use super::node::Node;

/// Time limit for the end of `strace`.
const END_WITHIN: Duration = Duration::from_secs(10);
/// Time after which `strace` has attached itself to all threads of a process.
const ATTACHED_AFTER: Duration = Duration::from_millis(500);
/// The system calls that return a number of bytes read.
const READS: [&str; 6] = [
    "read", "pread64", "recvfrom", "recvmsg", "recvmmsg", "readv",
];

/// A running `strace`.
#[derive(Debug)]
pub struct Strace {
    strace: Child,
    output: NamedTempFile,
}

/// The system calls of a process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SystemCalls {
    /// Their number.
    pub count: u64,
    /// The number of bytes that they have read from files and sockets.
    pub read: u64,
}

impl Strace {
    /// Makes `fsync` and `fdatasync` of a node return an I/O error and write nothing.
    pub async fn failing_syncs(node: &Node) -> anyhow::Result<Self> {
        let syncs = "fsync,fdatasync";
        let (trace, inject) = (
            format!("--trace={syncs}"),
            format!("--inject={syncs}:error=EIO"),
        );
        Self::start(node, &[&trace, &inject]).await
    }

    /// Records the system calls of a node.
    pub async fn recording(node: &Node) -> anyhow::Result<Self> {
        Self::start(node, &["--string-limit=0"]).await
    }

    async fn start(node: &Node, arguments: &[&str]) -> anyhow::Result<Self> {
        let pid = node.pid().context("the node does not run")?.to_string();
        let output = NamedTempFile::new()?;
        let mut strace = Command::new("strace");
        strace
            .args(["--follow-forks", "--quiet=all", "--attach", &pid])
            .args(arguments)
            .arg("--output")
            .arg(output.path())
            .stdin(Stdio::null())
            .kill_on_drop(true);
        let mut strace = strace.spawn().context("cannot start strace")?;
        sleep(ATTACHED_AFTER).await;
        let ended = strace.try_wait()?;
        ensure!(ended.is_none(), "strace has ended: {ended:?}");
        Ok(Self { strace, output })
    }

    /// Ends it. The system calls work again.
    pub async fn end(mut self) -> anyhow::Result<SystemCalls> {
        if let Some(pid) = self.strace.id() {
            kill(Pid::from_raw(pid.try_into()?), Signal::SIGTERM)?;
        }
        timeout(END_WITHIN, self.strace.wait()).await??;
        let output = fs::read(self.output.path())?;
        let output = String::from_utf8_lossy(&output);
        let calls = output.lines().filter(|line| !line.contains("resumed>"));
        let read = output.lines().filter_map(bytes_read);
        Ok(SystemCalls {
            count: calls.count() as u64,
            read: read.sum(),
        })
    }
}

/// Returns the result of a system call that reads. If another thread has interrupted its line, this is in a second line.
fn bytes_read(line: &str) -> Option<u64> {
    let is_read = |name: &str| {
        line.contains(&format!("{name}(")) || line.contains(&format!("{name} resumed>"))
    };
    if !READS.into_iter().any(is_read) {
        return None;
    }
    line.rsplit_once(" = ")?.1.split(' ').next()?.parse().ok()
}
