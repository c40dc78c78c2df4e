//! Counters of a node's streams.

use std::{
    collections::BTreeMap,
    io,
    pin::Pin,
    sync::{
        Arc, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::Instant,
};
use tracing_mutex::stdsync::Mutex;
use weft_protocol::model::NodeId;

/// Reason for closing a connection or rejecting a request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum CloseReason {
    /// The limit of connections was reached.
    TooManyConnections,
    /// The limit of connections without a client certificate was reached.
    TooManyAnonymous,
    /// The handshake failed: no TLS 1.3, or the caller closed the connection or expected another node.
    Handshake,
    /// The caller's certificate does not contain the name of a node, or is not a node certificate.
    Certificate,
    /// The caller's certificate has expired or is not valid yet.
    CertificateNotValidNow,
    /// The caller's certificate belongs to another cluster.
    ForeignCertificate,
    /// The caller rejected this node's certificate.
    RefusedByCaller,
    /// The handshake timed out.
    SlowHandshake,
    /// Receiving a request or sending a response timed out.
    SlowFrame,
    /// The connection ended within a request, or a TLS record was invalid.
    Truncated,
    /// The request has another protocol version or is malformed.
    Version,
    /// The request exceeds the size limit.
    TooLarge,
    /// This node does not support the requested service.
    UnknownService,
    /// The service needs a client certificate, but the caller has none.
    CertificateNeeded,
    /// The rate limit of joins was reached.
    TooManyJoins,
    /// The handler timed out.
    SlowHandler,
    /// The handler panicked. This is a bug.
    Panicked,
}

impl CloseReason {
    /// All reasons.
    pub const ALL: [Self; 17] = [
        Self::TooManyConnections,
        Self::TooManyAnonymous,
        Self::Handshake,
        Self::Certificate,
        Self::CertificateNotValidNow,
        Self::ForeignCertificate,
        Self::RefusedByCaller,
        Self::SlowHandshake,
        Self::SlowFrame,
        Self::Truncated,
        Self::Version,
        Self::TooLarge,
        Self::UnknownService,
        Self::CertificateNeeded,
        Self::TooManyJoins,
        Self::SlowHandler,
        Self::Panicked,
    ];

    /// Returns the name of the reason in metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::TooManyConnections => "too_many_connections",
            Self::TooManyAnonymous => "too_many_strangers",
            Self::Handshake => "handshake",
            Self::Certificate => "certificate",
            Self::CertificateNotValidNow => "certificate_not_valid_now",
            Self::ForeignCertificate => "foreign_certificate",
            Self::RefusedByCaller => "refused_by_caller",
            Self::SlowHandshake => "slow_handshake",
            Self::SlowFrame => "slow_frame",
            Self::Truncated => "truncated",
            Self::Version => "version",
            Self::TooLarge => "too_large",
            Self::UnknownService => "unknown_service",
            Self::CertificateNeeded => "certificate_needed",
            Self::TooManyJoins => "too_many_joins",
            Self::SlowHandler => "slow_handler",
            Self::Panicked => "panicked",
        }
    }
}

impl CloseReason {
    /// Returns a recommendation for the operator, if the reason needs one.
    pub(super) fn advice(self, has_shared_secret: bool) -> Option<&'static str> {
        match self {
            Self::ForeignCertificate | Self::RefusedByCaller if has_shared_secret => {
                Some("it has another secret or another cluster name")
            }
            Self::Certificate => {
                Some("its certificate does not name a node: check which program runs there")
            }
            Self::CertificateNotValidNow => Some(
                "its certificate is not valid now: check the clocks of both nodes; if they are right, the certificate has expired and the node must join again",
            ),
            Self::ForeignCertificate => Some(
                "its certificate belongs to another cluster or to a replaced certificate authority: check its --join option and its data directory; start a member that was down during the replacement with --join and --token",
            ),
            Self::RefusedByCaller => Some(
                "it rejects this node's certificate: its token belongs to another cluster or to a replaced certificate authority, or it was down during the replacement, or the clocks differ",
            ),
            Self::TooManyConnections
            | Self::TooManyAnonymous
            | Self::Handshake
            | Self::SlowHandshake
            | Self::SlowFrame
            | Self::Truncated
            | Self::Version
            | Self::TooLarge
            | Self::UnknownService
            | Self::CertificateNeeded
            | Self::TooManyJoins
            | Self::SlowHandler
            | Self::Panicked => None,
        }
    }
}

