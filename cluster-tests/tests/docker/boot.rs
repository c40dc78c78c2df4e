//! The start and the stop of an engine, and containers that fail because of Weft.

use std::{fs, os::unix::fs::PermissionsExt, path::PathBuf};

use anyhow::ensure;
use cluster_tests::cluster::{EngineHost, Engines, IMAGE, Observation, until};
use serde_json::json;

use super::{
    WEFT,
    created::docker,
    drop_in::{address, start, until_first},
    generated::life::crash,
    instructions::until_status,
    run_once, until_driver, until_joined,
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn container_is_reported_and_started_after_a_fault_of_weft() -> anyhow::Result<()> {
    let mut engines = start_hosts(1, "").await?;
    let host = engines.host(0);
    for (name, policy) in [
        ("always", "always"),
        ("failure", "on-failure"),
        ("never", "no"),
        ("stopped", "always"),
    ] {
        start(host, name, &format!("--network app --restart {policy}")).await?;
    }
    start(
        host,
        "sidecar",
        "--network container:always --ipc shareable --restart always",
    )
    .await?;
    start(host, "watcher", "--ipc container:sidecar --restart always").await?;
    docker(host, "stop stopped").await?;
    until_joined(host, &["always", "failure", "never"]).await?;
    let before = address(host, "always", "app").await?;

    host.stop_weft()?;
    let away = host.refuse_engine()?;
    for name in ["always", "failure", "never", "sidecar", "watcher"] {
        crash(host, name).await?;
    }
    ensure!(docker(host, "start never").await.is_err());
    drop(away);
    host.start_weft(&["--dataplane", "none"])?;
    host.until_up().await?;

    until_status(host, "container always could not start").await?;
    host.stop_weft()?;
    host.start_weft(&[])?;
    until_running(host, &["always", "failure", "sidecar", "watcher"]).await?;
    ensure!(address(host, "always", "app").await? == before);
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn container_has_names_and_permissions_while_another_one_delays_the_engine()
-> anyhow::Result<()> {
    let mut engines = start_hosts(2, "--option weft.policy=enforce").await?;
    let host = engines.host(0);
    let hold = add_slow_runtime(host).await?;
    start(host, "slow", "--runtime slow --restart always").await?;
    start(
        host,
        "shop",
        "--network app --network-alias store --label weft.allow=any --restart always",
    )
    .await?;
    let create = ["network", "create", "back", "-o", "weft.policy=enforce"];
    host.weft(&create).await?.done()?;
    until_driver(host, "back", "weft").await?;
    docker(host, "network connect back shop").await?;
    until_first(&engines.hosts()[1], "--network app", "store").await?;

    fs::write(&hold, "")?;
    engines.host(0).stop_engine()?;
    engines.host(0).start_engine()?;

    let reached = until("the other host reaches the container", async || {
        run_once(&engines.hosts()[1], "ping -c 1 -W 2 store")
            .await
            .map(Observation::Satisfied)
    });
    let reached = reached.await;
    fs::remove_file(hold)?;
    reached?;
    let log = engines.hosts()[0].logged();
    ensure!(log.contains("ignores gw_priority"), "{log}");
    until_running(&engines.hosts()[0], &["shop", "slow"]).await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn container_starts_when_a_leaked_reservation_of_its_address_has_ended() -> anyhow::Result<()>
{
    let mut engines = start_hosts(1, "--subnet 10.9.0.0/24").await?;
    let host = engines.host(0);
    start(
        host,
        "fixed",
        "--network app --ip 10.9.0.50 --restart always",
    )
    .await?;
    // Its failure is not caused by Weft.
    start(host, "bridged", "--network app --restart always").await?;
    for line in [
        "network create gone",
        "network connect gone bridged",
        "stop bridged",
        "network rm gone",
    ] {
        docker(host, line).await?;
    }
    host.stop_engine()?;
    // As if the engine's release had been lost.
    let request = json!({"PoolID": "weft/any/10.9.0.0/24", "Address": "10.9.0.50"});
    host.plugin()
        .call::<serde_json::Value>("IpamDriver.RequestAddress", &request)
        .await?;

    host.start_engine()?;

    until_running(host, &["fixed"]).await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn fixed_address_goes_to_no_container_that_starts_at_the_same_time() -> anyhow::Result<()> {
    let mut engines = start_hosts(1, "--subnet 10.9.0.0/24").await?;
    let hold = add_slow_runtime(engines.host(0)).await?;
    let host = &engines.hosts()[0];
    start(host, "first", "--network app").await?;
    start(host, "db", "--network app --runtime slow --ip 10.9.0.9").await?;
    until_joined(host, &["db", "first"]).await?;
    docker(host, "stop db").await?;
    fs::write(&hold, "")?;

    let overtake = async {
        until("the start of db waits", async || {
            Ok(Observation::when(
                fs::metadata(&hold)?.len() > 0,
                String::new,
            ))
        })
        .await?;
        let started = start(host, "app", "--network app").await;
        fs::remove_file(&hold)?;
        started
    };
    tokio::try_join!(docker(host, "start db"), overtake)?;

    until_running(host, &["app", "db", "first"]).await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn engine_does_not_wait_for_a_request_of_weft_when_it_stops() -> anyhow::Result<()> {
    let mut engines = start_hosts(1, "").await?;
    let host = engines.host(0);

    host.stop_engine()?;

    let logged = fs::read_to_string(host.directory().join("engine.log"))?;
    ensure!(
        !logged.contains("Error shutting down http server"),
        "{logged}"
    );
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn container_is_started_if_its_copy_was_pruned_between_two_attempts() -> anyhow::Result<()> {
    let engines = start_hosts(1, "").await?;
    let host = &engines.hosts()[0];
    // The engine waits 6.4 s after the seventh failure.
    let script = "echo >>/runs; [ $(wc -l </runs) -gt 7 ] && exec sleep 600";
    let run = format!(
        "run --detach --name late --network app --restart always --stop-signal KILL {IMAGE} sh -c"
    );
    host.docker(&Vec::from_iter(run.split(' ').chain([script])))
        .await?
        .done()?;
    let until_shown = async |field: &str, expected: &str| {
        until(&format!("{field} is {expected}"), async || {
            let shown = docker(host, &format!("inspect --format {{{{{field}}}}} late")).await?;
            Ok(Observation::when(shown.trim() == expected, || shown))
        })
        .await
    };
    until_shown(".RestartCount", "7").await?;

    docker(host, "network prune --force").await?;

    until_shown(".State.Status", "running").await?;
    until_joined(host, &["late"]).await?;
    until_running(host, &["late"]).await?;
    ensure!(
        !host.logged().contains("docker network disconnect"),
        "{}",
        host.logged()
    );
    engines.end()
}

/// Adds the runtime `slow`, and returns a file. While that exists, a start writes a line to it and waits.
async fn add_slow_runtime(host: &mut EngineHost) -> anyhow::Result<PathBuf> {
    let runtime = host.directory().join("slow");
    let hold = host.directory().join("hold");
    let script = format!(
        "#!/bin/sh\ncase \"$*\" in *' create '*) [ ! -e {0} ] || echo >{0}; while [ -e {0} ]; do sleep 0.2; done ;; esac\nexec runc \"$@\"\n",
        hold.display()
    );
    fs::write(&runtime, script)?;
    fs::set_permissions(&runtime, fs::Permissions::from_mode(0o755))?;
    host.restart_engine_with(&json!({"runtimes": {"slow": {"path": runtime}}}))
        .await?;
    Ok(hold)
}

/// Starts hosts with the network `app`.
pub(super) async fn start_hosts(count: u8, options: &str) -> anyhow::Result<Engines> {
    let mut engines = Engines::start(WEFT, count).await?;
    engines.start_weft().await?;
    let create = ["network", "create", "app"]
        .into_iter()
        .chain(options.split_whitespace());
    engines.hosts()[0]
        .weft(&Vec::from_iter(create))
        .await?
        .done()?;
    for host in engines.hosts() {
        until_driver(host, "app", "weft").await?;
    }
    Ok(engines)
}

/// Waits until exactly these containers run, and the status has no problem.
pub(super) async fn until_running(host: &EngineHost, expected: &[&str]) -> anyhow::Result<()> {
    until(&format!("{expected:?} run"), async || {
        host.weft(&["status", "--check"]).await?.done()?;
        let listed = docker(host, "ps --format {{.Names}}").await?;
        let mut running: Vec<&str> = listed.lines().collect();
        running.sort_unstable();
        Ok(Observation::when(running == expected, || listed.clone()))
    })
    .await
}
