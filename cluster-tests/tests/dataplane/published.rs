//! Published ports: clients outside of the cluster, the firewall of the host, and ports that are in use.

use std::{io::ErrorKind, net::IpAddr};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Cluster, Namespace, Observation, Release, Underlay, inside, until};

use super::{
    WEFT,
    servers::{
        Backend, ask, connect, create_network, echo, failure, flow, serve, set_labels,
        until_refused, until_reported, until_served_by, weft,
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, ip and nft"]
async fn port_of_another_program_is_taken_only_after_a_command() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(4)?, 2).await?;
    create_network(&cluster, "").await?;
    let _backend = Backend::start(&cluster[0], "box").await?;
    let mut sshd = serve(cluster.underlay()?.host(1), "sshd", 22)?;
    let labels = [("weft.service", "web"), ("weft.publish", "22:80,22:80/udp")];

    set_labels(&cluster[0], "app", "box", &labels).await?;

    until_reported(&cluster[0], "not created: on node n2, port 22/tcp").await?;
    assert_eq!(cluster[0].client().services(None).await?, []);

    // The daemon starts before the server, and the container's node evaluates the labels again.
    sshd.shutdown().await;
    cluster[0].stop().await?;
    cluster.power_off(1).await?;
    for at in [1, 0] {
        cluster[at].start()?;
    }
    cluster.until_members(2).await?;
    let report = until_reported(&cluster[0], "on node n2, port 22/tcp was in use by").await?;
    let mut sshd = serve(cluster.underlay()?.host(1), "sshd", 22)?;
    let retry = cluster[0].run_line(command_in(&report)?).await?;
    retry.refused(5, &["node n2", "port 22/tcp is in use by"])?;
    sshd.shutdown().await;
    weft(&cluster[1], command_in(&report)?).await?;
    let underlay = cluster.underlay()?;
    until_served_by(underlay.host(3), (underlay.address(1), 22), &["box"]).await?;

    // A node that joins later.
    let mut sshd = serve(underlay.host(2), "sshd", 22)?;
    cluster.join().await?;
    until_reported(&cluster[2], "service web is not published on this node").await?;
    sshd.shutdown().await;
    cluster[2].stop().await?;
    cluster[2].start()?;
    let report = until_reported(&cluster[2], "was in use by").await?;
    let underlay = cluster.underlay()?;
    let client = underlay.host(3);
    let late = (underlay.address(2), 22);
    assert_eq!(failure(client, late)?, Some(ErrorKind::ConnectionRefused));
    cluster.until_members(3).await?;
    weft(&cluster[2], command_in(&report)?).await?;
    until_served_by(client, late, &["box"]).await?;
    assert_eq!(ask(&flow(client, late)?, 1).await?.server, "box");
    for at in 0..3 {
        let status = cluster[at].run_line("status").await?;
        ensure!(!status.done()?.contains("service web"), "{status:?}");
    }
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, ip, nft and the program of release 0.3.0"]
async fn before_release_label_is_refused_for_a_port_in_use_on_an_older_node() -> anyhow::Result<()>
{
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 2).await?;
    cluster[1]
        .restart_with(Release("0.3.0").program()?.as_ref())
        .await?;
    cluster.until_members(2).await?;
    create_network(&cluster, "").await?;
    let underlay = cluster.underlay()?;
    let _backend = Backend::start(&cluster[0], "box").await?;
    let mut sshd = serve(underlay.host(1), "sshd", 22)?;

    set_labels(&cluster[0], "app", "box", &[("weft.publish", "22:80")]).await?;

    let report = until_reported(&cluster[0], "not created: on node n2, port 22/tcp").await?;
    assert_eq!(cluster[1].client().services(None).await?, []);
    sshd.shutdown().await;
    weft(&cluster[0], command_in(&report)?).await?;
    until_served_by(underlay.host(2), (underlay.address(1), 22), &["box"]).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, ip and nft"]
async fn node_publishes_neither_its_own_ports_nor_those_that_its_setting_excludes()
-> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 2).await?;
    cluster[0].set("WEFT_PUBLISH_PORTS", "8080/tcp");
    cluster[1].set("WEFT_PUBLISH_PORTS", "1024-65535");
    cluster[1].set("WEFT_WIREGUARD_PORT", "7001");
    cluster[1].set("WEFT_METRICS", "127.0.0.1:7002");
    cluster[1].set("WEFT_DNS", "127.0.0.1:7003");
    for at in 0..2 {
        cluster[at].restart_with(WEFT.as_ref()).await?;
    }
    cluster.until_members(2).await?;
    create_network(&cluster, "").await?;
    weft(&cluster[0], "network create other --option vxlan_port=7004").await?;
    let _backend = Backend::start(&cluster[0], "box").await?;
    let gossip = cluster[1].address().port().to_string();

    for port in [
        "7001/udp", "7002", "7003", "7003/udp", "7004/udp", "4789/udp", &gossip,
    ] {
        let create = format!("service create app web --publish {port}");
        cluster[0]
            .run_line(&create)
            .await?
            .refused(5, &["Weft itself"])?;
    }
    let excluded = cluster[0]
        .run_line("service create app web --publish 80")
        .await?;
    excluded.refused(5, &["publish-ports excludes port 80/tcp"])?;
    for (ports, reason) in [
        ("7001/udp", "Weft itself (wireguard-port)"),
        ("80", "excludes port 80/tcp"),
    ] {
        set_labels(&cluster[0], "app", "box", &[("weft.publish", ports)]).await?;
        until_reported(&cluster[0], reason).await?;
    }
    assert_eq!(cluster[0].client().services(None).await?, []);

    weft(
        &cluster[0],
        "service create app web -p 8080:80 -p 8081:80 -p 7005/udp",
    )
    .await?;

    let underlay = cluster.underlay()?;
    for (at, port) in [(0, 8080), (1, 8080), (1, 8081)] {
        until_served_by(underlay.host(2), (underlay.address(at), port), &["box"]).await?;
    }
    let closed = failure(underlay.host(2), (underlay.address(0), 8081))?;
    assert_eq!(closed, Some(ErrorKind::ConnectionRefused));
    until_reported(&cluster[0], "closed on this node: 8081/tcp").await?;
    let network = cluster[0]
        .run_line("network create third --option vxlan_port=7005")
        .await?;
    network.refused(5, &["7005/udp is in use by service web"])?;
    cluster.end().await
}

/// Returns the arguments of the first command in a text of the status.
fn command_in(report: &str) -> anyhow::Result<&str> {
    let command = report
        .split_once("`weft ")
        .and_then(|(_, rest)| rest.split('`').next());
    command.with_context(|| format!("no command in {report}"))
}
