//! The diagnosis lists what it has not checked, causes no ban and lifts none, and names causes that look like others.

use std::{
    io::ErrorKind,
    net::{TcpListener, TcpStream},
    time::Duration,
};

use anyhow::ensure;
use cluster_tests::cluster::{Cluster, Underlay, open_in};
use nix::sys::signal::Signal;
use tokio::net::TcpSocket;

use super::{
    WEFT,
    diagnosis::{
        START_UFW, shell, until_failed, until_only, until_passed, until_printed, with_firewalls,
    },
    join,
    servers::{Backend, connect, create_network, failure, set_labels, until_served_by, weft},
};

const CHECK: &str = "status --all --check";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn subjects_without_probes_are_listed_and_do_not_fail_the_check() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    create_network(&cluster, "").await?;
    let node = &cluster[0];
    let server = Backend::start(node, "server").await?;
    let _high_port = open_in(server.sandbox.path(), || TcpListener::bind("0.0.0.0:50051"))?;
    let _private = join(&cluster, 0, "app", "private").await?;
    set_labels(node, "app", "private", &[("weft.probe", "false")]).await?;

    for line in [
        "service create app web --port 81:80/udp --port 80 --publish 8080:80 --publish 8081:80/udp",
        "host join app --allow 9100",
        "endpoint create app vm",
        "endpoint join app vm --tap tap-vm",
    ] {
        weft(node, line).await?;
    }

    let listed = [
        "not checked",
        "port 50051/tcp of server",
        "port 80/udp of server in network app: probes use only TCP",
        "port 81/udp of service web in network app",
        "port 9100/tcp of the host in network app",
        "private in network app: the label weft.probe=false",
        "vm in network app: a virtual machine",
        "published port 8080/tcp: no other member can probe",
        "published port 8081/udp: probes use only TCP",
    ];
    for line in [CHECK, "doctor"] {
        until_printed(node, line, 0, &listed).await?;
    }
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn published_ports_beyond_the_limits_are_listed() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    create_network(&cluster, "").await?;
    let _server = Backend::start(&cluster[1], "server").await?;
    let ports = Vec::from_iter((8_000..8_018).map(|port| format!(" -p {port}:80"))).concat();
    weft(&cluster[0], &format!("service create app web{ports}")).await?;

    let rules = "table inet own { chain in { type filter hook input priority 0; tcp dport 8000-8017 drop; }; }";
    cluster.host(0)?.shell(&format!("nft '{rules}'"))?;

    let listed = ["a check probes 16 random ports", "and 5 more: probes fail"];
    until_printed(&cluster[0], "doctor", 1, &listed).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, nft, iptables and the programs of .ci/tools"]
