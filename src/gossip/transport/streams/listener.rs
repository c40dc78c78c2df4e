//! The server side: accepts connections, reads requests, passes them to the handler, and disconnects slow or silent
//! callers.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{Arc, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{Notify, OwnedSemaphorePermit, Semaphore},
    task::{JoinError, JoinSet},
    time::{Instant, timeout},
};
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tracing_mutex::stdsync::Mutex;

use super::{
    ANONYMOUS_BODY_MAX, AllocatorGuard, BODY_MAX, CallRejection, Caller, CloseReason, Handler,
    Limits, Service, Tls,
    allocator_guard::body_limit,
    counters::CountingStream,
    frame::{self, Frame, FrameError, FrameReader, FrameStatus},
    tls::{handshake_reason, tls_error, version},
};
use crate::core::model::NodeId;

/// Delay after a failed `accept`. The most likely reason is a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Minimum interval between log lines with the same reason.
const LOG_EVERY: Duration = Duration::from_secs(10);

/// Idle connections are closed to keep one in this many places free.
const FREE_SHARE: usize = 4;

/// Maximum length of a refusal text in bytes.
const REFUSAL_MAX: usize = 1024;

/// Serves calls until `shutdown`, then gives running calls a short time to finish.
///
/// Near the limit of connections, each new one of a member closes the longest idle one. At the limit, further ones are closed and
/// counted.
pub async fn serve(
    listener: TcpListener,
    tls: Tls,
    handler: Arc<dyn Handler>,
    shutdown: CancellationToken,
) {
    serve_within(listener, tls, handler, Limits::default(), shutdown).await;
}

/// Like [`serve`], with custom limits.
pub async fn serve_within(
    listener: TcpListener,
    tls: Tls,
    handler: Arc<dyn Handler>,
    limits: Limits,
    shutdown: CancellationToken,
) {
    start_serving(listener, tls, handler, limits, shutdown).await;
}

fn start_serving(
    listener: TcpListener,
    tls: Tls,
    handler: Arc<dyn Handler>,
    limits: Limits,
    shutdown: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let listener_state = Arc::new(ListenerState::new(tls, handler, limits, shutdown));
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept() => listener_state.admit(accepted, &mut connections).await,
                Some(ended) = connections.join_next() => listener_state.ended(ended),
                () = listener_state.shutdown.cancelled() => break,
            }
        }
        drop(listener);
        let rest = async {
            while let Some(ended) = connections.join_next().await {
                listener_state.ended(ended);
            }
        };
        // Dropping the set aborts the connections that have not ended in time.
        let _cut_off = timeout(listener_state.limits.grace, rest).await;
    })
}

/// Serves one request of a host without a certificate, on a connection that this node has opened.
pub(crate) async fn serve_invited(
    stream: TcpStream,
    addr: SocketAddr,
    tls: Tls,
    handler: Arc<dyn Handler>,
) -> Result<(), CloseReason> {
    let state = ListenerState::new(tls, handler, Limits::default(), CancellationToken::new());
    state
        .serve_anonymous(&mut state.handshake(stream).await?, addr)
        .await
}

/// The shared state of all connections of a listener.
struct ListenerState {
    tls: Tls,
    handler: Arc<dyn Handler>,
    limits: Limits,
    shutdown: CancellationToken,
    connections: Arc<Semaphore>,
    anonymous_clients: Arc<Semaphore>,
    /// The idle connections wait here, and the one that has waited longest is notified first.
    close_idle: Notify,
    joins: Mutex<TokenBucket>,
    /// When each reason was last logged.
    logged_at: Mutex<BTreeMap<CloseReason, Instant>>,
}

/// What to do with the connection after a request.
enum NextAction {
    Request,
    HangUp,
}

impl ListenerState {
    fn new(
        tls: Tls,
        handler: Arc<dyn Handler>,
        limits: Limits,
        shutdown: CancellationToken,
    ) -> Self {
        Self {
            handler,
            connections: Arc::new(Semaphore::new(limits.connections)),
            anonymous_clients: Arc::new(Semaphore::new(limits.anonymous_clients)),
            close_idle: Notify::new(),
            joins: Mutex::new(TokenBucket::full(&limits, Instant::now())),
            logged_at: Mutex::default(),
            tls,
            limits,
            shutdown,
        }
    }

