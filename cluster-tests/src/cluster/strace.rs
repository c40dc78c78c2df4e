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
        Self::syncs_failing_with(node, "EIO").await
    }

    /// As [`Self::failing_syncs`], with this error.
    pub async fn syncs_failing_with(node: &Node, error: &str) -> anyhow::Result<Self> {
        let syncs = "fsync,fdatasync";
        let (trace, inject) = (
            format!("--trace={syncs}"),
            format!("--inject={syncs}:error={error}"),
        );
        Self::start(node, &[&trace, &inject]).await
    }

    /// Records the system calls of a node.
    pub async fn recording(node: &Node) -> anyhow::Result<Self> {
        Self::start(node, &["--string-limit=0"]).await
    }

    /// Lets the syncs of a node hang until the end.
    pub async fn hanging_syncs(node: &Node) -> anyhow::Result<Self> {
        let inject = "--inject=fsync,fdatasync:delay_enter=600s";
        Self::start(node, &["--trace=fsync,fdatasync", inject]).await
    }

    /// Lets the reads of a node's data file, and its syncs, fail with an I/O error.
    pub async fn failing_reads(node: &Node) -> anyhow::Result<Self> {
        let inject = "--inject=pread64,fdatasync:error=EIO";
        Self::start(node, &["--trace=pread64,fdatasync", inject]).await
    }

    /// Lets the writes to the log of a node hang until the end.
    pub async fn hanging_log(node: &Node) -> anyhow::Result<Self> {
        let path = format!("--trace-path={}", node.log().display());
        let inject = "--inject=write:delay_enter=600s";
        Self::start(node, &["--trace=write", &path, inject]).await
    }

    /// Records the syncs of a node, and lets each take 200 ms.
    pub async fn slow_syncs(node: &Node) -> anyhow::Result<Self> {
        Self::start(
            node,
            &[
                "--trace=fsync,fdatasync",
                "--inject=fsync,fdatasync:delay_enter=200ms",
            ],
        )
        .await
    }

    /// Blocks threads of a node in their next system call, as a kernel lock does. `is_selected` selects them by name.
    pub async fn blocking_threads(
        node: &Node,
        is_selected: fn(&str) -> bool,
    ) -> anyhow::Result<Self> {
        let threads = threads(node, is_selected)?;
        Self::attach(&threads, &["--inject=all:delay_enter=600s"]).await
    }

    /// Records the system calls of threads, with the paths and protocols of their descriptors. `is_selected` selects them by name.
    pub async fn recording_threads(
        node: &Node,
        is_selected: fn(&str) -> bool,
    ) -> anyhow::Result<Self> {
        let threads = threads(node, is_selected)?;
        Self::attach(&threads, &["--string-limit=0", "--decode-fds=all"]).await
    }

    async fn start(node: &Node, arguments: &[&str]) -> anyhow::Result<Self> {
        let pid = node.pid().context("the node does not run")?.to_string();
        Self::attach(&pid, &[&["--follow-forks"], arguments].concat()).await
    }

    async fn attach(ids: &str, arguments: &[&str]) -> anyhow::Result<Self> {
        let output = NamedTempFile::new()?;
        let mut strace = Command::new("strace");
        strace
            .args(["--quiet=all", "--attach", ids])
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
    pub async fn end(self) -> anyhow::Result<SystemCalls> {
        let output = self.into_output().await?;
        let calls = output.lines().filter(|line| !line.contains("resumed>"));
        let read = output.lines().filter_map(bytes_read);
        Ok(SystemCalls {
            count: calls.count() as u64,
            read: read.sum(),
        })
    }

    /// As [`Self::end`], and returns one line for each system call.
    pub async fn into_output(mut self) -> anyhow::Result<String> {
        if let Some(pid) = self.strace.id() {
            kill(Pid::from_raw(pid.try_into()?), Signal::SIGTERM)?;
        }
        timeout(END_WITHIN, self.strace.wait()).await??;
        let output = fs::read(self.output.path())?;
        Ok(String::from_utf8_lossy(&output).into_owned())
    }
}

/// Returns the ids of some threads of a node, separated by commas.
fn threads(node: &Node, is_selected: fn(&str) -> bool) -> anyhow::Result<String> {
    let pid = node.pid().context("the node does not run")?;
    let mut ids = Vec::new();
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        let thread = thread?;
        // The thread may have ended.
        let name = fs::read_to_string(thread.path().join("comm"));
        if name.is_ok_and(|name| is_selected(name.trim())) {
            ids.push(thread.file_name().to_string_lossy().into_owned());
        }
    }
    ensure!(!ids.is_empty(), "the node has no such thread");
    Ok(ids.join(","))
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
