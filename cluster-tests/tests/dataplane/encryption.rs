//! Encrypted networks with WireGuard in userspace. `cluster-tests/wireguard/kernel` tests the kernel's implementation.

use std::{fs::File, net::SocketAddr, time::Duration};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{
    Capture, Cluster, DEADLINE, FakeClock, Namespace, Observation, Underlay, inside, run, udp_in,
    until, until_within,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream, UnixStream},
    time::timeout,
};
use weft::{
    api::http::encryption::EncryptionStatus,
    core::overlay::{WIREGUARD_PREFIX, WireguardKeys, wireguard_address},
    dataplane::run_in_namespace,
};

use super::{ANSWER, Member, Traffic, WEFT, forge, join, leave_all};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn no_plain_text_is_sent_during_restarts_rotation_and_removal() -> anyhow::Result<()> {
    let underlay = Underlay::create(2)?;
    let capture = Capture::start(&underlay.host(0).path(), "u0").await?;
    let mut cluster = start(underlay, 2).await?;
    let (here, there) = connect(&cluster, &["--encrypted"]).await?;
    full_size_passes(&here, &there, 1_370)?;
    status_shows_the_peer(&cluster).await?;

    let traffic = Traffic::start(&here, &there)?;
    cluster[1].stop().await?;
    cluster[1].start()?;
    cluster[1].until_ready().await?;
    until_synced(&cluster, 1).await?;
    cluster[1].kill().await?;
    cluster[1].start()?;
    cluster[1].until_ready().await?;
    until_synced(&cluster, 1).await?;
    let keys = |at: usize| std::fs::read(cluster[at].namespaces().with_file_name("wireguard.keys"));
    let before = [keys(0)?, keys(1)?];
    cluster[0].run(&["keys", "rotate"]).await?.done()?;
    until("both nodes have new keys", async || {
        Ok(Observation::when(
            keys(0)? != before[0] && keys(1)? != before[1],
            String::new,
        ))
    })
    .await?;
    traffic.until_sent(500).await?;
    traffic.end().await?;

    // The next process needs a handshake, with the rotated keys.
    let socket = cluster[0].namespaces().with_file_name("wireguard.sock");
    let pid = UnixStream::connect(socket).await?.peer_cred()?.pid();
    let _traffic = Traffic::start(&here, &there)?;
    kill(
        Pid::from_raw(pid.context("no process id")?),
        Signal::SIGKILL,
    )?;
    tokio::time::sleep(ANSWER).await;
    until_connected(&here, &there).await?;

    // The removed node keeps its keys and its tunnels.
    cluster[1].signal(Signal::SIGSTOP)?;
    cluster[0].run(&["node", "rm", "n2"]).await?.done()?;
    until("the peer is removed", async || {
        let peers = encryption(&cluster, 0).await?.peers;
        Ok(Observation::when(peers.is_empty(), || format!("{peers:?}")))
    })
    .await?;
    ensure!(!there.reaches(&here).await?, "a removed node is connected");
    cluster[1].kill().await?;
    ensure!(
        !capture.contains(here.address, there.address).await?,
        "plain text"
    );

    cluster[0].client().endpoint_remove("app", "here").await?;
    cluster[0].client().network_remove("app").await?;
    leave_all(&cluster).await?;
    let routes = cluster.underlay()?.host(0).ip(&["-6", "route"])?;
    ensure!(!routes.contains("unreachable"), "{routes}");
    cluster.end().await
}