    async fn admit(
        self: &Arc<Self>,
        accepted: io::Result<(TcpStream, SocketAddr)>,
        connections: &mut JoinSet<()>,
    ) {
        let (stream, addr) = match accepted {
            // A dual-stack socket reports IPv4 addresses as IPv6.
            Ok((stream, addr)) => (
                stream,
                SocketAddr::new(addr.ip().to_canonical(), addr.port()),
            ),
            Err(error) => {
                if self.may_log(CloseReason::TooManyConnections) {
                    tracing::warn!(%error, "cannot accept connections, retrying");
                }
                tokio::time::sleep(ACCEPT_PAUSE).await;
                return;
            }
        };
        let Ok(connection) = Arc::clone(&self.connections).try_acquire_owned() else {
            return self.refuse(addr, CloseReason::TooManyConnections);
        };
        let Ok(anonymous) = Arc::clone(&self.anonymous_clients).try_acquire_owned() else {
            return self.refuse(addr, CloseReason::TooManyAnonymous);
        };
        let listener_state = Arc::clone(self);
        connections.spawn(async move {
            let _connection = connection;
            if let Err(reason) = listener_state.receive(stream, addr, anonymous).await {
                listener_state.refuse(addr, reason);
            }
        });
    }

    fn refuse(&self, addr: SocketAddr, reason: CloseReason) {
        self.tls.counters().refuse(reason);
        let advice = reason.advice(self.tls.has_shared_secret());
        match advice.filter(|_| self.may_log(reason)) {
            Some(advice) => {
                tracing::info!(%addr, reason = reason.as_str(), advice, "connection or request rejected");
            }
            None => {
                tracing::debug!(%addr, reason = reason.as_str(), "connection or request rejected");
            }
        }
    }

    /// Returns whether to log a reason. Any host can cause rejections, so the log lines are limited.
    fn may_log(&self, reason: CloseReason) -> bool {
        let mut logged_at = self
            .logged_at
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        let is_due = logged_at
            .get(&reason)
            .is_none_or(|at| now - *at >= LOG_EVERY);
        if is_due {
            logged_at.insert(reason, now);
        }
        is_due
    }

    fn ended(&self, ended: Result<(), JoinError>) {
        if let Err(error) = ended
            && error.is_panic()
        {
            tracing::error!(%error, "a stream handler panicked");
            self.tls.counters().refuse(CloseReason::Panicked);
        }
    }

    /// Performs the handshake, then serves the caller.
    async fn receive(
        &self,
        stream: TcpStream,
        addr: SocketAddr,
        anonymous: OwnedSemaphorePermit,
    ) -> Result<(), CloseReason> {
        let _open = self.tls.counters().open();
        let trusted = self.tls.ca_removals();
        let mut stream = self.handshake(stream).await?;
        match self.caller(&stream)? {
            Some(node) => {
                drop(anonymous);
                if self.is_crowded(FREE_SHARE) {
                    self.close_idle.notify_one();
                }
                let caller = Caller {
                    node: Some(node),
                    addr,
                };
                self.serve_member(&mut stream, caller, trusted).await
            }
            None => self.serve_anonymous(&mut stream, addr).await,
        }
    }

    async fn handshake(&self, stream: TcpStream) -> Result<Stream, CloseReason> {
        // This fails only if the connection is already closed, and then the handshake fails too.
        let _gone = stream.set_nodelay(true);
        let stream = CountingStream::new(stream, Arc::clone(self.tls.counters()));
        let handshake = self.tls.acceptor().accept(stream);
        timeout(self.limits.handshake_within, handshake)
            .await
            .map_err(|_elapsed| CloseReason::SlowHandshake)?
            .map_err(|error| handshake_reason(&error))
    }

    fn caller(
        &self,
        stream: &TlsStream<CountingStream<TcpStream>>,
    ) -> Result<Option<NodeId>, CloseReason> {
        let Some([cert, ..]) = stream.get_ref().1.peer_certificates() else {
            return Ok(None);
        };
        self.tls.caller(cert).map(Some)
    }

