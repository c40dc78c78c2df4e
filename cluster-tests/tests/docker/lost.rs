//! A partitioned or failed host: its names and forwarding entries are removed, and return with it. A frozen daemon is no failed
//! host.

use std::time::Duration;

use cluster_tests::cluster::{EngineHost, Engines, IMAGE, Observation, inside, until};
use nix::sys::signal::Signal;

use super::until_joined;

/// The container that sends queries on host 2, and its target on host 3.
const CLIENT: &str = "asks";
const FAR: &str = "far";

pub(super) async fn partitioned_host_is_removed_and_rediscovered(
    engines: &Engines,
) -> anyhow::Result<()> {
    let [_, second, third] = engines.hosts() else {
        anyhow::bail!("expected three hosts")
    };
    for (host, name) in [(second, CLIENT), (third, FAR)] {
        let options = ["run", "--detach", "--restart", "always", "--network", "app"];
        let named = ["--name", name, "--stop-signal", "KILL"];
        let command = [IMAGE, "sleep", "600"];
        let run = [&options[..], &named, &command].concat();
        host.docker(&run).await?.done()?;
    }
    until_reached(second, third).await?;

    engines.cut(2)?;
    until_forgotten(second, third).await?;
    engines.heal(2)?;

    until_reached(second, third).await
}

/// The engine keeps the container's interface while it waits for the plugin.
pub(super) async fn container_loses_its_name_while_its_daemon_is_frozen(
    engines: &Engines,
) -> anyhow::Result<()> {
    let [_, second, third] = engines.hosts() else {
        anyhow::bail!("expected three hosts")
    };
    let options = ["run", "--detach", "--network", "app", "--name", "ends"];
    let command = ["--stop-signal", "KILL", IMAGE, "sleep", "600"];
    third
        .docker(&[&options[..], &command].concat())
        .await?
        .done()?;
    until_resolves(second, "ends", true).await?;
    third.signal_weft(Signal::SIGSTOP)?;
    until("both endpoints are stale", async || {
        let members = second.client().status().await?.members;
        Ok(Observation::when(members.stale_endpoints == 2, || {
            format!("{members:?}")
        }))
    })
    .await?;
    // The DNS process watches the containers only after two seconds without its daemon.
    tokio::time::sleep(Duration::from_secs(3)).await;

    tokio::select! {
        stopped = third.docker(&["stop", "ends"]) => anyhow::bail!("the name outlasted {stopped:?}"),
        gone = until_resolves(second, "ends", false) => gone?,
    }

    until_reached(second, third).await?;
    third.signal_weft(Signal::SIGCONT)?;
    third.docker(&["rm", "--force", "ends"]).await?.done()?;
    until_joined(second, &[CLIENT, FAR]).await
}

pub(super) async fn failed_host_is_removed_and_returns(
    engines: &mut Engines,
) -> anyhow::Result<()> {
    engines.reboot(2).await?;
    let [_, second, third] = engines.hosts() else {
        anyhow::bail!("expected three hosts")
    };
    until_forgotten(second, third).await?;

    let third = engines.host(2);
    third.start_weft(&[])?;
    third.until_up().await?;
    third.start_engine()?;
    third.until_engine().await?;

    let [_, second, third] = engines.hosts() else {
        anyhow::bail!("expected three hosts")
    };
    until_reached(second, third).await?;
    for (host, name) in [(second, CLIENT), (third, FAR)] {
        host.docker(&["rm", "--force", name]).await?.done()?;
    }
    until_joined(second, &[]).await
}

/// Waits until a container on the second host can ping the container on the third host by name.
async fn until_reached(second: &EngineHost, third: &EngineHost) -> anyhow::Result<()> {
    until("the container is reachable by name", async || {
        let asked = ["exec", CLIENT, "ping", "-c", "1", "-W", "1", FAR];
        let asked = second.docker(&asked).await?;
        let fdb = routes(second).await?;
        let is_so = asked.done().is_ok() && fdb.contains(third.address());
        Ok(Observation::when(is_so, || format!("{asked:?} {fdb}")))
    })
    .await
}

/// Waits until the second host has neither the name nor the forwarding entries of the third.
async fn until_forgotten(second: &EngineHost, third: &EngineHost) -> anyhow::Result<()> {
    until("the forwarding entries are removed", async || {
        let fdb = routes(second).await?;
        Ok(Observation::when(!fdb.contains(third.address()), || fdb))
    })
    .await?;
    until_resolves(second, FAR, false).await
}

/// Waits until a name resolves on the second host, or no longer does.
async fn until_resolves(second: &EngineHost, name: &str, expected: bool) -> anyhow::Result<()> {
    // With the network's name appended, the name belongs to Weft, and no upstream DNS server is asked.
    let name = format!("{name}.app");
    until(&format!("{name} resolves: {expected}"), async || {
        let asked = second.docker(&["exec", CLIENT, "nslookup", &name]).await?;
        Ok(Observation::when(asked.done().is_ok() == expected, || {
            asked.stdout.clone()
        }))
    })
    .await
}

/// Returns the forwarding entries of the network on a host.
async fn routes(host: &EngineHost) -> anyhow::Result<String> {
    let network = host.client().network("app").await?.network.id;
    inside(&host.plane(network), &["bridge", "fdb", "show"])
}