/// With the former key, peers would ignore the kernel's handshakes until the clock has caught up.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and faketime"]
async fn node_gets_a_new_key_after_its_clock_was_set_back() -> anyhow::Result<()> {
    let mut cluster = start(Underlay::create(2)?, 2).await?;
    let (here, there) = connect(&cluster, &["--encrypted"]).await?;
    let file = cluster[1].namespaces().with_file_name("wireguard.keys");
    let key = || {
        let keys: WireguardKeys = serde_json::from_slice(&std::fs::read(&file)?)?;
        anyhow::Ok(keys.interface)
    };
    let until_replaced = async |before| {
        until("the key is replaced", async || {
            Ok(Observation::when(key()? != before, String::new))
        })
        .await?;
        until_connected(&here, &there).await
    };

    let first = key()?;
    cluster[1].stop().await?;
    let clock = FakeClock::install(&mut cluster[1])?;
    clock.set(7_200)?;
    cluster[1].start()?;
    cluster[1].until_ready().await?;
    until_synced(&cluster, 1).await?;
    ensure!(key()? == first, "a step forward has replaced the key");

    clock.set(0)?;
    // Starts the reconciliation, which is otherwise due within a minute. One that runs already may have removed the interface.
    let host = cluster.underlay()?.host(1);
    let remove = format!("ip -6 route del unreachable {WIREGUARD_PREFIX} dev lo");
    shell(host, &remove)?;
    until_replaced(first).await?;

    // The step happens while the daemon is away.
    let second = key()?;
    cluster[1].stop().await?;
    let ahead = file.metadata()?.modified()? + Duration::from_hours(2);
    File::open(&file)?.set_modified(ahead)?;
    cluster[1].start()?;
    cluster[1].until_ready().await?;
    until_replaced(second).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn route_and_filter_each_prevent_plain_text_without_the_daemon() -> anyhow::Result<()> {
    let underlay = Underlay::create_v6(2)?;
    let cluster = start(underlay, 2).await?;
    let (here, there) = connect(&cluster, &["--encrypted", "--subnet", "fd00:77::/64"]).await?;
    full_size_passes(&here, &there, 1_338)?;
    let host = cluster.underlay()?.host(0);
    let route = format!("ip -6 route del {WIREGUARD_PREFIX} dev weft-wg");
    let routes = format!("ip -6 route flush {WIREGUARD_PREFIX}");

    for (damage, is_protected) in [
        (format!("{route}; nft flush ruleset"), true),
        (routes.clone(), true),
        ("ip link del weft-wg".to_owned(), true),
        // Shows that this test detects plain text.
        (format!("{routes}; nft flush ruleset"), false),
    ] {
        let capture = Capture::start(&host.path(), "u0").await?;
        cluster[0].signal(Signal::SIGSTOP)?;
        shell(host, &damage)?;
        ensure!(!here.reaches(&there).await?, "connected after {damage}");
        cluster[0].signal(Signal::SIGCONT)?;

        until_connected(&here, &there).await?;
        until("the filter is repaired", async || {
            Ok(Observation::Satisfied(shell(
                host,
                "nft list table inet weft",
            )?))
        })
        .await?;
        let has_leaked = capture.contains(here.address, there.address).await?;
        ensure!(
            has_leaked != is_protected,
            "plain text after {damage}: {has_leaked}"
        );
    }
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn running_network_becomes_encrypted_and_drops_plain_vxlan() -> anyhow::Result<()> {
    let underlay = Underlay::create_v6(2)?;
    let cluster = start(underlay, 2).await?;
    let underlay = cluster.underlay()?;
    let (here, there) = connect(&cluster, &[]).await?;
    let vni = cluster[0].client().network("app").await?.network.subnets[0].vni;
    let receiver = here.sandbox.udp(here.address)?;
    let plain = forge(
        vni.context("no VNI")?,
        &there,
        &here,
        receiver.local_addr()?.port(),
    )?;
    let arrives_from = async |source, limit| {
        let sender = udp_in(underlay.host(1).path(), SocketAddr::new(source, 0))?;
        sender.send_to(&plain, (underlay.address(0), 4789)).await?;
        anyhow::Ok(timeout(limit, receiver.recv(&mut [0; 64])).await.is_ok())
    };
    ensure!(arrives_from(underlay.address(1), DEADLINE).await?);
    let mut connection = tcp_connection(&here, &there).await?;

    cluster[1]
        .run(&["network", "encrypt", "app"])
        .await?
        .done()?;

    until("packets of the new size pass", async || {
        Ok(Observation::Satisfied(full_size_passes(
            &here, &there, 1_338,
        )?))
    })
    .await?;
    let capture = Capture::start(&underlay.host(0).path(), "u0").await?;
    transfer(&mut connection).await?;
    ensure!(
        !capture.contains(here.address, there.address).await?,
        "plain text"
    );
    // Without its own filter, the second host can send plain text, even from its allowed address.
    let allowed = wireguard_address(cluster[1].id().await?).into();
    cluster[1].signal(Signal::SIGSTOP)?;
    shell(underlay.host(1), "nft flush ruleset")?;
    for source in [underlay.address(1), allowed] {
        ensure!(
            !arrives_from(source, ANSWER).await?,
            "accepted from {source}"
        );
    }
    cluster[1].signal(Signal::SIGCONT)?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn default_applies_on_all_nodes_and_a_node_that_cannot_encrypt_rejects_joins()
-> anyhow::Result<()> {
    let underlay = Underlay::create(2)?;
    let other_program = udp_in(underlay.host(0).path(), ([0, 0, 0, 0], 9339).into())?;
    let mut cluster = Cluster::empty_on(WEFT, underlay)?;
    cluster.add()?;
    let mut init = cluster[0].weft();
    init.args(["init", "--encrypted", "--name", "n1", "--data-dir"])
        .arg(cluster[0].data_dir());
    run(init.into(), b"").await?.done()?;
    cluster.init_at(0).await?;
    cluster.add()?;
    cluster[1].disable_dataplane();
    cluster.join_at(1, 0).await?;

    cluster.create_network(1, "app").await?;

    let create = ["endpoint", "create", "app", "web", "--join"];
    for (at, reason) in [
        (0, "UDP port 9339: Address already in use"),
        (1, "no data plane"),
    ] {
        until_synced(&cluster, at).await?;
        let status = cluster[at].run(&["status"]).await?;
        ensure!(status.done()?.contains(reason), "{status:?}");
        let joined = cluster[at].run(&create).await?;
        ensure!(
            joined.code != Some(0) && joined.stderr.contains(reason),
            "{joined:?}"
        );
    }
    ensure!(cluster[0].run(&["status", "--check"]).await?.code == Some(6));
    drop(other_program);
    cluster[0].run(&create).await?.done()?;

    cluster[1]
        .run(&["network", "create", "plain", "-o", "encrypted=false"])
        .await?
        .done()?;
    cluster.create_endpoint(1, "plain", "web").await?;
    let refused = cluster[1].run(&["network", "encrypt", "plain"]).await?;
    refused.refused(5, &["n2 has endpoints in it and cannot encrypt"])?;
    cluster[1].kill().await?;
    cluster.until_members(1).await?;
    let refused = cluster[0].run(&["network", "encrypt", "plain"]).await?;
    refused.refused(5, &["n2 is down"])?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn nodes_behind_nat_are_connected_if_one_of_them_is_reachable() -> anyhow::Result<()> {
    let underlay = Underlay::create(3)?;
    let mut cluster = start(underlay, 1).await?;
    let mut routers = Vec::new();
    for at in [1, 2] {
        let public = cluster.underlay()?.address(at).to_string();
        routers.push(move_behind_nat(cluster.underlay()?.host(at), &public)?);
        cluster.add()?;
        cluster[at].listen_at("172.30.0.2:9338".parse()?);
        cluster[at].set("WEFT_ADVERTISE", &public);
        cluster.join_at(at, 0).await?;
    }
    let (public, first) = connect(&cluster, &["--encrypted"]).await?;
    let second = join(&cluster, 2, "app", "second").await?;
    until_connected(&public, &second).await?;

    // The first node keeps the port that it has learned while the daemon behind the router is away.
    let traffic = Traffic::start(&public, &first)?;
    cluster[1].kill().await?;
    until("the daemon is away", async || {
        let members = cluster[0].client().status().await?.members;
        Ok(Observation::when(members.away == 1, || {
            format!("{members:?}")
        }))
    })
    .await?;
    cluster[1].start()?;
    cluster[1].until_ready().await?;
    cluster.until_members(3).await?;

    ensure!(!first.reaches(&second).await?);
    until_within(
        Duration::from_secs(60),
        "the status names the port",
        async || {
            let shown = cluster[1].run(&["status"]).await?.stdout;
            Ok(Observation::when(
                shown.contains("n2 ↔ n3: tunnel packets do not arrive, on UDP port 9339"),
                || shown,
            ))
        },
    )
    .await?;

    shell(
        &routers[0],
        "nft add rule ip nat in iifname u0 udp dport 9339 dnat to 172.30.0.2",
    )?;
    until_connected(&first, &second).await?;
    traffic.end().await?;
    cluster.end().await
}

/// Inserts a router that forwards only the cluster's port, and chooses random source ports for WireGuard.
fn move_behind_nat(host: &Namespace, public: &str) -> anyhow::Result<Namespace> {
    let router = Namespace::create()?;
    let path = router.path();
    let path = path.display();
    let on_host = format!(
        "ip link set u0 netns {path}
        ip link add lan type veth peer name lan netns {path}
        ip address add 172.30.0.2/24 dev lan; ip link set lan up
        ip route add default via 172.30.0.1"
    );
    shell(host, &on_host)?;
    let on_router = format!(
        "ip address add {public}/24 dev u0; ip link set u0 up
        ip address add 172.30.0.1/24 dev lan; ip link set lan up
        echo 1 > /proc/sys/net/ipv4/ip_forward
        nft add table ip nat
        nft add chain ip nat own '{{ type filter hook input priority 0; policy drop; }}'
        nft add chain ip nat in '{{ type nat hook prerouting priority -100; }}'
        nft add chain ip nat out '{{ type nat hook postrouting priority 100; }}'
        nft add rule ip nat in iifname u0 meta l4proto '{{ tcp, udp }}' th dport 9338 dnat to 172.30.0.2
        nft add rule ip nat out oifname u0 udp sport 9339 snat to {public} random
        nft add rule ip nat out oifname u0 snat to {public}"
    );
    shell(&router, &on_router)?;
    Ok(router)
}

/// Starts nodes on hosts with an IPv6 default route, which unprotected VXLAN packets would follow.
pub(super) async fn start(underlay: Underlay, count: usize) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::empty_on(WEFT, underlay)?;
    for at in 0..count {
        let router = "ip neighbour add fe80::1 lladdr 02:00:00:00:00:01 dev u0
            ip -6 route add default via fe80::1 dev u0
            echo 1 > /proc/sys/net/ipv6/conf/default/disable_ipv6";
        shell(cluster.underlay()?.host(at), router)?;
        cluster.add()?;
        cluster[at].set("WEFT_WIREGUARD", "userspace");
        match at {
            0 => cluster.init_at(at).await?,
            _ => cluster.join_at(at, 0).await?,
        }
    }
    cluster.until_members(count).await?;
    Ok(cluster)
}

/// Creates the network `app` with an endpoint on each of the first two nodes.
pub(super) async fn connect(cluster: &Cluster, flags: &[&str]) -> anyhow::Result<(Member, Member)> {
    cluster[1]
        .run(&[&["network", "create", "app"], flags].concat())
        .await?
        .done()?;
    until_synced(cluster, 0).await?;
    let here = join(cluster, 0, "app", "here").await?;
    let there = join(cluster, 1, "app", "there").await?;
    until_connected(&here, &there).await?;
    Ok((here, there))
}

async fn until_synced(cluster: &Cluster, at: usize) -> anyhow::Result<()> {
    until("the network is set up and synced", async || {
        let inspected = cluster[at]
            .run(&["network", "inspect", "app", "--wait"])
            .await?;
        Ok(Observation::when(inspected.code == Some(0), || {
            inspected.stderr
        }))
    })
    .await
}

/// Waits long enough for the repetition of a handshake.
pub(super) async fn until_connected(one: &Member, other: &Member) -> anyhow::Result<()> {
    until("the endpoints are connected", async || {
        Ok(Observation::when(one.reaches(other).await?, String::new))
    })
    .await
}

fn full_size_passes(from: &Member, to: &Member, mtu: u32) -> anyhow::Result<()> {
    let link = from.sandbox.ip(&["link", "show", "eth0"])?;
    ensure!(link.contains(&format!("mtu {mtu} ")), "{link}");
    let size = mtu - if to.address.is_ipv4() { 28 } else { 48 };
    shell(
        &from.sandbox,
        &format!("busybox ping -c 1 -W 1 -s {size} {}", to.address),
    )
}

async fn status_shows_the_peer(cluster: &Cluster) -> anyhow::Result<()> {
    let peers = encryption(cluster, 0).await?.peers;
    let [peer] = &peers[..] else {
        anyhow::bail!("{peers:?}")
    };
    ensure!(
        peer.handshake_age_s.is_some() && peer.sent_bytes.min(peer.received_bytes) > 1_370,
        "{peer:?}"
    );
    for command in [&["status"][..], &["network", "inspect", "app"]] {
        let shown = cluster[0].run(command).await?.stdout;
        ensure!(
            shown.contains("userspace") && shown.contains("n2: handshake"),
            "{shown}"
        );
    }
    let metrics = cluster[0].client().metrics().await?;
    for metric in [
        r#"weft_path_info{peer="n2",kind="direct"} 1"#,
        r#"weft_wireguard_info{implementation="userspace"} 1"#,
        r#"weft_wireguard_handshake_age_seconds{peer="n2"}"#,
        r#"weft_wireguard_sent_bytes_total{peer="n2"}"#,
        r#"weft_wireguard_received_bytes_total{peer="n2"}"#,
    ] {
        ensure!(metrics.contains(metric), "{metric} is missing: {metrics}");
    }
    Ok(())
}

async fn encryption(cluster: &Cluster, at: usize) -> anyhow::Result<EncryptionStatus> {
    cluster[at]
        .client()
        .status()
        .await?
        .encryption
        .context("no encryption in the status")
}

pub(super) async fn tcp_connection(from: &Member, to: &Member) -> anyhow::Result<[TcpStream; 2]> {
    let open = async |member: &Member| {
        run_in_namespace(File::open(member.sandbox.path())?, TcpSocket::new_v4).await
    };
    let server = open(to).await?;
    server.bind(to.echo)?;
    let server = server.listen(1)?;
    Ok([
        open(from).await?.connect(to.echo).await?,
        server.accept().await?.0,
    ])
}

pub(super) async fn transfer([client, server]: &mut [TcpStream; 2]) -> anyhow::Result<()> {
    let sent: Vec<u8> = (0..251).cycle().take(1 << 20).collect();
    let mut received = vec![0; sent.len()];
    let both =
        async { tokio::try_join!(client.write_all(&sent), server.read_exact(&mut received)) };
    timeout(DEADLINE, both).await??;
    ensure!(received == sent, "the data was changed");
    Ok(())
}

pub(super) fn shell(namespace: &Namespace, script: &str) -> anyhow::Result<()> {
    inside(&namespace.path(), &["sh", "-ec", script]).map(drop)
}
