//! The client side: calls to nodes by id and address, with a pool of idle connections.

use std::{
    collections::BTreeMap,
    fmt,
    future::poll_fn,
    io,
    net::{IpAddr, SocketAddr},
    pin::pin,
    sync::{
        Arc, OnceLock, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use tokio::{
    runtime::Handle,
    sync::{Semaphore, watch},
    task::JoinSet,
    time::Instant,
};
use tracing_mutex::stdsync::Mutex;

use super::{
    BODY_MAX, Connection, Limits, Service, StreamError, Tls,
    pool::{ConnectionPool, PeerAddress},
    segments::record_stall,
    tls::expired_alert,
};
use crate::{
    core::{
        model::NodeId,
        paths::{PathHistory, PathPlan},
    },
    private_link::PrivateLink,
};

/// Minimum interval between log lines about a rejected certificate.
const LOG_EVERY: Duration = Duration::from_secs(60);

/// Carries calls instead of TCP and TLS, as in virtual time. The dialer sets the deadlines.
#[doc(hidden)]
pub trait CallCarrier: fmt::Debug + Send + Sync + 'static {
    /// Passes a request to the [`Handler`](super::Handler) of a node, and returns its response.
    fn call<'a>(
        &'a self,
        to: NodeId,
        addr: SocketAddr,
        service: Service,
        request: &'a [u8],
    ) -> BoxFuture<'a, Result<Bytes, StreamError>>;

    /// Returns the id of the node at an address.
    fn node_at(&self, addr: SocketAddr) -> BoxFuture<'_, Result<NodeId, StreamError>>;
}

/// Calls other nodes. Cheap to clone; all clones share their connections.
#[derive(Clone, Debug)]
pub struct Dialer {
    shared: Arc<DialerState>,
}

#[derive(Debug)]
struct DialerState {
    tls: Tls,
    carrier: Option<Box<dyn CallCarrier>>,
    runtime: Handle,
    pool: Arc<ConnectionPool>,
    is_muted: AtomicBool,
    routes: watch::Sender<StreamRoutes>,
    private_link: OnceLock<PrivateLink>,
    /// When a rejected certificate was last logged.
    logged_at: Mutex<Option<Instant>>,
    /// One semaphore for each service, so that slow proposals cannot block the leader's heartbeats.
    permits: [Semaphore; Service::ALL.len()],
    /// Closes expired idle connections. Stops when the last clone is dropped.
    _reaper: JoinSet<()>,
}

/// The members that are not called at their advertised address.
#[derive(Debug, Default)]
struct StreamRoutes {
    planned: BTreeMap<NodeId, SocketAddr>,
    /// See [`PathHistory::foreign`].
    foreign: BTreeMap<NodeId, SocketAddr>,
}

impl StreamRoutes {
    /// Returns `None` while the member has no tunnel, and is not reached without one.
    fn find(&self, (to, advertised): PeerAddress) -> Option<SocketAddr> {
        let direct = (self.foreign.get(&to) != Some(&advertised)).then_some(advertised);
        self.planned.get(&to).copied().or(direct)
    }
}

impl Dialer {
    /// Creates a dialer. Must be called within a tokio runtime, which then serves all its connections and closes idle ones.
    pub fn new(tls: Tls, limits: &Limits) -> Self {
        Self::with_carrier(tls, limits, None)
    }

    /// As [`Self::new`]. With a carrier, the dialer opens no connections.
    #[doc(hidden)]
    pub fn with_carrier(tls: Tls, limits: &Limits, carrier: Option<Box<dyn CallCarrier>>) -> Self {
        let pool = Arc::new(ConnectionPool::new(limits));
        let mut reaper = JoinSet::new();
        if carrier.is_none() {
            reaper.spawn(Arc::clone(&pool).close_expired());
        }
        Self {
            shared: Arc::new(DialerState {
                tls,
                carrier,
                runtime: Handle::current(),
                pool,
                is_muted: AtomicBool::new(false),
                routes: watch::Sender::default(),
                private_link: OnceLock::new(),
                logged_at: Mutex::default(),
                permits: Service::ALL.map(|_| Semaphore::new(limits.calls)),
                _reaper: reaper,
            }),
        }
    }

