//! `weft network update` on running networks.

use anyhow::ensure;
use cluster_tests::cluster::{Cluster, CommandOutput, Observation, Underlay, inside, until};

use super::{Member, Traffic, WEFT, create, join, leave_all};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn new_mtu_is_in_effect_on_all_interfaces_when_the_command_returns() -> anyhow::Result<()> {
    let underlay = Underlay::create(2)?;
    let cluster = Cluster::start_on(WEFT, underlay, 2).await?;
    let network = create(&cluster, "app", &["10.7.0.0/24", "fd00:7::/64"]).await?;
    let here = join(&cluster, 0, "app", "here").await?;
    let there = join(&cluster, 1, "app", "there").await?;
    let tap = [
        "endpoint", "create", "app", "vm", "--join", "--tap", "tap-vm",
    ];
    cluster[1].run(&tap).await?.done()?;
    here.until_reaches(&there).await?;
    there.until_reaches(&here).await?;
    let traffic = Traffic::start(&here, &there)?;

    for (change, mtu) in [
        ("-o mtu=1400", 1400),
        ("-o mtu=1280", 1280),
        ("--remove-option mtu", 1450),
    ] {
        update(&cluster, change).await?.done()?;

        let host = cluster.underlay()?.host(1);
        let mut links = host.ip(&["-oneline", "link", "show", "tap-vm"])?;
        for (at, member) in [&here, &there].into_iter().enumerate() {
            let place = cluster[at].namespaces().join(network.id.to_string());
            links += &inside(&place, &["ip", "-oneline", "link", "show", "up"])?;
            links += &interface(member)?;
        }
        let mut links = links.lines().filter(|link| !link.contains("LOOPBACK"));
        let other = links.find(|link| !link.contains(&format!("mtu {mtu} ")));
        ensure!(other.is_none(), "expected MTU {mtu}: {other:?}");
        full_size_passes(&here, &there, mtu).await?;
    }

    traffic.until_sent(100).await?;
    traffic.end().await?;
    for (change, code, reason) in [
        ("-o mtu=1451", 1, "leaves 1450"),
        ("-o mtu=1279", 2, "1280"),
        ("-o vxlan_port=4790", 2, "cannot change"),
        ("-o vxlanid_list=7", 2, "cannot change"),
        ("-o weft.allocation=x", 2, "reserved"),
        ("--remove-option mut", 2, "no such option"),
    ] {
        update(&cluster, change).await?.refused(code, &[reason])?;
    }
    let options = cluster[0].client().network("app").await?.network.options;
    ensure!(options.is_empty(), "{options:?}");
    leave_all(&cluster).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn encrypted_network_is_updated_also_on_a_node_that_was_down() -> anyhow::Result<()> {
    let underlay = Underlay::create(3)?;
    let mut cluster = Cluster::start_on(WEFT, underlay, 3).await?;
    cluster.create_network(0, "app").await?;
    let here = join(&cluster, 0, "app", "here").await?;
    let there = join(&cluster, 2, "app", "there").await?;
    here.until_reaches(&there).await?;
    update(&cluster, "-o encrypted=true").await?.done()?;
    ensure!(interface(&there)?.contains("mtu 1370 "));
    update(&cluster, "-o mtu=1400")
        .await?
        .refused(1, &["leaves 1370"])?;
    update(&cluster, "-o encrypted=false")
        .await?
        .refused(2, &["cannot be turned off"])?;
    cluster[2].kill().await?;
    cluster.until_members(2).await?;

    let updated = update(&cluster, "-o mtu=1300").await?;

    ensure!(
        updated
            .done()?
            .contains(&format!("node {} is down", cluster[2].name()))
    );
    ensure!(interface(&here)?.contains("mtu 1300 "));
    cluster[2].start()?;
    until("the node that was down has the new MTU", async || {
        let link = interface(&there)?;
        Ok(Observation::when(link.contains("mtu 1300 "), || link))
    })
    .await?;
    full_size_passes(&here, &there, 1300).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn interface_that_keeps_its_mtu_is_reported_until_it_is_gone() -> anyhow::Result<()> {
    let underlay = Underlay::create(2)?;
    let mut cluster = Cluster::start_on(WEFT, underlay, 2).await?;
    cluster.create_network(0, "app").await?;
    // Only the socket keeps the namespace, so the daemon finds no path to it.
    let Member { ask: socket, .. } = join(&cluster, 1, "app", "hidden").await?;

    let updated = update(&cluster, "-o mtu=1400").await?;

    updated.refused(6, &[cluster[1].name(), "MTU of endpoint hidden"])?;
    cluster[1].stop().await?;
    cluster[1].start()?;
    cluster[1].until_ready().await?;
    until("the status shows the endpoint", async || {
        let status = cluster[1].run(&["status", "--check"]).await?;
        let is_shown = status.code != Some(0) && status.stdout.contains("MTU of endpoint hidden");
        Ok(Observation::when(is_shown, || status.stdout))
    })
    .await?;
    let new = join(&cluster, 1, "app", "new").await?;
    ensure!(interface(&new)?.contains("mtu 1400 "));
    cluster[1].client().endpoint_remove("app", "hidden").await?;
    drop(socket);
    update(&cluster, "-o mtu=1400").await?.done()?;
    cluster.end().await
}

async fn update(cluster: &Cluster, change: &str) -> anyhow::Result<CommandOutput> {
    let words = ["network", "update", "app"]
        .into_iter()
        .chain(change.split(' '));
    cluster[0].run(&words.collect::<Vec<_>>()).await
}

fn interface(member: &Member) -> anyhow::Result<String> {
    member.sandbox.ip(&["-oneline", "link", "show", "eth0"])
}

/// Sends a datagram that fills a packet, and one that needs fragments. The latter is lost if an interface on the way has a smaller MTU
/// than the sender.
async fn full_size_passes(from: &Member, to: &Member, mtu: usize) -> anyhow::Result<()> {
    const HEADERS: usize = 28;
    for length in [mtu - HEADERS, 3 * mtu] {
        let target = to.sandbox.udp(to.address)?;
        let mut buffer = vec![0; length + 1];
        until("a large datagram arrives", async || {
            from.ask
                .send_to(&vec![7; length], target.local_addr()?)
                .await?;
            let received = tokio::time::timeout(super::ANSWER, target.recv(&mut buffer)).await;
            let is_whole = matches!(received, Ok(Ok(received)) if received == length);
            Ok(Observation::when(is_whole, || {
                format!("{length} bytes: {received:?}")
            }))
        })
        .await?;
    }
    Ok(())
}
