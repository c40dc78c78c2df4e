//! HTTP servers on TCP: the metrics, and the control API with mutual TLS.
//!
//! Unlike on the Unix socket, any host can connect, so handshakes and idle connections have time limits.

use std::{io, net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use axum::{Router, serve::Listener};
use hyper::server::conn::http1;
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use nix::sys::socket::{setsockopt, sockopt::KeepAlive};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    task::JoinSet,
    time::timeout,
};
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use weft_transport::{BindError, listen_tcp};

use super::{
    extract::with_fallbacks,
    lingering::LingeringStream,
    unix_server::{DRAIN, WriteTimeoutStream, with_layers},
};

/// Maximum number of open connections of one server; further ones wait until another one ends.
const CONNECTIONS_MAX: usize = 128;
/// Maximum time for the TLS handshake, and until the head of the next request is complete; then the connection is closed.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// Maximum length of the head of a request, in bytes; a longer one gets status 431.
const HEAD_MAX: usize = 64 * 1024;

/// A listening TCP socket.
#[derive(Debug)]
#[doc(hidden)]
pub struct TcpServer {
    listener: TcpListener,
    address: SocketAddr,
}

impl TcpServer {
    /// Opens the socket, even if the host does not have the address yet.
    pub fn open(address: SocketAddr) -> Result<Self, BindError> {
        let (listener, address) = listen_tcp(address)?;
        Ok(Self { listener, address })
    }

    /// Returns the address, with the actual port if port 0 was configured.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves routes without encryption and authentication until `stop`.
    pub async fn serve_public(self, routes: Router, stop: CancellationToken) {
        let plain = |stream| std::future::ready(Ok(stream));
        self.serve(with_fallbacks(routes), plain, stop).await;
    }

    /// Serves the control API until `stop`, to the clients that `handshake` accepts.
    pub async fn serve_tls<F>(
        self,
        routes: Router,
        handshake: impl Fn(TcpStream) -> F,
        stop: CancellationToken,
    ) where
        F: Future<Output = io::Result<TlsStream<TcpStream>>> + Send + 'static,
    {
        let routes = with_layers(with_fallbacks(routes));
        self.serve(routes, handshake, stop).await;
    }

    async fn serve<F, S>(
        mut self,
        routes: Router,
        handshake: impl Fn(TcpStream) -> F,
        stop: CancellationToken,
    ) where
        F: Future<Output = io::Result<S>> + Send + 'static,
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        let mut connections = JoinSet::new();
        while let Some(Ok(slot)) = stop
            .run_until_cancelled(slots.clone().acquire_owned())
            .await
            && let Some((stream, client)) = stop
                .run_until_cancelled(Listener::accept(&mut self.listener))
                .await
        {
            while connections.try_join_next().is_some() {}
            // A connection also works without these options. Keep-alive detects a host that fails while it sends a body.
            let _ = stream.set_nodelay(true);
            let _ = setsockopt(&stream, KeepAlive, &true);
            let (accepted, routes, stop) = (handshake(stream), routes.clone(), stop.clone());
            connections.spawn(async move {
                let served = async {
                    let stream = timeout(IDLE_MAX, accepted).await??;
                    let stream = WriteTimeoutStream::new(stream, CancellationToken::new(), slot);
                    respond(LingeringStream::new(stream, stop.clone()), routes, stop).await
                };
                if let Err(error) = served.await {
                    tracing::debug!(%client, %error, "HTTP connection closed");
                }
            });
        }
        drop(self.listener);
        let drained = async { while connections.join_next().await.is_some() {} };
        // The remaining connections are closed when their tasks are dropped.
        let _late = timeout(DRAIN, drained).await;
    }
}

/// Responds to the requests of a connection. After `stop`, completes only the current one.
async fn respond(
    stream: impl AsyncRead + AsyncWrite + Unpin + 'static,
    routes: Router,
    stop: CancellationToken,
) -> io::Result<()> {
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_MAX)
        .max_buf_size(HEAD_MAX)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(routes));
    let mut connection = pin!(connection);
    if let Some(ended) = stop.run_until_cancelled(connection.as_mut()).await {
        return ended.map_err(io::Error::other);
    }
    connection.as_mut().graceful_shutdown();
    connection.await.map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn connection_without_a_complete_request_is_closed() {
        for sent in ["", "GET / HT", "GET / HTTP/1.1\r\n\r\n"] {
            let (mut client, server) = tokio::io::duplex(1024);
            client.write_all(sent.as_bytes()).await.unwrap();

            let served = respond(server, Router::new(), CancellationToken::new());

            assert!(timeout(IDLE_MAX * 2, served).await.is_ok(), "{sent}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn connection_without_a_complete_handshake_is_closed() {
        let server = TcpServer::open("127.0.0.1:0".parse().unwrap()).unwrap();
        let mut client = TcpStream::connect(server.address()).await.unwrap();
        let endless = |stream| async move {
            let _open = stream;
            std::future::pending().await
        };

        let mut tasks = JoinSet::new();
        tasks.spawn(server.serve_tls(Router::new(), endless, CancellationToken::new()));

        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
    }
}
