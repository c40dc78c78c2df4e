//! Containers on different hosts reach each other by name: Docker engines that are connected only by Weft.

mod aliases;
mod applications;
mod beside_engine;
mod boot;
mod clients;
mod cni_podman;
mod copies;
mod created;
mod drop_in;
mod encrypted;
mod entries;
mod failover;
mod families;
mod generated;
mod gone;
mod guide;
mod home_guide;
mod images;
mod instructions;
mod isolation;
mod killed;
mod lost;
mod managed_plugin;
mod matrix;
mod names;
mod permissions;
mod plugin_calls;
mod podman;
mod policy;
mod policy_guide;
mod projects;
mod readme;
mod restarts;
mod rollback;
mod secret;
mod services;
mod setup;
mod soak;
mod swarm;
mod systemd;
mod traefik;
mod update;
mod uplinks;

use cluster_tests::cluster::{EngineHost, Engines, IMAGE, Observation, until};
use serde_json::{Value, json};
use tokio::time::Instant;
use weft::{api::http::types::EndpointState, core::model::Name};

/// The daemon under test.
const WEFT: &str = env!("CARGO_BIN_EXE_weft-under-test");

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn containers_of_different_hosts_reach_each_other_by_name() -> anyhow::Result<()> {
    let mut engines = Engines::start(WEFT, 3).await?;
    engines.start_weft().await?;

    step(new_node_shows_the_version_of_the_engine(&engines)).await?;
    step(network_is_created_on_every_engine(&engines)).await?;
    // The following steps use the container `web` of this one.
    step(container_is_reachable_by_its_names(&engines)).await?;
    step(network_in_use_names_its_endpoints(&engines)).await?;
    step(killed::name_is_removed_when_its_container_is_killed(
        &engines,
    ))
    .await?;
    step(restarted_daemon_keeps_its_containers(&mut engines)).await?;
    step(engine_started_after_a_network_receives_it(&mut engines)).await?;
    step(restarted_engine_releases_addresses(&engines)).await?;
    step(removed_network_is_deleted_on_every_engine(&engines)).await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn options_of_networks_and_containers_take_effect() -> anyhow::Result<()> {
    let engines = start_with_network().await?;

    step(families::containers_in_different_subnets_reach_each_other(
        &engines,
    ))
    .await?;
    step(encrypted::option_of_docker_encrypts_a_network(&engines)).await?;
    step(update::running_containers_get_a_new_mtu(&engines)).await?;
    step(aliases::shared_alias_resolves_to_each_container_in_turn(
        &engines,
    ))
    .await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn engine_kernel_and_daemon_agree_after_changes_and_crashes() -> anyhow::Result<()> {
    let mut engines = start_with_network().await?;

    step(matrix::containers_connect_and_disconnect(&engines)).await?;
    step(matrix::deleted_interface_is_recreated(&engines)).await?;
    step(matrix::containers_restart_after_engine_and_daemon_were_killed(&mut engines)).await?;
    step(matrix::live_restored_containers_keep_their_endpoints(
        &mut engines,
    ))
    .await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn many_containers_start_at_once_and_leave_no_state() -> anyhow::Result<()> {
    let engines = start_with_network().await?;

    matrix::concurrent_containers_are_removed_completely(&engines).await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn containers_of_a_lost_host_are_removed_and_return() -> anyhow::Result<()> {
    let mut engines = start_with_network().await?;

    // The following steps use the two containers of this one.
    step(lost::partitioned_host_is_removed_and_rediscovered(&engines)).await?;
    step(lost::container_loses_its_name_while_its_daemon_is_frozen(
        &engines,
    ))
    .await?;
    step(lost::failed_host_is_removed_and_returns(&mut engines)).await?;
    engines.end()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn swarm_is_reported_and_removed_nodes_leave_no_state() -> anyhow::Result<()> {
    let mut engines = start_with_network().await?;

    step(gone::conflicting_swarm_is_reported(&engines)).await?;
    step(gone::removed_node_leaves_no_network_state(&mut engines)).await?;
    engines.end()
}

/// Starts three hosts, and waits until each engine has the network `app`, with the subnet 10.0.0.0/24.
async fn start_with_network() -> anyhow::Result<Engines> {
    let mut engines = Engines::start(WEFT, 3).await?;
    engines.start_weft().await?;
    let first = &engines.hosts()[0];
    first.weft(&["network", "create", "app"]).await?.done()?;
    for host in engines.hosts() {
        until_driver(host, "app", "weft").await?;
    }
    Ok(engines)
}

/// Runs one step of the test, and prints its duration.
#[expect(
    clippy::print_stderr,
    reason = "shown if the test fails or with --nocapture"
)]
async fn step<F: Future<Output = anyhow::Result<()>>>(doing: F) -> anyhow::Result<()> {
    let begun = Instant::now();
    let done = doing.await;
    let what = std::any::type_name::<F>();
    let what = what.trim_start_matches("docker::").split("::{{").next();
    eprintln!(
        "{:5.1} s  {}",
        begun.elapsed().as_secs_f64(),
        what.unwrap_or_default()
    );
    done
}

async fn network_is_created_on_every_engine(engines: &Engines) -> anyhow::Result<()> {
    let [first, ..] = engines.hosts() else {
        anyhow::bail!("expected at least one host")
    };
    // A network that the user created on the engine is not changed.
    first.docker(&["network", "create", "mine"]).await?.done()?;
    for network in ["app", "mine"] {
        first.weft(&["network", "create", network]).await?.done()?;
    }
    for host in engines.hosts() {
        until_driver(host, "app", "weft").await?;
    }
    until_driver(first, "mine", "bridge").await?;
    until(
        "weft reports that the engine has another network of this name",
        async || {
            let shown = first.weft(&["network", "inspect", "mine"]).await?;
            let is_reported = shown.done()?.contains("another network of this name");
            Ok(Observation::when(is_reported, || shown.stdout.clone()))
        },
    )
    .await?;
    until_driver(&engines.hosts()[1], "mine", "weft").await
}

async fn new_node_shows_the_version_of_the_engine(engines: &Engines) -> anyhow::Result<()> {
    for host in engines.hosts() {
        until("`weft up` has printed the version", async || {
            let logged = host.logged();
            let shown = logged.lines().find(|line| line.starts_with("docker "));
            let has_version = shown.is_some_and(|line| line.contains(" engine 2"));
            Ok(Observation::when(has_version, || format!("{shown:?}")))
        })
        .await?;
    }
    Ok(())
}

async fn until_driver(host: &EngineHost, network: &str, driver: &str) -> anyhow::Result<()> {
    let what = format!(
        "{}'s engine has network {network} with driver {driver}",
        host.name()
    );
    until(&what, async || {
        let shown = ["network", "inspect", "--format", "{{.Driver}}", network];
        let shown = host.docker(&shown).await?;
        Ok(Observation::when(shown.stdout.trim() == driver, || {
            format!("{shown:?}")
        }))
    })
    .await
}

async fn container_is_reachable_by_its_names(engines: &Engines) -> anyhow::Result<()> {
    let [first, second, ..] = engines.hosts() else {
        anyhow::bail!("expected at least two hosts")
    };
    run_web(first).await?;

    // The name resolves in the next `docker run` on another host, without waiting.
    let script = "ping -c 1 -W 2 web && wget -q -O - http://web/ && wget -q -O - http://www.app/";
    let asked = run_once(second, script).await?;

    let answers = asked.lines().filter(|line| *line == "hello from web");
    anyhow::ensure!(answers.count() == 2, "{asked}");
    // A requested address, which the leader leases.
    let options = ["run", "--rm", "--network", "app", "--ip", "10.0.0.200"];
    let command = [IMAGE, "ip", "-o", "addr"];
    let chosen = second.docker(&[&options[..], &command].concat()).await?;
    anyhow::ensure!(chosen.done()?.contains("10.0.0.200/24"), "{chosen:?}");
    container_has_the_requested_mac_address(second).await?;
    // Ports are still published through the engine's own bridge.
    let published = first
        .command(&["busybox", "wget", "-q", "-O", "-", "http://127.0.0.1:8080/"])
        .await?;
    anyhow::ensure!(published.done()? == "hello from web\n", "{published:?}");
    Ok(())
}

/// Uses the engine's API: a `docker` command that is newer than its engine rejects `--mac-address` on user-defined networks.
async fn container_has_the_requested_mac_address(host: &EngineHost) -> anyhow::Result<()> {
    let engine = host.engine_api();
    let container = json!({
        "Image": IMAGE,
        "Cmd": ["sleep", "600"],
        "MacAddress": "02:77:00:00:00:c8",
        "HostConfig": { "NetworkMode": "app" },
    });
    let _: Value = engine
        .post("/containers/create?name=chosen", &container)
        .await?;
    engine.post::<()>("/containers/chosen/start", &()).await?;
    let shown = host.docker(&["exec", "chosen", "ip", "-o", "link"]).await?;
    anyhow::ensure!(
        shown.done()?.contains("link/ether 02:77:00:00:00:c8"),
        "{shown:?}"
    );
    engine.delete("/containers/chosen?force=1").await?;
    Ok(())
}

async fn run_web(host: &EngineHost) -> anyhow::Result<()> {
    let options = ["run", "--detach", "--name", "web", "--network", "app"];
    let more = ["--network-alias", "www", "--publish", "8080:80"];
    // The kernel would not deliver SIGTERM to process 1, and the engine would wait ten seconds.
    let command = ["--stop-signal", "KILL", IMAGE, "httpd", "-f", "-h", "/www"];
    let args = [&options[..], &more, &command].concat();
    host.docker(&args).await?.done()?;
    Ok(())
}

async fn run_once(host: &EngineHost, script: &str) -> anyhow::Result<String> {
    run_in(host, "app", script).await
}

async fn run_in(host: &EngineHost, network: &str, script: &str) -> anyhow::Result<String> {
    let options = [
        "run",
        "--rm",
        "--network",
        network,
        IMAGE,
        "sh",
        "-c",
        script,
    ];
    Ok(host.docker(&options).await?.done()?.to_owned())
}

async fn network_in_use_names_its_endpoints(engines: &Engines) -> anyhow::Result<()> {
    let third = &engines.hosts()[2];
    third
        .weft(&["network", "rm", "app"])
        .await?
        .refused(5, &["app", "web@h1"])
}

async fn restarted_daemon_keeps_its_containers(engines: &mut Engines) -> anyhow::Result<()> {
    let first = engines.host(0);
    first.kill_weft()?;
    first.start_weft(&[])?;
    first.until_up().await?;
    until_joined(first, &["web"]).await?;

    let asked = run_once(&engines.hosts()[1], "wget -q -O - http://web/");

    anyhow::ensure!(asked.await? == "hello from web\n");
    Ok(())
}

/// Waits until a daemon lists exactly these endpoints as joined to the network.
async fn until_joined(host: &EngineHost, names: &[&str]) -> anyhow::Result<()> {
    let what = format!("{} shows {names:?}", host.name());
    until(&what, async || {
        let endpoints = host.client().endpoints(Some("app")).await?;
        let joined = endpoints
            .iter()
            .filter(|endpoint| endpoint.state == EndpointState::Joined);
        let seen: Vec<&str> = joined
            .map(|endpoint| Name::as_str(&endpoint.name))
            .collect();
        Ok(Observation::when(seen == names, || {
            format!("{endpoints:?}")
        }))
    })
    .await
}

/// The engine is restarted while the daemon is stopped, so its plugin calls are lost. It starts after the daemon.
async fn engine_started_after_a_network_receives_it(engines: &mut Engines) -> anyhow::Result<()> {
    // Refuse the engine's connections: without a listener, the engine retries each call for 15 s.
    let first = engines.host(0);
    first.stop_weft()?;
    let away = first.refuse_engine()?;
    first.stop_engine()?;
    drop(away);
    first.start_weft(&[])?;
    first.until_up().await?;
    first.weft(&["network", "create", "late"]).await?.done()?;

    first.start_engine()?;
    first.until_engine().await?;

    until_driver(first, "late", "weft").await
}

async fn restarted_engine_releases_addresses(engines: &Engines) -> anyhow::Result<()> {
    let [first, second, ..] = engines.hosts() else {
        anyhow::bail!("expected at least two hosts")
    };
    until(
        "the endpoint of the stopped container is removed",
        async || {
            let endpoints = first.client().endpoints(Some("app")).await?;
            Ok(Observation::when(endpoints.is_empty(), || {
                format!("{endpoints:?}")
            }))
        },
    )
    .await?;
    let gone = run_once(second, "nslookup web.app || echo gone").await?;
    anyhow::ensure!(gone.contains("gone"), "{gone}");
    first.docker(&["start", "web"]).await?.done()?;
    let asked = run_once(second, "wget -q -O - http://web/").await?;
    anyhow::ensure!(asked == "hello from web\n", "{asked}");
    first.docker(&["rm", "--force", "web"]).await?.done()?;
    matrix::until_cleaned_up(engines).await
}

async fn removed_network_is_deleted_on_every_engine(engines: &Engines) -> anyhow::Result<()> {
    let [first, second, ..] = engines.hosts() else {
        anyhow::bail!("expected at least two hosts")
    };
    until_joined(second, &[]).await?;
    for network in ["app", "late", "mine"] {
        second.weft(&["network", "rm", network]).await?.done()?;
    }
    for host in engines.hosts() {
        let what = format!("{}'s engine has no network with driver weft", host.name());
        until(&what, async || {
            let listed = ["network", "ls", "--quiet", "--filter", "driver=weft"];
            let listed = host.docker(&listed).await?;
            Ok(Observation::when(listed.done()?.is_empty(), || {
                listed.stdout.clone()
            }))
        })
        .await?;
    }
    until_driver(first, "mine", "bridge").await
}
