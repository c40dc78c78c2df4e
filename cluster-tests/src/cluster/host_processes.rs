//! The processes of a host: its children, and all others in its mount namespace.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    path::Path,
    process::{Child, Command, ExitStatus, Stdio},
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

/// Time limit for an engine to stop with its containers, before it is killed.
const STOP_MAX: Duration = Duration::from_secs(20);
/// Interval of the checks whether it has stopped.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

pub(super) fn logged_to(mut command: Command, path: &Path) -> anyhow::Result<Child> {
    let log = File::options().create(true).append(true).open(path)?;
    let started = command
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn();
    started.with_context(|| format!("cannot run {command:?}"))
}

pub(super) fn ended(child: &mut Option<Child>) -> anyhow::Result<Option<ExitStatus>> {
    let status = match child {
        Some(running) => running.try_wait()?,
        None => bail!("the process was not started"),
    };
    if status.is_some() {
        *child = None;
    }
    Ok(status)
}

/// Sends SIGTERM to all processes, then kills those that do not exit in time.
pub(super) fn stop<'a>(
    children: impl IntoIterator<Item = (&'a mut Option<Child>, String)>,
) -> anyhow::Result<()> {
    let mut asked = Vec::new();
    for (child, name) in children {
        if let Some(running) = child.take() {
            kill(Pid::from_raw(running.id().try_into()?), Signal::SIGTERM)?;
            asked.push((running, name));
        }
    }
    for (running, name) in asked {
        wait_or_kill(running, &name)?;
    }
    Ok(())
}

fn wait_or_kill(mut running: Child, name: &str) -> anyhow::Result<()> {
    for _ in 0..STOP_MAX.as_millis() / CHECK_INTERVAL.as_millis() {
        if let Some(status) = running.try_wait()? {
            ensure!(status.success(), "{name} stopped with {status}");
            return Ok(());
        }
        std::thread::sleep(CHECK_INTERVAL);
    }
    running.kill()?;
    running.wait()?;
    bail!("{name} did not stop in time and was killed")
}

/// Returns the processes in a mount namespace, and their descendants in any namespace.
pub(super) fn processes_in(namespace: &Path) -> anyhow::Result<BTreeSet<i32>> {
    let mut found = BTreeSet::new();
    let mut parents = Vec::new();
    for entry in fs::read_dir("/proc")? {
        let entry = entry?;
        let Ok(pid) = entry.file_name().to_string_lossy().parse::<i32>() else {
            continue;
        };
        // The process may have exited meanwhile.
        if fs::read_link(entry.path().join("ns/mnt")).is_ok_and(|it| it == namespace) {
            found.insert(pid);
        }
        parents.extend(stat(pid).map(|(_, parent)| (pid, parent)));
    }
    loop {
        let before = found.len();
        let children = parents.iter().filter(|(_, parent)| found.contains(parent));
        let children: Vec<i32> = children.map(|(pid, _)| *pid).collect();
        found.extend(children);
        if found.len() == before {
            return Ok(found);
        }
    }
}

pub(super) fn is_running(pid: i32) -> bool {
    stat(pid).is_some_and(|(state, _)| state != "Z")
}

/// Returns the state and the parent of a process (`man 5 proc_pid_stat`).
fn stat(pid: i32) -> Option<(String, i32)> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The name of the program may contain spaces and parentheses.
    let (_, after) = stat.rsplit_once(')')?;
    let mut fields = after.split_whitespace();
    Some((fields.next()?.to_owned(), fields.next()?.parse().ok()?))
}