    /// Sends `request` to the node `to` at `addr`, or through its tunnel, and returns the response.
    ///
    /// If a reused connection breaks, the request is sent again on a new one. So the service must tolerate duplicate
    /// requests. If the limit of concurrent calls to the service is reached, the call waits.
    pub async fn call(
        &self,
        to: NodeId,
        addr: SocketAddr,
        service: Service,
        request: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, StreamError> {
        self.start_call(to, addr, service, request, deadline).await
    }

    fn start_call(
        &self,
        to: NodeId,
        addr: SocketAddr,
        service: Service,
        request: Bytes,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Bytes, StreamError>> {
        Box::pin(async move {
            if request.len() > BODY_MAX {
                return Err(StreamError::TooLarge {
                    len: request.len(),
                    limit: BODY_MAX,
                });
            }
            self.check_unmuted(addr)?;
            let sent = AtomicBool::new(false);
            let mut used = None;
            let call = self.call_on_route((to, addr), service, &request, &sent, &mut used);
            let answer = tokio::time::timeout(deadline, call).await;
            let answer = answer.unwrap_or_else(|_late| {
                if let Some(addr) = used {
                    self.handle_stall((to, addr));
                }
                Err(match used {
                    Some(addr) if sent.load(Ordering::Relaxed) => {
                        StreamError::Late { addr, deadline }
                    }
                    Some(addr) => StreamError::NotSent { addr, deadline },
                    None => {
                        let source = io::Error::other(
                            "it is a private address of another site, and there is no tunnel",
                        );
                        StreamError::Unreachable { addr, source }
                    }
                })
            });
            if answer.as_ref().is_err_and(is_validity_error) {
                self.shared.tls.counters().record_expired_call(to);
            }
            if let Err(
                error @ (StreamError::ForeignCluster { .. }
                | StreamError::CertificateRefused { .. }),
            ) = &answer
                && self.may_log()
            {
                tracing::warn!(node = %to, %error, "a member and this node reject each other's certificate");
            }
            answer
        })
    }

    /// Sends a request on a new connection to exactly this address, which shows whether the node is reached there now.
    #[doc(hidden)]
    pub fn call_directly<'a>(
        &'a self,
        to: NodeId,
        addr: SocketAddr,
        service: Service,
        request: &'a [u8],
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Bytes, StreamError>> {
        Box::pin(async move {
            self.session(to, addr)
                .call(service, request, deadline)
                .await
        })
    }

    /// Begins several requests that are like that of [`Self::call_directly`], but share their connection.
    #[doc(hidden)]
    pub fn session(&self, to: NodeId, addr: SocketAddr) -> DirectSession<'_> {
        DirectSession {
            dialer: self,
            peer: (to, addr),
            connection: None,
        }
    }

    /// As [`Self::session`], with the node that has an address now. It calls `on_connected` when a process has that address, however
    /// long that needs for the handshake.
    #[doc(hidden)]
    pub fn session_at<'a>(
        &'a self,
        addr: SocketAddr,
        deadline: Duration,
        on_connected: &'a (dyn Fn() + Sync),
    ) -> BoxFuture<'a, Result<DirectSession<'a>, StreamError>> {
        Box::pin(async move {
            if self.shared.carrier.is_some() {
                let node = self.node_at(addr, deadline).await?;
                on_connected();
                return Ok(self.session(node, addr));
            }
            let open = self.shared.tls.connect_to_any(addr, deadline, on_connected);
            let (node, connection) = self.open_with(addr, open).await?;
            Ok(DirectSession {
                connection: Some(connection),
                ..self.session(node, addr)
            })
        })
    }

