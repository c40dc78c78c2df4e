//! Hosts that other programs have changed or copied: containers keep their traffic.

use std::{path::Path, process::Command};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{
    Cluster, Observation, Release, Sandbox, Underlay, open_in, run, until,
};

use super::{
    WEFT,
    diagnosis::{shell, until_printed},
    join,
    servers::{Backend, addresses, create_network, until_reported, until_served_by, weft},
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn second_data_plane_in_one_runtime_directory_is_refused() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 2).await?;
    let second = cluster.add()?;
    create_network(&cluster, "").await?;
    let here = Sandbox::join(&cluster[0], "app", "here").await?;
    let there = Sandbox::join(&cluster[1], "app", "there").await?;
    until_connected(&here, &there).await?;
    let beside = cluster[0].client().socket().with_file_name("second.sock");
    let mut up = cluster[second].up();
    up.args(["--init", "--log", "error"]);
    up.env("WEFT_SOCKET", beside);

    let ran = run(up.into(), b"").await?;

    ran.refused(5, &["another daemon with a data plane", "--socket"])?;
    ensure!(here.resolves(&there).await?);
    until_printed(&cluster[0], "status --all --check", 0, &[]).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn clone_leaves_the_identity_to_the_original() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 2).await?;
    let copy = cluster.add()?;
    create_network(&cluster, "").await?;
    let here = Sandbox::join(&cluster[0], "app", "here").await?;
    let there = Sandbox::join(&cluster[1], "app", "there").await?;
    until_connected(&here, &there).await?;
    cluster[1].stop().await?;
    let [from, to] = [1, copy].map(|at| cluster[at].data_dir());
    ensure!(
        Command::new("cp")
            .arg("-aT")
            .args([from, to])
            .status()?
            .success()
    );
    let command = cluster[copy].up_as("n2");
    cluster[copy].start_as(command)?;
    ensure!(!cluster[copy].until_ended().await?.success());
    ensure!(cluster[copy].logged().contains("where its daemon is away"));
    cluster[1].start()?;
    let address = cluster[1].until_ready().await?.address;
    let switch = cluster.underlay()?.switch().path();
    shell(&switch, "ip link set p2 nomaster")?;
    let command = cluster[copy].up_as("n2");
    cluster[copy].start_as(command)?;
    until_reported(&cluster[copy], "it could be a copy").await?;

    shell(&switch, "ip link set p2 master br0")?;

    ensure!(!cluster[copy].until_ended().await?.success());
    let reason = format!("already runs at {address}");
    ensure!(cluster[copy].logged().contains(&reason));
    until_reported(&cluster[1], "has started with a copy of the data directory").await?;
    let members = cluster[0].client().members().await?;
    ensure!(members.iter().any(|member| member.address == address));
    until_connected(&here, &there).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn restart_finds_namespaces_that_have_lost_their_paths() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    create_network(&cluster, "").await?;
    let here = Sandbox::join(&cluster[0], "app", "here").await?;
    let there = Sandbox::join(&cluster[1], "app", "there").await?;
    until_connected(&here, &there).await?;
    let _server = Backend::start(&cluster[0], "server").await?;
    let network = cluster[1].namespaces().join("1");
    let host = cluster.underlay()?.host(1).path();

    // The mounts of a daemon with a mount namespace of its own end with it.
    let directory = cluster[1].namespaces();
    let socket = directory.with_file_name("ports-1.sock");
    weft(&cluster[0], "service create app server --publish 8080:80").await?;
    for removed in [&network, &directory] {
        cluster[1].stop().await?;
        let [network, removed, ports] = [&network, removed, &socket].map(|path| path.display());
        shell(
            &host,
            &format!("umount -l {network}; rm -r {removed} {ports}"),
        )?;
        cluster[1].start()?;
        cluster[1].until_ready().await?;

        until_connected(&here, &there).await?;
        until("a new process has the port", async || {
            Ok(Observation::when(socket.exists(), String::new))
        })
        .await?;
        let underlay = cluster.underlay()?;
        until_served_by(underlay.host(0), (underlay.address(1), 8080), &["server"]).await?;
    }
    until_printed(&cluster[0], "status --all --check", 0, &[]).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn container_without_a_path_keeps_its_interface() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    create_network(&cluster, "").await?;
    let server = Backend::start(&cluster[0], "server").await?;
    let client = join(&cluster, 0, "app", "client").await?.sandbox;
    let process = open_in(client.path(), || {
        Command::new("cat")
            .stdin(std::process::Stdio::piped())
            .spawn()
    })?;
    let namespace = format!("/proc/{}/ns/net", process.id());

    drop(client);
    cluster[0].restart_with(Path::new(WEFT)).await?;

    until("the container has names and traffic", async || {
        let script = "busybox nslookup -type=a server 198.51.100.53";
        let answer = shell(Path::new(&namespace), script)?;
        let is_found = answer.contains(&server.addresses[0].to_string());
        Ok(Observation::when(is_found, || answer))
    })
    .await?;
    until_printed(
        &cluster[0],
        "trace client server --port 80",
        0,
        &["ok      probe"],
    )
    .await?;
    process.wait_with_output()?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and the program of release 0.1.0"]
