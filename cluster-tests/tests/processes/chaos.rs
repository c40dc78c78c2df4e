//! `weft chaos` with daemons in namespaces: a correct program passes, each deliberate defect fails, and the faults are real.

use std::{collections::BTreeSet, fs, os::unix::net::UnixListener, process::Stdio};

use anyhow::Context;
use cluster_tests::cluster::{Observation, Release, inside, until};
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

use crate::{
    WEFT,
    lab::{list, processes_in, run, until_clean, weft, weft_as_root},
};

/// While three of five nodes are stopped, the others take over their keys, and cannot replicate a write to more than one node. At
/// least two of the three start in the same second. Node 5 starts behind a partition, so its history of changes differs.
const RETURNING_OWNERS: &str = "\
    [[fault]]\ntype = 'kill'\nnodes = [3, 4, 5]\nfor = '10s'\n\
    [[fault]]\ntype = 'partition'\nnodes = 5\noverlap-after = '9s'\nfor = '5s'";
/// Nodes 1 to 3 are daemons. Both kinds fail, are on each side of a partition, and start again.
const LIGHT_BESIDE_DAEMONS: &str = "\
    [[fault]]\ntype = 'kill'\nnodes = [3, 4, 5]\nfor = '6s'\n\
    [[fault]]\ntype = 'partition'\nnodes = [1, 6, 7, 8]\nfor = '8s'\n\
    [[fault]]\ntype = 'restart'\nnodes = [2, 9]\nfor = '1s'\n\
    [[fault]]\ntype = 'pause'\nnodes = 10\noverlap-after = '0s'\nfor = '6s'";
/// Node 3 starts while nearly all its packets are lost.
const LOSSY_START: &str = "\
    [[fault]]\ntype = 'kill'\nnodes = 3\nfor = '2s'\n\
    [[fault]]\ntype = 'loss'\nloss = '99.9%'\nnodes = 3\noverlap-after = '1s'\nfor = '8s'";
/// Node 3 starts while the hosts of the others refuse its connections.
const LONELY_START: &str = "\
    [[fault]]\ntype = 'kill'\nnodes = 1\nfor = '9s'\n\
    [[fault]]\ntype = 'restart'\nnodes = 2\noverlap-after = '0s'\nfor = '9s'\n\
    [[fault]]\ntype = 'kill'\nnodes = 3\noverlap-after = '1s'\nfor = '1s'";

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
    assert!(report["has_secret"] == true && report["has_allocator"] == true);
    assert!(list(&report["faults"]).len() >= 5);
    assert!(report["calls"]["create network"]["ok"].as_u64() > Some(5));
    assert!(report["calls"]["create endpoint"]["ok"].as_u64() > Some(50));
    assert!(report["writes"].as_u64() > Some(50));
    assert!(report["driver_events"].as_u64() > Some(10));
    for cases in [
        "reads",
        "moved_watches",
        "demands",
        "expiring_entries",
        "endpoint_entries",
    ] {
        assert!(report["judged"][cases].as_u64() > Some(0), "{cases}");
    }
    assert!(report["abandoned_requests"].as_u64() > Some(10));
    assert!(!list(&report["latency"]).is_empty());
    assert_eq!(fs::read_dir(&place)?.count(), 0);
    Ok(())
}

