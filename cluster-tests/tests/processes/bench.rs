//! `weft bench`, the propagation delay metric, and the times that `weft table` shows.

use std::{fs, process::Stdio, time::Duration};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{
    Cluster, FakeClock, Node, Observation, Profile, Release, Underlay, until,
};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
    time::Instant,
};

use crate::WEFT;

/// A short run. Only a failing test reaches the timeout.
const SHORT: &str = "--count 6 --rate 30 --timeout 60s";
/// A run of a minute, which tests interrupt.
const LONG: &str = "bench convergence --count 600 --rate 10";

#[tokio::test]
async fn benchmarks_measure_all_nodes_and_leave_no_network() -> anyhow::Result<()> {
    let cluster = Cluster::start_with(WEFT, 3, Profile::Wan).await?;
    let place = cluster.place().display();

    let entries = json_of(&cluster, 1, &format!("convergence {SHORT} --all-nodes")).await?;
    let endpoints = json_of(&cluster, 2, &format!("endpoints {SHORT}")).await?;
    fs::write(format!("{place}/old.json"), entries.to_string())?;
    let line = format!(
        "bench convergence {SHORT} --compare {place}/old.json --simulate --report {place}/r.html"
    );
    let compared = cluster[0].run(&words(&line)).await?;

    assert_eq!(count_delays(&entries), 6 * 2);
    assert_eq!(count_delays(&endpoints), 6 * 6 * 2);
    let writers: Vec<&Value> = events(&entries).map(|event| &event["writer"]).collect();
    assert!(
        (0..3).all(|node| writers.contains(&&json!(node))),
        "{writers:?}"
    );
    assert!(events(&endpoints).all(|event| event["writer"] == 2));
    for node in entries["run"]["nodes"].as_array().context("no nodes")? {
        assert!(node["sent_bytes"].as_u64() > Some(2 * 2 * 100), "{node}");
        assert!(node["processor_us"].as_u64() > Some(0), "{node}");
    }
    let report = fs::read_to_string(format!("{place}/r.html"))?;
    for part in ["earlier run", "weft sim --nodes 3", "changes reached all 3"] {
        assert!(compared.done()?.contains(part), "{}", compared.stdout);
        assert!(report.contains(part), "{part}");
    }
    assert!(
        compared
            .stdout
            .contains("--all-nodes was true, and is false"),
        "{}",
        compared.stdout
    );
    let line = format!("bench show {place}/old.json --require bytes<1");
    assert_eq!(cluster[0].run(&words(&line)).await?.code, Some(1));
    until_no_network(&cluster, &[0, 1, 2]).await?;
    for at in 0..3 {
        let status = cluster[at].run(&["status"]).await?;
        assert!(!status.stdout.contains("weft-bench"), "{}", status.stdout);
    }
    let line = format!("bench endpoints --compare {place}/old.json");
    let mismatch = cluster[0].run(&words(&line)).await?;
    mismatch.refused(2, &["old.json", "weft bench convergence"])?;
    let excessive = cluster[0]
        .run(&words("bench convergence --rate 5000"))
        .await?;
    excessive.refused(2, &["1000 per second"])?;
    cluster.end().await
}

#[tokio::test]
async fn network_is_removed_after_a_crash_of_the_command_or_the_daemon() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 3).await?;

    let mut command = start_long_run(&cluster, 2).await?;
    let second = cluster[0].run(&words(LONG)).await?;
    second.refused(6, &["node n3 runs a benchmark"])?;
    command.kill().await?;
    until_no_network(&cluster, &[0, 1, 2]).await?;

    let _command = start_long_run(&cluster, 2).await?;
    cluster[2].kill().await?;
    until_no_network(&cluster, &[0, 1]).await?;

    let without = json_of(&cluster, 0, &format!("convergence {SHORT}")).await?;
    let down = json!([{ "name": "n3", "reason": "it is down" }]);
    assert_eq!(without["run"]["skipped"], down);
    cluster.end().await
}

#[tokio::test]
async fn killed_node_counts_as_missing() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 3).await?;
    until_versions(&cluster).await?;
    let command = spawn(
        &cluster,
        0,
        "--json bench convergence --count 40 --rate 10 --timeout 5s",
    )?;
    until_entries(&cluster, 2).await?;

    cluster[2].kill().await?;

    let output = command.wait_with_output().await?;
    let result: Value = serde_json::from_slice(&output.stdout)?;
    assert_eq!(output.status.code(), Some(1));
    assert_eq!(result["nodes"][0]["name"], "n3", "{result}");
    assert_eq!(result["nodes"][0]["missing"], 40);
    assert_eq!(result["run"]["failed"], json!([2]));
    cluster.end().await
}