async fn before_release_endpoint_of_0_1_0_resolves_names() -> anyhow::Result<()> {
    let program = Release("0.1.0").program()?;
    let mut cluster = Cluster::start_on(&program, Underlay::create(1)?, 1).await?;
    cluster.create_network(0, "app").await?;
    let here = Sandbox::join(&cluster[0], "app", "here").await?;
    let there = Sandbox::join(&cluster[0], "app", "there").await?;

    cluster[0].restart_with(Path::new(WEFT)).await?;

    until_connected(&here, &there).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn node_keeps_its_address_if_a_vpn_takes_the_route_to_the_members() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 2).await?;
    let [host, router] = [1, 2].map(|at| cluster.underlay().map(|all| all.host(at).path()));
    let host = host?;
    shell(&host, "ip route add default via 192.0.2.3")?;
    let port = cluster[1].address().port();
    cluster[1].listen_at(([0; 4], port).into());
    cluster[1].restart_with(Path::new(WEFT)).await?;
    let vpn = format!(
        "ip link add v0 up type veth peer name vpn0 netns {}; ip address add 100.64.0.1/24 dev v0; sysctl -w net.ipv4.ip_forward=1
        nft 'table ip vpn {{ chain out {{ type nat hook postrouting priority 100; ip saddr 100.64.0.2 masquerade; }}; }}'",
        host.display()
    );
    shell(&router?, &vpn)?;

    shell(
        &host,
        "ip link set vpn0 up; ip address add 100.64.0.2/24 dev vpn0
        ip route add 192.0.2.0/24 via 100.64.0.1 table 52; ip rule add lookup 52",
    )?;

    until("the node has considered the address", async || {
        let logged = cluster[1].logged();
        let has_refused = logged.contains("a member does not reach this node at another address");
        Ok(Observation::when(has_refused, || logged))
    })
    .await?;
    let address = cluster[1].client().status().await?.address;
    assert_eq!(address.ip(), cluster.underlay()?.address(1));
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn address_on_the_loopback_interface_has_the_mtu_of_the_path() -> anyhow::Result<()> {
    let underlay = Underlay::create(2)?;
    for (at, own, other) in [(0, 1, 2), (1, 2, 1)] {
        let script = format!(
            "ip address flush dev u0; ip address add 192.0.2.{own}/32 dev lo
            ip address add 10.1.0.{own}/24 dev u0; ip route add 192.0.2.{other} via 10.1.0.{other} src 192.0.2.{own}"
        );
        shell(&underlay.host(at).path(), &script)?;
    }
    let cluster = Cluster::start_on(WEFT, underlay, 2).await?;
    create_network(&cluster, "").await?;

    let here = join(&cluster, 0, "app", "here").await?;
    let _there = join(&cluster, 1, "app", "there").await?;

    until_printed(&cluster[0], "status --all --check", 0, &["1450"]).await?;
    let link = here.sandbox.ip(&["link", "show", "eth0"])?;
    ensure!(link.contains("mtu 1450"), "{link}");
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn links_are_recognised_after_another_program_has_changed_them() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    create_network(&cluster, "").await?;
    let _server = Backend::start(&cluster[1], "server").await?;
    let service = addresses(&weft(&cluster[0], "service create app web").await?)?;
    let service = *service.first().context("no address")?;
    weft(&cluster[0], "host join app").await?;
    let host = cluster.underlay()?.host(0);
    until_served_by(host, (service, 80), &["server"]).await?;
    let network = cluster[1].namespaces().join("1");

    let endpoint = cluster[1]
        .client()
        .endpoint("app", "server")
        .await?
        .endpoint;
    let link = weft::dataplane::link_name(endpoint.id);
    let changes = [
        (host.path(), "weft-app", "address 02:11:22:33:44:55"),
        (network.clone(), "vx-4096", "name other"),
        (network, &link, "name other"),
    ];

    for (place, link, change) in changes {
        // One process, so that the daemon does not set the link up in between.
        let lines = format!("link set {link} down\nlink set {link} {change}");
        shell(&place, &format!("echo '{lines}' | ip -batch -"))?;

        until_served_by(host, (service, 80), &["server"]).await?;
    }
    cluster.end().await
}

async fn until_connected(here: &Sandbox, there: &Sandbox) -> anyhow::Result<()> {
    until("the endpoints have names and traffic", async || {
        here.check(there).await.map(Observation::Satisfied)
    })
    .await
}
