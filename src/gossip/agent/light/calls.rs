//! The answers of a light node to the calls of other members.

use std::sync::Arc;

use bincode::{Decode, Encode};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use weft_protocol::{
    fault::Severity,
    model::NetworkId,
    netdb::{
        SyncState,
        fingerprints::{self, TableId},
    },
    wire::codec,
};
use weft_transport::streams::{CallRejection, Caller, Handler, Service};

use crate::{
    AgentError, RunningNode,
    calls::{answer_reachability, answer_sync, rejection},
    members::removed::REMOVED_ANSWER,
    reachability::PeerReachability,
};

/// Begins a [`LightQuery`]. No other request to `Service::Keys` begins with this byte.
const QUERY_PREFIX: u8 = 0xfa;
const NO_NETWORKS: &str = "it is a light node, which has only members and tables";

/// A question of an operator's command, which a daemon sends to a light node on `Service::Keys`. New variants are appended.
#[derive(Encode, Decode)]
pub enum LightQuery {
    /// The answer is a list of [`LightFault`].
    Faults,
    /// The answer is a [`LightReplica`].
    Replica,
    /// The answer has the [hashes](fingerprints::hashes) of a table's entries.
    Entries(TableId),
}

#[derive(Encode, Decode)]
pub struct LightFault {
    /// The name of its code, which the daemon may not know.
    pub code: String,
    pub is_problem: bool,
    pub text: String,
}

#[derive(Default, Encode, Decode)]
pub struct LightReplica {
    /// The networks whose entries the node has.
    pub networks: Vec<NetworkId>,
    pub digests: Vec<(TableId, u64)>,
    pub entries: u64,
}

impl LightQuery {
    pub fn to_request(&self) -> Bytes {
        codec::encode(&(QUERY_PREFIX, self)).into()
    }

    /// Returns `None` for another request.
    pub fn from_request(request: &[u8]) -> Option<Result<Self, codec::CodecError>> {
        request.strip_prefix(&[QUERY_PREFIX]).map(codec::decode)
    }

    async fn answer(self, node: &RunningNode) -> Result<Vec<u8>, AgentError> {
        let handle = &node.agent.handle;
        Ok(match self {
            Self::Faults => {
                let faults = node.faults().await?.into_iter().map(|fault| LightFault {
                    code: fault.code.name(),
                    is_problem: fault.severity == Severity::Problem,
                    text: fault.text(),
                });
                codec::encode(&Vec::from_iter(faults))
            }
            Self::Replica => {
                let mut replica = LightReplica::default();
                for (network, state) in handle.networks().await? {
                    if state != SyncState::Syncing || network == NetworkId::CLUSTER {
                        let entries = handle.list(network, None).await?;
                        replica.networks.push(network);
                        replica.entries += entries.len() as u64;
                        replica.digests.extend(fingerprints::digests(&entries));
                    }
                }
                codec::encode(&replica)
            }
            Self::Entries((network, table)) => codec::encode(&fingerprints::hashes(
                &handle.list(network, Some(table)).await?,
            )),
        })
    }
}

pub(super) struct LightHandler {
    pub(super) node: Arc<RunningNode>,
    pub(super) reachability: PeerReachability,
}

impl Handler for LightHandler {
    fn call(
        &self,
        caller: Caller,
        service: Service,
        request: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, CallRejection>> {
        Box::pin(async move {
            let agent = &self.node.agent;
            let Some(from) = caller.node else {
                return Err(rejection(
                    "this cluster was formed from a secret, so it has no join tokens",
                ));
            };
            if agent.removed_nodes.contains(from) {
                return Err(rejection(REMOVED_ANSWER));
            }
            self.reachability.record_caller(caller);
            match service {
                Service::Sync | Service::Datagrams => {
                    answer_sync(&agent.handle, from, request).await
                }
                Service::Reachability => {
                    answer_reachability(
                        &agent.handle,
                        &self.reachability,
                        (from, caller.addr),
                        request,
                    )
                    .await
                }
                Service::Keys if let Some(query) = LightQuery::from_request(&request) => {
                    let query = query.map_err(rejection)?;
                    Ok(query.answer(&self.node).await.map_err(rejection)?.into())
                }
                Service::Keys | Service::Raft | Service::Propose | Service::Join => {
                    Err(rejection(NO_NETWORKS))
                }
            }
        })
    }
}
