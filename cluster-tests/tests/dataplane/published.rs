//! Published ports: clients outside of the cluster, the firewall of the host, and ports that are in use.

use std::{io::ErrorKind, net::IpAddr};

use anyhow::ensure;
use cluster_tests::cluster::{Cluster, Namespace, Observation, Underlay, inside, until};

use super::{
    WEFT,
    servers::{
        Backend, ask, connect, create_network, echo, failure, flow, serve, until_refused,
        until_served_by, weft,
    },
    services::until_as_desired,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, ip and nft"]
async fn every_node_passes_the_address_of_the_client_to_the_backends() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 2).await?;
    create_network(&cluster, "--ipv6 --encrypted").await?;
    let mut hosts = Vec::new();
    for at in 0..3 {
        let (host, v6) = (
            cluster.underlay()?.host(at),
            format!("2001:db8::{}", at + 1),
        );
        host.ip(&["address", "add", &format!("{v6}/64"), "dev", "u0", "nodad"])?;
        hosts.push([cluster.underlay()?.address(at), v6.parse()?]);
        let forward = "table inet host { chain forward { type filter hook forward priority 0; policy drop; }; }";
        inside(&host.path(), &["nft", forward])?;
        inside(
            &host.path(),
            &["sh", "-c", "echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter"],
        )?;
    }
    let (first, client) = ((hosts[0][0], 8080), cluster.underlay()?.host(2));
    let create = "service create app web --publish 8080:80 --publish 8080:80/udp";
    let mut program = serve(cluster.underlay()?.host(1), "program", 8080)?;
    let pid = format!("(process {})", std::process::id());
    cluster[0]
        .run_line(create)
        .await?
        .refused(5, &["not created", "node n2", &pid])?;
    assert_eq!(cluster[0].client().services(None).await?, []);
    program.shutdown().await;

    weft(&cluster[0], create).await?;
    until_refused(client, first).await?;
    let _backend = Backend::start(&cluster[1], "far").await?;

    for (entry, own) in hosts[..2].iter().flat_map(|host| host.iter().zip(hosts[2])) {
        until_served_by(client, (*entry, 8080), &["far"]).await?;
        let (greeting, stream) = connect(client, (*entry, 8080))?;
        assert_eq!(greeting.client, own);
        echo(&stream, 2_000_000)?;
        for length in [1, 8_000] {
            assert_eq!(
                ask(&flow(client, (*entry, 8080))?, length).await?.client,
                own
            );
        }
    }
    let (host, loopback) = (
        cluster.underlay()?.host(0),
        (IpAddr::from([127, 0, 0, 1]), 8080),
    );
    assert_eq!(connect(host, loopback)?.0.server, "far");
    assert_eq!(ask(&flow(host, loopback)?, 1).await?.server, "far");

    let closed = "table inet host { chain input { type filter hook input priority 0; tcp dport 8080 drop; }; }";
    inside(&host.path(), &["nft", closed])?;
    assert_eq!(failure(client, first)?, Some(ErrorKind::TimedOut));
    for place in [host.path(), cluster[0].namespaces().join("1")] {
        inside(&place, &["nft", "list", "ruleset"])?;
    }
    inside(&host.path(), &["nft", "flush", "ruleset"])?;
    until_served_by(client, first, &["far"]).await?;
    until_as_desired(&cluster).await?;

    cluster[0].kill().await?;
    until("the first node is down", async || {
        let members = cluster[1].client().status().await?.members;
        Ok(Observation::when(members.down == 1, || {
            format!("{members:?}")
        }))
    })
    .await?;
    until_served_by(cluster.underlay()?.host(2), first, &["far"]).await?;
    cluster[0].start()?;
    cluster[0].until_ready().await?;
    cluster.power_off(0).await?;
    cluster[0].start()?;
    cluster[0].until_ready().await?;
    cluster.until_members(2).await?;
    cluster.until_leader().await?;
    let client = cluster.underlay()?.host(2);
    until_served_by(client, first, &["far"]).await?;

    weft(&cluster[1], "service rm app web").await?;
    for at in 0..2 {
        let host = cluster.underlay()?.host(at);
        let left = inside(&host.path(), &["nft", "list", "tables"])? + &host.ip(&["link"])?;
        let names = ["weft-ports", "weft-host", "weft-app"];
        ensure!(!names.iter().any(|name| left.contains(name)), "{left}");
    }
    let on = format!(
        "service create app web --publish 8080:80 --on {}",
        hosts[0][0]
    );
    weft(&cluster[1], &on).await?;
    until_served_by(client, first, &["far"]).await?;
    until_refused(client, (hosts[1][0], 8080)).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and ip"]
async fn replies_fit_a_path_with_a_small_mtu() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 2).await?;
    create_network(&cluster, "").await?;
    let underlay = cluster.underlay()?;
    let (router, client) = (underlay.host(2), Namespace::create()?);
    let (via, place) = (underlay.address(2), client.path());
    // Only the router knows the MTU, so the client does not announce a smaller segment size.
    let script = format!(
        "ip link add lan type veth peer name lan netns {}; ip address add 198.51.100.1/24 dev lan; ip link set lan up
        ip route add 198.51.100.2 dev lan mtu lock 1280; echo 1 >/proc/sys/net/ipv4/ip_forward",
        place.display()
    );
    inside(&router.path(), &["sh", "-ec", &script])?;
    let script = "ip address add 198.51.100.2/24 dev lan; ip link set lan up; ip route add default via 198.51.100.1";
    inside(&place, &["sh", "-ec", script])?;
    underlay
        .host(0)
        .ip(&["route", "add", "198.51.100.0/24", "via", &via.to_string()])?;
    let _backend = Backend::start(&cluster[1], "far").await?;

    weft(&cluster[0], "service create app web --publish 80").await?;

    let entry = (underlay.address(0), 80);
    until_served_by(&client, entry, &["far"]).await?;
    echo(&connect(&client, entry)?.1, 2_000_000)?;
    cluster.end().await
}
