//! Everyday operation of the engine does not break Weft's networks: its address pools, prune, and restarts.

use std::fs;

use anyhow::ensure;
use cluster_tests::cluster::{EngineHost, Engines, IMAGE, Observation, until};

use super::{WEFT, created::docker, run_in, step, until_driver};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn containers_survive_pools_prune_and_restart_of_the_engine() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 1).await?;
    let host = engines.host(0);
    host.stop_engine()?;
    let pools = r#"{"default-address-pools": [{"base": "10.0.0.0/8", "size": 24}]}"#;
    fs::write(host.directory().join("daemon.json"), pools)?;
    host.start_engine()?;
    host.until_engine().await?;
    engines.start_weft().await?;

    step(bridges_avoid_the_subnets_of_weft(engines.host(0))).await?;
    step(stopped_container_starts_after_prune(engines.host(0))).await?;
    step(address_is_kept(engines.host(0))).await?;
    engines.end()
}

async fn bridges_avoid_the_subnets_of_weft(host: &EngineHost) -> anyhow::Result<()> {
    host.weft(&["network", "create", "app"]).await?.done()?;
    until_driver(host, "app", "weft").await?;
    docker(host, "network create --driver weft --ipam-driver weft shop").await?;
    docker(host, "network create plain").await?;

    docker(
        host,
        &format!("create --name all --network app {IMAGE} sleep 0"),
    )
    .await?;
    for network in ["shop", "plain"] {
        docker(host, &format!("network connect {network} all")).await?;
    }

    run_in(host, "app", "true").await?;
    docker(host, "start --attach all").await?;
    docker(host, "rm all").await.map(drop)
}

async fn stopped_container_starts_after_prune(host: &EngineHost) -> anyhow::Result<()> {
    let subnet = host.client().network("app").await?.network.subnets[0].prefix;
    let fixed = subnet.to_string().replace(".0/24", ".99");
    run(
        host,
        "job",
        &format!("--network app --network-alias worker --ip {fixed}"),
    )
    .await?;
    docker(host, "network connect shop job").await?;
    docker(host, "stop job").await?;
    // A second network for `shop` is in use. The copy returns all the same.
    docker(
        host,
        "network create --driver weft --ipam-driver weft --ipam-opt weft.network=shop other",
    )
    .await?;
    run(host, "user", "--network other").await?;

    docker(host, "network prune --force").await?;

    until("the container starts", async || {
        docker(host, "start job").await.map(Observation::Satisfied)
    })
    .await?;
    let answer = run_in(host, "app", "ping -c 1 worker").await?;
    ensure!(answer.contains(&fixed), "{answer}");
    docker(host, "exec user ping -c 1 job").await?;
    docker(host, "rm --force job user").await.map(drop)
}

async fn address_is_kept(host: &mut EngineHost) -> anyhow::Result<()> {
    run(host, "before", "--network app").await?;
    run(host, "db", "--network app --restart always").await?;
    let first = address(host).await?;
    let (subnet, _) = first.rsplit_once('.').unwrap_or_default();
    for number in 201..204 {
        let options = format!("--network app --restart always --ip {subnet}.{number}");
        run(host, &format!("fixed{number}"), &options).await?;
    }

    let after_jobs = address_after_jobs(host).await?;
    host.stop_engine()?;
    until("doctor reports the engine", async || {
        let shown = host.weft(&["doctor"]).await?.stdout;
        let is_reported = shown.contains("fix: systemctl start docker");
        Ok(Observation::when(is_reported, || shown))
    })
    .await?;
    host.start_engine()?;
    host.until_engine().await?;
    let after_restart = address(host).await?;

    ensure!(
        after_jobs == first && after_restart == first,
        "{first}, {after_jobs}, {after_restart}"
    );
    let running = docker(host, "ps --quiet --filter name=fixed").await?;
    ensure!(running.lines().count() == 3, "{running}");
    Ok(())
}

/// Stops the container, runs others, and starts it again.
async fn address_after_jobs(host: &EngineHost) -> anyhow::Result<String> {
    docker(host, "stop db").await?;
    for _ in 0..8 {
        run_in(host, "app", "true").await?;
    }
    docker(host, "start db").await?;
    address(host).await
}

async fn run(host: &EngineHost, name: &str, options: &str) -> anyhow::Result<String> {
    docker(
        host,
        &format!("run --detach --name {name} --stop-signal KILL {options} {IMAGE} sleep 600"),
    )
    .await
}

async fn address(host: &EngineHost) -> anyhow::Result<String> {
    docker(
        host,
        "inspect --format {{.NetworkSettings.Networks.app.IPAddress}} db",
    )
    .await
}
