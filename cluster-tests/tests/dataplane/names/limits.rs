//! One sender or one name server cannot use up what the others need.

use std::{
    io::{ErrorKind, Write},
    net::{IpAddr, SocketAddr, TcpStream, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use anyhow::ensure;
use cluster_tests::cluster::{Cluster, Namespace, Observation, Underlay, open_in, udp_in, until};
use nix::sys::signal::Signal;

use super::{MISSING, OWN_CODE, addresses, ask, name_server, name_server_at, query, until_found};
use crate::{WEFT, away::dns_process, create, join};

/// More than the limits for the queries that wait for one resolver of the host, and for connections.
const QUERIES: usize = 300;
const CONNECTIONS: usize = 140;
/// More than the limit for all containers.
const QUERIES_OF_ALL: usize = 4_200;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn sandbox_that_floods_its_server_does_not_stop_the_names_of_others() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    cluster.create_network(0, "app").await?;
    cluster.create_network(0, "other").await?;
    let client = join(&cluster, 0, "app", "client").await?;
    let noisy = join(&cluster, 0, "other", "noisy").await?;
    until_found(&client.sandbox, "client", &client).await?;
    let process = dns_process(&cluster, 0).await?;

    for message in [query("noisy")?.to_vec()?, many_questions()] {
        let _flood = Flood::start(&noisy.sandbox, MISSING[0].parse()?, message)?;
        for is_tcp in [false, true].repeat(10) {
            let answer = ask(&client.sandbox, MISSING[0], query("client")?, is_tcp).await?;
            ensure!(addresses(&answer) == [client.address], "{answer}");
        }
    }

    until_counted(&cluster, "message_size").await?;
    ensure!(dns_process(&cluster, 0).await? == process);
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn dead_name_server_does_not_block_a_healthy_one() -> anyhow::Result<()> {
    let cluster = Cluster::start_on(WEFT, Underlay::create(1)?, 1).await?;
    create(&cluster, "app", &["10.7.0.0/24", "fd00:7::/64"]).await?;
    let client = join(&cluster, 0, "app", "client").await?;
    let live = join(&cluster, 0, "app", "live").await?;
    let _server = name_server(&live)?;
    until_found(&client.sandbox, "live", &live).await?;
    let _silent = udp_in(client.sandbox.path(), "[::]:53".parse()?)?;

    // While slots are free, no query is refused. The answers would have arrived before that for the last known name.
    let burst = send_queries(&client.sandbox, "127.0.0.1", "client", QUERIES).await?;
    burst.set_nonblocking(true)?;
    let refusal = burst.recv(&mut [0; 512]).map_err(|error| error.kind());
    ensure!(refusal == Err(ErrorKind::WouldBlock), "{refusal:?}");

    for dead in ["127.0.0.1", "::1"] {
        send_queries(&client.sandbox, dead, "client", QUERIES_OF_ALL).await?;
        let _idle = connect(&client.sandbox, dead)?;

        let server = live.address.to_string();
        let forwarded = ask(&client.sandbox, &server, query("www.example")?, false).await?;
        let over_tcp = ask(&client.sandbox, &server, query("live")?, true).await?;

        ensure!(forwarded.metadata.response_code == OWN_CODE, "{forwarded}");
        ensure!(addresses(&over_tcp) == [live.address], "{over_tcp}");
    }

    until_counted(&cluster, "all_containers").await?;
    until_counted(&cluster, "connections").await?;
    cluster.end().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and ip"]
async fn one_sender_does_not_use_up_the_server_on_the_host() -> anyhow::Result<()> {
    let mut cluster = Cluster::empty_on(WEFT, Underlay::create(2)?)?;
    let at = cluster.add()?;
    let underlay = cluster.underlay()?;
    let server = underlay.address(0);
    let other = underlay.address(1);
    let _silent = udp_in(underlay.host(1).path(), (other, 53).into())?;
    cluster[at].set("WEFT_DNS", &server.to_string());
    cluster[at].set("WEFT_DNS_ALLOW", &other.to_string());
    cluster[at].set("WEFT_DNS_UPSTREAM", &format!("{other}:53,127.0.0.1:53"));
    cluster.init_at(at).await?;
    cluster.create_network(at, "app").await?;
    let db = join(&cluster, at, "app", "db").await?;
    let host = cluster.underlay()?.host(0);
    let noisy = cluster.underlay()?.host(1);
    let _resolver = name_server_at(host, "127.0.0.1:53")?;
    let address = server.to_string();

    let _idle = connect(noisy, &address)?;
    let over_tcp = ask(host, &address, query("db.app")?, true).await?;
    send_queries(noisy, &address, "db.app", QUERIES).await?;
    let forwarded = ask(host, &address, query("www.example")?, false).await?;

    ensure!(addresses(&over_tcp) == [db.address], "{over_tcp}");
    ensure!(forwarded.metadata.response_code == OWN_CODE, "{forwarded}");
    until_counted(&cluster, "connections").await?;
    until_counted(&cluster, "waiting_queries").await?;

    // The datagrams of the other sender arrive first, and are more than the backlog.
    cluster[at].signal(Signal::SIGSTOP)?;
    let burst = connected(noisy, server)?;
    let own = connected(host, server)?;
    let message = query("db.app")?.to_vec()?;
    for _ in 0..2_000 {
        burst.send(&message)?;
    }
    own.send(&message)?;
    cluster[at].signal(Signal::SIGCONT)?;

    own.recv(&mut [0; 512])?;
    until_counted(&cluster, "backlog").await?;
    cluster.end().await
}

/// Sends a message over UDP and TCP as fast as possible, until it is dropped.
struct Flood(Arc<AtomicBool>);

impl Flood {
    fn start(from: &Namespace, server: IpAddr, message: Vec<u8>) -> anyhow::Result<Self> {
        let is_stopped = Arc::new(AtomicBool::new(false));
        let socket = connected(from, server)?;
        let mut stream = open_in(from.path(), move || TcpStream::connect((server, 53)))?;
        stream.set_nonblocking(true)?;
        let framed = [&u16::try_from(message.len())?.to_be_bytes()[..], &message].concat();
        let flood = Self(is_stopped.clone());
        let mut send = move || {
            // The server drops datagrams and may close the connection.
            let _ = socket.send(&message);
            let _ = stream.write_all(&framed);
        };
        (0..QUERIES).for_each(|_| send());
        thread::spawn(move || {
            while !is_stopped.load(Ordering::Relaxed) {
                send();
            }
        });
        Ok(flood)
    }
}

impl Drop for Flood {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Returns a message of 4 kB in which all questions refer to one long name. The last ones are missing.
fn many_questions() -> Vec<u8> {
    let header = [0, 7, 1, 0, 2, 128, 0, 0, 0, 0, 0, 0];
    let name = b"\x01a".repeat(120);
    let others = b"\xc0\x0c\0\x01\0\x01".repeat(630);
    [&header[..], &name, b"\0\0\x01\0\x01", &others].concat()
}

/// Sends queries that are forwarded. After each few, the answer for the name `known` shows that the server has read them.
async fn send_queries(
    from: &Namespace,
    server: &str,
    known: &str,
    count: usize,
) -> anyhow::Result<UdpSocket> {
    let socket = connected(from, server.parse()?)?;
    for number in 1..=count {
        socket.send(&query("www.example")?.to_vec()?)?;
        if number % 50 == 0 {
            ask(from, server, query(known)?, false).await?;
        }
    }
    Ok(socket)
}

fn connected(from: &Namespace, server: IpAddr) -> anyhow::Result<UdpSocket> {
    let any = if server.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    };
    let socket = open_in(from.path(), move || UdpSocket::bind(any))?;
    socket.connect((server, 53))?;
    socket.set_read_timeout(Some(Duration::from_secs(10)))?;
    Ok(socket)
}

/// Opens idle connections.
fn connect(from: &Namespace, server: &str) -> anyhow::Result<Vec<TcpStream>> {
    let server = SocketAddr::new(server.parse()?, 53);
    open_in(from.path(), move || {
        (0..CONNECTIONS)
            .map(|_| TcpStream::connect(server))
            .collect()
    })
}

async fn until_counted(cluster: &Cluster, reason: &str) -> anyhow::Result<()> {
    until(&format!("the limit {reason} is counted"), async || {
        let counters = cluster[0].client().status().await?.counters;
        let count = counters.get(&format!("dns_limited_total.{reason}"));
        Ok(Observation::when(count > Some(&0), || format!("{count:?}")))
    })
    .await
}
