//! Replies pass, also if they are late or their flow is older than the policy.

use std::{
    io::ErrorKind,
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
};

use anyhow::{Context, ensure};
use cluster_tests::cluster::{Cluster, Observation, Underlay, inside, open_in, udp_in, until};
use tokio::{
    net::UdpSocket,
    time::{sleep, timeout},
};

use super::{Container, SILENCE};
use crate::{
    WEFT,
    servers::{EXPECTED, create_network, set_labels, weft},
};

/// A port below the ephemeral range, and one that looks ephemeral.
const LOW_PORT: u16 = 7_000;
const HIGH_PORT: u16 = 61_500;
const BOTH_PORTS: &str = "web:80, web:7000/udp, web:61500/udp";

/// The unconnected sockets of a flow.
struct UdpPair {
    client: UdpSocket,
    server: UdpSocket,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn older_udp_flow_continues_until_its_permission_is_removed() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    create_network(&cluster, "--ipv6").await?;
    let web = Container::start(&cluster[0], "web", "web", "").await?;
    let near = Container::start(&cluster[0], "near", "near", "web").await?;
    let far = Container::start(&cluster[1], "far", "far", BOTH_PORTS).await?;
    web.until_reaches(&near, 80, true).await?;
    web.until_reaches(&far, 80, true).await?;
    let mut pairs = open_pairs(&web, &far, &[LOW_PORT, HIGH_PORT]).await?;
    pairs.extend(open_pairs(&web, &near, &[LOW_PORT]).await?);
    // Neither the ports nor the label show the server of these flows, so the audit lists them.
    let ambiguous = open_pairs(&web, &near, &[HIGH_PORT]).await?;

    weft(&cluster[0], "network update app -o weft.policy=audit").await?;
    for pair in &pairs {
        deliver(&pair.server, &pair.client).await?;
    }
    let denied = cluster[0].run_line("policy denied").await?;
    ensure!(!denied.done()?.contains("/udp"), "{denied:?}");

    pairs.extend(ambiguous);
    let mut bystanders = Vec::new();
    for pair in &pairs {
        deliver(&pair.server, &pair.client).await?;
        let address = SocketAddr::new(pair.client.local_addr()?.ip(), 0);
        let bystander = udp_in(web.sandbox.path(), address)?;
        deliver(&pair.server, &bystander).await?;
        bystanders.push((&pair.server, bystander));
    }
    weft(&cluster[0], "network update app -o weft.policy=enforce").await?;
    for pair in &pairs {
        pair.exchange().await?;
    }
    // The client has never sent from these ports.
    let unasked: Vec<_> = bystanders.iter().map(|(from, to)| (*from, to)).collect();
    ensure_refused(&unasked).await?;

    for (at, name, server) in [(0, "near", &near), (1, "far", &far)] {
        set_labels(&cluster[at], "app", name, &[("weft.allow", "web:81")]).await?;
        web.until_reaches(server, 80, false).await?;
    }
    ensure_ended(&pairs).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn only_its_client_resumes_an_untracked_udp_flow() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    create_network(&cluster, "--ipv6").await?;
    let web = Container::start(&cluster[0], "web", "web", "").await?;
    let db = Container::start(&cluster[1], "db", "db", BOTH_PORTS).await?;
    web.until_reaches(&db, 80, true).await?;
    let pairs = open_pairs(&web, &db, &[LOW_PORT, HIGH_PORT]).await?;

    weft(&cluster[0], "network update app -o weft.policy=enforce").await?;

    let replies: Vec<_> = pairs
        .iter()
        .map(|pair| (&pair.server, &pair.client))
        .collect();
    ensure_refused(&replies).await?;
    for pair in &pairs {
        pair.exchange().await?;
    }

