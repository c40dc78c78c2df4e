//! The join of a host that reaches no member, because they are behind NAT. A member opens the TCP connection, and the host then joins
//! over it as usual: it is the client of TLS, and sends its secret only to the cluster of its token.

use std::{
    net::SocketAddr,
    sync::{Arc, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    time::{Instant, sleep, timeout},
};
use tracing_mutex::stdsync::Mutex;

use super::{
    Admission, AttemptResult, JoinError, JoinRefusal, JoinReply, JoinRequest, JoiningNode,
    SEED_WITHIN, admitted, attempt, encode_request, versions,
};
use crate::{
    RetryLog,
    core::{
        model::{Name, NodeId},
        wire::codec,
    },
    path_sockets::canonical,
    streams::{CallRejection, Caller, Handler, Service, Tls, pinned, serve_invited},
    trust::JoinToken,
};

/// The first bytes of such a connection.
const INVITATION: &[u8; 14] = b"weft invite 1\n";
/// Time limit for the connection, and for these bytes.
const INVITED_WITHIN: Duration = Duration::from_secs(5);
/// Limit of the connections that a waiting host handles at a time. Further ones wait.
const CONNECTIONS_MAX: usize = 64;
/// Delay after a failed `accept`.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Why an invited host has not joined.
#[derive(Debug, thiserror::Error)]
pub enum InviteError {
    /// No connection was made.
    #[error("cannot connect to {addr}: {source}; run `weft up --token TOKEN` there, and open its TCP port {}", .addr.port())]
    Unreachable {
        /// The host.
        addr: SocketAddr,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// The host has sent no join request.
    #[error(
        "{0} does not wait for this cluster: run `weft up --token TOKEN` there with an empty data directory, and with the token that `weft token` shows here"
    )]
    NotWaiting(SocketAddr),
    /// The cluster has refused the request.
    #[error(transparent)]
    Refused(#[from] JoinRefusal),
}

/// Lets the host that waits at `addr` send its join request to `handler`. Returns the admitted node.
pub async fn invite(
    addr: SocketAddr,
    tls: Tls,
    handler: Arc<dyn Handler>,
) -> Result<(NodeId, Name), InviteError> {
    let connect = async {
        let mut stream = timeout(INVITED_WITHIN, TcpStream::connect(addr)).await??;
        stream.write_all(INVITATION).await.map(|()| stream)
    };
    let stream = connect.await;
    let stream = stream.map_err(|source| InviteError::Unreachable { addr, source })?;
    let recorder = Arc::new(JoinRecorder {
        handler,
        result: Mutex::default(),
    });
    if let Err(reason) = serve_invited(stream, addr, tls, recorder.clone()).await {
        tracing::debug!(%addr, reason = reason.as_str(), "invited host has not joined");
    }
    let result = recorder.result.lock();
    let result = result.unwrap_or_else(PoisonError::into_inner).take();
    Ok(result.ok_or(InviteError::NotWaiting(addr))??)
}

/// Passes on a join request, and keeps its result.
struct JoinRecorder {
    handler: Arc<dyn Handler>,
    result: Mutex<Option<Result<(NodeId, Name), JoinRefusal>>>,
}

impl Handler for JoinRecorder {
    fn call(
        &self,
        caller: Caller,
        service: Service,
        request: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, CallRejection>> {
        Box::pin(async move {
            let reply = self.handler.call(caller, service, request.clone()).await?;
            let result = codec::decode::<JoinReply>(&reply).ok().map(|reply| {
                let request = reply.and_then(|_| JoinRequest::decode(&request))?;
                Ok((request.node, request.name.clone()))
            });
            *self.result.lock().unwrap_or_else(PoisonError::into_inner) = result;
            Ok(reply)
        })
    }
}

/// Waits until a member invites this node, and joins. Returns only a final error.
pub async fn until_invited(
    listener: &TcpListener,
    newcomer: &JoiningNode,
    token: &JoinToken,
    log: &RetryLog,
) -> Result<Admission, JoinError> {
    // A member that invites has this release or a later one.
    let [_, version] = versions(newcomer);
    let request = encode_request(version, newcomer, token, newcomer.listen)?;
    let connector = pinned(token.ca_digest, newcomer.member_of);
    let join = async |mut stream: TcpStream, member: SocketAddr| {
        let mut first = [0; INVITATION.len()];
        timeout(INVITED_WITHIN, stream.read_exact(&mut first))
            .await
            .ok()?
            .ok()?;
        let until = Instant::now() + SEED_WITHIN;
        let invited = Some(stream).filter(|_| first == *INVITATION)?;
        Some((
            member,
            attempt(member, Some(invited), &connector, &request, until).await,
        ))
    };
    let mut connections = FuturesUnordered::new();
    loop {
        let (member, result) = tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                match accepted {
                    Ok((stream, member)) => connections.push(join(stream, canonical(member)).boxed()),
                    Err(_no_descriptors) => sleep(ACCEPT_PAUSE).await,
                }
                continue;
            }
            Some(ended) = connections.next() => match ended {
                Some(ended) => ended,
                None => continue,
            },
        };
        let why = match result {
            AttemptResult::Admitted(grant) => return admitted(member, newcomer, token, *grant),
            AttemptResult::Final(error) => return Err(error),
            AttemptResult::Foreign => "it does not belong to the cluster of the token".to_owned(),
            AttemptResult::Unreachable(why) | AttemptResult::Transient(why) => why,
            AttemptResult::Late => "no response in time".to_owned(),
        };
        if log.is_new(format_args!("{}: {why}", member.ip())) {
            tracing::warn!(member = %member.ip(), error = why, "cannot join through this host; waiting for `weft node add`");
        }
    }
}