    /// Serves a member. Closes the connection if a CA was removed since the handshake (`trusted`), because the member's
    /// certificate may be from that CA.
    async fn serve_member(
        &self,
        stream: &mut Stream,
        caller: Caller,
        trusted: u64,
    ) -> Result<(), CloseReason> {
        let mut reader = FrameReader::new(negotiated(stream));
        // A caller repeats its request only if a reused connection is closed.
        let mut is_reused = false;
        loop {
            let begun = tokio::select! {
                begun = timeout(self.limits.silent_for, reader.begin(stream)) => begun,
                () = self.shutdown.cancelled() => return Ok(()),
                () = self.close_idle.notified(), if is_reused => return Ok(()),
            };
            match begun {
                Ok(Ok(())) if self.tls.ca_removals() != trusted => return Ok(()),
                Ok(Ok(())) => {}
                Ok(Err(error)) => return idle_close_reason(&error),
                Err(_silent_for_long) => return Ok(()),
            }
            let frame = timeout(
                self.limits.frame_within,
                reader.read(stream, body_limit(self.tls.allocator_guard())),
            )
            .await
            .map_err(|_elapsed| CloseReason::SlowFrame)?;
            match self.respond(stream, caller, frame).await? {
                // In a burst, no connection may have been idle.
                NextAction::Request if self.is_crowded(2 * FREE_SHARE) => return Ok(()),
                NextAction::Request => is_reused = true,
                NextAction::HangUp => return Ok(()),
            }
        }
    }

    /// Serves one request of a caller without a certificate.
    async fn serve_anonymous(
        &self,
        stream: &mut Stream,
        addr: SocketAddr,
    ) -> Result<(), CloseReason> {
        let mut reader = FrameReader::new(negotiated(stream));
        let read = async {
            reader.begin(stream).await?;
            Ok(reader.read(stream, ANONYMOUS_BODY_MAX).await)
        };
        let read = timeout(self.limits.anonymous_within, read)
            .await
            .map_err(|_elapsed| CloseReason::SlowFrame)?;
        let frame = match read {
            Ok(frame) => frame,
            Err(error) => return idle_close_reason(&error),
        };
        let caller = Caller { node: None, addr };
        self.respond(stream, caller, frame).await?;
        Ok(())
    }

    async fn respond(
        &self,
        stream: &mut Stream,
        caller: Caller,
        frame: Result<Frame, FrameError>,
    ) -> Result<NextAction, CloseReason> {
        let mut frame = match frame {
            Ok(frame) => frame,
            Err(FrameError::Closed) => return Ok(NextAction::HangUp),
            Err(FrameError::Truncated | FrameError::Io(_)) => return Err(CloseReason::Truncated),
            Err(FrameError::Version(_)) => {
                return self
                    .hang_up(stream, FrameStatus::Version, CloseReason::Version)
                    .await;
            }
            Err(FrameError::TooLarge(_)) => {
                return self
                    .hang_up(stream, FrameStatus::TooLarge, CloseReason::TooLarge)
                    .await;
            }
        };
        if let Some(guard) = self.guard_of(stream) {
            match guard.admit(frame.body, SocketAddr::new(caller.addr.ip(), 0)) {
                Ok(body) => frame.body = body,
                Err(refusal) => {
                    return self
                        .answer(stream, FrameStatus::Refused, refusal.0.as_bytes())
                        .await;
                }
            }
        }
        let Some(service) = Service::from_code(frame.code) else {
            // A member with a newer version may request a service that this version lacks. The connection stays open.
            self.refuse(caller.addr, CloseReason::UnknownService);
            return self.answer(stream, FrameStatus::UnknownService, &[]).await;
        };
        if caller.node.is_none() {
            if !service.allows_anonymous() || self.tls.has_shared_secret() {
                return self
                    .hang_up(
                        stream,
                        FrameStatus::CertificateNeeded,
                        CloseReason::CertificateNeeded,
                    )
                    .await;
            }
            if !self.handler.is_entitled(&frame.body) && !self.may_join() {
                return self
                    .hang_up(stream, FrameStatus::Busy, CloseReason::TooManyJoins)
                    .await;
            }
        }
        let answer = self.handler.call(caller, service, frame.body);
        match timeout(self.limits.answer_within, answer).await {
            Ok(answer) => {
                let (status, body) = encode_result(answer);
                self.answer(stream, status, &body).await
            }
            Err(_elapsed) => {
                self.hang_up(stream, FrameStatus::SlowHandler, CloseReason::SlowHandler)
                    .await
            }
        }
    }

    async fn answer(
        &self,
        stream: &mut Stream,
        status: FrameStatus,
        body: &[u8],
    ) -> Result<NextAction, CloseReason> {
        let code = (negotiated(stream), status as u8);
        let guard = self.guard_of(stream);
        let written = frame::write(stream, code, guard, body);
        match timeout(self.limits.frame_within, written).await {
            Ok(Ok(())) => {
                self.tls.counters().answered();
                Ok(NextAction::Request)
            }
            Ok(Err(_)) => Ok(NextAction::HangUp), // The caller has closed the connection.
            Err(_elapsed) => Err(CloseReason::SlowFrame),
        }
    }

