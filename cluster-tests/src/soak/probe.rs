//! DNS queries and HTTP requests from the network namespace of a container, without a process in the container.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use anyhow::Context;
use hickory_proto::{
    op::{Message, MessageType, OpCode, Query},
    rr::{Name, RData, RecordType},
};
use nix::sched::{CloneFlags, setns};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, UdpSocket},
    task::JoinSet,
    time::{Instant, timeout, timeout_at},
};

/// Time limit of a DNS query.
const QUERY_MAX: Duration = Duration::from_secs(5);
/// Time limit of an HTTP request.
const REQUEST_MAX: Duration = Duration::from_secs(2);
/// Time after which a server counts as unreachable, if that is the expected result.
const UNREACHABLE_AFTER: Duration = Duration::from_millis(300);
/// The port of the web server in each container.
const PORT: u16 = 80;

/// The addresses of each name; `None` for a query without a response.
pub(super) type Answers = BTreeMap<String, Option<BTreeSet<Ipv4Addr>>>;

/// The requests of one container.
#[derive(Clone, Debug)]
pub(super) struct Requests {
    /// A process of the container.
    pub(super) pid: u32,
    pub(super) resolver: SocketAddr,
    pub(super) names: BTreeSet<String>,
    /// The web servers, and whether a response is expected.
    pub(super) pages: BTreeMap<Ipv4Addr, bool>,
}

/// The responses.
#[derive(Clone, Debug, Default)]
pub(super) struct Responses {
    pub(super) names: Answers,
    /// The first line of each page; an address without a response is missing.
    pub(super) pages: BTreeMap<Ipv4Addr, String>,
}

/// Sends the requests of all containers at the same time, and returns the responses in the same order.
pub(super) async fn probe_all(requests: Vec<Requests>) -> anyhow::Result<Vec<Responses>> {
    let mut probes = JoinSet::new();
    for (at, requests) in requests.into_iter().enumerate() {
        probes.spawn(async move { (at, probe(requests).await) });
    }
    let mut responses = probes.join_all().await;
    responses.sort_by_key(|(at, _)| *at);
    responses.into_iter().map(|(_, it)| it).collect()
}

async fn probe(requests: Requests) -> anyhow::Result<Responses> {
    let (udp, tcp) = sockets(requests.pid, requests.pages.len())?;
    let mut pages = JoinSet::new();
    for (socket, (address, is_expected)) in tcp.into_iter().zip(requests.pages) {
        let limit = match is_expected {
            true => REQUEST_MAX,
            false => UNREACHABLE_AFTER,
        };
        pages.spawn(async move {
            let page = timeout(limit, page(socket, address)).await;
            Some((address, page.ok()?.ok()?))
        });
    }
    let names = resolve(UdpSocket::from_std(udp)?, requests.resolver, requests.names).await?;
    let pages = pages.join_all().await.into_iter().flatten().collect();
    Ok(Responses { names, pages })
}

/// Opens sockets in the network namespace of a process. The thread that enters it ends immediately.
fn sockets(pid: u32, count: usize) -> anyhow::Result<(std::net::UdpSocket, Vec<TcpSocket>)> {
    let opened = std::thread::spawn(move || {
        let namespace = File::open(format!("/proc/{pid}/ns/net"))?;
        setns(namespace, CloneFlags::CLONE_NEWNET)?;
        let udp = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        udp.set_nonblocking(true)?;
        let tcp: std::io::Result<_> = (0..count).map(|_| TcpSocket::new_v4()).collect();
        anyhow::Ok((udp, tcp?))
    });
    opened.join().ok().context("a thread panicked")?
}

async fn page(socket: TcpSocket, address: Ipv4Addr) -> anyhow::Result<String> {
    let mut stream = socket.connect((address, PORT).into()).await?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    let (_, body) = response
        .split_once("\r\n\r\n")
        .context("no HTTP response")?;
    Ok(body.trim().to_owned())
}

async fn resolve(
    socket: UdpSocket,
    resolver: SocketAddr,
    names: BTreeSet<String>,
) -> anyhow::Result<Answers> {
    let names: Vec<String> = names.into_iter().collect();
    for (id, name) in names.iter().enumerate() {
        let mut query = Message::new(u16::try_from(id)?, MessageType::Query, OpCode::Query);
        query.metadata.recursion_desired = true;
        let name = Name::from_ascii(format!("{name}."))?;
        query.add_query(Query::query(name, RecordType::A));
        socket.send_to(&query.to_vec()?, resolver).await?;
    }
    let mut answers: Answers = names.iter().map(|name| (name.clone(), None)).collect();
    let deadline = Instant::now() + QUERY_MAX;
    let mut buffer = [0; 1500];
    while answers.values().any(Option::is_none) {
        let Ok(received) = timeout_at(deadline, socket.recv(&mut buffer)).await else {
            break;
        };
        let answer = Message::from_vec(&buffer[..received?])?;
        let addresses = answer.answers.iter().filter_map(|record| {
            let RData::A(address) = record.data else {
                return None;
            };
            Some(address.0)
        });
        if let Some(name) = names.get(usize::from(answer.metadata.id)) {
            answers.insert(name.clone(), Some(addresses.collect()));
        }
    }
    Ok(answers)
}
