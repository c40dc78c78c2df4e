//! A partitioned or failed host: its names and forwarding entries are removed, and return with it.

use cluster_tests::cluster::{EngineHost, Engines, IMAGE, Observation, inside, until};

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

    engines.cut(2).await?;
    until_forgotten(second, third).await?;
    engines.heal(2).await?;

    until_reached(second, third).await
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
    until("the container's name no longer resolves", async || {
        let fdb = routes(second).await?;
        if fdb.contains(third.address()) {
            return Ok(Observation::NotYet(fdb));
        }
        // With the network's name appended, the name belongs to Weft, and no upstream DNS server is asked.
        let name = format!("{FAR}.app");
        let asked = ["exec", CLIENT, "nslookup", &name];
        let asked = second.docker(&asked).await?;
        Ok(Observation::when(asked.done().is_err(), || {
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