    /// As [`Tls::node_at`], through the carrier if there is one.
    #[doc(hidden)]
    pub fn node_at(
        &self,
        addr: SocketAddr,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<NodeId, StreamError>> {
        Box::pin(async move {
            let Some(carrier) = &self.shared.carrier else {
                return self.shared.tls.node_at(addr, deadline).await;
            };
            let found = tokio::time::timeout(deadline, carrier.node_at(addr)).await;
            found.unwrap_or(Err(StreamError::NotSent { addr, deadline }))
        })
    }

    /// Sets the addresses of the members that are not called at their advertised one.
    #[doc(hidden)]
    pub fn set_routes(&self, plan: &PathPlan) {
        let tunnels = plan.tunnels.iter();
        let planned = tunnels.filter_map(|(node, tunnel)| Some((*node, tunnel.streams?)));
        (self.shared.routes).send_modify(|routes| routes.planned = planned.collect());
    }

    /// Sets the advertised addresses that are not called.
    #[doc(hidden)]
    pub fn set_foreign(&self, history: &PathHistory) {
        (self.shared.routes).send_modify(|routes| routes.foreign.clone_from(&history.foreign));
    }

    /// Sets the advertised address of this node.
    #[doc(hidden)]
    pub fn set_own_address(&self, address: IpAddr) {
        if let Some(link) = PrivateLink::new(address).filter(|_| self.shared.carrier.is_none()) {
            self.shared.private_link.get_or_init(|| link);
        }
    }

    /// Runs `connect`, which opens a connection to `addr`. While the private network of this host is down, it does so only rarely for a
    /// private address.
    #[doc(hidden)]
    pub async fn connect_with<T>(
        &self,
        addr: SocketAddr,
        connect: impl Future<Output = Result<T, StreamError>>,
    ) -> Result<T, StreamError> {
        let Some(link) = self.private_link() else {
            return connect.await;
        };
        if !link.admit_call(addr.ip()) {
            let source =
                io::Error::other("the interface with the private address of this node is down");
            return Err(StreamError::Unreachable { addr, source });
        }
        connect.await.inspect(|_| link.record_answer(addr.ip()))
    }

    pub(crate) fn private_link(&self) -> Option<&PrivateLink> {
        self.shared.private_link.get()
    }

    /// Returns whether a datagram may be sent to this address now.
    pub(crate) fn admit_datagram(&self, to: SocketAddr) -> bool {
        !self.is_muted() && (self.private_link()).is_none_or(|link| link.admit_datagram(to.ip()))
    }

    /// Returns the address at which a member with this advertised one is called; `None` if it has none now.
    #[doc(hidden)]
    pub fn route(&self, to: NodeId, advertised: SocketAddr) -> Option<SocketAddr> {
        self.shared.routes.borrow().find((to, advertised))
    }

    /// The path may drop large packets. Its idle connections would then stall too, one after the other.
    fn handle_stall(&self, peer: PeerAddress) {
        if self.shared.carrier.is_none() && record_stall(peer.1) {
            self.shared.pool.close(peer);
        }
    }

    fn check_unmuted(&self, addr: SocketAddr) -> Result<(), StreamError> {
        if self.is_muted() {
            let source = io::Error::other("this node has not checked yet whether its id is in use");
            return Err(StreamError::Unreachable { addr, source });
        }
        Ok(())
    }

    /// Begins again if the route changes before the request is sent. A connection to an address behind NAT would wait until its deadline.
    async fn call_on_route(
        &self,
        (to, advertised): PeerAddress,
        service: Service,
        request: &[u8],
        sent: &AtomicBool,
        used: &mut Option<SocketAddr>,
    ) -> Result<Bytes, StreamError> {
        let mut routes = self.shared.routes.subscribe();
        loop {
            let route = self.route(to, advertised);
            *used = route;
            let is_replaced = |routes: &StreamRoutes| {
                routes.find((to, advertised)) != route && !sent.load(Ordering::Relaxed)
            };
            let call = async {
                Some(
                    self.call_with_permit((to, route?), service, request, sent)
                        .await,
                )
            };
            tokio::select! {
                biased;
                Some(answer) = call => return answer,
                _changed = routes.wait_for(is_replaced).map(drop) => {}
            }
        }
    }

    /// Returns whether to log a rejected certificate. Every call may fail for this reason, so the log lines are
    /// limited.
    fn may_log(&self) -> bool {
        let mut logged_at = (self.shared.logged_at.lock()).unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        let is_due = logged_at.is_none_or(|logged_at| now - logged_at >= LOG_EVERY);
        if is_due {
            *logged_at = Some(now);
        }
        is_due
    }

    /// While a dialer is muted, its calls fail, and the event loop that uses it sends no datagrams.
    #[doc(hidden)]
    pub fn set_muted(&self, is_muted: bool) {
        self.shared.is_muted.store(is_muted, Ordering::Relaxed);
    }

    /// See [`Self::set_muted`].
    #[doc(hidden)]
    pub fn is_muted(&self) -> bool {
        self.shared.is_muted.load(Ordering::Relaxed)
    }

    /// Returns the TLS configuration.
    pub fn tls(&self) -> &Tls {
        &self.shared.tls
    }

    /// Returns the runtime that serves the connections.
    pub(crate) fn runtime(&self) -> &Handle {
        &self.shared.runtime
    }

    /// Returns the number of idle connections.
    pub fn idle(&self) -> usize {
        self.shared.pool.len()
    }

    async fn call_with_permit(
        &self,
        peer: PeerAddress,
        service: Service,
        request: &[u8],
        sent: &AtomicBool,
    ) -> Result<Bytes, StreamError> {
        let shared = &*self.shared;
        let _permit = shared.permits[service as usize - 1]
            .acquire()
            .await
            .expect("the semaphore is never closed");
        if let Some(carrier) = &shared.carrier {
            sent.store(true, Ordering::Relaxed);
            return carrier.call(peer.0, peer.1, service, request).await;
        }
        while let Some(mut connection) = shared.pool.take(peer) {
            // Close connections with former credentials, so that none is used longer than its certificate is valid.
            if connection.epoch() != shared.tls.epoch() || !connection.is_open() {
                continue;
            }
            shared.tls.counters().reused();
            sent.store(true, Ordering::Relaxed);
            match connection.call(service, request).await {
                // The server closed the connection while we wrote, most likely because it restarted.
                Err(StreamError::Lost { .. }) => break,
                answer => return self.finish(peer, connection, service, answer),
            }
        }
        let (_, addr) = peer;
        let mut connection = match self.open(peer).await {
            Ok(connection) => connection,
            // The server may have received the request before the reused connection broke.
            Err(error) if sent.load(Ordering::Relaxed) => {
                let reason = error.to_string();
                return Err(StreamError::Lost { addr, reason });
            }
            Err(StreamError::Lost { addr, reason }) => {
                let source = io::Error::other(reason);
                return Err(StreamError::Unreachable { addr, source });
            }
            Err(error) => return Err(error),
        };
        sent.store(true, Ordering::Relaxed);
        let answer = connection.call(service, request).await;
        self.finish(peer, connection, service, answer)
    }

    async fn open(&self, (to, addr): PeerAddress) -> Result<Connection, StreamError> {
        self.open_with(addr, Connection::to_member(&self.shared.tls, to, addr))
            .await
    }

    async fn open_with<T>(
        &self,
        addr: SocketAddr,
        open: impl Future<Output = Result<T, StreamError>>,
    ) -> Result<T, StreamError> {
        let mut open = pin!(self.connect_with(addr, open));
        // A socket belongs to the runtime in which it is opened. The caller's may be blocked when Raft reuses the connection.
        let opened = poll_fn(|context| {
            let _entered = self.shared.runtime.enter();
            open.as_mut().poll(context)
        });
        opened.await
    }

    /// Returns the connection to the pool if it can be reused after this response.
    fn finish(
        &self,
        peer: PeerAddress,
        connection: Connection,
        service: Service,
        answer: Result<Bytes, StreamError>,
    ) -> Result<Bytes, StreamError> {
        if matches!(answer, Ok(_) | Err(StreamError::Refused(_))) {
            self.shared.pool.keep(peer, connection, service);
        }
        answer
    }
}

/// Returns whether a call failed because one of the nodes considers the other's certificate expired.
fn is_validity_error(error: &StreamError) -> bool {
    if let StreamError::CertificateRefused { alert, .. } = error {
        return *alert == expired_alert();
    }
    matches!(error, StreamError::NotValidNow { .. })
}

/// Consecutive requests to exactly one address.
#[doc(hidden)]
#[derive(Debug)]
pub struct DirectSession<'a> {
    dialer: &'a Dialer,
    peer: PeerAddress,
    connection: Option<Connection>,
}

