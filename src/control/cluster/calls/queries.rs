//! The questions of a diagnosis that each member answers. The container network has further ones.

use std::{net::SocketAddr, time::Duration};

use serde::{Deserialize, Serialize};
use weft_state::{
    model::{NetworkId, NodeId},
    netdb::fingerprints::TableId,
    wire::codec,
};
use weft_transport::streams::{Dialer, Service};

use super::requests::MemberRequest;

/// Time limit for the answer to a starting node.
const ANSWER_WITHIN: Duration = Duration::from_millis(2_500);

/// The JSON in [`MemberRequest::Diagnose`].
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum MemberQuery {
    /// The findings of the node. The fields concern only probes.
    Report {},
    /// The address at which the containers of a member answer without its daemon.
    AwayAt(NodeId),
    /// The summary of the replica.
    Replica,
    /// The hashes of the entries of a table.
    Entries(TableId),
    /// The recent changes with their arrival times.
    Arrivals,
    /// The flows that the node has denied in these networks.
    Denials(Vec<NetworkId>),
}

/// Asks a member at which address the containers of this node answer without a daemon. `None` also if it does not answer.
pub async fn ask_for_containers(
    dialer: &Dialer,
    member: NodeId,
    address: SocketAddr,
) -> Option<SocketAddr> {
    let query = serde_json::to_vec(&MemberQuery::AwayAt(dialer.tls().node())).ok()?;
    let request = codec::encode(&MemberRequest::Diagnose(query)).into();
    let answer = dialer.call(member, address, Service::Keys, request, ANSWER_WITHIN);
    serde_json::from_slice(&answer.await.ok()?).ok()?
}
