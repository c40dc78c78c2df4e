//! Containers in a cluster that was formed from a secret.

use std::{net::SocketAddr, time::Duration};

use anyhow::ensure;
use cluster_tests::cluster::{Capture, Cluster, Observation, Sandbox, Underlay, udp_in, until};

use super::WEFT;

const SHARED_ADDRESS: &str = "10.9.0.77";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and tcpdump"]
async fn packets_of_one_allocator_never_reach_the_same_vni_and_subnet_of_another()
-> anyhow::Result<()> {
    let mut cluster = Cluster::empty_on(WEFT, Underlay::create(3)?)?;
    cluster.use_secret();
    for at in 0..3 {
        cluster.add()?;
        let address = SocketAddr::new(cluster[at].address().ip(), 9338);
        cluster[at].listen_at(address);
        cluster.join_at(at, 0).await?;
    }
    cluster.until_members(3).await?;
    cluster.underlay()?.plug(2, false)?;
    for at in [0, 2] {
        for line in [
            "cluster start-allocator --force",
            "network create app --subnet 10.9.0.0/24",
        ] {
            cluster[at].run_line(line).await?.done()?;
        }
    }
    cluster.underlay()?.plug(2, true)?;
    let sender = join(&cluster, 0, "sender", "10.9.0.76").await?;
    let former = join(&cluster, 1, "former", SHARED_ADDRESS).await?;
    let stranger = join(&cluster, 2, "stranger", "10.9.0.78").await?;
    until("the endpoints of one group connect", async || {
        Ok(Observation::Satisfied(sender.check(&former).await?))
    })
    .await?;
    let networks = [
        cluster[0].client().networks().await?,
        cluster[2].client().networks().await?,
    ];
    ensure!(networks[0][0].subnets == networks[1][0].subnets);

    // The first host keeps the routes to the containers of a daemon that is away.
    cluster[1].stop().await?;
    until("the daemon is away", async || {
        let members = cluster[0].run_line("members").await?;
        Ok(Observation::when(members.stdout.contains("away"), || {
            members.stdout.clone()
        }))
    })
    .await?;
    cluster[1].lose_data()?;
    cluster.join_at(1, 2).await?;
    let successor = join(&cluster, 1, "successor", SHARED_ADDRESS).await?;
    until("the endpoints of the other group connect", async || {
        Ok(Observation::Satisfied(stranger.check(&successor).await?))
    })
    .await?;

    // The first pair shows that the capture sees such packets.
    ensure!(arrives(&stranger, &successor).await?);
    for (from, to) in [
        (&sender, &successor),
        (&sender, &stranger),
        (&stranger, &sender),
    ] {
        ensure!(
            !arrives(from, to).await?,
            "{} reaches {}",
            from.endpoint().label,
            to.endpoint().label
        );
    }
    ensure!(!sender.resolves(&successor).await? && !stranger.resolves(&sender).await?);
    cluster.stop_quietly();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn preshared_keys_rotate_by_a_timer() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty_on(WEFT, Underlay::create(2)?)?;
    cluster.use_secret();
    for at in 0..2 {
        cluster.add()?;
        cluster[at].set("WEFT_KEY_ROTATION", "10s");
    }
    cluster.init_at(0).await?;
    cluster.join_at(1, 0).await?;
    cluster[1]
        .run_line("network create app --encrypted")
        .await?
        .done()?;
    let here = Sandbox::join(&cluster[0], "app", "here").await?;
    let there = Sandbox::join(&cluster[1], "app", "there").await?;
    let keys = |at: usize| std::fs::read(cluster[at].namespaces().with_file_name("wireguard.keys"));
    let before = [keys(0)?, keys(1)?];

    until("both nodes have new keys", async || {
        Ok(Observation::when(
            keys(0)? != before[0] && keys(1)? != before[1],
            String::new,
        ))
    })
    .await?;

    until("the endpoints connect", async || {
        Ok(Observation::Satisfied(here.check(&there).await?))
    })
    .await?;
    cluster.end().await
}

async fn arrives(from: &Sandbox, to: &Sandbox) -> anyhow::Result<bool> {
    let capture = Capture::start(&to.endpoint().namespace, "any").await?;
    let socket = udp_in(from.endpoint().namespace.clone(), "0.0.0.0:0".parse()?)?;
    for _ in 0..20 {
        // The kernel may know that no endpoint has this address.
        let _ = socket.send_to(b"hello", (to.endpoint().address, 7)).await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    capture
        .contains(from.endpoint().address.into(), to.endpoint().address.into())
        .await
}

async fn join(cluster: &Cluster, at: usize, name: &str, address: &str) -> anyhow::Result<Sandbox> {
    let create = format!("endpoint create app {name} --ip {address}");
    cluster[at].run_line(&create).await?.done()?;
    Sandbox::join(&cluster[at], "app", name).await
}
