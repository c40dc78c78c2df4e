//! Combinations of container options and host failures. After each, the engine, the kernel and Weft have the same state.

use std::collections::BTreeSet;

use cluster_tests::cluster::{CommandOutput, EngineHost, Engines, IMAGE, Observation, until};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::{run_once, until_joined};

/// Number of containers to start concurrently on each host.
const AT_ONCE: usize = 50;
/// The container that sends pings, on the second host.
const CLIENT: &str = "asks";
/// A container that exits immediately when it is stopped.
const SLEEPER: [&str; 5] = ["--stop-signal", "KILL", IMAGE, "sleep", "600"];

pub(super) async fn containers_connect_and_disconnect(engines: &Engines) -> anyhow::Result<()> {
    let [first, second, ..] = engines.hosts() else {
        anyhow::bail!("expected at least two hosts")
    };
    create_manually(first).await?;
    let quiet = ["run", "--detach", "--name", "quiet", "--network", "inside"];
    let run = [&quiet[..], &SLEEPER].concat();
    first.docker(&run).await?.done()?;

    let asked = run_once(second, "ping -c 1 -W 2 quiet").await?;
    anyhow::ensure!(asked.contains("1 packets received"), "{asked}");
    let options = ["run", "--rm", "--network", "app", "--ip", "10.0.0.9"];
    let taken = [&options[..], &[IMAGE, "echo"]].concat();
    let taken = first.docker(&taken).await?;
    anyhow::ensure!(taken.stderr.contains("is in use"), "{taken:?}");

    let bridged = [&["run", "--detach", "--name", "mover"][..], &SLEEPER].concat();
    first.docker(&bridged).await?.done()?;
    let connect = ["network", "connect", "--alias", "late", "app", "mover"];
    first.docker(&connect).await?.done()?;
    until_joined(second, &["mover", "quiet"]).await?;
    let asked = run_once(second, "ping -c 1 -W 2 mover").await?;
    anyhow::ensure!(asked.contains("1 packets received"), "{asked}");
    let disconnect = ["network", "disconnect", "app", "mover"];
    first.docker(&disconnect).await?.done()?;
    until_joined(second, &["quiet"]).await?;
    let gone = ["rm", "--force", "quiet", "mover"];
    first.docker(&gone).await?.done()?;
    let manual = ["network", "rm", "inside"];
    first.docker(&manual).await?.done()?;
    until_cleaned_up(engines).await
}

/// Creates a second engine network for the same Weft network.
async fn create_manually(host: &EngineHost) -> anyhow::Result<()> {
    let create = ["network", "create", "--driver", "weft", "--internal"];
    let ipam = ["--ipam-driver", "weft", "--ipam-opt", "weft.network=app"];
    let subnet = ["--subnet", "10.0.0.0/24", "--aux-address", "box=10.0.0.9"];
    let named = ["--opt", "weft.network=app", "inside"];
    // Without `--subnet`, the engine rejects a subnet that overlaps a route, and requests another one.
    let route = ["10.0.0.128/25", "dev", "eth0"];
    let add = [&["ip", "route", "add"][..], &route].concat();
    host.command(&add).await?.done()?;
    let automatic = [&create[..], &ipam, &named].concat();
    let refused = host.docker(&automatic).await?;
    anyhow::ensure!(
        refused.stderr.contains("add --subnet 10.0.0.0/24"),
        "{refused:?}"
    );
    let delete = [&["ip", "route", "del"][..], &route].concat();
    host.command(&delete).await?.done()?;

    let create = [&create[..], &ipam, &subnet, &named].concat();
    host.docker(&create).await?.done()?;
    Ok(())
}

