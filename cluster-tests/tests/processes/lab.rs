//! Runs the commands that start a cluster of their own.

use std::fs;

use cluster_tests::cluster::{CommandOutput, Observation, until};
use nix::unistd::Pid;
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::Command;

use crate::WEFT;

/// Starts a program as an ordinary user of a user namespace, without any capability.
const WITHOUT_ROOT: [&str; 3] = ["--user", "--map-user=1000", "--map-group=1000"];

/// Returns a `weft` command that runs in a directory and has its temporary files there.
pub(super) fn weft(place: &TempDir, arguments: &str) -> Command {
    let mut command = Command::new("unshare");
    command.args(WITHOUT_ROOT).arg(WEFT);
    in_place(command, place, arguments)
}

/// As [`weft`], as root. In a user namespace, some kernels refuse the rules of services.
pub(super) fn weft_as_root(place: &TempDir, arguments: &str) -> Command {
    in_place(Command::new(WEFT), place, arguments)
}

fn in_place(mut command: Command, place: &TempDir, arguments: &str) -> Command {
    command.args(arguments.split(' '));
    command
        .current_dir(place)
        .env("TMPDIR", place.path())
        .kill_on_drop(true);
    command
}

/// Waits without a time limit: the command has its own.
pub(super) async fn run(mut command: Command) -> anyhow::Result<CommandOutput> {
    let output = command.output().await?;
    Ok(CommandOutput {
        line: format!("{:?}", command.as_std()),
        code: output.status.code(),
        stdout: String::from_utf8(output.stdout)?,
        stderr: String::from_utf8(output.stderr)?,
    })
}

/// Returns each process that has the directory in its arguments, with these.
pub(super) fn processes_in(place: &TempDir) -> anyhow::Result<Vec<(Pid, Vec<String>)>> {
    let name = place.path().to_string_lossy();
    let mut found = Vec::new();
    for process in fs::read_dir("/proc")? {
        let process = process?;
        let line = fs::read_to_string(process.path().join("cmdline")).unwrap_or_default();
        if line.contains(&*name) {
            let pid = Pid::from_raw(process.file_name().to_string_lossy().parse()?);
            found.push((pid, line.split('\0').map(str::to_owned).collect()));
        }
    }
    Ok(found)
}

/// Waits until a command that was killed has left no process and no temporary directory.
pub(super) async fn until_clean(place: &TempDir) -> anyhow::Result<()> {
    until("the nodes are removed", async || {
        let processes = processes_in(place)?;
        let has_directory = fs::read_dir(place)?
            .flatten()
            .any(|entry| entry.path().is_dir());
        Ok(Observation::when(
            processes.is_empty() && !has_directory,
            || format!("{processes:?}"),
        ))
    })
    .await
}

pub(super) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
