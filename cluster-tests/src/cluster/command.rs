//! Execution of commands, and their results.

use std::{process::Stdio, time::Duration};

use anyhow::{Context, ensure};
use serde::de::DeserializeOwned;
use tokio::{
    io::{AsyncWriteExt, copy},
    process::Command,
    signal::{
        ctrl_c,
        unix::{SignalKind, signal},
    },
    time::timeout,
};

/// A command that takes longer is taken to hang. A round of `weft chaos --compose` can need minutes beside other tests.
const COMMAND_MAX: Duration = Duration::from_mins(5);

/// The result of a command.
#[derive(Debug, Clone)]
pub struct CommandOutput {
    /// The command line, for error messages.
    pub line: String,
    /// The exit code; `None` if a signal terminated the command.
    pub code: Option<i32>,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

/// Runs a command with the given standard input until it exits.
pub async fn run(mut command: Command, input: &[u8]) -> anyhow::Result<CommandOutput> {
    let line = format!("{:?}", command.as_std());
    let started = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn();
    let mut child = started.with_context(|| format!("cannot run {line}"))?;
    let mut stdin = child.stdin.take().context("no standard input")?;
    let feed = async move {
        // A command that fails early does not read its input. Only its result matters.
        let _ = stdin.write_all(input).await;
        drop(stdin);
    };
    let mut output = child.stdout.take().context("no standard output")?;
    let mut errors = child.stderr.take().context("no standard error")?;
    let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
    let ended = timeout(COMMAND_MAX, async {
        let read = async {
            tokio::try_join!(
                copy(&mut output, &mut stdout),
                copy(&mut errors, &mut stderr)
            )
        };
        tokio::join!(feed, read).1?;
        child.wait().await
    });
    let ended = ended.await;
    let [stdout, stderr] = [stdout, stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
    let status = ended
        .with_context(|| format!("timeout after {COMMAND_MAX:?}: {line}: {stdout}{stderr}"))??;
    Ok(CommandOutput {
        line,
        code: status.code(),
        stdout,
        stderr,
    })
}

impl CommandOutput {
    /// Returns standard output, or an error if the command failed.
    pub fn done(&self) -> anyhow::Result<&str> {
        ensure!(
            self.code == Some(0),
            "{} exited with {:?}: {}{}",
            self.line,
            self.code,
            self.stdout,
            self.stderr
        );
        Ok(&self.stdout)
    }

    /// Parses standard output as JSON.
    pub fn json<T: DeserializeOwned>(&self) -> anyhow::Result<T> {
        serde_json::from_str(self.done()?)
            .with_context(|| format!("{} printed invalid JSON: {}", self.line, self.stdout))
    }

    /// Checks that the command failed with this exit code, printed nothing to standard output, and printed one error line
    /// that contains all `parts`.
    pub fn refused(&self, code: i32, parts: &[&str]) -> anyhow::Result<()> {
        let shown = || format!("{} exited with {:?}: {}", self.line, self.code, self.stderr);
        ensure!(
            self.code == Some(code),
            "expected exit code {code}: {}",
            shown()
        );
        ensure!(
            self.stdout.is_empty(),
            "{} failed but printed {}",
            self.line,
            self.stdout
        );
        // On a busy machine, each command may have to wait.
        let lines: Vec<&str> = self
            .stderr
            .lines()
            .skip_while(|line| line.starts_with("waiting for "))
            .collect();
        ensure!(lines.len() == 1, "expected one error line: {}", shown());
        ensure!(
            lines[0].starts_with("weft: "),
            "the error does not start with \"weft: \": {}",
            shown()
        );
        for part in parts {
            ensure!(
                lines[0].contains(part),
                "the error does not contain {part:?}: {}",
                shown()
            );
        }
        Ok(())
    }
}

/// Waits for SIGINT or SIGTERM.
pub async fn interrupted() -> std::io::Result<()> {
    let mut terminated = signal(SignalKind::terminate())?;
    tokio::select! {
        interrupted = ctrl_c() => interrupted,
        _ = terminated.recv() => Ok(()),
    }
}
