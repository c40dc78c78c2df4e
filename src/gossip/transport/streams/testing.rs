//! Helpers for the tests of streams and joins: clusters, listening nodes, raw connections.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use rustls::pki_types::UnixTime;
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
};
use tokio_rustls::client::TlsStream;
use tokio_util::sync::CancellationToken;

use super::{CallRejection, Caller, Dialer, Handler, Limits, Service, Tls, serve_within};
use crate::{
    core::model::{ClusterId, NodeId, UnixMillis},
    trust::{Ca, CertifiedName, Credentials, NodeKey, VALID_FOR},
};

/// Long enough for a busy machine, and still a limit.
pub(crate) const TIME_LIMIT: Duration = Duration::from_secs(20);

pub(crate) fn now() -> UnixMillis {
    UnixMillis(UnixTime::now().as_secs() * 1000)
}

/// A cluster with its id and certificate authority.
pub(crate) struct Cluster {
    pub(crate) id: ClusterId,
    pub(crate) ca: Ca,
}

impl Cluster {
    pub(crate) fn new(id: u128) -> Self {
        let id = ClusterId(id);
        Self {
            id,
            ca: Ca::create(id).unwrap(),
        }
    }

    pub(crate) fn credentials_at(&self, node: u64, now: UnixMillis) -> Credentials {
        let node = NodeId(node);
        let key = NodeKey::generate().unwrap();
        let csr = key.csr(node).unwrap();
        let cluster = self.id;
        let name = CertifiedName { node, cluster };
        let cert = self.ca.sign(&csr, name, (now, VALID_FOR)).unwrap();
        key.certified(self.ca.cert_der.clone(), cert).unwrap()
    }

    pub(crate) fn credentials(&self, node: u64) -> Credentials {
        self.credentials_at(node, now())
    }

    pub(crate) fn tls(&self, node: u64) -> Tls {
        Tls::new(&self.credentials(node)).unwrap()
    }

    pub(crate) fn dialer(&self, node: u64) -> Dialer {
        Dialer::new(self.tls(node), &Limits::default())
    }
}

/// A handler that calls a function.
pub(crate) struct FnHandler<F>(pub(crate) F);

impl<F> Handler for FnHandler<F>
where
    F: Fn(Caller, Service, Bytes) -> Result<Bytes, CallRejection> + Send + Sync + 'static,
{
    fn call(
        &self,
        caller: Caller,
        service: Service,
        request: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, CallRejection>> {
        std::future::ready((self.0)(caller, service, request)).boxed()
    }
}

/// A node that listens on a free port until it is dropped.
pub(crate) struct Listening {
    pub(crate) addr: SocketAddr,
    pub(crate) tls: Tls,
    pub(crate) shutdown: CancellationToken,
    pub(crate) served: JoinSet<()>,
}

impl Listening {
    pub(crate) async fn start(tls: Tls, handler: impl Handler, limits: Limits) -> Self {
        Self::start_at("127.0.0.1:0".parse().unwrap(), tls, handler, limits).await
    }

    pub(crate) async fn start_at(
        addr: SocketAddr,
        tls: Tls,
        handler: impl Handler,
        limits: Limits,
    ) -> Self {
        let listener = TcpListener::bind(addr).await.unwrap();
        let addr = listener.local_addr().unwrap();
        let shutdown = CancellationToken::new();
        let mut served = JoinSet::new();
        served.spawn(serve_within(
            listener,
            tls.clone(),
            Arc::new(handler),
            limits,
            shutdown.clone(),
        ));
        Self {
            addr,
            tls,
            shutdown,
            served,
        }
    }

    /// Starts a node that returns each request as the response.
    pub(crate) async fn echo(tls: Tls, limits: Limits) -> Self {
        Self::start(tls, FnHandler(|_, _, request| Ok(request)), limits).await
    }

    /// Stops the server and waits for its connections to end.
    pub(crate) async fn stop(mut self) {
        self.shutdown.cancel();
        while self.served.join_next().await.is_some() {}
    }
}

/// Opens a connection with a member's certificate, to send data that no member sends.
pub(crate) async fn raw(from: &Tls, to: &Listening) -> TlsStream<TcpStream> {
    let stream = TcpStream::connect(to.addr).await.unwrap();
    let name = from.server_name(to.tls.node());
    from.connector().0.connect(name, stream).await.unwrap()
}

/// Waits until the condition is true.
pub(crate) async fn until(true_now: impl Fn() -> bool) {
    let waiting = async {
        while !true_now() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIME_LIMIT, waiting)
        .await
        .expect("the condition did not become true");
}
