//! Docker's option `encrypted`.

use anyhow::ensure;
use cluster_tests::cluster::{Engines, IMAGE, Observation, until};

use super::{run_in, until_driver};

pub(super) async fn option_of_docker_encrypts_a_network(engines: &Engines) -> anyhow::Result<()> {
    let [first, second, ..] = engines.hosts() else {
        anyhow::bail!("expected at least two hosts")
    };
    let docker = async |line: &str| {
        let words: Vec<&str> = line.split(' ').collect();
        anyhow::Ok(first.docker(&words).await?.done()?.to_owned())
    };
    first.weft(&["network", "create", "safe"]).await?.done()?;
    for host in [first, second] {
        until_driver(host, "safe", "weft").await?;
    }
    docker(&format!(
        "run --detach --name vault --network safe {IMAGE} sleep 600"
    ))
    .await?;

    docker("network create -d weft --ipam-driver weft -o weft.network=safe --ipam-opt weft.network=safe -o encrypted alias").await?;

    until("the running container has the new MTU", async || {
        let links = docker("exec vault ip link").await?;
        Ok(Observation::when(links.contains("mtu 1370"), || links))
    })
    .await?;
    until("packets of full size pass", async || {
        Ok(Observation::Satisfied(
            run_in(second, "safe", "ping -c 1 -W 2 -s 1342 vault").await?,
        ))
    })
    .await?;
    let status = second.weft(&["status", "--json"]).await?;
    let status: weft::api::http::types::Status = status.json()?;
    let mut peers = status
        .encryption
        .iter()
        .flat_map(|encryption| &encryption.peers);
    ensure!(peers.any(|peer| peer.received_bytes > 1_370), "{status:?}");
    docker("rm --force vault").await?;
    docker("network rm alias").await?;
    second.weft(&["network", "rm", "safe"]).await?.done()?;
    Ok(())
}