/// Counters since the start of the program.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StreamStats {
    /// Bytes written to TCP, including TLS records and handshakes, without IP and TCP headers.
    pub bytes_sent: u64,
    /// Bytes read from TCP.
    pub bytes_received: u64,
    /// Accepted connections.
    pub accepted: u64,
    /// Accepted connections that are open now.
    pub open: u64,
    /// Outgoing connections.
    pub dialed: u64,
    /// Calls that reused an idle connection.
    pub reused: u64,
    /// Calls that this node has responded to.
    pub answered: u64,
    /// Closed connections and rejected requests by reason. Reasons with the count zero are omitted.
    pub refused: BTreeMap<CloseReason, u64>,
    /// Whether this node and another one recently disagreed whether a certificate has expired: a clock is wrong.
    pub is_time_disputed: bool,
}

/// How long a certificate that was rejected because of the time is reported. Nodes repeat their calls more often.
const DISPUTED_FOR: Duration = Duration::from_mins(1);

/// The atomic counters for [`StreamStats`].
#[derive(Debug, Default)]
pub(crate) struct Counters {
    bytes_sent: AtomicU64,
    bytes_received: AtomicU64,
    accepted: AtomicU64,
    closed: AtomicU64,
    dialed: AtomicU64,
    reused: AtomicU64,
    answered: AtomicU64,
    refused: [AtomicU64; CloseReason::ALL.len()],
    /// When a certificate was last rejected because of its validity period.
    expired: Mutex<Option<Instant>>,
    /// The same for each node that this one has called.
    expired_in_calls: Mutex<BTreeMap<NodeId, Instant>>,
}

impl Counters {
    pub(super) fn refuse(&self, reason: CloseReason) {
        self.refused[reason as usize].fetch_add(1, Relaxed);
        if reason == CloseReason::CertificateNotValidNow {
            self.record_expired();
        }
    }

    /// Records that this node or another one has rejected a certificate because of its validity period.
    fn record_expired(&self) {
        *self.expired.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    /// As [`Self::record_expired`], for a call of this node.
    pub(super) fn record_expired_call(&self, to: NodeId) {
        self.record_expired();
        let mut calls = (self.expired_in_calls.lock()).unwrap_or_else(PoisonError::into_inner);
        calls.retain(|_, at| at.elapsed() < DISPUTED_FOR);
        calls.insert(to, Instant::now());
    }

    fn is_time_disputed(&self) -> bool {
        let expired = self.expired.lock().unwrap_or_else(PoisonError::into_inner);
        expired.is_some_and(|at| at.elapsed() < DISPUTED_FOR)
    }

    pub(super) fn expired_calls(&self) -> Vec<NodeId> {
        let calls = (self.expired_in_calls.lock()).unwrap_or_else(PoisonError::into_inner);
        let recent = calls.iter().filter(|(_, at)| at.elapsed() < DISPUTED_FOR);
        recent.map(|(node, _)| *node).collect()
    }

    pub(super) fn dialed(&self) {
        self.dialed.fetch_add(1, Relaxed);
    }

    pub(super) fn reused(&self) {
        self.reused.fetch_add(1, Relaxed);
    }

    pub(super) fn answered(&self) {
        self.answered.fetch_add(1, Relaxed);
    }

    /// Counts a connection as open until the returned guard is dropped.
    pub(super) fn open(self: &Arc<Self>) -> OpenGuard {
        self.accepted.fetch_add(1, Relaxed);
        OpenGuard(Arc::clone(self))
    }

    pub(super) fn stats(&self) -> StreamStats {
        let closed = self.closed.load(Relaxed);
        let accepted = self.accepted.load(Relaxed);
        let refused = CloseReason::ALL
            .into_iter()
            .map(|reason| (reason, self.refused[reason as usize].load(Relaxed)))
            .filter(|(_, count)| *count > 0)
            .collect();
        StreamStats {
            bytes_sent: self.bytes_sent.load(Relaxed),
            bytes_received: self.bytes_received.load(Relaxed),
            accepted,
            open: accepted.saturating_sub(closed),
            dialed: self.dialed.load(Relaxed),
            reused: self.reused.load(Relaxed),
            answered: self.answered.load(Relaxed),
            refused,
            is_time_disputed: self.is_time_disputed(),
        }
    }
}

/// Guard that counts a connection as open.
#[derive(Debug)]
pub(super) struct OpenGuard(Arc<Counters>);

impl Drop for OpenGuard {
    fn drop(&mut self) {
        self.0.closed.fetch_add(1, Relaxed);
    }
}

/// A byte stream that counts the transferred bytes.
#[derive(Debug)]
pub(super) struct CountingStream<S> {
    stream: S,
    counters: Arc<Counters>,
}

impl<S> CountingStream<S> {
    pub(super) fn new(stream: S, counters: Arc<Counters>) -> Self {
        Self { stream, counters }
    }

    fn sent(&self, len: usize) {
        self.counters.bytes_sent.fetch_add(len as u64, Relaxed);
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CountingStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        let read = buffer.filled().len() - before;
        self.counters.bytes_received.fetch_add(read as u64, Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CountingStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(context, bytes))?;
        self.sent(written);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(context, slices))?;
        self.sent(written);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