#[tokio::test]
async fn convergence_is_measured_without_a_leader() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(WEFT, 4).await?;
    until_versions(&cluster).await?;
    cluster.until_leader().await?;
    for at in [0, 1] {
        cluster[at].kill().await?;
    }
    cluster.until_members(2).await?;
    let has_no_leader = async |node: &Node| {
        Ok(Observation::when(
            node.client().status().await?.leader.is_none(),
            String::new,
        ))
    };
    cluster
        .until_on(&[2, 3], "there is no leader", has_no_leader)
        .await?;

    let result = json_of(&cluster, 2, &format!("convergence {SHORT} --all-nodes")).await?;

    assert_eq!(count_delays(&result), 6);
    assert_eq!(result["run"]["errors"], json!([]));
    cluster.end().await
}

#[tokio::test]
async fn delay_of_a_frozen_node_is_measured_for_that_node() -> anyhow::Result<()> {
    const FROZEN: Duration = Duration::from_secs(1);
    let cluster = Cluster::start_with(WEFT, 3, Profile::Wan).await?;
    let line = "--json bench convergence --count 40 --rate 10 --timeout 60s";
    let command = spawn(&cluster, 0, line)?;
    until_entries(&cluster, 2).await?;

    cluster[2].signal(Signal::SIGSTOP)?;
    let seen = cluster[0]
        .client()
        .entries("weft-bench", "bench")
        .await?
        .len();
    let written = until("another entry is written", async || {
        let entries = cluster[0].client().entries("weft-bench", "bench").await?;
        Ok(Observation::when(entries.len() > seen, String::new))
    });
    written.await?;
    tokio::time::sleep(FROZEN).await;
    cluster[2].signal(Signal::SIGCONT)?;

    let result: Value = serde_json::from_slice(&command.wait_with_output().await?.stdout)?;
    let slowest = &result["nodes"][0];
    let longest = number(&slowest["delays_ms"]["max"])? + number(&result["uncertainty_ms"])?;
    assert_eq!(slowest["name"], "n3");
    assert!(longest >= FROZEN.as_secs_f64() * 1e3, "{slowest}");
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs faketime"]
async fn wrong_wall_clocks_are_reported_and_do_not_change_the_delays() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty(WEFT, Profile::Wan)?;
    cluster.init_node().await?;
    for ahead in [20, -9] {
        let at = cluster.add()?;
        FakeClock::install(&mut cluster[at])?.set(ahead)?;
        cluster.join_at(at, 0).await?;
    }
    cluster.until_members(3).await?;

    let began = Instant::now();
    let result = json_of(&cluster, 0, &format!("convergence {SHORT} --all-nodes")).await?;

    // An uncorrected offset would give delays of zero in one direction, and longer ones than the whole run in the other.
    let took = began.elapsed().as_secs_f64() * 1e3;
    let each = &result["series"][0]["each_ms"];
    assert!(number(&each["max"])? < took, "{each}");
    assert!(number(&each["p90"])? > 0.0, "{each}");
    for (node, ahead) in [(1, 20e3), (2, -9e3)] {
        let measured = number(&result["run"]["nodes"][node]["clock_ahead_ms"])?;
        assert!((measured - ahead).abs() < took, "{measured}");
    }
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs the program of release 0.2.0"]
async fn before_release_node_of_0_2_0_is_named_and_not_measured() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty(&Release("0.2.0").program()?, Profile::Wan)?;
    cluster.init_node().await?;
    for count in [2, 3] {
        let at = cluster.add()?;
        cluster[at].run_program(WEFT.as_ref());
        cluster.join_at(at, 0).await?;
        cluster.until_members(count).await?;
        until_versions(&cluster).await?;
        if count == 2 {
            let alone = cluster[1].run(&words("bench convergence")).await?;
            alone.refused(6, &["n1: it runs weft 0.2.0"])?;
        }
    }

    for kind in ["convergence", "endpoints"] {
        let ran = cluster[1]
            .run(&words(&format!("bench {kind} {SHORT}")))
            .await?;

        let text = ran.done()?;
        assert!(text.contains("0.2.0, which cannot record: n1"), "{text}");
        assert!(text.contains("reached all 2 measured nodes"), "{text}");
        until_no_network(&cluster, &[0, 1, 2]).await?;
    }
    cluster.end().await
}

#[tokio::test]
#[ignore = "needs root and ip"]
async fn endpoints_of_a_benchmark_leave_no_interfaces() -> anyhow::Result<()> {
    let cluster = Cluster::start_on_with(WEFT, Underlay::create(2)?, 2, Profile::Wan).await?;
    let hosts = cluster.underlay()?;
    let links = |at: usize| anyhow::Ok(hosts.host(at).ip(&["-o", "link"])?.lines().count());
    let before = [links(0)?, links(1)?];

    let result = json_of(&cluster, 0, &format!("endpoints {SHORT} --all-nodes")).await?;

    assert_eq!(count_delays(&result), 6 * 6);
    assert_eq!(result["run"]["nodes"][1]["has_dataplane"], true);
    until("the interfaces are removed", async || {
        let after = [links(0)?, links(1)?];
        let namespaces = fs::read_dir(cluster[1].namespaces())?.count();
        let is_clean = after == before && namespaces == 0;
        Ok(Observation::when(is_clean, || {
            format!("{after:?}, {namespaces}")
        }))
    })
    .await?;
    cluster.end().await
}

