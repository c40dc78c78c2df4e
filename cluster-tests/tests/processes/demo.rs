//! `weft demo`: its steps with and without traffic of containers, and that it removes everything that it created.

use std::{
    fs::{self, Permissions},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Stdio,
};

use anyhow::{Context, ensure};
use cluster_tests::{
    cluster::{CommandOutput, Observation, run, until},
    manual::{blocks, check_excerpt, section},
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::{Pid, geteuid},
};
use serde_json::Value;
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
};

use crate::lab;

use crate::WEFT;

/// The steps of release 0.1.0. Programs rely on their names and their order.
const CONTROL_STEPS: [&str; 8] = [
    "members_up",
    "leader_elected",
    "network_created",
    "entry_seen",
    "entry_gone_on_leave",
    "entries_gone_on_kill",
    "entries_back",
    "leader_failover",
];
/// The steps that need network namespaces.
const TRAFFIC_STEPS: [&str; 6] = [
    "name_resolved",
    "ping_answered",
    "http_answered",
    "ping_after_failover",
    "name_after_failover",
    "http_after_failover",
];
/// An ordinary user without groups.
const NOBODY: [&str; 6] = [
    "setpriv",
    "--reuid",
    "65534",
    "--regid",
    "65534",
    "--clear-groups",
];

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn simultaneous_demos_of_root_and_of_an_ordinary_user_show_traffic() -> anyhow::Result<()> {
    let place = Place::new()?;
    ensure!(
        allows_namespaces(&[]).await,
        "user namespaces are forbidden"
    );
    let can_change_user = geteuid().is_root() && allows_namespaces(&NOBODY).await;
    let other: &[&str] = if can_change_user { &NOBODY } else { &[] };

    let (first, second) = tokio::join!(place.demo(&[]), place.demo(other));

    for ran in [first?, second?] {
        let expected = [&CONTROL_STEPS[..], &TRAFFIC_STEPS].concat();
        assert_eq!(successful_steps(&ran)?, expected, "{}", ran.stderr);
    }
    place.assert_empty()
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn demo_names_the_setting_that_forbids_traffic() -> anyhow::Result<()> {
    let place = Place::new()?;
    ensure!(
        allows_namespaces(&[]).await,
        "user namespaces are forbidden"
    );
    // The limit applies only in the new user namespace. Without capabilities, its root is an ordinary user.
    let limit = "echo 0 >/proc/sys/user/max_user_namespaces && exec \"$@\"";
    let forbidden = [
        &["unshare", "--user", "--map-root-user", "sh", "-c", limit][..],
        &[
            "sh",
            "setpriv",
            "--bounding-set",
            "-all",
            "--inh-caps",
            "-all",
        ],
    ];

    let ran = place.demo(&forbidden.concat()).await?;

    assert_eq!(successful_steps(&ran)?, CONTROL_STEPS);
    let setting = "user.max_user_namespaces=0";
    assert!(ran.stderr.contains(setting), "{}", ran.stderr);
    place.assert_empty()
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn demo_finds_its_program_as_the_only_process_of_a_mount_namespace() -> anyhow::Result<()> {
    let place = Place::new()?;
    ensure!(
        allows_namespaces(&[]).await,
        "user namespaces are forbidden"
    );
    let unshare = ["unshare", "--user", "--map-root-user", "--mount"];
    // The program is on a separate mount, like one that is mounted into a container.
    let mount = r#"mount --bind "${1%/*}" "${1%/*}" && exec "$@""#;

    let ran = place
        .demo(&[&unshare[..], &["sh", "-c", mount, "sh"]].concat())
        .await?;

    assert!(successful_steps(&ran)?.starts_with(&CONTROL_STEPS.map(String::from)));
    place.assert_empty()
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn demo_prints_the_lines_of_the_readme() -> anyhow::Result<()> {
    let start = section(include_str!("../../../README.md"), "Install, run and test")?;
    let excerpt = blocks(start, "text").pop().context("no output")?;
    let place = tempfile::tempdir()?;

    let ran = lab::run(lab::weft(&place, "demo")).await?;

    check_excerpt(excerpt, ran.done()?)
}

#[tokio::test]
async fn interrupted_demo_leaves_nothing_behind() -> anyhow::Result<()> {
    let place = Place::new()?;
    let mut demo = place.command(&[]);
    demo.stdout(Stdio::piped()).stderr(Stdio::null());
    let mut demo = demo.kill_on_drop(true).spawn()?;
    let output = demo.stdout.take().context("no standard output")?;
    let mut steps = BufReader::new(output).lines();
    for expected in &CONTROL_STEPS[..4] {
        let step = steps.next_line().await?.context("the demo ended early")?;
        ensure!(step.contains(expected), "{step}");
    }

    let pid = demo.id().context("the demo has exited")?;
    kill(Pid::from_raw(pid.try_into()?), Signal::SIGINT)?;

    assert_eq!(demo.wait().await?.code(), Some(1));
    place.assert_empty()
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn killed_demo_leaves_no_node_behind() -> anyhow::Result<()> {
    let place = tempfile::tempdir()?;
    let mut demo = lab::weft(&place, "demo").stdout(Stdio::null()).spawn()?;
    until("a node runs", async || {
        let processes = lab::processes_in(&place)?;
        Ok(Observation::when(!processes.is_empty(), String::new))
    })
    .await?;

    demo.kill().await?;

    lab::until_clean(&place).await
}

/// A directory for the program and for the files of the demo, both accessible to all users.
struct Place {
    directory: TempDir,
    program: PathBuf,
}

impl Place {
    fn new() -> anyhow::Result<Self> {
        let directory = tempfile::tempdir()?;
        fs::set_permissions(directory.path(), Permissions::from_mode(0o755))?;
        let program = directory.path().join("weft");
        // In another process: children of concurrent tests would inherit the open file, and executing it would fail (ETXTBSY).
        let mut copy = std::process::Command::new("install");
        ensure!(copy.arg(WEFT).arg(&program).status()?.success());
        let files = directory.path().join("tmp");
        fs::create_dir(&files)?;
        fs::set_permissions(&files, Permissions::from_mode(0o1777))?;
        Ok(Self { directory, program })
    }

    fn files(&self) -> PathBuf {
        self.directory.path().join("tmp")
    }

    /// Returns `weft demo --json`, started by another program.
    fn command(&self, starter: &[&str]) -> Command {
        let mut line = starter
            .iter()
            .map(Path::new)
            .chain([self.program.as_path()]);
        let mut command = Command::new(line.next().unwrap_or(&self.program));
        command.args(line).args(["demo", "--json"]);
        command.env("TMPDIR", self.files());
        command
    }

    async fn demo(&self, starter: &[&str]) -> anyhow::Result<CommandOutput> {
        run(self.command(starter), b"").await
    }

    /// Checks that no file, mount or process of a demo is left.
    fn assert_empty(&self) -> anyhow::Result<()> {
        let files = self.files();
        assert_eq!(fs::read_dir(&files)?.count(), 0, "files are left");
        let files = files.display().to_string();
        let mounts = fs::read_to_string("/proc/self/mountinfo")?;
        assert!(!mounts.contains(&files), "mounts are left: {mounts}");
        for process in fs::read_dir("/proc")?.flatten() {
            // Processes can exit during the check.
            let line = fs::read(process.path().join("cmdline")).unwrap_or_default();
            let line = String::from_utf8_lossy(&line).replace('\0', " ");
            assert!(!line.contains(&files), "a process is left: {line}");
        }
        Ok(())
    }
}

/// Returns whether processes started by this program may create namespaces.
async fn allows_namespaces(starter: &[&str]) -> bool {
    let unshare = [
        "unshare",
        "--user",
        "--map-root-user",
        "--mount",
        "--net",
        "true",
    ];
    let line = [starter, &unshare].concat();
    let mut command = Command::new(line[0]);
    command.args(&line[1..]);
    run(command, b"").await.is_ok_and(|ran| ran.code == Some(0))
}

/// Returns the steps of a demo that succeeded as a whole.
fn successful_steps(ran: &CommandOutput) -> anyhow::Result<Vec<String>> {
    let mut steps = Vec::new();
    for line in ran.done()?.lines() {
        let step: Value = serde_json::from_str(line)?;
        ensure!(step["ok"] == true && step["ms"].is_number(), "{line}");
        let name = step["step"].as_str().context("a step has no name")?;
        steps.push(name.to_owned());
    }
    Ok(steps)
}