pub(super) async fn containers_restart_after_engine_and_daemon_were_killed(
    engines: &mut Engines,
) -> anyhow::Result<()> {
    let first = engines.host(0);
    let options = ["run", "--detach", "--name", "always", "--network", "app"];
    let run = [&options[..], &["--restart", "always"], &SLEEPER].concat();
    first.docker(&run).await?.done()?;
    run_client_container(&engines.hosts()[1]).await?;

    for (engine, weft) in [(true, false), (true, true)] {
        let first = engines.host(0);
        if engine {
            first.kill_engine()?;
        }
        if weft {
            first.kill_weft()?;
            first.start_weft(&[])?;
            first.until_up().await?;
        }
        first.start_engine()?;
        first.until_engine().await?;

        let second = &engines.hosts()[1];
        until_joined(second, &["always", CLIENT]).await?;
        until_reached(second, "always").await?;
    }
    let [first, second, ..] = engines.hosts() else {
        anyhow::bail!("expected at least two hosts")
    };
    first.docker(&["rm", "--force", "always"]).await?.done()?;
    second.docker(&["rm", "--force", CLIENT]).await?.done()?;
    until_cleaned_up(engines).await
}

/// With `live-restore`, an engine sends no plugin calls when it stops and starts.
pub(super) async fn live_restored_containers_keep_their_endpoints(
    engines: &mut Engines,
) -> anyhow::Result<()> {
    let first = engines.host(0);
    first.live_restore(true).await?;
    let run = ["run", "--detach", "--name", "steady", "--network", "app"];
    let run = [&run[..], &SLEEPER].concat();
    first.docker(&run).await?.done()?;
    run_client_container(&engines.hosts()[1]).await?;
    let first = engines.host(0);
    let before = first.client().endpoints(Some("app")).await?;

    for (kills, weft) in [(false, false), (true, true)] {
        let first = engines.host(0);
        match kills {
            true => first.kill_engine()?,
            false => first.stop_engine()?,
        }
        if weft {
            first.kill_weft()?;
            first.start_weft(&[])?;
            first.until_up().await?;
            until_joined(first, &[CLIENT, "steady"]).await?;
        }
        // Only the kernel and Weft are running.
        until_reached(&engines.hosts()[1], "steady").await?;
        let first = engines.host(0);
        first.start_engine()?;
        first.until_engine().await?;
        let asked = ask(&engines.hosts()[1], "steady").await?;
        asked.done()?;
    }

    let [first, second, ..] = engines.hosts() else {
        anyhow::bail!("expected at least two hosts")
    };
    let after = first.client().endpoints(Some("app")).await?;
    anyhow::ensure!(before == after, "{before:?} {after:?}");
    let started = ["inspect", "--format", "{{.State.Running}}", "steady"];
    let started = first.docker(&started).await?;
    anyhow::ensure!(started.done()?.trim() == "true", "{started:?}");
    first.live_restore(false).await?;
    first.docker(&["rm", "--force", "steady"]).await?.done()?;
    second.docker(&["rm", "--force", CLIENT]).await?.done()?;
    until_cleaned_up(engines).await
}

/// A process with the right privileges can delete the interface in its container. Weft restores the connection.
pub(super) async fn deleted_interface_is_recreated(engines: &Engines) -> anyhow::Result<()> {
    let [first, second, ..] = engines.hosts() else {
        anyhow::bail!("expected at least two hosts")
    };
    let run = ["run", "--detach", "--name", "careless", "--network", "app"];
    let run = [&run[..], &SLEEPER].concat();
    first.docker(&run).await?.done()?;
    run_client_container(second).await?;
    until_reached(second, "careless").await?;
    let pid = ["inspect", "--format", "{{.State.Pid}}", "careless"];
    let pid = first.docker(&pid).await?.done()?.trim().to_owned();
    let namespace = format!("--net=/proc/{pid}/ns/net");
    let inside = async |script: &str| {
        let enter = ["nsenter", &namespace, "sh", "-c", script];
        anyhow::Ok(first.command(&enter).await?.done()?.to_owned())
    };
    // The line begins with the index of the interface. The daemon may create the new one before the next command runs.
    let show = "ip -o address show to 10.0.0.0/24";
    let before = inside(show).await?;

    inside(&format!("ip link delete $({show} | cut -d ' ' -f 2)")).await?;

    until_reached(second, "careless").await?;
    let after = inside(show).await?;
    anyhow::ensure!(after != before, "the interface was not replaced: {after}");
    for (host, name) in [(first, "careless"), (second, CLIENT)] {
        host.docker(&["rm", "--force", name]).await?.done()?;
    }
    until_cleaned_up(engines).await
}

async fn run_client_container(host: &EngineHost) -> anyhow::Result<()> {
    let run = ["run", "--detach", "--name", CLIENT, "--network", "app"];
    host.docker(&[&run[..], &SLEEPER].concat()).await?.done()?;
    Ok(())
}