#[tokio::test]
async fn ordinary_write_is_timed_by_put_watch_and_the_metric() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_with(WEFT, 2, Profile::Wan).await?;
    cluster.create_network(0, "app").await?;
    for at in [0, 1] {
        let line = words("network inspect app --wait --timeout 60s");
        cluster[at].run(&line).await?.done()?;
    }
    let put = words("table put app t k v --wait --timeout 60s");
    let mut watch = spawn(&cluster, 1, "table watch app t")?;
    let mut lines = BufReader::new(watch.stdout.take().context("no output")?).lines();
    let mut line_with = async |part: &str| loop {
        let line = lines.next_line().await?.context("the watch ended")?;
        if line.contains(part) {
            return anyhow::Ok(line);
        }
    };
    let synced = line_with("synced").await?;
    let before = delay_count(&cluster, 1).await?;

    let written = cluster[0].run(&put).await?;

    assert!(synced.contains("2 live nodes"), "{synced}");
    let text = written.done()?;
    assert!(
        text.contains("\nconfirmed by 1 other node after "),
        "{text}"
    );
    let created = line_with("created").await?;
    assert!(created.ends_with(" ms after the write"), "{created}");
    assert!(delay_count(&cluster, 1).await? > before);

    // Entries that a node receives again after its start are old, not late.
    for key in 0..20 {
        let line = format!("table put app t {key} v");
        cluster[0].run(&words(&line)).await?.done()?;
    }
    cluster[1].restart_with(WEFT.as_ref()).await?;
    until("the entries have arrived again", async || {
        let entries = cluster[1].client().entries("app", "t").await?;
        Ok(Observation::when(entries.len() == 21, String::new))
    })
    .await?;
    assert!(delay_count(&cluster, 1).await? < 20);
    cluster.end().await
}

async fn delay_count(cluster: &Cluster, at: usize) -> anyhow::Result<u64> {
    let metrics = cluster[at].client().metrics().await?;
    let prefix = "weft_propagation_delay_seconds_count ";
    let count = metrics.lines().find_map(|line| line.strip_prefix(prefix));
    Ok(count.context("no histogram")?.parse()?)
}

/// Runs a benchmark, once all nodes know each other's version.
async fn json_of(cluster: &Cluster, at: usize, line: &str) -> anyhow::Result<Value> {
    until_versions(cluster).await?;
    let line = format!("--json bench {line}");
    let result: Value = cluster[at].run(&words(&line)).await?.json()?;
    ensure!(result["missing"] == 0, "{result}");
    Ok(result)
}

async fn until_versions(cluster: &Cluster) -> anyhow::Result<()> {
    let running = cluster.running();
    let known = cluster.until_on(&running, "the versions are known", async |node| {
        let members = node.client().members().await?;
        let known = members.iter().filter(|member| member.version.is_some());
        Ok(Observation::when(
            known.count() >= running.len(),
            String::new,
        ))
    });
    known.await
}

async fn start_long_run(cluster: &Cluster, at: usize) -> anyhow::Result<Child> {
    until_versions(cluster).await?;
    let command = spawn(cluster, at, LONG)?;
    until_entries(cluster, 0).await?;
    Ok(command)
}

fn spawn(cluster: &Cluster, at: usize, line: &str) -> anyhow::Result<Child> {
    let mut command = Command::from(cluster[at].weft());
    command
        .args(words(line))
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    Ok(command.kill_on_drop(true).spawn()?)
}

async fn until_entries(cluster: &Cluster, at: usize) -> anyhow::Result<()> {
    let begun = cluster.until_on(
        std::slice::from_ref(&at),
        "the run has begun",
        async |node| {
            let entries = node.client().entries("weft-bench", "bench").await?;
            Ok(Observation::when(!entries.is_empty(), String::new))
        },
    );
    begun.await
}

/// Waits for less time than the long run takes.
async fn until_no_network(cluster: &Cluster, nodes: &[usize]) -> anyhow::Result<()> {
    let removed = cluster.until_on(nodes, "no network exists", async |node| {
        let networks = node.client().networks().await?;
        // The network of `convergence` is not listed.
        let has_tables = node.client().entries("weft-bench", "bench").await.is_ok();
        Ok(Observation::when(
            networks.is_empty() && !has_tables,
            || format!("{networks:?}"),
        ))
    });
    tokio::time::timeout(Duration::from_secs(45), removed).await?
}

fn events(result: &Value) -> impl Iterator<Item = &Value> {
    let series = result["run"]["series"].as_array().into_iter().flatten();
    series.flat_map(|series| series["events"].as_array().into_iter().flatten())
}

fn count_delays(result: &Value) -> usize {
    let delays = events(result).filter_map(|event| event["delays_us"].as_array());
    delays.flatten().filter(|delay| delay.is_u64()).count()
}

fn number(value: &Value) -> anyhow::Result<f64> {
    value
        .as_f64()
        .with_context(|| format!("{value} is no number"))
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}
