//! Restarts of containers and hosts: containers run again, keep their addresses and are reachable immediately.

use cluster_tests::cluster::{EngineHost, Engines, IMAGE, Observation, until};
use weft::api::http::types::EndpointState;

use super::{start_with_network, step, until_joined};

/// The container with a fixed address, and the address.
const FIXED: &str = "fixed";
const ADDRESS: &str = "10.0.0.50";
/// The container that sends packets to it, on every host.
const CLIENT: &str = "asks";
/// A container that `docker stop` ends immediately.
const SLEEPER: [&str; 5] = ["--stop-signal", "KILL", IMAGE, "sleep", "600"];
/// Sets the timers of a namespace so that its neighbour entries are not checked again for an hour.
const KEEP_NEIGHBOURS: &str = "for interface in /proc/sys/net/ipv4/neigh/eth*; do
    echo 3600000 >$interface/base_reachable_time_ms
    echo 3600 >$interface/delay_first_probe_time
    echo 3600 >$interface/gc_stale_time
done";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Docker"]
async fn containers_come_back_after_restarts_and_reboots() -> anyhow::Result<()> {
    let mut engines = start_with_network().await?;
    for host in engines.hosts() {
        run(host, CLIENT, &[]).await?;
        keep_neighbours(host).await?;
    }

    step(fixed_address_is_reachable_after_restart_and_move(&engines)).await?;
    step(restarted_container_keeps_its_address(&engines)).await?;
    step(fixed_address_is_free_after_lost_release(&mut engines)).await?;
    step(first_host_that_boots_starts_its_containers(&mut engines)).await?;
    engines.end()
}

/// The neighbour entries of the clients do not expire, so an outdated one makes the address unreachable for good.
async fn fixed_address_is_reachable_after_restart_and_move(
    engines: &Engines,
) -> anyhow::Result<()> {
    let [first, second, ..] = engines.hosts() else {
        anyhow::bail!("there are too few hosts")
    };
    run(first, FIXED, &["--ip", ADDRESS]).await?;
    until_reached(engines).await?;

    first.docker(&["restart", FIXED]).await?.done()?;
    until_reached(engines).await?;

    for (from, to) in [(first, second), (second, first)] {
        from.docker(&["rm", "--force", FIXED]).await?.done()?;
        until("the address can be used on another host", async || {
            let started = run(to, FIXED, &["--ip", ADDRESS]).await;
            if started.is_err() {
                to.docker(&["rm", "--force", FIXED]).await?;
            }
            started.map(Observation::Satisfied)
        })
        .await?;
        until_reached(engines).await?;
    }
    Ok(())
}

async fn restarted_container_keeps_its_address(engines: &Engines) -> anyhow::Result<()> {
    let first = &engines.hosts()[0];
    for name in ["kept", "other"] {
        run(first, name, &["--restart", "always"]).await?;
    }
    until_joined(first, &[CLIENT, CLIENT, CLIENT, FIXED, "kept", "other"]).await?;
    let before = address(first, "kept").await?;

    first.docker(&["restart", "kept"]).await?.done()?;
    let restarted = address(first, "kept").await?;
    until_joined(first, &[CLIENT, CLIENT, CLIENT, FIXED, "kept", "other"]).await?;
    first.docker(&["stop", "kept"]).await?.done()?;
    run(first, "new", &[]).await?;
    let of_new = address(first, "new").await?;
    first.docker(&["start", "kept"]).await?.done()?;
    let started = address(first, "kept").await?;

    anyhow::ensure!(restarted == before, "{restarted} after {before}");
    anyhow::ensure!(of_new != before, "{of_new} belongs to another container");
    anyhow::ensure!(started == before, "{started} after {before}");
    first.docker(&["rm", "--force", "new"]).await?.done()?;
    Ok(())
}

/// Restarts the engine while the daemon is stopped: the engine deletes its endpoints without a call to the plugin.
async fn fixed_address_is_free_after_lost_release(engines: &mut Engines) -> anyhow::Result<()> {
    let first = engines.host(0);
    first.stop_weft()?;
    let away = first.refuse_engine()?;
    first.stop_engine()?;
    first.start_engine()?;
    first.until_engine().await?;
    drop(away);
    first.start_weft(&[])?;
    first.until_up().await?;

    first.docker(&["start", FIXED]).await?.done()?;

    for name in [CLIENT, "kept", "other"] {
        first.docker(&["start", name]).await?.done()?;
    }
    until_reached(engines).await
}

async fn first_host_that_boots_starts_its_containers(engines: &mut Engines) -> anyhow::Result<()> {
    let first = &engines.hosts()[0];
    let always = ["update", "--restart", "always", FIXED];
    first.docker(&always).await?.done()?;
    for at in 0..3 {
        engines.reboot(at).await?;
    }

    let first = engines.host(0);
    first.start_weft(&[])?;
    first.until_up().await?;
    let shown = first.client().endpoints(Some("app")).await?;
    let published = shown.iter().find(|of| of.state == EndpointState::Joined);
    anyhow::ensure!(published.is_none(), "no container runs: {published:?}");
    first.start_engine()?;
    first.until_engine().await?;
    for name in [FIXED, "kept", "other"] {
        until(&format!("{name} runs, without another host"), async || {
            let format = "{{.State.Status}} {{.State.Error}}";
            let state = first.docker(&["inspect", "--format", format, name]).await?;
            let is_running = state.done()?.starts_with("running");
            Ok(Observation::when(is_running, || state.stdout.clone()))
        })
        .await?;
    }

    for at in 1..3 {
        let host = engines.host(at);
        host.start_weft(&[])?;
        host.until_up().await?;
        host.start_engine()?;
        host.until_engine().await?;
    }
    for host in engines.hosts() {
        host.docker(&["start", CLIENT]).await?.done()?;
    }
    until_reached(engines).await
}

async fn run(host: &EngineHost, name: &str, more: &[&str]) -> anyhow::Result<()> {
    let options = ["run", "--detach", "--network", "app", "--name", name];
    let run = [&options[..], more, &SLEEPER].concat();
    host.docker(&run).await?.done()?;
    Ok(())
}

async fn keep_neighbours(host: &EngineHost) -> anyhow::Result<()> {
    let inspect = ["inspect", "--format", "{{.State.Pid}}", CLIENT];
    let pid = host.docker(&inspect).await?;
    let namespace = format!("--net=/proc/{}/ns/net", pid.done()?.trim());
    let enter = ["nsenter", &namespace, "sh", "-ec", KEEP_NEIGHBOURS];
    host.command(&enter).await?.done().map(drop)
}

async fn address(host: &EngineHost, name: &str) -> anyhow::Result<String> {
    let address = "{{.NetworkSettings.Networks.app.IPAddress}}";
    let shown = host.docker(&["inspect", "--format", address, name]).await?;
    Ok(shown.done()?.trim().to_owned())
}

/// Waits until the container on every host has an answer from the fixed address.
async fn until_reached(engines: &Engines) -> anyhow::Result<()> {
    for host in engines.hosts() {
        let what = format!("{} reaches {ADDRESS}", host.name());
        until(&what, async || {
            let ping = ["exec", CLIENT, "ping", "-c", "1", "-W", "1", ADDRESS];
            let answered = host.docker(&ping).await?;
            Ok(Observation::when(answered.done().is_ok(), || {
                answered.stdout.clone()
            }))
        })
        .await?;
    }
    Ok(())
}
