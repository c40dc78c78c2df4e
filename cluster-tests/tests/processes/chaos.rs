//! `weft chaos` with daemons in namespaces: a correct program passes, each deliberate defect fails, and the faults are real.

use std::{collections::BTreeSet, fs, process::Stdio};

use anyhow::{Context, ensure};
use cluster_tests::cluster::CommandOutput;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::Value;
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, BufReader},
    process::Command,
};

use crate::WEFT;

/// Starts a program as an ordinary user of a user namespace, without any capability.
const WITHOUT_ROOT: [&str; 3] = ["--user", "--map-user=1000", "--map-group=1000"];

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn cluster_stays_correct_under_random_faults() -> anyhow::Result<()> {
    let place = tempfile::tempdir()?;
    let mut chaos = chaos(
        &place,
        "--nodes 5 --seed 7 --rounds 5 --longest 3s --calls 1200",
    );

    let ran = chaos.output().await?;

    let errors = String::from_utf8_lossy(&ran.stderr).into_owned();
    let report: Value = serde_json::from_slice(&ran.stdout).context(errors)?;
    assert_eq!(report["violations"], Value::Array(Vec::new()));
    assert_eq!(report["rounds"], 5);
    assert!(list(&report["faults"]).len() >= 5);
    assert!(report["calls"]["create network"]["ok"].as_u64() > Some(5));
    assert!(report["calls"]["create endpoint"]["ok"].as_u64() > Some(50));
    assert!(report["writes"].as_u64() > Some(50));
    assert_eq!(fs::read_dir(&place)?.count(), 0);
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn defects_of_the_store_violate_their_checks() -> anyhow::Result<()> {
    let scenario = "[[fault]]\ntype = 'kill'\nnodes = 'all'\nfor = '0s'";
    let place = with_scenario(scenario)?;
    let mut chaos = chaos(
        &place,
        "--nodes 3 --seed 1 --scenario s.toml --converge-within 3s --report r.html",
    );
    chaos.env(
        "WEFT_DEFECTS",
        "keep-removed-entries,lose-entry,lose-endpoints",
    );

    let ran = run(chaos).await?;

    assert_eq!(ran.code, Some(1), "{ran:?}");
    let report: Value = serde_json::from_str(&ran.stdout).context(ran.stderr)?;
    let failed: BTreeSet<_> = list(&report["violations"])
        .iter()
        .filter_map(|found| found["check"].as_str())
        .collect();
    for check in ["deletions", "writes", "allocations"] {
        assert!(failed.contains(check), "{check}: {}", report["violations"]);
    }
    assert_eq!(
        report["repeat"],
        "weft chaos --nodes 3 --seed 1 --scenario s.toml --converge-within 3s"
    );
    assert!(fs::read_to_string(place.path().join("r.html"))?.contains("checks failed"));
    Ok(())
}

/// At the start of the partition, `n1` and `n2` write the same new key. With the defect, each keeps its own value.
#[tokio::test]
#[ignore = "needs user namespaces"]
async fn replicas_that_prefer_their_first_version_do_not_converge() -> anyhow::Result<()> {
    let place = with_scenario("[[fault]]\ntype = 'partition'\nnodes = 1\nfor = '0s'")?;
    let mut chaos = chaos(
        &place,
        "--nodes 3 --seed 1 --scenario s.toml --converge-within 5s",
    );
    chaos.env("WEFT_DEFECTS", "ignore-order");

    let ran = run(chaos).await?;

    assert_eq!(ran.code, Some(1), "{ran:?}");
    let report: Value = serde_json::from_str(&ran.stdout).context(ran.stderr)?;
    let violation = &report["violations"][0];
    assert_eq!(violation["check"], "convergence", "{report}");
    let message = violation["message"].as_str().context("no message")?;
    assert!(
        message.ends_with(r#"is "n2" on n2, but "n1" on n1"#),
        "{message}"
    );
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn command_runs_while_packets_are_delayed_and_a_partition_is_detected() -> anyhow::Result<()>
{
    let place = with_scenario(
        "[[fault]]\ntype = 'delay'\ndelay = '60ms'\njitter = '10ms'\nfor = '0s'\n\
         [[fault]]\ntype = 'partition'\nnodes = 3\noverlap-after = '0s'\nfor = '0s'",
    )?;
    // The round-trip time is a moving average. Loopback needs less than a millisecond.
    let script = r#"until "$WEFT" --json debug member n2 | grep -Eq '"rtt_us": ([6-9][0-9]{4}|[0-9]{6,})' \
        && "$WEFT" members | grep -Eq '^n3 .* down'; do sleep 0.2; done; sleep 3"#;
    let mut chaos = chaos(&place, "--nodes 3 --scenario s.toml -- timeout 120 sh -c");
    chaos.arg(script).env("WEFT", WEFT);

    let report: Value = run(chaos).await?.json()?;

    let partition = &report["faults"][1];
    assert_eq!(partition["type"], "partition");
    assert!(partition["detected_ms"].is_u64(), "{report}");
    assert!(partition["recovered_ms"].is_u64(), "{report}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn interrupted_run_leaves_nothing_behind() -> anyhow::Result<()> {
    let place = with_scenario("[[fault]]\ntype = 'pause'\nnodes = 'half'\nfor = '1h'")?;
    let mut chaos = chaos(&place, "--nodes 3 --scenario s.toml -- sh -c");
    chaos
        .arg("echo begun; exec sleep 3600")
        .stderr(Stdio::piped());
    let mut chaos = chaos.spawn()?;
    let mut lines = BufReader::new(chaos.stderr.take().context("no standard error")?).lines();
    assert_eq!(lines.next_line().await?.as_deref(), Some("begun"));

    kill(
        Pid::from_raw(chaos.id().context("it has exited")?.try_into()?),
        Signal::SIGINT,
    )?;

    assert_eq!(chaos.wait().await?.code(), Some(1));
    assert_eq!(fs::read_dir(&place)?.count(), 1);
    let name = place.path().to_string_lossy();
    for process in fs::read_dir("/proc")? {
        let line = fs::read_to_string(process?.path().join("cmdline")).unwrap_or_default();
        ensure!(!line.contains(&*name), "{line} is still running");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn interrupted_run_reports_its_complete_rounds() -> anyhow::Result<()> {
    let pause = |length| format!("[[fault]]\ntype = 'pause'\nnodes = 2\nfor = '{length}'\n");
    let place = with_scenario(&["1s", "1h"].map(pause).concat())?;
    let arguments = "chaos --nodes 3 --scenario s.toml --report r.html --history h.jsonl";
    let mut chaos = weft(&place, arguments).stdout(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(chaos.stdout.take().context("no standard output")?).lines();
    // The row of a fault is printed after the checks of its round.
    while !lines
        .next_line()
        .await?
        .context("no row")?
        .contains("pause")
    {}

    let pid = chaos.id().context("it has exited")?;
    kill(Pid::from_raw(pid.try_into()?), Signal::SIGINT)?;

    let mut summary = String::new();
    lines.into_inner().read_to_string(&mut summary).await?;
    assert_eq!(chaos.wait().await?.code(), Some(1));
    let page = fs::read_to_string(place.path().join("r.html"))?;
    for text in [summary, page] {
        assert!(text.contains("The run ended early (interrupted)"), "{text}");
        assert!(text.contains("replicas converge"), "{text}");
    }
    assert!(fs::metadata(place.path().join("h.jsonl"))?.len() > 0);
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn run_with_a_failed_command_has_a_report() -> anyhow::Result<()> {
    let place = with_scenario("[[fault]]\ntype = 'pause'\nnodes = 2\nfor = '0s'")?;

    let ran = run(chaos(
        &place,
        "--nodes 3 --scenario s.toml --report r.html -- false",
    ))
    .await?;

    assert_eq!(ran.code, Some(1), "{ran:?}");
    assert!(ran.stderr.contains("the command failed"), "{ran:?}");
    let report: Value = serde_json::from_str(&ran.stdout)?;
    assert_eq!(report["rounds"], 1);
    assert!(report["ended_early"].is_string(), "{report}");
    assert!(place.path().join("r.html").exists());
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn wrong_scenario_is_refused_with_its_line() -> anyhow::Result<()> {
    let place = with_scenario("[[fault]]\ntype = 'kill'\nnodes = 4\nfor = '1s'")?;

    let ran = run(chaos(&place, "--nodes 3 --scenario s.toml")).await?;

    assert_eq!(ran.code, Some(2));
    assert!(
        ran.stderr.contains("s.toml, line 3: there is no node 4"),
        "{ran:?}"
    );
    Ok(())
}

/// Returns `weft chaos --json`.
fn chaos(place: &TempDir, arguments: &str) -> Command {
    weft(place, &format!("--json chaos {arguments}"))
}

/// Returns a `weft` command that runs in a directory and has its temporary files there.
fn weft(place: &TempDir, arguments: &str) -> Command {
    let mut command = Command::new("unshare");
    command
        .args(WITHOUT_ROOT)
        .arg(WEFT)
        .args(arguments.split(' '));
    command
        .current_dir(place)
        .env("TMPDIR", place.path())
        .kill_on_drop(true);
    command
}

/// Waits without a time limit: the command has its own, and SIGKILL would leave its nodes running.
async fn run(mut chaos: Command) -> anyhow::Result<CommandOutput> {
    let output = chaos.output().await?;
    Ok(CommandOutput {
        line: "weft chaos".to_owned(),
        code: output.status.code(),
        stdout: String::from_utf8(output.stdout)?,
        stderr: String::from_utf8(output.stderr)?,
    })
}

fn with_scenario(text: &str) -> anyhow::Result<TempDir> {
    let place = tempfile::tempdir()?;
    fs::write(place.path().join("s.toml"), text)?;
    Ok(place)
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
