//! Traffic of containers: ICMP echo requests, DNS queries and HTTP requests from their network namespaces.

use std::{
    io,
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use axum::{Router, routing::get};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket},
    task::JoinSet,
    time::timeout,
};
use weft_core::model::Family;
use weft_dataplane::{self as dataplane, VirtualHost};
use weft_dns::query;

use crate::local::DNS;

/// The port of the HTTP server.
const HTTP: u16 = 80;
/// Time limit for the response to one request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends ICMP echo requests from a container to one address.
pub(crate) struct Pinger(dataplane::Pinger);

impl Pinger {
    pub(crate) async fn open(container: &VirtualHost, target: Ipv4Addr) -> io::Result<Self> {
        container
            .run(move || dataplane::Pinger::open(target.into()))
            .await
            .map(Self)
    }

    /// Sends a request and waits for the reply.
    pub(crate) async fn ping(&mut self) -> io::Result<()> {
        self.0.ping(0, RESPONSE_TIMEOUT).await.map(drop)
    }
}

/// Asks the DNS server of a node for the IPv4 address of a name. Returns `None` if the name does not exist.
pub(crate) async fn resolve(node: &VirtualHost, name: &str) -> io::Result<Option<Ipv4Addr>> {
    let socket = node.run(|| query::connect(DNS)).await?;
    let response = query::query(&socket, name, Family::V4);
    let addresses = within_limit("response of the DNS server", response).await?;
    Ok(addresses.into_iter().find_map(|address| match address {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    }))
}

/// Runs an HTTP server in a container until the result is dropped. It answers `GET /` with the text.
pub(super) async fn serve(container: &VirtualHost, text: String) -> io::Result<JoinSet<()>> {
    let listen = || {
        let listener = std::net::TcpListener::bind((Ipv4Addr::UNSPECIFIED, HTTP))?;
        listener.set_nonblocking(true)?;
        TcpListener::from_std(listener)
    };
    let listener = container.run(listen).await?;
    let routes = Router::new().route("/", get(move || std::future::ready(text)));
    let mut server = JoinSet::new();
    server.spawn(async move {
        // It never returns an error: it retries when it cannot accept a connection.
        let _ = axum::serve(listener, routes).await;
    });
    Ok(server)
}

/// Sends `GET /` from a container, and returns the body of the response.
pub(super) async fn fetch(container: &VirtualHost, server: Ipv4Addr) -> io::Result<String> {
    let socket = container.run(TcpSocket::new_v4).await?;
    let exchange = async {
        let mut stream = socket.connect((server, HTTP).into()).await?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        match response.split_once("\r\n\r\n") {
            Some((head, body)) if head.starts_with("HTTP/1.0 200 ") => Ok(body.to_owned()),
            _ => Err(io::Error::other(format!(
                "unexpected response {response:?}"
            ))),
        }
    };
    within_limit("HTTP response", exchange).await
}

async fn within_limit<T>(
    awaited: &str,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let timed_out = |_| {
        let message = format!("no {awaited} within {} s", RESPONSE_TIMEOUT.as_secs());
        io::Error::new(io::ErrorKind::TimedOut, message)
    };
    timeout(RESPONSE_TIMEOUT, work).await.map_err(timed_out)?
}
