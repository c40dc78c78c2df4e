//! The answers of gossip to the calls of other members.

use std::net::SocketAddr;

use bytes::Bytes;
use weft_protocol::model::NodeId;
use weft_transport::{Handle, streams::CallRejection};

use crate::reachability::PeerReachability;

/// Answers a call to `Service::Sync` or `Service::Datagrams`.
pub async fn answer_sync(
    handle: &Handle,
    from: NodeId,
    request: Bytes,
) -> Result<Bytes, CallRejection> {
    let answer = handle.answer(from, request).await.map_err(rejection)?;
    Ok(answer.map_err(rejection)?.into())
}

/// Answers a call to `Service::Reachability`, which the paths also use.
pub async fn answer_reachability(
    handle: &Handle,
    reachability: &PeerReachability,
    (from, source): (NodeId, SocketAddr),
    request: Bytes,
) -> Result<Bytes, CallRejection> {
    let of_paths = handle.answer_path_call(from, source, request.clone()).await;
    match of_paths.map_err(rejection)? {
        Some(reply) => Ok(reply.into()),
        None => {
            reachability
                .answer_reachability(from, source.ip(), &request)
                .await
        }
    }
}

pub(crate) fn rejection(error: impl ToString) -> CallRejection {
    CallRejection(error.to_string())
}
