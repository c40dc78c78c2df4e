//! DNS queries and HTTP requests from the network namespace of a container, without a process in the container.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use anyhow::Context;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpSocket,
    task::JoinSet,
    time::timeout,
};

use crate::cluster::{Answers, open_in, resolve};

/// Time limit of an HTTP request.
const REQUEST_MAX: Duration = Duration::from_secs(2);
/// Time after which a server counts as unreachable, if that is the expected result.
const UNREACHABLE_AFTER: Duration = Duration::from_millis(300);
/// The port of the web server in each container.
const PORT: u16 = 80;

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
    let (namespace, count) = (namespace(requests.pid), requests.pages.len());
    let open = move || (0..count).map(|_| TcpSocket::new_v4()).collect();
    let tcp: Vec<TcpSocket> = open_in(namespace.clone(), open)?;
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
    let names = resolve(&namespace, requests.resolver, &requests.names).await?;
    let pages = pages.join_all().await.into_iter().flatten().collect();
    Ok(Responses { names, pages })
}

/// Returns the path of the network namespace of a process.
pub(super) fn namespace(pid: u32) -> PathBuf {
    format!("/proc/{pid}/ns/net").into()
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