async fn probes_cause_no_ban_and_remedies_lift_none() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 2).await?;
    create_network(&cluster, "").await?;
    let _server = Backend::start(&cluster[1], "server").await?;
    weft(&cluster[0], "service create app web --publish 8080:80").await?;
    let underlay = cluster.underlay()?;
    let [host, member, banned] = [0, 1, 2].map(|at| underlay.host(at));
    let port = (underlay.address(0), 8080);
    let own = cluster[0].address().port();
    let ufw = format!("{START_UFW}; ufw deny from 192.0.2.3; ufw allow {own}; ufw allow 4789/udp");

    with_firewalls(host, &ufw)?;
    let fix = until_only(&cluster[1], "status --all", "firewall", "8080/tcp").await?;
    with_firewalls(host, &format!("{ufw}; {fix}"))?;
    until_served_by(member, port, &["server"]).await?;
    assert_eq!(failure(banned, port)?, Some(ErrorKind::TimedOut));

    host.shell("iptables-nft -D ufw-user-input -p tcp --dport 8080 -j ACCEPT")?;
    with_firewalls(host, &format!("{ufw}; ufw limit 8080/tcp"))?;
    // The sixth connection within 30 s would be rejected.
    for _ in 0..4 {
        until_printed(
            &cluster[1],
            CHECK,
            0,
            &["8080/tcp: the firewall limits the rate"],
        )
        .await?;
    }
    weft(&cluster[1], "trace n1:8080").await?;
    assert_eq!(host.shell("cat /proc/net/xt_recent/*")?, "");
    connect(member, port)?;

    let remove = "iptables-nft -P INPUT ACCEPT; iptables-nft -F INPUT";
    host.shell(&format!("{remove}; {}", rate_limit("input", 8080)))?;
    until_printed(
        &cluster[1],
        CHECK,
        0,
        &["8080/tcp: the firewall limits the rate"],
    )
    .await?;

    // This port gets no probes, so only the rules show where the opening belongs.
    weft(
        &cluster[0],
        "service create app server --publish 8081:80/udp",
    )
    .await?;
    host.shell("nft add rule inet own in ip saddr 192.0.2.3 drop; nft add rule inet own in udp dport 8081 drop")?;
    host.shell(&until_only(&cluster[1], "status --all", "firewall", "8081/udp").await?)?;
    let rules = host.shell("nft list chain inet own in")?;
    let places = ["192.0.2.3 drop", "8081 accept", "8081 drop"].map(|rule| rules.find(rule));
    ensure!(places[0].is_some() && places.is_sorted(), "{rules}");
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn limits_before_the_routing_and_in_containers_get_no_probes() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    create_network(&cluster, "").await?;
    let server = Backend::start(&cluster[1], "server").await?;
    let _unlimited = Backend::start(&cluster[1], "unlimited").await?;
    let _client = join(&cluster, 0, "app", "client").await?;
    weft(&cluster[0], "service create app web --publish 8080:80").await?;
    let host = cluster.host(0)?.path();
    shell(&host, &rate_limit("prerouting", 8080))?;
    shell(&server.sandbox.path(), &rate_limit("input", 80))?;

    let listed = [
        "8080/tcp: the firewall limits the rate",
        "server in network app: cannot answer probes in the container: its firewall limits",
        "the address of service web in network app: one of the backends gets no probes",
    ];
    until_printed(&cluster[1], CHECK, 0, &listed).await?;
    for trace in ["client server --port 80", "client web --port 80", "n1:8080"] {
        let listed = ["no TCP connection to server: its firewall limits"];
        until_printed(&cluster[1], &format!("trace {trace}"), 0, &listed).await?;
    }

    for namespace in [&host, &server.sandbox.path()] {
        let counted = shell(namespace, "nft list set inet own seen")?;
        ensure!(!counted.contains("elements"), "{counted}");
    }
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn limit_on_the_port_of_the_members_has_a_remedy() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    let host = cluster.host(0)?;
    host.shell(&rate_limit("input", cluster[0].address().port()))?;

    let fix = until_only(&cluster[0], "doctor", "firewall", "exempt the members").await?;
    host.shell(&fix)?;

    until_printed(&cluster[0], "doctor", 0, &["firewall     ok"]).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn sample_of_the_connections_is_admitted() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    create_network(&cluster, "").await?;
    let mut containers = vec![join(&cluster, 0, "app", "first").await?];
    until_printed(&cluster[0], "doctor", 0, &["dataplane    ok"]).await?;

    for number in 0..6 {
        containers.push(join(&cluster, 0, "app", &format!("c{number}")).await?);
    }

    until_printed(&cluster[0], "doctor", 0, &["not checked: some connections"]).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn changed_mtu_of_the_host_is_reported_unless_it_is_repaired() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    create_network(&cluster, "").await?;
    weft(&cluster[0], "host join app").await?;
    let host = cluster.host(0)?;
    until_printed(&cluster[0], CHECK, 0, &["no faults found"]).await?;

    host.shell("ip link set weft-app mtu 1300")?;
    let status = cluster[0].run_line(CHECK).await?;

    let link = host.shell("ip link show weft-app")?;
    ensure!(
        status.stdout.contains("has MTU 1300") || link.contains("mtu 1450"),
        "{status:?}"
    );
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn trace_follows_the_network_that_dns_selects() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    // The names and the order of the joins are opposite to the ids.
    cluster.create_network(0, "other").await?;
    create_network(&cluster, "").await?;
    let client = join(&cluster, 0, "app", "client").await?;
    let server = Backend::start(&cluster[0], "server").await?;

    for (name, path) in [
        ("client", client.sandbox.path()),
        ("server", server.sandbox.path()),
    ] {
        let line = format!(
            "endpoint create other {name} --join --netns {}",
            path.display()
        );
        weft(&cluster[0], &line).await?;
    }

    until_passed(&cluster[0], "client server --port 80").await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn full_accept_queue_is_named() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    create_network(&cluster, "").await?;
    let client = join(&cluster, 0, "app", "client").await?;
    let server = join(&cluster, 1, "app", "server").await?;
    client.until_reaches(&server).await?;
    let socket = open_in(server.sandbox.path(), TcpSocket::new_v4)?;
    let address = (server.address, 80).into();
    socket.bind(address)?;
    let _listener = socket.listen(1)?;

    let connect = move || TcpStream::connect_timeout(&address, Duration::from_secs(10));
    let _waiting = [
        open_in(client.sandbox.path(), connect)?,
        open_in(client.sandbox.path(), connect)?,
    ];

    let cause = "accept queue of the server in server on n2 is full";
    until_failed(&cluster[0], "client server --port 80", "probe", cause).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn asymmetric_route_is_named() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    create_network(&cluster, "").await?;
    let client = join(&cluster, 0, "app", "client").await?;
    let server = join(&cluster, 1, "app", "server").await?;
    client.until_reaches(&server).await?;
    let [first, second] = [cluster.host(0)?, cluster.host(1)?];

    // Packets to the second host take another link than their replies.
    let link = format!(
        "ip link add u1 up type veth peer u1 netns {}",
        second.path().display()
    );
    first.shell(&format!("{link}; ip address add 198.51.100.1/24 dev u1"))?;
    second.shell("ip link set u1 up; ip address add 198.51.100.2/24 dev u1; sysctl -qw net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.u1.rp_filter=0")?;
    shell(
        &first.path(),
        "ip route add 192.0.2.2 via 198.51.100.2 src 192.0.2.1",
    )?;

    until_printed(&cluster[0], CHECK, 6, &["make the routes symmetric"]).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn frozen_node_makes_changes_of_services_fail_temporarily() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty_on(WEFT, Underlay::create(2)?)?;
    for _ in 0..2 {
        let at = cluster.add()?;
        // The frozen node counts as alive, like one that is overloaded.
        cluster[at].set("WEFT_MEMBERSHIP", "suspect-for=5m");
    }
    cluster.init_at(0).await?;
    cluster.join_at(1, 0).await?;
    create_network(&cluster, "").await?;
    weft(&cluster[0], "service create app old").await?;

    cluster[1].signal(Signal::SIGSTOP)?;
    let (created, removed) = tokio::join!(
        cluster[0].run_line("service create app new --publish 8080:80"),
        cluster[0].run_line("service rm app old")
    );
    cluster[1].signal(Signal::SIGCONT)?;

    for ran in [created?, removed?] {
        ensure!(
            ran.code == Some(6) && ran.stderr.contains("on node n2"),
            "{ran:?}"
        );
    }
    cluster.end().await
}

/// Returns a command that counts the connections of each sender to a port.
fn rate_limit(hook: &str, port: u16) -> String {
    format!(
        "nft 'table inet own {{ set seen {{ type ipv4_addr; flags dynamic; }}; chain in {{ type filter hook {hook} priority 0;
        tcp dport {port} ct state new add @seen {{ ip saddr limit rate over 3/minute }} drop; }}; }}'"
    )
}
