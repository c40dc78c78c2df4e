//! Which backend gets a connection: shares, nearby ones, those that do not listen, and the labels that decide it.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    time::Duration,
};

use anyhow::ensure;
use cluster_tests::cluster::{
    Cluster, Namespace, Node, Observation, Underlay, inside, open_in, until, until_within,
};

use super::{
    WEFT, join,
    servers::{
        Backend, EXPECTED, addresses, ask, connect, create_network, flow, serve, set_labels,
        until_refused, until_reported, until_served_by, weft,
    },
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and ip"]
async fn equal_backends_get_equal_shares_and_a_closed_one_costs_no_request() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 2).await?;
    create_network(&cluster, "").await?;
    let names = ["a", "b", "c", "d"];
    let mut backends = Vec::new();
    for (number, name) in names.into_iter().enumerate() {
        backends.push(Backend::start(&cluster[number % 2], name).await?);
    }
    let client = join(&cluster, 0, "app", "client").await?;
    let service = weft(
        &cluster[0],
        "service create app web -p 8080-8081:80-81 -p 8081:81/udp",
    )
    .await?;
    let underlay = cluster.underlay()?;
    let outside = underlay.host(2);
    let entry = underlay.address(0);

    // With 8,000 random choices, a tenth of a share is five standard deviations.
    for (from, to, count) in [
        (outside, (entry, 8080), 400),
        (&client.sandbox, (addresses(&service)?[0], 80), 8_000),
    ] {
        until("all backends answer", async || {
            let shares = shares(from, to, 40)?;
            Ok(Observation::when(shares.len() == names.len(), || {
                format!("{shares:?}")
            }))
        })
        .await?;
        let shares = shares(from, to, count)?;
        ensure!(
            shares
                .values()
                .all(|share| share.abs_diff(count / 4) <= count / 40),
            "{shares:?}"
        );
    }
    let _only = serve(&backends[1].sandbox, "only", 81)?;
    assert_eq!(
        shares(outside, (entry, 8081), 40)?,
        [("only".to_owned(), 40)].into()
    );
    for _ in 0..4 {
        let flow = flow(outside, (entry, 8081))?;
        flow.set_read_timeout(Some(EXPECTED))?;
        flow.send(b"1")?;
        flow.recv(&mut [0; 100])?;
    }
    ensure!(
        cluster[0]
            .run_line("service ls")
            .await?
            .done()?
            .contains("8080-8081:80-81/tcp")
    );
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, ip and nft"]
async fn first_refusal_at_a_service_address_selects_another_backend() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    create_network(&cluster, "").await?;
    let backend = Backend::start(&cluster[0], "box").await?;
    let client = join(&cluster, 0, "app", "client").await?;
    let web = (
        addresses(&weft(&cluster[0], "service create app web").await?)?[0],
        80,
    );
    until_served_by(&client.sandbox, web, &["box"]).await?;

    let once = "add table ip own; add chain ip own in { type filter hook input priority 0; }
        add rule ip own in tcp flags syn limit rate 1/hour burst 1 packets reject with tcp reset";
    inside(&backend.sandbox.path(), &["nft", once])?;

    assert_eq!(connect(&client.sandbox, web)?.0.server, "box");
    until_refused(&client.sandbox, (web.0, 81)).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and ip"]
