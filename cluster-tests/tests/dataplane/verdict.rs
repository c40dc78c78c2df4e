//! What the diagnosis reports about published ports, applications, absent members and the needs of a node.

use std::{io::ErrorKind, net::TcpListener};

use anyhow::ensure;
use cluster_tests::cluster::{Cluster, Observation, Underlay, open_in};
use nix::sys::signal::Signal;

use super::{
    WEFT,
    diagnosis::{shell, until_failed, until_only, until_passed, until_printed},
    join,
    servers::{Backend, create_network, failure, set_labels, until_served_by, weft},
};

const CHECK: &str = "status --all --check";
const INPUT: &str =
    "add table inet own; add chain inet own in { type filter hook input priority 0; }";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn published_port_is_probed_through_the_firewall_and_only_trace_connects()
-> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 3).await?;
    create_network(&cluster, "").await?;
    let _client = join(&cluster, 0, "app", "client").await?;
    let server = join(&cluster, 1, "app", "server").await?;
    let application = open_in(server.sandbox.path(), || TcpListener::bind("0.0.0.0:80"))?;
    application.set_nonblocking(true)?;
    weft(&cluster[0], "service create app server --publish 8080:80").await?;
    let asked = &cluster[2];
    let host = cluster.underlay()?.host(0).path();

    shell(
        &host,
        &format!("nft '{INPUT}; add rule inet own in tcp dport 8080 drop'"),
    )?;
    let closed = "port 8080/tcp of service server on n1 is closed to n2, n3";
    until_printed(asked, CHECK, 6, &[closed, "faults: 1"]).await?;
    let fix = until_failed(asked, "n1:8080", "filter", closed).await?;
    ensure!(application.accept().is_ok());
    shell(&host, &fix)?;
    until_passed(asked, "n1:8080").await?;
    while application.accept().is_ok() {}

    shell(
        &host,
        "nft insert rule inet own in ip saddr 192.0.2.2 tcp dport 8080 drop",
    )?;
    until_printed(asked, CHECK, 0, &["is closed to n2:", "warnings: 1"]).await?;
    weft(&cluster[1], "doctor").await?;
    let accepted = application.accept().map(drop).map_err(|error| error.kind());
    assert_eq!(accepted, Err(ErrorKind::WouldBlock));
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, nft and iptables"]
async fn published_port_is_a_problem_only_if_no_client_can_use_it() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 2).await?;
    create_network(&cluster, "").await?;
    let server = Backend::start(&cluster[1], "server").await?;
    weft(
        &cluster[0],
        "service create app web --publish 8080:80 --publish 8082:80 --publish 8084:80",
    )
    .await?;
    let underlay = cluster.underlay()?;
    let host = underlay.host(0).path();
    let other = open_in(host.clone(), || TcpListener::bind("0.0.0.0:81"))?;
    other.set_nonblocking(true)?;
    let input = |rule: &str| format!("{INPUT}; add rule inet own in {rule}");
    let nat =
        "add table inet own; add chain inet own nat { type nat hook prerouting priority -100; }";

    for (rules, code, cause) in [
        (
            input("tcp dport 8080 meta length gt 1200 drop"),
            6,
            "meta length",
        ),
        (
            input("tcp dport 8080 ct state established drop"),
            6,
            "ct state",
        ),
        (
            format!("{nat}; add rule inet own nat tcp dport 8080 redirect to 81"),
            6,
            "redirect to",
        ),
        (
            input("ip saddr 192.0.2.3 accept; add rule inet own in tcp dport 8080 drop"),
            0,
            "warning: firewall",
        ),
    ] {
        shell(&host, &format!("nft '{rules}'"))?;
        until_printed(&cluster[1], CHECK, code, &["8080/tcp", cause]).await?;
        shell(&host, "nft delete table inet own")?;
    }
    ensure!(
        other.accept().is_err(),
        "a probe has reached another program"
    );

    shell(
        &host,
        &format!("nft '{}'", input("tcp dport 8080-8084 drop")),
    )?;
    let fix = until_only(&cluster[1], "status --all", "firewall", "8084/tcp").await?;
    shell(&host, &fix)?;
    cluster[1].run_line(CHECK).await?.done()?;
    shell(
        &host,
        "nft delete table inet own; ip address add 2001:db8::1/64 dev u0 nodad",
    )?;
    shell(&host, "ip6tables-nft -A INPUT -p tcp --dport 8080 -j DROP")?;
    until_printed(&cluster[1], CHECK, 0, &["on n1 for IPv6"]).await?;
    shell(&host, "ip6tables-nft -F")?;
    let private = input("ip saddr != 10.0.0.0/8 tcp dport 80 drop");
    shell(&server.sandbox.path(), &format!("nft '{private}'"))?;
    until_printed(&cluster[1], CHECK, 0, &["an outside client"]).await?;
    shell(&server.sandbox.path(), "nft delete table inet own")?;

    let wire = "table bridge wire { chain through { type filter hook forward priority 0; iifname p1 tcp dport 8080 drop; }; }";
    shell(&underlay.switch().path(), &format!("nft '{wire}'"))?;
    until_printed(
        &cluster[1],
        CHECK,
        0,
        &["leave n2, and do not arrive at n1"],
    )
    .await?;
    shell(&underlay.switch().path(), "nft delete table bridge wire")?;

    // The command leaves an earlier ban in force.
    for program in ["iptables-nft", "iptables-legacy"] {
        let add = format!("{program} -A INPUT");
        shell(
            &host,
            &format!("{add} -s 192.0.2.3 -j DROP; {add} -p tcp --dport 8080 -j DROP"),
        )?;
        let fix = until_only(&cluster[1], "status --all", "firewall", "8080/tcp").await?;
        shell(&host, &fix)?;
        let port = (underlay.address(0), 8080);
        until_served_by(underlay.host(1), port, &["server"]).await?;
        assert_eq!(failure(underlay.host(2), port)?, Some(ErrorKind::TimedOut));
        shell(&host, &format!("{program} -F"))?;
    }
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn probes_end_in_weft_with_two_networks_a_proxy_or_another_time_to_live() -> anyhow::Result<()>
{
    let cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    create_network(&cluster, "").await?;
    cluster.create_network(0, "other").await?;
    let client = join(&cluster, 0, "app", "client").await?;
    let server = join(&cluster, 0, "app", "server").await?;
    for (name, member) in [("client", &client), ("server", &server)] {
        let path = member.sandbox.path().display().to_string();
        let line = format!("endpoint create other {name} --join --netns {path}");
        weft(&cluster[0], &line).await?;
    }
    let application = open_in(server.sandbox.path(), || TcpListener::bind("0.0.0.0:80"))?;
    let proxy = open_in(client.sandbox.path(), || {
        TcpListener::bind("127.0.0.1:15001")
    })?;

    for (kind, action) in [
        ("filter", "accept"),
        ("filter", "ip ttl set 64"),
        ("nat", "tcp flags syn redirect to 15001"),
    ] {
        let chain = format!("type {kind} hook output priority 0; {action};");
        shell(
            &client.sandbox.path(),
            &format!("nft 'table ip own {{ chain out {{ {chain} }}; }}'"),
        )?;
        cluster[0].run_line(CHECK).await?.done()?;
        shell(&client.sandbox.path(), "nft delete table ip own")?;
    }

    for listener in [application, proxy] {
        listener.set_nonblocking(true)?;
        ensure!(
            listener.accept().is_err(),
            "a probe has reached {listener:?}"
        );
    }
    weft(&cluster[0], "service create app client --port 15001").await?;
    weft(
        &cluster[0],
        "service create app server --port 81 --port 30000-30009",
    )
    .await?;
    let _other = open_in(server.sandbox.path(), || TcpListener::bind("0.0.0.0:8000"))?;
    let redirect = "table ip own { chain in { type nat hook prerouting priority 0; tcp dport 81 redirect to 8000; }; }";
    shell(&server.sandbox.path(), &format!("nft '{redirect}'"))?;
    let _local = open_in(client.sandbox.path(), || {
        TcpListener::bind("127.0.0.1:15001")
    })?;
    until_printed(
        &cluster[0],
        CHECK,
        6,
        &["faults: 1", "listens only on 127.0.0.1:15001"],
    )
    .await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn backend_with_one_of_two_families_is_a_warning() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    create_network(&cluster, "--ipv6").await?;
    let server = join(&cluster, 0, "app", "server").await?;
    let _listener = open_in(server.sandbox.path(), || TcpListener::bind("0.0.0.0:50051"))?;

    weft(&cluster[0], "service create app server --port 50051").await?;

    until_printed(&cluster[0], CHECK, 0, &["port 50051 only over IPv4"]).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn container_with_a_deliberate_firewall_or_a_changed_interface_is_named() -> anyhow::Result<()>
{
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    create_network(&cluster, "").await?;
    let client = join(&cluster, 0, "app", "client").await?;
    let server = Backend::start(&cluster[1], "server").await?;
    let inside = server.sandbox.path();

    shell(&inside, "ip address flush dev eth0")?;
    let fix = until_only(
        &cluster[0],
        "status --all",
        "dataplane",
        "does not have its address",
    )
    .await?;
    assert_eq!(fix, "weft endpoint repair app server");
    weft(&cluster[1], "endpoint repair app server").await?;
    until_served_by(&client.sandbox, (server.addresses[0], 80), &["server"]).await?;

    shell(
        &inside,
        &format!("nft '{INPUT}; add rule inet own in tcp dport 80 drop'"),
    )?;
    until_printed(
        &cluster[0],
        CHECK,
        6,
        &["table inet own", "weft.probe=false"],
    )
    .await?;
    set_labels(&cluster[1], "app", "server", &[("weft.probe", "false")]).await?;
    until_printed(&cluster[0], CHECK, 0, &["no faults found"]).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn absent_members_get_advice_that_applies() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 3).await?;
    create_network(&cluster, "").await?;
    cluster
        .until_on(&[0], "three voters", async |node| {
            let voters = node.client().status().await?.raft.voters.len();
            Ok(Observation::when(voters == 3, String::new))
        })
        .await?;

    let switch = cluster.underlay()?.switch().path();
    shell(&switch, "ip link set p2 nomaster")?;
    let alone = ["partitioned between n3 and n", "the quorum is lost"];
    let shown = until_printed(&cluster[2], "doctor", 1, &alone).await?;
    ensure!(!shown.contains("node rm"), "{shown}");
    shell(&switch, "ip link set p2 down master br0")?;
    let shown = until_printed(&cluster[2], "doctor", 1, &["u0", "no carrier"]).await?;
    assert_eq!(shown.matches("problem: ").count(), 1, "{shown}");
    ensure!(
        !shown.contains("--join") && !shown.contains("node rm"),
        "{shown}"
    );
    let shown = until_printed(&cluster[0], CHECK, 6, &["weft node rm n3"]).await?;
    ensure!(!shown.contains("no faults found"), "{shown}");

    cluster[2].stop().await?;
    weft(&cluster[0], "node rm n3").await?;
    cluster.underlay()?.plug(2, true)?;
    cluster[2].start()?;
    cluster[2].until_ended().await?;
    let mut doctor = cluster[2].on_host(WEFT);
    doctor
        .env("WEFT_DATA_DIR", cluster[2].data_dir())
        .env("WEFT_DOCKER", "off");
    doctor.arg("--socket").arg(cluster[2].client().socket());
    let shown = String::from_utf8(doctor.arg("doctor").output()?.stdout)?;
    ensure!(
        shown.contains("removed") && !shown.contains("systemctl"),
        "{shown}"
    );

    cluster[1].stop().await?;
    cluster[1].lose_data()?;
    cluster.init_at(1).await?;
    until_printed(
        &cluster[0],
        CHECK,
        6,
        &["a second cluster answers at the address of n2"],
    )
    .await?;
    cluster.stop_quietly();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn full_network_lost_data_file_and_frozen_daemon_are_named() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    create_network(&cluster, "--subnet 10.5.0.0/29").await?;
    let node = &cluster[0];

    for number in 0..5 {
        weft(node, &format!("endpoint create app e{number}")).await?;
    }
    until_printed(node, CHECK, 6, &["network app has no free IPv4 address"]).await?;
    weft(node, "endpoint rm app e0").await?;
    until_printed(node, CHECK, 0, &["no faults found"]).await?;

    node.signal(Signal::SIGSTOP)?;
    let file = cluster.place().join("bundle.tar.gz");
    let bundle = format!("debug bundle {}", file.display());
    let (doctor, bundled) = tokio::join!(node.run_line("doctor"), node.run_line(&bundle));
    bundled?.done()?;
    let shown = doctor?.stdout;
    let fix = shown
        .lines()
        .find_map(|line| line.strip_prefix("  fix: kill -CONT "));
    assert_eq!(
        fix,
        node.pid().map(|pid| pid.to_string()).as_deref(),
        "{shown}"
    );
    node.signal(Signal::SIGCONT)?;

    std::fs::remove_file(node.data_dir().join("weft.redb"))?;
    until_printed(node, CHECK, 6, &["weft.redb was removed"]).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn narrow_path_of_an_encrypted_network_is_named() -> anyhow::Result<()> {
    let cluster = super::encryption::start(Underlay::create(2)?, 2).await?;
    create_network(&cluster, "--encrypted").await?;
    let _client = join(&cluster, 0, "app", "client").await?;
    let _server = Backend::start(&cluster[1], "server").await?;
    let underlay = cluster.underlay()?;

    for at in 0..2 {
        underlay
            .host(at)
            .ip(&["link", "set", "u0", "mtu", "9000"])?;
    }

    until_printed(&cluster[0], CHECK, 6, &["large packets"]).await?;
    cluster.end().await
}
