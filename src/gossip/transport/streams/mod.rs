//! Streams: mutually authenticated calls over TCP and TLS 1.3. A connection carries one request and one response at a
//! time.
//!
//! A request is `version u8 | service u8 | length u32 | body`, a response `version u8 | status u8 | length u32 | body`,
//! with numbers in network byte order. Both sides authenticate with certificates of the cluster's certificate authority
//! (CA), and the client verifies the id of the node that it calls. A caller without a certificate may only call
//! [`Service::Join`].
//!
//! The cost of unauthenticated callers is limited: each gets one handshake and one request, and the number of their
//! connections is bounded. Joins are rate-limited, except for requests that contain the cluster's secret.
//!
//! **Invariants:** memory is allocated for received bytes, not for a claimed length. Every wait has a deadline. The
//! numbers of connections, calls and idle connections are limited. Closed connections and rejected requests are counted
//! by reason ([`CloseReason`]).

mod allocator_guard;
mod any_node;
mod cluster_time;
mod connection;
mod counters;
mod dialer;
pub mod frame;
mod listener;
mod pool;
pub(crate) mod segments;
mod tls;

#[cfg(test)]
mod authority_tests;
#[cfg(test)]
mod hostile_tests;
#[cfg(test)]
mod rejection_tests;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod version_tests;

use std::{fmt, net::SocketAddr, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;

use crate::core::{
    model::NodeId,
    wire::versions::{NEWEST, OLDEST},
};

#[doc(hidden)]
pub use allocator_guard::AllocatorGuard;
pub use cluster_time::ClusterTime;
pub(crate) use connection::Connection;
pub use counters::{CloseReason, StreamStats};
pub use dialer::Dialer;
#[doc(hidden)]
pub use dialer::{CallCarrier, DirectSession};
pub use frame::{ANONYMOUS_BODY_MAX, BODY_MAX};
pub use listener::{serve, serve_within};
pub use tls::{Tls, check_seed};
pub(crate) use {counters::Counters, listener::serve_invited, tls::pinned};

/// The service that a call is for. Its number is part of the protocol.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u8)]
pub enum Service {
    /// Synchronisation of the network database.
    Sync = 1,
    /// Raft messages between voters.
    Raft = 2,
    /// A proposal to the leader.
    Propose = 3,
    /// A join request, from the joining node or forwarded by a member.
    Join = 4,
    /// The key ring that encrypts datagrams.
    Keys = 5,
    /// Datagrams that a firewall drops on their way over UDP. Missing in release 0.1.0.
    Datagrams = 6,
    /// A check whether the called node can reach the caller at its advertised address.
    Reachability = 7,
}

impl Service {
    /// All services.
    pub const ALL: [Self; 7] = [
        Self::Sync,
        Self::Raft,
        Self::Propose,
        Self::Join,
        Self::Keys,
        Self::Datagrams,
        Self::Reachability,
    ];

    fn from_code(code: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|service| *service as u8 == code)
    }

    fn allows_anonymous(self) -> bool {
        self == Self::Join
    }
}

impl fmt::Display for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Sync => "sync",
            Self::Raft => "raft",
            Self::Propose => "propose",
            Self::Join => "join",
            Self::Keys => "keys",
            Self::Datagrams => "datagrams",
            Self::Reachability => "reachability",
        })
    }
}

/// The origin of a call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Caller {
    /// The node in the client certificate. `None` for a joining node without a certificate.
    pub node: Option<NodeId>,
    /// The source address of the connection. Its port is ephemeral.
    pub addr: SocketAddr,
}

/// The reason why the called node rejects a request. The caller receives the text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct CallRejection(pub String);

/// Handles calls. Used by many connections concurrently.
pub trait Handler: Send + Sync + 'static {
    /// Handles one call. `caller.node` is `None` only for [`Service::Join`].
    ///
    /// The result is discarded if the call takes longer than [`Limits::answer_within`].
    fn call(
        &self,
        caller: Caller,
        service: Service,
        request: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, CallRejection>>;

    /// Returns whether a request to [`Service::Join`] without a client certificate is authorised, so that it does not
    /// count against [`Limits::joins_per_second`]. Called for each such request, so it must be cheap.
    fn is_entitled(&self, _request: &[u8]) -> bool {
        false
    }
}