impl DirectSession<'_> {
    pub fn node(&self) -> NodeId {
        self.peer.0
    }

    pub fn address(&self) -> SocketAddr {
        self.peer.1
    }

    /// If the connection of the former request breaks, this one is sent again on a new one.
    pub fn call<'a>(
        &'a mut self,
        service: Service,
        request: &'a [u8],
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Bytes, StreamError>> {
        let (dialer, (to, addr)) = (self.dialer, self.peer);
        Box::pin(async move {
            dialer.check_unmuted(addr)?;
            let call = async {
                if let Some(carrier) = &dialer.shared.carrier {
                    return carrier.call(to, addr, service, request).await;
                }
                loop {
                    let (mut connection, is_reused) = match self.connection.take() {
                        Some(connection) => (connection, true),
                        None => (dialer.open((to, addr)).await?, false),
                    };
                    let answer = connection.call(service, request).await;
                    if !(is_reused && matches!(answer, Err(StreamError::Lost { .. }))) {
                        self.connection = answer.is_ok().then_some(connection);
                        return answer;
                    }
                }
            };
            let answer = tokio::time::timeout(deadline, call).await;
            answer.unwrap_or_else(|_late| {
                dialer.handle_stall((to, addr));
                Err(StreamError::Late { addr, deadline })
            })
        })
    }

    /// Leaves the connection to the next sync with this member.
    pub fn keep(self) {
        if let Some(connection) = self.connection {
            (self.dialer.shared.pool).keep(self.peer, connection, Service::Sync);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::streams::testing::{Cluster, Listening, TIME_LIMIT, until};

    #[tokio::test]
    async fn idle_connection_is_closed_after_the_timeout() {
        let (cluster, server) = served(2).await;
        let dialer = cluster.dialer(5);
        call(&dialer, &server).await;
        let limits = Limits::default();
        let shortly_before = Instant::now() + limits.idle_for - Duration::from_secs(1);

        dialer.shared.pool.expire(shortly_before);
        let kept = dialer.idle();
        let after = Instant::now() + limits.idle_for;
        dialer.shared.pool.expire(after);

        assert_eq!((kept, dialer.idle()), (1, 0));
        until(|| server.tls.stats().open == 0).await;
    }

    #[tokio::test]
    async fn requests_of_a_session_and_the_next_sync_share_a_connection_that_closes_soon() {
        let (cluster, server) = served(2).await;
        let (dialer, to) = (cluster.dialer(5), server.tls.node());

        let mut session = dialer
            .session_at(server.addr, TIME_LIMIT, &|| ())
            .await
            .unwrap();
        assert_eq!(session.node(), to);
        for service in [Service::Reachability, Service::Sync] {
            session.call(service, &[], TIME_LIMIT).await.unwrap();
        }
        session.keep();
        let sync = dialer.call(to, server.addr, Service::Sync, Bytes::new(), TIME_LIMIT);
        sync.await.unwrap();
        (dialer.shared.pool).expire(Instant::now() + Duration::from_secs(5));

        assert_eq!((dialer.tls().stats().dialed, dialer.idle()), (1, 0));
    }

    #[tokio::test]
    async fn idle_connections_are_closed_without_further_calls() {
        let (cluster, server) = served(2).await;
        let limits = Limits {
            idle_for: Duration::from_millis(30),
            ..Limits::default()
        };
        let dialer = Dialer::new(cluster.tls(5), &limits);

        call(&dialer, &server).await;

        until(|| dialer.idle() == 0).await;
        until(|| server.tls.stats().open == 0).await;
    }

    #[tokio::test]
    async fn full_pool_closes_the_longest_idle_connection() {
        let (cluster, first) = served(2).await;
        let limits = Limits {
            idle_in_all: 2,
            ..Limits::default()
        };
        let dialer = Dialer::new(cluster.tls(5), &limits);
        let second = Listening::echo(cluster.tls(3), Limits::default()).await;
        let third = Listening::echo(cluster.tls(4), Limits::default()).await;

        for server in [&first, &second, &third] {
            call(&dialer, server).await;
        }

        assert_eq!(dialer.idle(), 2);
        until(|| first.tls.stats().open == 0).await;
        assert_eq!(second.tls.stats().open, 1);
        assert_eq!(third.tls.stats().open, 1);
    }

    #[tokio::test]
    async fn dropping_the_last_clone_closes_idle_connections() {
        let (cluster, server) = served(2).await;
        let dialer = cluster.dialer(5);
        call(&dialer.clone(), &server).await;
        assert_eq!(server.tls.stats().open, 1);

        drop(dialer);

        until(|| server.tls.stats().open == 0).await;
    }

    #[tokio::test]
    async fn foreign_address_is_not_called() {
        let (cluster, server) = served(2).await;
        let dialer = cluster.dialer(5);
        let to = server.tls.node();
        dialer.set_foreign(&PathHistory {
            foreign: [(to, server.addr)].into(),
            ..PathHistory::default()
        });

        let deadline = Duration::from_millis(50);
        let answer = dialer.call(to, server.addr, Service::Raft, Bytes::new(), deadline);

        assert!(
            answer
                .await
                .unwrap_err()
                .to_string()
                .contains("another site")
        );
    }

    #[tokio::test]
    async fn timeout_names_the_address_that_was_called() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let called = silent.local_addr().unwrap();
        let dialer = Cluster::new(1).dialer(5);
        (dialer.shared.routes).send_modify(|routes| routes.planned = [(NodeId(2), called)].into());

        let advertised = "127.0.0.2:1".parse().unwrap();
        let deadline = Duration::from_millis(50);
        let answer = dialer.call(NodeId(2), advertised, Service::Raft, Bytes::new(), deadline);

        assert!(
            answer
                .await
                .unwrap_err()
                .to_string()
                .contains(&called.to_string())
        );
    }

    async fn served(node: u64) -> (Cluster, Listening) {
        let cluster = Cluster::new(1);
        let server = Listening::echo(cluster.tls(node), Limits::default()).await;
        (cluster, server)
    }

    async fn call(dialer: &Dialer, server: &Listening) {
        let (to, addr) = (server.tls.node(), server.addr);
        let answer = dialer.call(to, addr, Service::Raft, Bytes::new(), TIME_LIMIT);
        answer.await.unwrap();
    }
}
