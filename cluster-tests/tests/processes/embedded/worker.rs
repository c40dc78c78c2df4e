//! The README's example, or its counterpart with tokens, as a process of an ordinary user.

use std::{collections::BTreeSet, env, path::PathBuf, process::Stdio};

use anyhow::Context;
use nix::{
    sys::signal::{Signal, kill},
    unistd::{Pid, geteuid},
};
use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    process::{Child, ChildStdout, Command},
    time::timeout,
};

use super::DEADLINE;

const NOBODY: u32 = 65_534;

pub(super) struct Worker {
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
    entries: BTreeSet<String>,
    /// Its address, and the token if it has one.
    pub(super) invitation: Vec<String>,
}

impl Worker {
    pub(super) async fn start(invitation: &[String]) -> anyhow::Result<Self> {
        Self::spawn(env!("CARGO_BIN_EXE_token_worker").into(), invitation, "").await
    }

    /// `WEFT_WORKERS` can name another build of the example.
    pub(super) async fn of_readme(secret: &str, seeds: &[String]) -> anyhow::Result<Self> {
        let program = env::var_os("WEFT_WORKERS").map_or(
            env!("CARGO_BIN_EXE_workers-under-test").into(),
            PathBuf::from,
        );
        Self::spawn(program, seeds, secret).await
    }

    /// Sends SIGTERM, and returns whether the process ends with success.
    pub(super) async fn terminate(mut self) -> anyhow::Result<bool> {
        self.signal(Signal::SIGTERM)?;
        Ok(timeout(DEADLINE, self.process.wait()).await??.success())
    }

    async fn spawn(program: PathBuf, arguments: &[String], secret: &str) -> anyhow::Result<Self> {
        // The user may have no access to the directory of the program.
        let mut command = Command::new("/proc/self/fd/0");
        command
            .stdin(std::fs::File::open(program)?)
            .args(arguments)
            .env("WEFT_SECRET", secret)
            .stdout(Stdio::piped())
            .kill_on_drop(true);
        if geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        let mut process = command.spawn()?;
        let lines = BufReader::new(process.stdout.take().context("no output")?).lines();
        let mut worker = Self {
            process,
            lines,
            entries: BTreeSet::new(),
            invitation: Vec::new(),
        };
        worker.invitation = worker
            .line()
            .await?
            .split(' ')
            .skip(2)
            .map(str::to_owned)
            .collect();
        Ok(worker)
    }

    /// Reads its output until it shows this number of workers.
    pub(super) async fn until_workers(&mut self, count: usize) -> anyhow::Result<()> {
        while self.entries.len() != count {
            let line = self
                .line()
                .await
                .with_context(|| format!("{:?} instead of {count}", self.entries))?;
            if let Some(entry) = line.strip_prefix("+ ") {
                self.entries.insert(entry.to_owned());
            } else if let Some(entry) = line.strip_prefix("- ") {
                self.entries.remove(entry);
            }
        }
        Ok(())
    }

    pub(super) fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        Ok(kill(
            Pid::from_raw(self.process.id().context("no process")?.try_into()?),
            signal,
        )?)
    }

    async fn line(&mut self) -> anyhow::Result<String> {
        timeout(DEADLINE, self.lines.next_line())
            .await??
            .context("the worker has ended")
    }
}