async fn nearest_ready_backends_get_all_connections() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(4)?, 3).await?;
    create_network(&cluster, "--container-labels traefik.").await?;
    let names = ["own", "zone", "far"];
    let mut backends = Vec::new();
    for (at, name) in names.into_iter().enumerate() {
        weft(&cluster[at], &format!("node label zone={}", at / 2)).await?;
        backends.push(Backend::start(&cluster[at], name).await?);
    }
    let client = join(&cluster, 0, "app", "client").await?;
    let prefer = async |value| {
        let labels = [
            ("weft.service", "web"),
            ("weft.publish", "8080:80,8080:80/udp"),
            ("weft.prefer", value),
            ("traefik.http.services.web.loadbalancer.server.port", "80"),
        ];
        for (at, name) in names.into_iter().enumerate() {
            set_labels(&cluster[at], "app", name, &labels).await?;
        }
        until_address(&cluster[0], "web").await
    };
    let web = (prefer("zone").await?, 80);
    let underlay = cluster.underlay()?;
    let paths = [
        (&client.sandbox, web),
        (underlay.host(3), (underlay.address(0), 8080)),
    ];
    let until_only = async |servers: &[&str]| {
        for (from, to) in paths {
            until_served_by(from, to, servers).await?;
            let server = ask(&flow(from, to)?, 1).await?.server;
            ensure!(servers.contains(&&*server), "UDP reaches {server}");
        }
        let socket = cluster[0].client().socket().display().to_string();
        let document = inside(
            &underlay.host(0).path(),
            &[
                "curl",
                "-s",
                "--unix-socket",
                &socket,
                "http://weft/v1/discovery/traefik",
            ],
        )?;
        ensure!(
            document.matches("\"url\"").count() == servers.len(),
            "{document}"
        );
        Ok(())
    };

    until_only(&["own", "zone"]).await?;
    prefer("Node").await?;
    until_only(&["own"]).await?;
    weft(&cluster[0], "endpoint drain web").await?;
    until_only(&["zone"]).await?;
    weft(&cluster[1], "endpoint rm app zone").await?;
    until_only(&["far"]).await?;
    weft(&cluster[0], "endpoint drain web --undo").await?;
    until_only(&["own"]).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and ip"]
async fn service_from_labels_returns_with_its_address() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(3)?, 2).await?;
    create_network(&cluster, "").await?;
    let _backend = Backend::start(&cluster[0], "box").await?;
    let node = &cluster[0];
    let underlay = cluster.underlay()?;
    let client = underlay.host(2);
    let on = underlay.address(1).to_string();
    let labels = [
        ("weft.service", "shop"),
        ("weft.publish", "8079-8080:79-80"),
        ("weft.on", &on),
    ];
    set_labels(node, "app", "box", &labels).await?;
    let address = until_address(node, "shop").await?;
    until_served_by(client, (underlay.address(1), 8080), &["box"]).await?;
    until_refused(client, (underlay.address(0), 8080)).await?;

    set_labels(
        node,
        "app",
        "box",
        &[("weft.service", "shop"), ("weft.prefer", "rack")],
    )
    .await?;
    until_reported(
        &cluster[1],
        "labels of container box on node n1 have no effect: the label weft.prefer",
    )
    .await?;
    until_within(
        Duration::from_secs(120),
        "the service is removed",
        async || {
            let services = node.client().services(None).await?;
            Ok(Observation::when(services.is_empty(), || {
                format!("{services:?}")
            }))
        },
    )
    .await?;
    let other = addresses(&weft(node, "service create app other --publish 8079").await?)?;
    ensure!(other != [address]);
    weft(node, "service rm app other").await?;
    set_labels(node, "app", "box", &labels).await?;

    assert_eq!(until_address(node, "shop").await?, address);
    until_served_by(client, (underlay.address(1), 8080), &["box"]).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, ip and nft"]