/// Limits of a node's streams. The defaults are for production; tests use shorter timeouts.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Maximum number of accepted connections. Idle ones are closed before it is reached, and further ones at the limit.
    pub connections: usize,
    /// Maximum number of accepted connections that have no client certificate or have not finished the handshake.
    /// Further ones are closed.
    pub anonymous_clients: usize,
    /// Timeout of the handshake of an accepted connection.
    pub handshake_within: Duration,
    /// Timeout of the single request of a caller without a certificate, after the handshake.
    pub anonymous_within: Duration,
    /// Timeout for receiving a request, from its first byte, and for sending a response.
    pub frame_within: Duration,
    /// Timeout of the handler.
    pub answer_within: Duration,
    /// Timeout of an accepted connection without requests. Longer than `idle_for`, so that the caller closes first.
    pub silent_for: Duration,
    /// How long running calls may continue after the start of a shutdown.
    pub grace: Duration,
    /// Burst limit of calls to [`Service::Join`] that are [not authorised](Handler::is_entitled).
    pub join_burst: u32,
    /// Rate limit of the same calls. Further ones get "busy".
    pub joins_per_second: u32,
    /// Maximum number of concurrent outgoing calls to each service. Further ones wait, within their deadline.
    pub calls: usize,
    /// Maximum number of idle connections to each node. Further ones are closed.
    pub idle_per_node: usize,
    /// Maximum number of idle connections in total. At the limit, the longest idle one is closed.
    pub idle_in_all: usize,
    /// How long an idle connection is kept. After a sync that is a few seconds at most.
    pub idle_for: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections: 1024,
            anonymous_clients: 256,
            handshake_within: Duration::from_secs(5),
            anonymous_within: Duration::from_secs(5),
            frame_within: Duration::from_secs(30),
            answer_within: Duration::from_secs(30),
            silent_for: Duration::from_secs(75),
            grace: Duration::from_secs(1),
            join_burst: 64,
            joins_per_second: 16,
            calls: 128,
            idle_per_node: 2,
            idle_in_all: 256,
            idle_for: Duration::from_secs(60),
        }
    }
}

/// Error of a call.
///
/// After [`Self::Lost`], [`Self::Late`] and [`Self::Overdue`], the request may have been executed. After all others, it
/// was not.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    /// The connection was refused, or the address is unreachable. Temporary.
    #[error(
        "{addr} cannot be reached: {source}; check that the node is up and that its port is open for TCP"
    )]
    Unreachable {
        /// The called address.
        addr: SocketAddr,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// The connection broke. Temporary.
    #[error("the connection to {addr} broke: {reason}")]
    Lost {
        /// The called address.
        addr: SocketAddr,
        /// The reason.
        reason: String,
    },
    /// No connection was available within the deadline, so no request was sent. Temporary.
    #[error(
        "no connection to {addr} within {deadline:?}; check that the node is up and that its port is open for TCP"
    )]
    NotSent {
        /// The called address.
        addr: SocketAddr,
        /// The deadline of the call.
        deadline: Duration,
    },
    /// No response arrived within the deadline. Temporary.
    #[error("{addr} did not respond within {deadline:?}")]
    Late {
        /// The called address.
        addr: SocketAddr,
        /// The deadline of the call.
        deadline: Duration,
    },
    /// The handler of the called node timed out before this call did. Temporary.
    #[error("{addr} could not finish the request in time")]
    Overdue {
        /// The called address.
        addr: SocketAddr,
    },
    /// The called node is overloaded. Temporary.
    #[error("{addr} is busy")]
    Busy {
        /// The called address.
        addr: SocketAddr,
    },
    /// Another node of the cluster uses this address now.
    #[error("{addr} belongs to another node now: the address of the called node is out of date")]
    WrongNode {
        /// The called address.
        addr: SocketAddr,
    },
    /// The node at this address belongs to another cluster or to none.
    #[error(
        "{addr} belongs to another cluster, or its certificate authority has replaced the one that this node trusts: check the address; if it is right, start this node with its `join` and a current token"
    )]
    ForeignCluster {
        /// The called address.
        addr: SocketAddr,
    },
    /// The server's certificate has expired or is not valid yet. The operator must check the clocks.
    #[error(
        "the certificate of {addr} is not valid now: check the clocks of both nodes; if they are right, the certificate has expired and the node must join again"
    )]
    NotValidNow {
        /// The called address.
        addr: SocketAddr,
    },
    /// The called node rejects this node's certificate.
    #[error(
        "{addr} rejects this node's certificate ({alert}): check that both nodes belong to the same cluster, and their clocks; a node that was removed, or that was down while the certificate authority was replaced, must join again"
    )]
    CertificateRefused {
        /// The called address.
        addr: SocketAddr,
        /// The TLS alert.
        alert: String,
    },
    /// TLS failed for another reason. The server is most likely not Weft.
    #[error("{addr} is not a Weft node: {reason}; check the address and the port")]
    NotWeft {
        /// The called address.
        addr: SocketAddr,
        /// The TLS error.
        reason: String,
    },
    /// The called node uses another version of the protocol.
    #[error(
        "{addr} uses version {theirs} of the stream protocol, this node supports {OLDEST} to {NEWEST}: upgrade the older one"
    )]
    Version {
        /// The called address.
        addr: SocketAddr,
        /// Its version.
        theirs: u8,
    },
    /// The called node does not offer the service, or not to this node.
    #[error("{addr} does not offer {service} to this node: {why}")]
    NotOffered {
        /// The called address.
        addr: SocketAddr,
        /// The requested service.
        service: Service,
        /// The reason.
        why: &'static str,
    },
    /// The handler of the called node rejected the request.
    #[error("{0}")]
    Refused(CallRejection),
    /// The request is too long. The caller must split it.
    #[error("a request of {len} bytes is too long: the limit is {limit}")]
    TooLarge {
        /// Its length.
        len: usize,
        /// The limit.
        limit: usize,
    },
    /// The response violates the protocol.
    #[error("invalid response from {addr}: {reason}")]
    BadAnswer {
        /// The called address.
        addr: SocketAddr,
        /// The reason why it is invalid.
        reason: String,
    },
}
