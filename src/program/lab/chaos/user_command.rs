//! The command of the user that runs during the faults.

use std::{
    env,
    ffi::OsString,
    io,
    path::{Path, PathBuf},
    process::ExitStatus,
    time::Duration,
};

use anyhow::Context;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::{
    process::{Child, Command},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

/// Time that an interrupted command has to clean up, after the end of the faults. Then it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// The variable with which the command gets the faults.
pub(crate) const FAULTS_VARIABLE: &str = "WEFT_CHAOS_FAULTS";

pub(super) struct UserCommand {
    words: Vec<OsString>,
    /// This program, which the name `weft` stands for.
    program: PathBuf,
    /// Whether standard output is reserved for the result of the chaos test.
    is_json: bool,
    interrupted: Option<Child>,
    /// The result of the last run, unless it was interrupted.
    ended: Option<anyhow::Result<ExitStatus>>,
}

impl UserCommand {
    /// `None` without words.
    pub(super) fn new(words: &[OsString], program: &Path, is_json: bool) -> Option<Self> {
        (!words.is_empty()).then(|| Self {
            words: words.to_vec(),
            program: program.to_owned(),
            is_json,
            interrupted: None,
            ended: None,
        })
    }

    /// Runs the command until it ends or the test is interrupted.
    pub(super) async fn run(&mut self, socket: &Path, faults: &str, stop: &CancellationToken) {
        let result = self.try_run(socket, faults, stop).await;
        self.ended = result
            .with_context(|| format!("cannot run {}", self.words[0].display()))
            .transpose();
    }

    async fn try_run(
        &mut self,
        socket: &Path,
        faults: &str,
        stop: &CancellationToken,
    ) -> anyhow::Result<Option<ExitStatus>> {
        let mut command = match self.words[0] == "weft" {
            true => Command::new(&self.program),
            false => Command::new(&self.words[0]),
        };
        let path = env::var_os("PATH").unwrap_or_default();
        let own = self.program.parent().map(Path::to_owned);
        command.env(
            "PATH",
            env::join_paths(own.into_iter().chain(env::split_paths(&path)))?,
        );
        command
            .args(&self.words[1..])
            .env("WEFT_SOCKET", socket)
            .env(FAULTS_VARIABLE, faults)
            .kill_on_drop(true);
        if self.is_json {
            command.stdout(io::stderr());
        }
        let mut child = command.spawn()?;
        let status = stop.run_until_cancelled(child.wait()).await.transpose()?;
        self.interrupted = status.is_none().then_some(child);
        Ok(status)
    }

    /// Ends an interrupted command. Describes the failure of one that has run, and returns an error if it could not start.
    pub(super) async fn finish(&mut self) -> anyhow::Result<Option<String>> {
        if let Some(mut child) = self.interrupted.take()
            // Ctrl-C has reached the command, too. A signal for only this process has not.
            && timeout(Duration::from_secs(2), child.wait()).await.is_err()
            && let Some(pid) = child.id()
        {
            let _ = kill(Pid::from_raw(pid.cast_signed()), Signal::SIGTERM);
            let _ = timeout(STOP_TIMEOUT, child.wait()).await;
        }
        let failed = self
            .ended
            .take()
            .transpose()?
            .filter(|status| !status.success());
        Ok(failed
            .map(|status| format!("the command failed: {}: {status}", self.words[0].display())))
    }
}
