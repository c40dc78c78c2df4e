//! `weft experiment` with daemons in namespaces and in the simulator: results, files and exit codes.

use std::{fs, process::Stdio};

use anyhow::Context;
use cluster_tests::cluster::Cluster;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::Command,
};

use crate::{
    WEFT,
    lab::{list, processes_in, run, weft, weft_as_root},
};

const SMALL: &str = "repetitions = 1\n[cluster]\nnodes = 4\n[workload]\ntimeout = '60s'\n";

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn sweep_changes_the_settings_and_the_faults_of_real_daemons() -> anyhow::Result<()> {
    let place = with_file(&format!(
        "{SMALL}count = 8\n[cluster.settings.gossip]\nfan-out = 0\nring-neighbours = 0\n[sweep]\ngossip.direct-up-to = [0, 4]\ndelay = ['30ms']"
    ))?;

    let result: Value = run(weft(
        &place,
        "--json experiment run e.toml --report r.html --csv r.csv",
    ))
    .await?
    .json()?;

    let [pulled, direct] = list(&result["cells"]) else {
        anyhow::bail!("expected two cells: {result}");
    };
    assert!(
        pulled["analysis"]["deliveries"]["direct"].is_null(),
        "{}",
        pulled["analysis"]
    );
    assert!(
        direct["analysis"]["deliveries"]["direct"].as_u64() > Some(0),
        "{}",
        direct["analysis"]
    );
    let sample = &direct["repetitions"][0];
    let least = 30.0
        - sample["uncertainty_ms"]
            .as_f64()
            .context("no uncertainty")?;
    assert!(
        delays(sample).iter().all(|delay| *delay >= least),
        "{sample}"
    );
    assert!(
        sample["bytes"].as_f64() > Some(100.0) && sample["load"].is_object(),
        "{sample}"
    );
    assert_eq!(direct["faults"], "delay 30 ms");
    assert_eq!(direct["program"]["build"], "debug");
    // Two cells, measured and simulated, with eight entries for three nodes.
    let table = fs::read_to_string(place.path().join("r.csv"))?;
    assert_eq!(table.lines().count(), 1 + 2 * 2 * 8 * 3);
    assert!(fs::read_to_string(place.path().join("r.html"))?.contains("<svg"));
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn cluster_from_a_secret_is_measured_with_daemons_and_in_the_simulator() -> anyhow::Result<()>
{
    for (workload, count, arrivals) in [("join", 1, 4), ("catch-up", 4, 8)] {
        let place = with_file(&format!(
            "{SMALL}type = '{workload}'\ncount = {count}\n[sweep]\nsecret = [true]"
        ))?;

        let result: Value = run(weft(&place, "--json experiment run e.toml"))
            .await?
            .json()?;

        let cell = &result["cells"][0];
        for sample in [&cell["repetitions"][0], &cell["simulated"][0]] {
            assert_eq!(delays(sample).len(), arrivals, "{cell}");
        }
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn each_workload_has_a_delay_for_each_node_that_it_concerns() -> anyhow::Result<()> {
    for (workload, count, arrivals) in [
        ("endpoints", 2, 6),
        ("join", 1, 4),
        ("detection", 1, 3),
        ("catch-up", 4, 8),
    ] {
        let place = with_file(&format!("{SMALL}type = '{workload}'\ncount = {count}"))?;

        let result: Value = run(weft(&place, "--json experiment run e.toml"))
            .await?
            .json()?;

        let cell = &result["cells"][0];
        assert_eq!(delays(&cell["repetitions"][0]).len(), arrivals, "{cell}");
        assert_eq!(
            list(&cell["simulated"]).is_empty(),
            workload == "endpoints",
            "{cell}"
        );
        assert_eq!(fs::read_dir(&place)?.count(), 1);
    }
    Ok(())
}

/// Only n1 is public, so the delay of its packets applies twice between the others.
#[tokio::test]
#[ignore = "needs root"]
async fn entries_between_nodes_behind_nat_pass_the_relay() -> anyhow::Result<()> {
    let place = with_file(
        "repetitions = 1\n[cluster]\nnodes = 3\nnat = [2, 3]\nrandom-ports = true\n\
         [workload]\ncount = 9\ntimeout = '60s'\n\
         [[fault]]\ntype = 'delay'\ndelay = '40ms'\nnodes = 1",
    )?;

    let result: Value = run(weft_as_root(&place, "--json experiment run e.toml"))
        .await?
        .json()?;

    let cell = &result["cells"][0];
    assert_eq!(cell["nat"], "n2 n3 behind NAT with random ports");
    let sample = &cell["repetitions"][0];
    assert_eq!(delays(sample).len(), 9 * 2, "{cell}");
    let of_writers_behind_nat = list(&sample["changes"])
        .iter()
        .map(list)
        .filter(|arrivals| arrivals.iter().any(|arrival| arrival["node"] == 1));
    let relayed = of_writers_behind_nat
        .flatten()
        .filter(|arrival| arrival["node"] != 1);
    let mut relayed = Vec::from_iter(relayed.filter_map(|arrival| arrival["delay_ms"].as_f64()));
    relayed.sort_by(f64::total_cmp);
    // The uncertainty is at least the delay, but the links are symmetric.
    assert!(relayed.get(relayed.len() / 2) > Some(&60.0), "{sample}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn interrupted_experiment_writes_its_complete_repetitions() -> anyhow::Result<()> {
    let place = with_file("repetitions = 100\n[cluster]\nnodes = 3\n[workload]\ncount = 5")?;
    let mut command = weft(&place, "experiment run e.toml --csv r.csv");
    let mut child = command
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    let mut lines = BufReader::new(child.stderr.take().context("no standard error")?).lines();
    let progress = lines.next_line().await?.context("no progress")?;

    kill(
        Pid::from_raw(child.id().context("it has exited")?.try_into()?),
        Signal::SIGTERM,
    )?;

    assert!(progress.starts_with("[1/100"), "{progress}");
    assert_eq!(child.wait().await?.code(), Some(7));
    assert!(fs::read_to_string(place.path().join("r.csv"))?.contains("measured,1,5,"));
    assert_eq!(processes_in(&place)?, []);
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn threshold_sets_the_exit_code_and_another_workload_is_not_compared() -> anyhow::Result<()> {
    let place = with_file(&format!(
        "require = ['p99 < 1s']\n{SMALL}[sweep]\ndelay = ['40ms']"
    ))?;
    let ask = async |line: &str| run(weft(&place, line)).await;

    let saved: Value = ask("--json experiment run e.toml --target sim")
        .await?
        .json()?;
    fs::write(place.path().join("saved.json"), saved.to_string())?;
    let missed = ask("experiment show saved.json --require p50<40ms").await?;
    let other = ask("experiment run detection --target sim --compare saved.json").await?;

    assert_eq!(
        saved["cells"][0]["analysis"]["thresholds"][0]["is_met"],
        json!(true)
    );
    assert_eq!(missed.code, Some(1));
    assert!(
        missed.stdout.contains("the threshold p50<40ms is not met"),
        "{missed:?}"
    );
    ask("experiment run e.toml --target sim --csv ./e.toml")
        .await?
        .refused(2, &["two different files"])?;
    other.refused(2, &["its workload is convergence, not detection"])
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn each_tool_refuses_a_size_that_exhausts_the_memory() -> anyhow::Result<()> {
    let place = with_file(SMALL)?;
    let cluster = Cluster::start(WEFT, 2).await?;
    let saved = cluster[0]
        .run_line("--json bench convergence --count 2 --timeout 60s")
        .await?;
    fs::write(place.path().join("saved.json"), saved.done()?)?;
    fs::write(place.path().join("meminfo"), "MemAvailable: 100 kB\n")?;

    for arguments in [
        "sim --nodes 2 --events 1",
        "bench show saved.json --simulate",
        "experiment run e.toml",
        "chaos --nodes 3",
        "compose up",
    ] {
        // Without a path, no tool can start a container.
        let script = format!("mount --bind meminfo /proc/meminfo; PATH= exec {WEFT} {arguments}");
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount", "sh", "-ec", &script]);
        command.current_dir(&place).env("TMPDIR", place.path());

        let refused = run(command).await?;

        assert!(
            refused.code != Some(0) && refused.stderr.contains("GiB of memory"),
            "{refused:?}"
        );
    }
    cluster.end().await
}

fn with_file(text: &str) -> anyhow::Result<TempDir> {
    let place = tempfile::tempdir()?;
    fs::write(place.path().join("e.toml"), text)?;
    Ok(place)
}

fn delays(sample: &Value) -> Vec<f64> {
    let arrivals = list(&sample["changes"]).iter().flat_map(list);
    arrivals
        .filter_map(|arrival| arrival["delay_ms"].as_f64())
        .collect()
}
