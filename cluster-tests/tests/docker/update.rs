//! `weft network update` with running containers.

use anyhow::ensure;
use cluster_tests::cluster::{Engines, IMAGE};

use super::{run_in, until_driver};

pub(super) async fn running_containers_get_a_new_mtu(engines: &Engines) -> anyhow::Result<()> {
    let [first, second, ..] = engines.hosts() else {
        anyhow::bail!("expected at least two hosts")
    };
    let docker = async |line: &str| {
        let words: Vec<&str> = line.split(' ').collect();
        anyhow::Ok(first.docker(&words).await?.done()?.to_owned())
    };
    first.weft(&["network", "create", "narrow"]).await?.done()?;
    for host in [first, second] {
        until_driver(host, "narrow", "weft").await?;
    }
    docker(&format!(
        "run --detach --name slim --network narrow {IMAGE} sleep 600"
    ))
    .await?;
    let id = docker("network inspect --format {{.Id}} narrow").await?;

    second
        .weft(&["network", "update", "narrow", "--option", "mtu=1400"])
        .await?
        .done()?;

    let links = docker("exec slim ip link").await?;
    ensure!(links.contains("mtu 1400"), "{links}");
    // Full fragments in both directions, from a container that starts after the update.
    run_in(second, "narrow", "ping -c 1 -w 10 -s 4000 slim").await?;
    assert_eq!(docker("network inspect --format {{.Id}} narrow").await?, id);
    docker("rm --force slim").await?;
    first.weft(&["network", "rm", "narrow"]).await?.done()?;
    Ok(())
}
