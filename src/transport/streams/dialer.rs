//! The client side: calls to nodes by id and address, with a pool of idle connections.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    io,
    net::SocketAddr,
    pin::pin,
    sync::{
        Arc, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::{
    runtime::Handle,
    sync::{Semaphore, watch},
    task::JoinSet,
    time::Instant,
};
use tracing_mutex::stdsync::Mutex;

use super::{BODY_MAX, Connection, Limits, Service, StreamError, Tls, tls::expired_alert};
use crate::core::{model::NodeId, paths::PathPlan};

/// Minimum interval between log lines about a rejected certificate.
const LOG_EVERY: Duration = Duration::from_secs(60);

/// Calls other nodes. Cheap to clone; all clones share their connections.
#[derive(Clone, Debug)]
pub struct Dialer {
    shared: Arc<DialerState>,
}

#[derive(Debug)]
struct DialerState {
    tls: Tls,
    runtime: Handle,
    pool: Arc<Mutex<ConnectionPool>>,
    is_muted: AtomicBool,
    /// The members that are not called at their advertised address.
    routes: watch::Sender<BTreeMap<NodeId, SocketAddr>>,
    /// When a rejected certificate was last logged.
    logged_at: Mutex<Option<Instant>>,
    /// One semaphore for each service, so that slow proposals cannot block the leader's heartbeats.
    permits: [Semaphore; Service::ALL.len()],
    /// Closes expired idle connections. Stops when the last clone is dropped.
    _reaper: JoinSet<()>,
}

impl Dialer {
    /// Creates a dialer. Must be called within a tokio runtime, which then serves all its connections and closes idle ones.
    pub fn new(tls: Tls, limits: &Limits) -> Self {
        let pool = Arc::new(Mutex::new(ConnectionPool {
            per_node: limits.idle_per_node,
            in_all: limits.idle_in_all,
            idle_for: limits.idle_for,
            idle: BTreeMap::new(),
        }));
        let mut reaper = JoinSet::new();
        reaper.spawn(reap(Arc::clone(&pool), limits.idle_for));
        Self {
            shared: Arc::new(DialerState {
                tls,
                runtime: Handle::current(),
                pool,
                is_muted: AtomicBool::new(false),
                routes: watch::Sender::default(),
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
        if request.len() > BODY_MAX {
            return Err(StreamError::TooLarge {
                len: request.len(),
                limit: BODY_MAX,
            });
        }
        self.check_unmuted(addr)?;
        let sent = AtomicBool::new(false);
        let call = self.call_on_route((to, addr), service, &request, &sent);
        let answer = match tokio::time::timeout(deadline, call).await {
            Ok(answer) => answer,
            Err(_late) if sent.load(Ordering::Relaxed) => Err(StreamError::Late { addr, deadline }),
            Err(_late) => Err(StreamError::NotSent { addr, deadline }),
        };
        if answer.as_ref().is_err_and(is_validity_error) {
            self.shared.tls.counters().record_expired();
        }
        if let Err(
            error @ (StreamError::ForeignCluster { .. } | StreamError::CertificateRefused { .. }),
        ) = &answer
            && self.may_log()
        {
            tracing::warn!(node = %to, %error, "a member and this node reject each other's certificate");
        }
        answer
    }

    /// Sends a request on a new connection to exactly this address, which shows whether the node is reached there now.
    #[doc(hidden)]
    pub async fn call_directly(
        &self,
        to: NodeId,
        addr: SocketAddr,
        service: Service,
        request: &[u8],
        deadline: Duration,
    ) -> Result<Bytes, StreamError> {
        self.check_unmuted(addr)?;
        let tls = &self.shared.tls;
        let call = async {
            let opened =
                Connection::open(addr, tls.connector(), tls.server_name(to), tls.counters());
            opened.await?.call(service, request).await
        };
        let answer = tokio::time::timeout(deadline, call).await;
        answer.unwrap_or(Err(StreamError::Late { addr, deadline }))
    }

    /// Sets the addresses of the members that are not called at their advertised one.
    #[doc(hidden)]
    pub fn set_routes(&self, plan: &PathPlan) {
        let tunnels = plan.tunnels.iter();
        let routes = tunnels.filter_map(|(node, tunnel)| Some((*node, tunnel.streams?)));
        self.shared.routes.send_replace(routes.collect());
    }

    /// Returns the address at which a member with this advertised one is called.
    #[doc(hidden)]
    pub fn route(&self, to: NodeId, advertised: SocketAddr) -> SocketAddr {
        let routes = self.shared.routes.borrow();
        routes.get(&to).copied().unwrap_or(advertised)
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
    ) -> Result<Bytes, StreamError> {
        let mut routes = self.shared.routes.subscribe();
        loop {
            let addr = self.route(to, advertised);
            let is_replaced = |routes: &BTreeMap<NodeId, SocketAddr>| {
                *routes.get(&to).unwrap_or(&advertised) != addr && !sent.load(Ordering::Relaxed)
            };
            tokio::select! {
                biased;
                answer = self.call_with_permit((to, addr), service, request, sent) => return answer,
                _changed = routes.wait_for(is_replaced).map(drop) => {}
            }
        }
    }

    /// Returns whether to log a rejected certificate. Every call may fail for this reason, so the log lines are
    /// limited.
    fn may_log(&self) -> bool {
        with(&self.shared.logged_at, |logged_at| {
            let now = Instant::now();
            let is_due = logged_at.is_none_or(|logged_at| now - logged_at >= LOG_EVERY);
            if is_due {
                *logged_at = Some(now);
            }
            is_due
        })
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
        with(&self.shared.pool, |pool| pool.len())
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
        while let Some(mut connection) = with(&shared.pool, |pool| pool.take(peer)) {
            // Close connections with former credentials, so that none is used longer than its certificate is valid.
            if connection.epoch() != shared.tls.epoch() || !connection.is_open() {
                continue;
            }
            shared.tls.counters().reused();
            sent.store(true, Ordering::Relaxed);
            match connection.call(service, request).await {
                // The server closed the connection while we wrote, most likely because it restarted.
                Err(StreamError::Lost { .. }) => break,
                answer => return self.finish(peer, connection, answer),
            }
        }
        let (to, addr) = peer;
        let name = shared.tls.server_name(to);
        let counters = shared.tls.counters();
        let mut open = pin!(Connection::open(
            addr,
            shared.tls.connector(),
            name,
            counters
        ));
        // A socket belongs to the runtime in which it is opened. The caller's may be blocked when Raft reuses the connection.
        let opened = poll_fn(|context| {
            let _entered = shared.runtime.enter();
            open.as_mut().poll(context)
        });
        let mut connection = match opened.await {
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
        self.finish(peer, connection, answer)
    }

    /// Returns the connection to the pool if it can be reused after this response.
    fn finish(
        &self,
        peer: PeerAddress,
        connection: Connection,
        answer: Result<Bytes, StreamError>,
    ) -> Result<Bytes, StreamError> {
        if matches!(answer, Ok(_) | Err(StreamError::Refused(_))) {
            let now = Instant::now();
            with(&self.shared.pool, |pool| pool.keep(peer, connection, now));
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

type PeerAddress = (NodeId, SocketAddr);

/// The idle connections. Those of one node are sorted by the time of their last use, oldest first.
#[derive(Debug)]
struct ConnectionPool {
    per_node: usize,
    in_all: usize,
    idle_for: Duration,
    idle: BTreeMap<PeerAddress, Vec<IdleConnection>>,
}

#[derive(Debug)]
struct IdleConnection {
    connection: Connection,
    since: Instant,
}

impl ConnectionPool {
    fn len(&self) -> usize {
        self.idle.values().map(Vec::len).sum()
    }

    fn take(&mut self, peer: PeerAddress) -> Option<Connection> {
        let idle = self.idle.get_mut(&peer)?;
        let taken = idle.pop();
        if idle.is_empty() {
            self.idle.remove(&peer);
        }
        Some(taken?.connection)
    }

    fn keep(&mut self, peer: PeerAddress, connection: Connection, now: Instant) {
        if self.idle.get(&peer).map_or(0, Vec::len) >= self.per_node {
            return;
        }
        if self.len() >= self.in_all {
            self.close_oldest();
        }
        self.idle.entry(peer).or_default().push(IdleConnection {
            connection,
            since: now,
        });
    }

    fn close_oldest(&mut self) {
        let oldest = self
            .idle
            .iter()
            .filter_map(|(peer, idle)| Some((idle.first()?.since, *peer)))
            .min();
        let Some((_, peer)) = oldest else { return };
        if let Some(idle) = self.idle.get_mut(&peer) {
            idle.remove(0);
        }
        self.idle.retain(|_, idle| !idle.is_empty());
    }

    fn expire(&mut self, now: Instant) {
        let idle_for = self.idle_for;
        self.idle.retain(|_, idle| {
            idle.retain_mut(|idle| now - idle.since < idle_for && idle.connection.is_open());
            !idle.is_empty()
        });
    }
}

/// Calls `work` with the locked value. `work` cannot panic with the value half changed, so a poisoned lock is valid.
fn with<P, T>(shared: &Mutex<P>, work: impl FnOnce(&mut P) -> T) -> T {
    work(&mut shared.lock().unwrap_or_else(PoisonError::into_inner))
}

async fn reap(pool: Arc<Mutex<ConnectionPool>>, idle_for: Duration) {
    loop {
        tokio::time::sleep(idle_for / 6).await;
        with(&pool, |pool| pool.expire(Instant::now()));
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

        with(&dialer.shared.pool, |pool| pool.expire(shortly_before));
        let kept = dialer.idle();
        let after = Instant::now() + limits.idle_for;
        with(&dialer.shared.pool, |pool| pool.expire(after));

        assert_eq!((kept, dialer.idle()), (1, 0));
        until(|| server.tls.stats().open == 0).await;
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
