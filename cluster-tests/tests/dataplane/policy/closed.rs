//! The policy fails closed, and ends only the connections without a permission.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    io::{Read, Write},
    net::{IpAddr, TcpListener, TcpStream},
    process::Stdio,
};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{
    Cluster, Namespace, Observation, Origin, Underlay, inside, open_in, run, udp_in, until,
};
use serde_json::json;
use tokio::{net::TcpSocket, time::timeout};

use super::{Container, SILENCE, TCP, reaches};
use crate::{
    WEFT,
    servers::{
        EXPECTED, ask, connect, create_network, echo, failure, flow, set_labels, until_refused,
        until_reported, weft,
    },
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn only_a_removed_permission_ends_a_connection() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    create_network(&cluster, "--ipv6").await?;
    // The permission in the other direction must not keep a connection open.
    let web = Container::start(&cluster[0], "web", "web", "any").await?;
    let label = "web:80, web:80/udp, web:7000, web:50051";
    let db = Container::start(&cluster[1], "db", "db", label).await?;
    web.until_reaches(&db, 80, true).await?;
    let place = cluster[0].namespaces().join("1");
    let rules = || inside(&place, &["nft", "list", "ruleset"]);
    ensure!(!rules()?.contains("weft-policy"));
    let mut listeners = BTreeMap::new();
    let mut pairs = Vec::new();
    for (client, server) in [
        (40_001, 7_000),
        (20_001, 7_000),
        (40_002, 50_051),
        (40_003, 7_001),
        (90, 50_052),
    ] {
        pairs.push((
            open_pair((&web, client), (&db, server), &mut listeners).await?,
            label.contains(&server.to_string()),
        ));
    }
    let mut open = Vec::new();
    for address in &db.addresses {
        open.push(connect(&web.sandbox, (*address, 80))?.1);
    }

    weft(&cluster[0], "network update app -o weft.policy=enforce").await?;

    // These connections were not tracked, and their servers send first.
    for ((client, server), is_permitted) in &pairs {
        let exchanged = send(server, client).and_then(|()| send(client, server));
        assert_eq!(exchanged.is_ok(), *is_permitted, "{client:?}");
    }
    ensure!(rules()?.contains("weft-policy"));
    for address in &db.addresses {
        ask(&flow(&web.sandbox, (*address, 80))?, 8_000).await?;
        until_refused(&web.sandbox, (*address, 81)).await?;
    }
    for at in [0, 1] {
        cluster[at].kill().await?;
        cluster[at].start()?;
        cluster[at].until_ready().await?;
        cluster.until_members(2).await?;
        open.iter().try_for_each(|stream| echo(stream, 2_000_000))?;
    }

    // Also if only one of the two nodes learns of it.
    cluster[0].kill().await?;
    set_labels(&cluster[1], "app", "db", &[("weft.allow", "web:81")]).await?;
    web.until_reaches(&db, 80, false).await?;
    ensure!(open.iter().all(|stream| echo(stream, 1).is_err()));
    cluster[0].start()?;
    cluster[0].until_ready().await?;
    web.until_reaches(&db, 81, true).await?;

    for change in ["flush ruleset", "flush chain inet weft-policy forward"] {
        inside(&place, &["nft", change])?;
        until("the rules are restored", async || {
            Ok(Observation::when(rules()?.contains("reject"), String::new))
        })
        .await?;
    }
    cluster.until_members(2).await?;
    cluster.until_leader().await?;
    weft(
        &cluster[0],
        "network update app --remove-option weft.policy",
    )
    .await?;
    ensure!(!rules()?.contains("weft-policy"));
    web.until_reaches(&db, 80, true).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, nft and busybox"]
async fn container_cannot_use_the_addresses_of_another() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    create_network(&cluster, "--ipv6 -o weft.policy=audit").await?;
    let web = Container::start(&cluster[0], "web", "web", "").await?;
    let other = Container::start(&cluster[0], "other", "other", "").await?;
    let near = Container::start(&cluster[0], "near", "db", "web").await?;
    let far = Container::start(&cluster[1], "far", "db", "web").await?;
    let origin = Origin::new(other.sandbox.path());
    let arrives = async |origin: &Origin, db: &Container, to: IpAddr| {
        let inbox = udp_in(db.sandbox.path(), (to, 0).into())?;
        origin.send(inbox.local_addr()?, &[b"forged"])?;
        anyhow::Ok(timeout(SILENCE, inbox.recv(&mut [0; 16])).await.is_ok())
    };

    // The mode `audit` is the control.
    for (mode, expected) in [("audit", true), ("enforce", false)] {
        let update = format!("network update app -o weft.policy={mode}");
        weft(&cluster[0], &update).await?;
        for db in [&near, &far] {
            other.until_reaches(db, 80, expected).await?;
            for (source, to) in web.addresses.iter().zip(&db.addresses) {
                assert_eq!(arrives(&origin.forging(*source), db, *to).await?, expected);
            }
        }
    }
    let denied = cluster[1].run_line("policy denied").await?;
    let forged = format!("impossible: from {}", web.addresses[1]);
    ensure!(denied.done()?.contains(&forged), "{denied:?}");

    let claim = format!(
        "sysctl -q net.ipv4.conf.eth0.arp_notify=1 net.ipv6.conf.eth0.ndisc_notify=1
         ip address add {0}/24 dev eth0; ip address add {1}/64 dev eth0 nodad
         busybox arping -c 1 -U -I eth0 {0} || true
         ip link set eth0 address {2}",
        web.addresses[0], web.addresses[1], web.mac
    );
    web.until_reaches(&near, 80, true).await?;
    inside(&other.sandbox.path(), &["sh", "-ec", &claim])?;

    for (source, to) in web.addresses.iter().zip(&near.addresses) {
        ensure!(!arrives(&origin.forging(*source), &near, *to).await?);
        for db in [&near, &far] {
            let to = db.addresses[usize::from(to.is_ipv6())];
            assert_eq!(connect(&web.sandbox, (to, 80))?.0.client, *source);
        }
    }
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn audit_passes_routed_packets_and_no_mode_uses_up_hops() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    create_network(&cluster, "-o weft.policy=audit").await?;
    let client = Container::start(&cluster[0], "client", "client", "").await?;
    let router = Container::start(&cluster[1], "router", "router", "").await?;
    let behind = IpAddr::from([192, 0, 2, 1]);
    let via = router.addresses[0].to_string();
    router
        .sandbox
        .ip(&["address", "add", "192.0.2.1/32", "dev", "eth0"])?;
    client
        .sandbox
        .ip(&["route", "add", "192.0.2.1", "via", &via])?;
    client.until_reaches(&router, 80, true).await?;

    connect(&client.sandbox, (behind, 80))?;

    let denied = cluster[0].run_line("policy denied").await?;
    ensure!(denied.done()?.contains("192.0.2.1"), "{denied:?}");

    // Neighbours may rely on the time to live.
    let update = "network update app -o weft.policy=enforce -o weft.allow=client";
    weft(&cluster[0], update).await?;
    let only_neighbours = "table ip test { chain in { type filter hook input priority 0; udp dport 81 ip ttl != 255 drop; }; }";
    inside(&router.sandbox.path(), &["nft", only_neighbours])?;
    for (port, hops) in [(80, 1), (80, 2), (80, 3), (81, 255)] {
        let socket = flow(&client.sandbox, (router.addresses[0], port))?;
        socket.set_ttl(hops)?;
        ask(&socket, 1).await?;
    }
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn unknown_and_invalid_labels_permit_no_connection() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    create_network(&cluster, "-o weft.policy=enforce").await?;
    let web = Container::start(&cluster[0], "web", "web", "").await?;
    let db = Container::start(&cluster[1], "db", "db", "web:80").await?;
    let to = (db.addresses[0], 80);
    web.until_reaches(&db, 80, true).await?;

    // As between the start of a container and the report of its labels: the connection waits.
    set_labels(&cluster[1], "app", "db", &[("weft.pending", "")]).await?;
    until_reported(
        &cluster[1],
        "labels of container db in network app are unknown",
    )
    .await?;
    assert_eq!(
        failure(&web.sandbox, to)?,
        Some(std::io::ErrorKind::TimedOut)
    );
    set_labels(&cluster[1], "app", "db", &[("weft.allow", "web:80,81")]).await?;
    until_refused(&web.sandbox, to).await?;
    until_reported(&cluster[1], "the port 81 has no source").await?;
    assert_ne!(cluster[1].run_line("status --check").await?.code, Some(0));

    // CNI has the label before the first packet.
    let sandbox = Namespace::create()?;
    let _server = crate::servers::serve(&sandbox, "cni", 80)?;
    let labels = json!([{ "key": "weft.allow", "value": "web:80" }]);
    let configuration = json!({ "cniVersion": "1.1.0", "name": "app", "type": "weft", "args": { "cni": { "labels": labels } } });
    let mut plugin = cluster[1].weft();
    plugin
        .envs([
            ("CNI_COMMAND", "ADD"),
            ("CNI_CONTAINERID", "cni"),
            ("CNI_IFNAME", "eth0"),
        ])
        .env("CNI_NETNS", sandbox.path());
    let added = run(plugin.into(), configuration.to_string().as_bytes()).await?;
    let added: serde_json::Value = added.json()?;
    let address = added["ips"][0]["address"]
        .as_str()
        .and_then(|text| text.split_once('/'));
    let to = (address.context("no address")?.0.parse()?, 80);
    ensure!(!reaches(&db.sandbox, TCP, to).await?);
    connect(&web.sandbox, to)?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn node_that_cannot_install_the_rules_refuses_endpoints() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    create_network(&cluster, "").await?;
    let _web = Container::start(&cluster[0], "web", "web", "").await?;
    // The kernel lets no other process change a table with an owner.
    let place = cluster[0].namespaces().join("1");
    let mut owner = tokio::process::Command::new("nsenter");
    owner.arg(format!("--net={}", place.display()));
    owner.args(["nft", "--interactive"]).kill_on_drop(true);
    let mut owner = owner.stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
    let input = owner.stdin.as_mut().context("no input")?;
    let table = b"add table inet weft-policy { flags owner; }\n";
    tokio::io::AsyncWriteExt::write_all(input, table).await?;
    until("the table exists", async || {
        let tables = inside(&place, &["nft", "list", "tables"])?;
        Ok(Observation::when(tables.contains("weft-policy"), || tables))
    })
    .await?;

    let updated = cluster[0].run_line("network update app -o weft.policy=enforce");
    updated.await?.refused(6, &["cannot install the policy"])?;
    let joined = cluster[0].run_line("endpoint create app db --join").await?;

    ensure!(
        joined.stderr.contains("cannot install the policy"),
        "{joined:?}"
    );
    assert_eq!(cluster[0].client().endpoints(Some("app")).await?.len(), 1);
    until_reported(&cluster[0], "cannot install the policy").await?;
    owner.kill().await?;
    weft(&cluster[0], "endpoint create app db --join").await?;
    cluster.end().await
}

/// Returns the client's and the server's end of a connection between two ports, and keeps the server listening.
async fn open_pair(
    (client, from): (&Container, u16),
    (server, to): (&Container, u16),
    listeners: &mut BTreeMap<u16, TcpListener>,
) -> anyhow::Result<(TcpStream, TcpStream)> {
    let address = (server.addresses[0], to);
    let listener = match listeners.entry(to) {
        Entry::Occupied(listener) => listener.into_mut(),
        Entry::Vacant(place) => place.insert(open_in(server.sandbox.path(), move || {
            TcpListener::bind(address)
        })?),
    };
    let socket = open_in(client.sandbox.path(), TcpSocket::new_v4)?;
    socket.bind((client.addresses[0], from).into())?;
    let opened = socket.connect(address.into()).await?.into_std()?;
    opened.set_nonblocking(false)?;
    Ok((opened, listener.accept()?.0))
}

fn send(mut from: &TcpStream, mut to: &TcpStream) -> anyhow::Result<()> {
    from.write_all(b"x")?;
    to.set_read_timeout(Some(EXPECTED))?;
    Ok(to.read_exact(&mut [0])?)
}