async fn ask(host: &EngineHost, name: &str) -> anyhow::Result<CommandOutput> {
    let ping = ["exec", CLIENT, "ping", "-c", "1", "-W", "2", name];
    host.docker(&ping).await
}

async fn until_reached(host: &EngineHost, name: &str) -> anyhow::Result<()> {
    until(&format!("{name} answers pings"), async || {
        let asked = ask(host, name).await?;
        Ok(Observation::when(asked.done().is_ok(), || {
            format!("{asked:?}")
        }))
    })
    .await
}

pub(super) async fn concurrent_containers_are_removed_completely(
    engines: &Engines,
) -> anyhow::Result<()> {
    let hosts = engines.hosts();
    let [first, second, third] = hosts else {
        anyhow::bail!("expected three hosts")
    };

    tokio::try_join!(start_many(first), start_many(second), start_many(third),)?;

    let what = "every host shows every container with a unique address";
    until(what, async || {
        let mut seen = Vec::new();
        for host in hosts {
            let endpoints = host.client().endpoints(Some("app")).await?;
            let addresses = endpoints.iter().filter_map(|endpoint| endpoint.address);
            let addresses: BTreeSet<String> = addresses.map(|ip| ip.to_string()).collect();
            seen.push((endpoints.len(), addresses.len()));
        }
        let wanted = (AT_ONCE * hosts.len(), AT_ONCE * hosts.len());
        let is_so = seen.iter().all(|seen| *seen == wanted);
        Ok(Observation::when(is_so, || format!("{seen:?}")))
    })
    .await?;
    tokio::try_join!(remove_many(first), remove_many(second), remove_many(third),)?;
    until_cleaned_up(engines).await
}

/// Creates [`AT_ONCE`] containers, and starts them concurrently.
async fn start_many(host: &EngineHost) -> anyhow::Result<()> {
    let engine = host.engine_api();
    let container = json!({
        "Image": IMAGE,
        "Cmd": ["sleep", "600"],
        "HostConfig": { "NetworkMode": "app" },
    });
    let mut started = JoinSet::new();
    for number in 0..AT_ONCE {
        let (engine, container) = (engine.clone(), container.clone());
        started.spawn(async move {
            let create = format!("/containers/create?name=many{number}");
            let _: Value = engine.post(&create, &container).await?;
            let start = format!("/containers/many{number}/start");
            engine.post::<()>(&start, &()).await
        });
    }
    while let Some(one) = started.join_next().await {
        one??;
    }
    Ok(())
}

/// Removes the containers one by one. Engine 20.10 was seen to miscount endpoints that are removed concurrently, and then to report
/// an empty network as in use.
async fn remove_many(host: &EngineHost) -> anyhow::Result<()> {
    let engine = host.engine_api();
    for number in 0..AT_ONCE {
        let remove = format!("/containers/many{number}?force=1");
        engine.delete(&remove).await?;
    }
    Ok(())
}

/// Waits until the network has no containers and no reserved addresses in Weft, the engines and the kernel.
pub(super) async fn until_cleaned_up(engines: &Engines) -> anyhow::Result<()> {
    for host in engines.hosts() {
        let what = format!(
            "{} has no endpoints, addresses or interfaces left",
            host.name()
        );
        until(&what, async || {
            let endpoints = host.client().endpoints(Some("app")).await?;
            let pools = host.client().ipam().await?;
            let held: u64 = pools.iter().map(|pool| pool.held).sum();
            let containers = ["network", "inspect", "--format", "{{len .Containers}}"];
            let listed = host.docker(&[&containers[..], &["app"]].concat()).await?;
            let links = host.command(&["ip", "-o", "link"]).await?;
            let namespaces = host.namespaces()?;
            let is_clear = endpoints.is_empty()
                && held == 0
                && listed.done()?.trim() == "0"
                && !links.done()?.contains(": weft")
                && namespaces.is_empty();
            Ok(Observation::when(is_clear, || {
                format!("{endpoints:?} {held} addresses held {listed:?} {links:?} {namespaces:?}")
            }))
        })
        .await?;
    }
    Ok(())
}