#[tokio::test]
#[ignore = "needs root"]
async fn seven_light_nodes_and_three_daemons_stay_correct_together() -> anyhow::Result<()> {
    let place = with_scenario(LIGHT_BESIDE_DAEMONS)?;

    let ran = run(weft_as_root(
        &place,
        "--json chaos --nodes 10 --light 7 --seed 1 --scenario s.toml",
    ))
    .await?;

    let report: Value = serde_json::from_str(&ran.stdout).context(ran.stderr)?;
    assert_eq!(report["violations"], Value::Array(Vec::new()));
    assert!(report["rounds"] == 3 && report["light_nodes"] == 7 && report["has_allocator"] == true);
    assert_eq!(report["policy_skipped"], Value::Null);
    assert!(report["calls"]["create endpoint"]["ok"].as_u64() > Some(10));
    for cases in [
        "reads_after_start",
        "conflicts",
        "lost_claims",
        "moved_watches",
        "demands",
        "expiring_entries",
        "endpoint_entries",
    ] {
        assert!(
            report["judged"][cases].as_u64() > Some(0),
            "{cases}: {}",
            report["judged"]
        );
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn guarantees_of_tables_hold_when_former_owners_return() -> anyhow::Result<()> {
    let place = with_scenario(RETURNING_OWNERS)?;

    let ran = run(chaos(&place, "--nodes 5 --seed 1 --scenario s.toml")).await?;

    let report: Value = serde_json::from_str(&ran.stdout).context(ran.stderr)?;
    assert_eq!(report["violations"], Value::Array(Vec::new()));
    for (cases, count) in report["judged"].as_object().context("no counts")? {
        assert!(count.as_u64() > Some(0), "{cases}: {}", report["judged"]);
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn cluster_from_a_secret_survives_new_starts_and_a_new_secret() -> anyhow::Result<()> {
    let place = tempfile::tempdir()?;

    let ran = run(chaos(
        &place,
        "--secret --nodes 4 --seed 1 --scenario secret",
    ))
    .await?;

    let report: Value = serde_json::from_str(&ran.stdout).context(ran.stderr)?;
    assert_eq!(report["violations"], Value::Array(Vec::new()));
    assert_eq!(report["rounds"], 10);
    for cases in [
        "reads_after_start",
        "conflicts",
        "resumed_watches",
        "demands",
        "expiring_entries",
    ] {
        assert!(report["judged"][cases].as_u64() > Some(0), "{cases}");
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces and the program of release 0.4.0"]
async fn before_release_release_without_the_guarantees_of_tables_violates_their_checks()
-> anyhow::Result<()> {
    let place = with_scenario(RETURNING_OWNERS)?;
    let line = format!(
        "--nodes 5 --seed 1 --scenario s.toml --converge-within 5s --program {}",
        Release("0.4.0").program()?
    );

    let ran = run(chaos(&place, &line)).await?;

    assert_eq!(ran.code, Some(1), "{ran:?}");
    let report: Value = serde_json::from_str(&ran.stdout).context(ran.stderr)?;
    let failed = failed_checks(&report);
    for check in ["last_write_wins", "complete_reads", "complete_watches"] {
        assert!(failed.contains(check), "{check}: {}", report["violations"]);
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn first_reads_are_complete_under_packet_loss_and_without_peers() -> anyhow::Result<()> {
    let less_lossy = LOSSY_START.replace("99.9%", "30%");
    let place = with_scenario(&format!("{LOSSY_START}\n{less_lossy}\n{LONELY_START}"))?;

    let ran = run(chaos(&place, "--nodes 3 --seed 1 --scenario s.toml")).await?;

    let report: Value = serde_json::from_str(&ran.stdout).context(ran.stderr)?;
    assert_eq!(report["violations"], Value::Array(Vec::new()));
    assert!(report["judged"]["reads_after_start"].as_u64() >= Some(3));
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces and the program of release 0.5.0"]
async fn release_that_denies_entries_after_three_seconds_violates_complete_reads()
-> anyhow::Result<()> {
    let place = with_scenario(LONELY_START)?;
    let program = Release("0.5.0").program()?;
    let line = format!("--nodes 3 --seed 1 --scenario s.toml --program {program}");

    let ran = run(chaos(&place, &line)).await?;

    let report: Value = serde_json::from_str(&ran.stdout).context(ran.stderr)?;
    let failed = failed_checks(&report);
    assert!(
        failed.contains("complete_reads"),
        "{}",
        report["violations"]
    );
    Ok(())
}

/// All packets between n2 and n3 pass the kernel of n1, so the partition of n3 is detected only if faults affect relayed packets.
#[tokio::test]
#[ignore = "needs root"]
async fn cluster_behind_nat_stays_correct_without_its_relay_and_after_a_lost_disk()
-> anyhow::Result<()> {
    let place = with_scenario(
        "[[fault]]\ntype = 'partition'\nnodes = 3\nfor = '12s'\n\
         [[fault]]\ntype = 'kill'\nnodes = 1\nfor = '2s'\n\
         [[fault]]\ntype = 'lose-disk'\nnodes = 2\nfor = '1s'",
    )?;
    let options = "--nodes 3 --nat 2,3 --random-ports --seed 1 --scenario s.toml";

    let report: Value = run(weft_as_root(&place, &format!("--json chaos {options}")))
        .await?
        .json()?;

    assert_eq!(report["violations"], Value::Array(Vec::new()));
    assert_eq!(report["nat"]["nodes"], serde_json::json!([2, 3]));
    assert_eq!(list(&report["faults"]).len(), 3);
    assert!(
        report["faults"][0]["detected_ms"].is_u64(),
        "{}",
        report["faults"]
    );
    assert_eq!(report["service_skipped"], Value::Null);
    assert_eq!(
        report["repeat"],
        format!("weft chaos {options} --converge-within 60s")
    );
    assert_eq!(fs::read_dir(&place)?.count(), 1);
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
    let failed = failed_checks(&report);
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

/// Even the small segments of streams do not pass this path. The check needs 30 s in which a node answers each read, so the fault lasts
/// long enough for that before or after a stall of the machine.
#[tokio::test]
#[ignore = "needs user namespaces"]
async fn node_that_stays_behind_passes_only_if_its_status_says_so() -> anyhow::Result<()> {
    let violations = async |defects: &str| {
        let place = with_scenario("[[fault]]\ntype = 'mtu'\nmtu = 570\nnodes = 3\nfor = '75s'")?;
        let mut chaos = chaos(&place, "--nodes 3 --seed 1 --secret --scenario s.toml");
        chaos.env("WEFT_DEFECTS", defects);
        let ran = run(chaos).await?;
        let report: Value = serde_json::from_str(&ran.stdout).context(ran.stderr)?;
        anyhow::Ok(report["violations"].to_string())
    };

    let (correct, defective) = tokio::try_join!(violations(""), violations("hide-lag"))?;

    assert_eq!(correct, "[]");
    assert!(defective.contains("current_copies"), "{defective}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn each_defect_of_endpoints_violates_its_check() -> anyhow::Result<()> {
    let cases = [
        (
            "keep-left-entries",
            "0s",
            &["endpoints", "names", "endpoint_entries"][..],
        ),
        (
            "skip-deletions,keep-forwarding-entries,keep-lost-claims",
            "3s",
            &["kernels", "subscribers", "claims"],
        ),
        (
            "skip-failures,log-error,ignore-min-nodes,skip-expiry",
            "20s",
            &["failures", "logs", "replication_on_demand", "expiry"],
        ),
    ];
    for (defects, length, checks) in cases {
        let place = with_scenario(&format!(
            "[[fault]]\ntype = 'kill'\nnodes = 3\nfor = '{length}'"
        ))?;
        let mut chaos = chaos(
            &place,
            "--nodes 3 --seed 1 --scenario s.toml --converge-within 5s",
        );
        chaos.env("WEFT_DEFECTS", defects);

        let ran = run(chaos).await?;

        assert_eq!(ran.code, Some(1), "{defects}: {ran:?}");
        let report: Value = serde_json::from_str(&ran.stdout).context(ran.stderr)?;
        let failed = failed_checks(&report);
        assert!(
            checks.iter().all(|check| failed.contains(check)),
            "{defects}: {}",
            report["violations"]
        );
    }
    Ok(())
}

/// Some kernels allow no policy in a user namespace.
#[tokio::test]
#[ignore = "needs root"]
async fn policy_holds_under_faults_and_its_defect_violates_the_check() -> anyhow::Result<()> {
    for (defects, rounds, expected) in [("", 4, &[][..]), ("skip-policy", 1, &["policy"])] {
        let place = tempfile::tempdir()?;
        let line = format!("--json chaos --nodes 4 --seed 7 --rounds {rounds} --longest 3s");
        let mut chaos = weft_as_root(&place, &line);

        let ran = chaos.env("WEFT_DEFECTS", defects).output().await?;

        let errors = String::from_utf8_lossy(&ran.stderr).into_owned();
        let report: Value = serde_json::from_slice(&ran.stdout).context(errors)?;
        assert_eq!(report["policy_skipped"], Value::Null);
        let failed = Vec::from_iter(failed_checks(&report));
        assert_eq!(failed, expected, "{}", report["violations"]);
    }
    Ok(())
}

/// The two nodes are no neighbours in the ring of the continuous pings.
#[tokio::test]
#[ignore = "needs root and nft"]
async fn firewall_between_two_nodes_violates_the_checks_of_traffic() -> anyhow::Result<()> {
    let place = with_scenario("[[fault]]\ntype = 'pause'\nnodes = 4\nfor = '0s'")?;
    let chaos = weft_as_root(
        &place,
        "--json chaos --nodes 4 --scenario s.toml --converge-within 10s",
    );
    let block = async {
        let (_, words) = daemon(&place, "n3").await?;
        let host = words
            .iter()
            .find_map(|word| word.strip_suffix(":9338"))
            .context("no address")?;
        let rules = format!(
            "table ip test {{ chain in {{ type filter hook input priority 0; ip saddr {host} udp dport 4789 drop; }}; }}"
        );
        let namespace = format!("/proc/{}/ns/net", daemon(&place, "n1").await?.0);
        inside(namespace.as_ref(), &["nft", &rules])
    };

    let (ran, blocked) = tokio::join!(run(chaos), block);

    blocked?;
    let report: Value = serde_json::from_str(&ran?.stdout)?;
    assert_eq!(
        failed_checks(&report),
        ["service", "traffic"].into(),
        "{}",
        report["violations"]
    );
    let violations = report["violations"].to_string();
    for part in [
        "the endpoint of n1 does not reach that of n3",
        "the endpoint of n1 does not reach the service",
    ] {
        assert!(violations.contains(part), "{violations}");
    }
    assert_eq!(
        violations.matches("also fails on n3").count(),
        2,
        "{violations}"
    );
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn daemon_that_ends_violates_the_recovery() -> anyhow::Result<()> {
    let place = with_scenario("[[fault]]\ntype = 'pause'\nnodes = 3\nfor = '0s'")?;
    let mut chaos = chaos(&place, "--nodes 3 --scenario s.toml -- sh -c");
    chaos.arg("touch begun; until [ -e killed ]; do sleep 0.1; done");
    let end_daemon = async {
        let has_begun = async || {
            Ok(Observation::when(
                place.path().join("begun").exists(),
                String::new,
            ))
        };
        until("the fault has begun", has_begun).await?;
        kill(daemon(&place, "n2").await?.0, Signal::SIGKILL)?;
        anyhow::Ok(fs::write(place.path().join("killed"), "")?)
    };

    let (ran, _) = tokio::try_join!(run(chaos), end_daemon)?;

    assert_eq!(ran.code, Some(1), "{ran:?}");
    assert_eq!(
        failed_checks(&serde_json::from_str(&ran.stdout)?),
        ["recovery"].into()
    );
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn benchmark_shows_the_effect_of_each_fault_of_packets_and_clocks() -> anyhow::Result<()> {
    let faults = [
        "'duplicate'\nduplicate = '90%'",
        "'link'\nnodes = [1, 2]",
        "'bandwidth'\nbandwidth = '400kbit'",
        "'reorder'\nreorder = '70%'\ndelay = '100ms'",
        "'clock'\nnodes = 2\nstep = '-30s'",
    ];
    let place = with_scenario(
        &faults
            .map(|fault| format!("[[fault]]\nfor = '0s'\ntype = {fault}\n"))
            .concat(),
    )?;
    let mut chaos = chaos(&place, "--nodes 3 --scenario s.toml -- sh -c");
    chaos.arg(r#""$WEFT" --json bench convergence --all-nodes --count 21 --rate 10 --size 1000 --timeout 60s >> runs && "$WEFT" --json status >> states"#);

    run(chaos).await?.done()?;

    let [_, link, bandwidth, reorder, clock] = &json_values(&place, "runs")?[..] else {
        anyhow::bail!("expected five results");
    };
    let counters = &json_values(&place, "states")?[0]["counters"];
    assert!(
        counters["datagrams_rejected_total.replayed"].as_u64() > Some(0),
        "{counters}"
    );
    for (event, deliveries) in list(&link["run"]["series"][0]["events"])
        .iter()
        .zip(list(&link["run"]["deliveries"]))
    {
        assert!(
            event["writer"] != 1 || deliveries[0] != "direct",
            "{event} {deliveries}"
        );
    }
    assert_eq!(list(&link["run"]["deliveries"]).len(), 21);
    let longest = |result: &Value| {
        Some(result["series"][0]["each_ms"]["max"].as_f64()? + result["uncertainty_ms"].as_f64()?)
    };
    assert!(longest(bandwidth) >= Some(20.0), "{}", bandwidth["series"]);
    assert!(longest(reorder) >= Some(100.0), "{}", reorder["series"]);
    let ahead = list(&clock["run"]["nodes"])
        .iter()
        .map(|node| node["clock_ahead_ms"].as_f64());
    let steps: Vec<_> = ahead.map(|ahead| Some((ahead? / 30e3).round())).collect();
    assert_eq!(steps, [Some(0.0), Some(-1.0), Some(0.0)]);
    assert_eq!(link["run"]["nodes"][1]["clock_ahead_ms"], 0);
    assert_eq!(clock["conditions"]["faults"], "clock -30 s");
    Ok(())
}

#[tokio::test]
#[ignore = "needs root and the program of the previous release"]
async fn cluster_stays_correct_during_upgrade_and_rollback() -> anyhow::Result<()> {
    let round = |kind, node| format!("[[fault]]\ntype = '{kind}'\nnodes = {node}\nfor = '1s'\n");
    let place = with_scenario(
        &[
            round("upgrade", 1),
            round("rollback", 1),
            round("upgrade", 2),
        ]
        .concat(),
    )?;
    let previous = Release::PREVIOUS.program()?;

    let report: Value = run(weft_as_root(
        &place,
        &format!("--json chaos --nodes 3 --scenario s.toml --program {previous}"),
    ))
    .await?
    .json()?;

    assert_eq!(report["program"]["version"], Release::PREVIOUS.0);
    let programs = Vec::from_iter(
        list(&report["faults"])
            .iter()
            .map(|fault| &fault["program"]),
    );
    assert_eq!(programs, [WEFT, &previous, WEFT]);
    assert!(report["driver_events"].as_u64() > Some(0));
    assert_eq!(report["service_skipped"], Value::Null);
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces and the program of release 0.3.0"]
async fn before_release_run_without_any_fault_is_incomplete() -> anyhow::Result<()> {
    let place = with_scenario("[[fault]]\ntype = 'clock'\nnodes = 1\nstep = '1s'\nfor = '0s'")?;
    let line = format!(
        "--nodes 3 --scenario s.toml --program {} -- true",
        Release("0.3.0").program()?
    );

    let ran = run(chaos(&place, &line)).await?;

    assert_eq!(ran.code, Some(7), "{ran:?}");
    assert!(ran.stderr.contains("all faults were skipped"), "{ran:?}");
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn benchmark_runs_during_each_fault_of_the_leader() -> anyhow::Result<()> {
    let place = tempfile::tempdir()?;
    let line = "--nodes 4 --scenario leader -- weft bench convergence --count 5 --timeout 60s";

    let report: Value = run(chaos(&place, line)).await?.json()?;

    assert_eq!(report["rounds"], 4);
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn both_sides_of_a_partition_run_a_benchmark_at_the_same_time() -> anyhow::Result<()> {
    let place = with_scenario("[[fault]]\ntype = 'partition'\nnodes = [3, 4]\nfor = '0s'")?;
    let script = r#"for node in n1 n3; do (
        export WEFT_SOCKET=${WEFT_SOCKET%/*/*}/$node/sock
        until [ "$("$WEFT" members | grep -c ' down')" = 2 ]; do sleep 0.2; done
        "$WEFT" --json bench convergence --all-nodes --count 6 --rate 3 --timeout 60s >$node
    ) & done; wait"#;
    let mut chaos = chaos(&place, "--nodes 4 --scenario s.toml -- timeout 120 sh -c");
    chaos.arg(script);

    run(chaos).await?.done()?;

    for (node, side) in [("n1", ["n1", "n2"]), ("n3", ["n3", "n4"])] {
        let result: Value = serde_json::from_slice(&fs::read(place.path().join(node))?)?;
        let measured = list(&result["run"]["nodes"]).iter();
        assert_eq!(Vec::from_iter(measured.map(|node| &node["name"])), side);
        assert_eq!(result["missing"], 0, "{result}");
    }
    Ok(())
}

/// The command replaces the socket of a node by one that never answers. The other nodes still see that node.
#[tokio::test]
#[ignore = "needs user namespaces"]
async fn call_that_the_tool_gives_up_is_not_judged() -> anyhow::Result<()> {
    let place = with_scenario("[[fault]]\ntype = 'pause'\nnodes = 3\nfor = '0s'")?;
    let mut chaos = chaos(
        &place,
        "--nodes 3 --scenario s.toml --report r.html -- sh -c",
    );
    chaos.arg(
        r#"printf %s "$WEFT_SOCKET" >new; mv new path; until [ -e replaced ]; do sleep 0.1; done"#,
    );
    let replace_socket = async {
        let file = place.path().join("path");
        until("the fault has begun", async || {
            Ok(Observation::when(file.exists(), String::new))
        })
        .await?;
        // The disk of a node is mounted only in the namespace of the test.
        let root = format!("/proc/{}/root", daemon(&place, "n1").await?.0);
        let socket = root + &fs::read_to_string(&file)?;
        fs::remove_file(&socket)?;
        let silent = UnixListener::bind(&socket)?;
        fs::write(place.path().join("replaced"), "")?;
        anyhow::Ok(silent)
    };

    let (ran, _silent) = tokio::try_join!(run(chaos), replace_socket)?;

    assert_eq!(ran.code, Some(7), "{ran:?}");
    let report: Value = serde_json::from_str(&ran.stdout)?;
    assert_eq!(failed_checks(&report), [].into());
    assert_eq!(report["not_judged"][0]["check"], "recovery", "{report}");
    assert!(
        fs::read_to_string(place.path().join("r.html"))?
            .contains("NOT JUDGED: the cluster recovers")
    );
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn failure_of_the_tool_has_its_own_exit_code_and_a_report() -> anyhow::Result<()> {
    let place = tempfile::tempdir()?;

    let ran = run(chaos(
        &place,
        "--program /bin/true --report r.html --history h.jsonl",
    ))
    .await?;

    assert_eq!(ran.code, Some(7), "{ran:?}");
    let report: Value = serde_json::from_str(&ran.stdout)?;
    assert!(
        report["ended_early"].is_string() && failed_checks(&report).is_empty(),
        "{report}"
    );
    assert!(
        ["r.html", "h.jsonl"]
            .iter()
            .all(|name| place.path().join(name).exists())
    );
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
         [[fault]]\ntype = 'partition'\nnodes = 3\noverlap-after = '0s'\nfor = '0s'\n\
         [[fault]]\ntype = 'clock'\nstep = '1s'\nnodes = 3\noverlap-after = '0s'\nfor = '0s'\n\
         [[fault]]\ntype = 'kill'\nnodes = 3\noverlap-after = '0s'\nfor = '0s'",
    )?;
    // The round-trip time is a moving average. Loopback needs less than a millisecond.
    let script = r#"until "$WEFT" --json debug member n2 | grep -Eq '"rtt_us": ([6-9][0-9]{4}|[0-9]{6,})' \
        && "$WEFT" members | grep -Eq '^n3 .* down'; do sleep 0.2; done; sleep 3"#;
    let mut chaos = chaos(&place, "--nodes 3 --scenario s.toml -- timeout 120 sh -c");
    chaos.arg(script);

    let report: Value = run(chaos).await?.json()?;

    let partition = &report["faults"][1];
    assert_eq!(partition["type"], "partition");
    assert!(partition["detected_ms"].is_u64(), "{report}");
    assert!(partition["recovered_ms"].is_u64(), "{report}");
    let skipped = report["skipped_faults"].to_string();
    assert!(skipped.contains("n3 does not get"), "{report}");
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
    assert_eq!(processes_in(&place)?, []);
    Ok(())
}

#[tokio::test]
#[ignore = "needs user namespaces"]
async fn killed_run_leaves_no_frozen_node_behind() -> anyhow::Result<()> {
    let place = with_scenario("[[fault]]\ntype = 'pause'\nnodes = 2\nfor = '1h'")?;
    let mut chaos = chaos(&place, "--nodes 3 --scenario s.toml").spawn()?;
    let (frozen, _) = daemon(&place, "n2").await?;
    until("the node is frozen", async || {
        let status = fs::read_to_string(format!("/proc/{frozen}/status"))?;
        Ok(Observation::when(status.contains("(stopped)"), || status))
    })
    .await?;

    chaos.kill().await?;

    until_clean(&place).await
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

/// Returns `weft chaos --json`. Its command finds the program in `WEFT`.
fn chaos(place: &TempDir, arguments: &str) -> Command {
    let mut command = weft(place, &format!("--json chaos {arguments}"));
    command.env("WEFT", WEFT);
    command
}

fn with_scenario(text: &str) -> anyhow::Result<TempDir> {
    let place = tempfile::tempdir()?;
    fs::write(place.path().join("s.toml"), text)?;
    Ok(place)
}

fn failed_checks(report: &Value) -> BTreeSet<&str> {
    list(&report["violations"])
        .iter()
        .filter_map(|found| found["check"].as_str())
        .collect()
}

fn json_values(place: &TempDir, name: &str) -> anyhow::Result<Vec<Value>> {
    let text = fs::read_to_string(place.path().join(name))?;
    Ok(serde_json::Deserializer::from_str(&text)
        .into_iter()
        .collect::<Result<_, _>>()?)
}

/// Waits for the daemon of a node, and returns it with its arguments.
async fn daemon(place: &TempDir, name: &str) -> anyhow::Result<(Pid, Vec<String>)> {
    until("the daemon runs", async || {
        let mut processes = processes_in(place)?.into_iter();
        let found =
            processes.find(|(_, words)| words.windows(2).any(|pair| pair == ["--name", name]));
        Ok(found.map_or_else(
            || Observation::NotYet(String::new()),
            Observation::Satisfied,
        ))
    })
    .await
}