async fn udp_server_calls_a_new_peer_through_its_default_route() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 1).await?;
    create_network(&cluster, "").await?;
    let backend = Backend::start(&cluster[0], "box").await?;
    let sandbox = backend.sandbox.path();
    let peer = Namespace::create()?;
    backend.sandbox.ip(&[
        "link",
        "set",
        "nowhere",
        "netns",
        &peer.path().display().to_string(),
    ])?;
    let script = "ip address add 172.18.0.1/16 dev nowhere; ip address add 203.0.113.7/32 dev lo; ip link set nowhere up";
    inside(&peer.path(), &["sh", "-ec", script])?;
    let bind = |place, address: &'static str| {
        let socket = open_in(place, move || UdpSocket::bind(address))?;
        anyhow::Ok(socket.set_read_timeout(Some(EXPECTED)).map(|()| socket)?)
    };
    let server = bind(sandbox.clone(), "0.0.0.0:5060")?;
    let callee = bind(peer.path(), "203.0.113.7:5060")?;
    weft(&cluster[0], "service create app web --publish 5060/udp").await?;
    let underlay = cluster.underlay()?;
    let client = flow(underlay.host(1), (underlay.address(0), 5060))?;

    server.send_to(b"call", callee.local_addr()?)?;
    let (_, caller) = callee.recv_from(&mut [0; 10])?;
    callee.send_to(b"answer", caller)?;
    server.recv(&mut [0; 10])?;
    client.set_read_timeout(Some(EXPECTED))?;
    client.send(b"request")?;
    server.send_to(b"reply", server.recv_from(&mut [0; 10])?.1)?;
    client.recv(&mut [0; 10])?;

    assert_eq!(caller, SocketAddr::from(([172, 18, 0, 2], 5060)));
    weft(&cluster[0], "service rm app web").await?;
    let left = inside(&sandbox, &["sh", "-c", "nft list tables; ip rule"])?;
    ensure!(
        !left.contains("weft-replies") && !left.contains("32699"),
        "{left}"
    );
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and ip"]
async fn drain_counts_connections_without_a_service_or_fails() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    create_network(&cluster, "").await?;
    let node = &cluster[0];
    let backend = Backend::start(node, "box").await?;
    let client = join(&cluster, 0, "app", "client").await?;
    weft(node, "endpoint create app unplaced --join").await?;
    let open = connect(&client.sandbox, (backend.addresses[0], 80))?;

    node.run_line("endpoint drain box --wait --timeout 1s")
        .await?
        .refused(6, &["still has 1"])?;
    let unknown = node.run_line("endpoint drain unplaced --wait").await?;

    ensure!(
        unknown.done().is_err() && unknown.stderr.contains("cannot count"),
        "{unknown:?}"
    );
    drop(open);
    weft(node, "endpoint drain box --wait").await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and ip"]
async fn drain_does_not_wait_for_a_client_whose_server_has_closed() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    create_network(&cluster, "--ipv6").await?;
    let node = &cluster[0];
    let service = addresses(&weft(node, "service create app web").await?)?;
    let backend = Backend::start(node, "box").await?;
    let client = join(&cluster, 0, "app", "client").await?.sandbox;
    let listener = open_in(backend.sandbox.path(), || TcpListener::bind("[::]:81"))?;
    let (mut pool, mut accepted) = (Vec::new(), Vec::new());
    for address in service {
        until_served_by(&client, (address, 80), &["box"]).await?;
        pool.push(open_in(client.path(), move || {
            TcpStream::connect((address, 81))
        })?);
        accepted.push(listener.accept()?);
    }
    node.run_line("endpoint drain box --wait --timeout 1s")
        .await?
        .refused(6, &["still has 2"])?;

    drop(accepted);

    // The kernel would forget these connections after 60 s.
    weft(node, "endpoint drain box --wait --timeout 30s").await?;
    drop(pool);
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and ip"]
async fn backend_with_a_new_target_port_serves_beside_the_former_ones() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 1).await?;
    create_network(&cluster, "").await?;
    let node = &cluster[0];
    let underlay = cluster.underlay()?;
    let client = underlay.host(1);
    let entry = (underlay.address(0), 8080);
    let _old = Backend::start(node, "old").await?;
    let new = Backend::start(node, "new").await?;
    let _moved = serve(&new.sandbox, "moved", 81)?;
    let label = async |name, ports| {
        let labels = [
            ("com.docker.compose.project", "shop"),
            ("com.docker.compose.service", "web"),
            ("weft.publish", ports),
        ];
        set_labels(node, "app", name, &labels).await
    };
    label("old", "8080:80").await?;
    until_served_by(client, entry, &["old"]).await?;

    label("new", "8080:81").await?;

    until_served_by(client, entry, &["moved", "old"]).await?;
    cluster.end().await
}

/// Returns the number of connections that each server has got.
fn shares(
    from: &Namespace,
    to: (IpAddr, u16),
    count: usize,
) -> anyhow::Result<BTreeMap<String, usize>> {
    let mut shares = BTreeMap::new();
    for _ in 0..count {
        *shares.entry(connect(from, to)?.0.server).or_default() += 1;
    }
    Ok(shares)
}

async fn until_address(node: &Node, service: &str) -> anyhow::Result<IpAddr> {
    until("the service exists", async || {
        Ok(Observation::Satisfied(
            node.client().service("app", service).await?.addresses[0],
        ))
    })
    .await
}