    async fn hang_up(
        &self,
        stream: &mut Stream,
        status: FrameStatus,
        reason: CloseReason,
    ) -> Result<NextAction, CloseReason> {
        let ours = negotiated(stream);
        self.answer(stream, status, &[ours]).await?;
        Err(reason)
    }

    /// Returns `None` in a cluster with tokens, and for a caller without a certificate.
    fn guard_of(&self, stream: &Stream) -> Option<&AllocatorGuard> {
        let is_member = stream.get_ref().1.peer_certificates().is_some();
        self.tls.allocator_guard().filter(|_| is_member)
    }

    /// Returns whether less than one in this many places for connections is free.
    fn is_crowded(&self, share: usize) -> bool {
        self.connections.available_permits() < self.limits.connections / share
    }

    fn may_join(&self) -> bool {
        let mut joins = self.joins.lock().unwrap_or_else(PoisonError::into_inner);
        joins.take(Instant::now())
    }
}

type Stream = TlsStream<CountingStream<TcpStream>>;

/// Returns the negotiated version.
fn negotiated(stream: &Stream) -> u8 {
    version(stream.get_ref().1.alpn_protocol())
}

/// Returns the status and body for the result of a handler.
fn encode_result(answer: Result<Bytes, CallRejection>) -> (FrameStatus, Bytes) {
    let refusal = match answer {
        Ok(body) if body.len() <= BODY_MAX => return (FrameStatus::Done, body),
        Ok(body) => CallRejection(format!(
            "the response of {} bytes is too long: the limit is {BODY_MAX}",
            body.len()
        )),
        Err(refusal) => refusal,
    };
    let mut line = refusal.0;
    line.truncate(line.floor_char_boundary(REFUSAL_MAX));
    (FrameStatus::Refused, line.into())
}

/// Returns the reason to count when a connection ends between two requests: none, unless TLS failed.
fn idle_close_reason(error: &FrameError) -> Result<(), CloseReason> {
    match error {
        FrameError::Io(error) if tls_error(error).is_some() => Err(CloseReason::Truncated),
        FrameError::Closed
        | FrameError::Truncated
        | FrameError::Version(_)
        | FrameError::TooLarge(_)
        | FrameError::Io(_) => Ok(()),
    }
}

/// A token bucket that limits the rate of joins.
struct TokenBucket {
    left: f64,
    burst: f64,
    a_second: f64,
    at: Instant,
}

impl TokenBucket {
    fn full(limits: &Limits, now: Instant) -> Self {
        Self {
            left: f64::from(limits.join_burst),
            burst: f64::from(limits.join_burst),
            a_second: f64::from(limits.joins_per_second),
            at: now,
        }
    }

    fn take(&mut self, now: Instant) -> bool {
        let since = now.saturating_duration_since(self.at).as_secs_f64();
        self.left = (self.left + since * self.a_second).min(self.burst);
        self.at = now;
        let some_left = self.left >= 1.0;
        if some_left {
            self.left -= 1.0;
        }
        some_left
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn bucket_allows_its_burst_and_then_its_rate() {
        let limits = Limits {
            join_burst: 2,
            joins_per_second: 4,
            ..Limits::default()
        };
        let start = Instant::now();
        let mut bucket = TokenBucket::full(&limits, start);

        let at_once: Vec<bool> = (0..3).map(|_| bucket.take(start)).collect();
        let later = bucket.take(start + Duration::from_millis(250));
        let again = bucket.take(start + Duration::from_millis(250));

        assert_eq!(at_once, [true, true, false]);
        assert!(later);
        assert!(!again);
    }

    #[test]
    fn long_refusal_is_truncated_between_characters() {
        let (status, body) = encode_result(Err(CallRejection("é".repeat(2 * REFUSAL_MAX))));

        assert_eq!(status, FrameStatus::Refused);
        assert!(body.len() <= REFUSAL_MAX && std::str::from_utf8(&body).is_ok());
    }

    #[test]
    fn response_above_the_size_limit_becomes_a_refusal() {
        let (status, _) = encode_result(Ok(vec![0; BODY_MAX + 1].into()));

        assert_eq!(status, FrameStatus::Refused);
    }
}