    // The permission in the other direction must not keep a flow open.
    set_labels(&cluster[0], "app", "web", &[("weft.allow", "any")]).await?;
    db.until_reaches(&web, 80, true).await?;
    set_labels(&cluster[1], "app", "db", &[("weft.allow", "web:81")]).await?;
    web.until_reaches(&db, 80, false).await?;
    ensure_ended(&pairs).await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip and nft"]
async fn both_hosts_wait_for_a_late_reply() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(2)?, 2).await?;
    create_network(&cluster, "-o weft.policy=enforce").await?;
    let web = Container::start(&cluster[0], "web", "web", "").await?;
    let db = Container::start(&cluster[1], "db", "db", "web").await?;
    web.until_reaches(&db, 80, true).await?;
    let address = SocketAddr::new(db.addresses[0], LOW_PORT);
    let _listener = open_in(db.sandbox.path(), move || TcpListener::bind(address))?;
    let stream = open_in(web.sandbox.path(), move || {
        TcpStream::connect_timeout(&address, EXPECTED)
    })?;
    let pair = UdpPair {
        client: udp_in(web.sandbox.path(), (web.addresses[0], 0).into())?,
        server: udp_in(db.sandbox.path(), address)?,
    };

    stream.shutdown(Shutdown::Write)?;
    until("the half-closed connection has two hours", async || {
        has_time_left(&cluster, "CLOSE_WAIT", 7_200)
    })
    .await?;

    deliver(&pair.client, &pair.server).await?;
    until("the unanswered flow has two minutes", async || {
        has_time_left(&cluster, "udp", 100)
    })
    .await?;

    // The kernel treats a flow as a stream after two seconds.
    until("the stream has five minutes", async || {
        pair.exchange().await?;
        has_time_left(&cluster, "udp", 280)
    })
    .await?;
    cluster.end().await
}

impl UdpPair {
    async fn exchange(&self) -> anyhow::Result<()> {
        deliver(&self.client, &self.server).await?;
        deliver(&self.server, &self.client).await
    }
}

/// Starts a flow to each of these ports in each family.
async fn open_pairs(
    client: &Container,
    server: &Container,
    ports: &[u16],
) -> anyhow::Result<Vec<UdpPair>> {
    let mut pairs = Vec::new();
    for (from, to) in client.addresses.iter().zip(&server.addresses) {
        for port in ports {
            let pair = UdpPair {
                client: udp_in(client.sandbox.path(), (*from, 0).into())?,
                server: udp_in(server.sandbox.path(), (*to, *port).into())?,
            };
            pair.exchange().await?;
            pairs.push(pair);
        }
    }
    Ok(pairs)
}

async fn deliver(from: &UdpSocket, to: &UdpSocket) -> anyhow::Result<()> {
    from.send_to(b"x", to.local_addr()?).await?;
    let received = timeout(EXPECTED, to.recv(&mut [0; 16])).await;
    received.with_context(|| format!("{from:?} does not reach {to:?}"))??;
    Ok(())
}

/// Sends a datagram from each first socket to the second one, and fails if one arrives.
async fn ensure_refused(paths: &[(&UdpSocket, &UdpSocket)]) -> anyhow::Result<()> {
    for (from, to) in paths {
        from.send_to(b"x", to.local_addr()?).await?;
    }
    sleep(SILENCE).await;
    for (from, to) in paths {
        let received = to.try_recv(&mut [0; 16]).map_err(|error| error.kind());
        ensure!(
            received == Err(ErrorKind::WouldBlock),
            "{from:?} reaches {to:?}"
        );
    }
    Ok(())
}

async fn ensure_ended(pairs: &[UdpPair]) -> anyhow::Result<()> {
    let mut paths = Vec::new();
    for UdpPair { client, server } in pairs {
        paths.extend([(server, client), (client, server)]);
    }
    ensure_refused(&paths).await
}

/// Checks the remaining seconds of the conntrack entry for [`LOW_PORT`] that contains a word, on both hosts.
fn has_time_left(cluster: &Cluster, word: &str, seconds: u32) -> anyhow::Result<Observation<()>> {
    let port = format!("dport={LOW_PORT} ");
    for at in [0, 1] {
        let place = cluster[at].namespaces().join("1");
        let table = inside(&place, &["cat", "/proc/net/nf_conntrack"])?;
        let entry = table
            .lines()
            .find(|line| line.contains(word) && line.contains(&port));
        let left = entry.and_then(|line| line.split_whitespace().nth(4)?.parse::<u32>().ok());
        if left.is_none_or(|left| left < seconds) {
            return Ok(Observation::NotYet(table));
        }
    }
    Ok(Observation::Satisfied(()))
}
