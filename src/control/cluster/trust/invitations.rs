//! `weft node add`: this node opens the connection over which a waiting host joins.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};
use weft_raft::Raft;
use weft_state::{
    model::{Name, NodeId},
    paths::PathKind,
    tables::NODES,
};
use weft_transport::{
    Handle,
    join::{InviteError, JoinRefusal, invite},
    streams::{Handler, Tls},
};

use crate::{Context, ControllerError, Dependencies, PeerReachability, TrustServices};

/// Time limit until the admitted host is a working member, and the interval of the check.
const MEMBER_WITHIN: Duration = Duration::from_secs(15);
const CHECK_EVERY: Duration = Duration::from_millis(50);

/// The response to `POST /v1/members`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct AddedMember {
    /// The new node.
    pub node: NodeId,
    /// Its name.
    pub name: Name,
    /// The address at which this node has reached it.
    pub address: SocketAddr,
}

/// Why a host is not a working member.
#[derive(Debug, thiserror::Error)]
#[doc(hidden)]
pub enum AddMemberError {
    #[error("no address of a host is given")]
    NoAddress,
    #[error("{0}")]
    Unsupported(String),
    #[error(transparent)]
    Invitation(#[from] InviteError),
    #[error(
        "{0} was admitted, but does not answer this node: open its UDP ports of gossip and WireGuard; `weft doctor` looks for the cause"
    )]
    Silent(Name),
    #[error(transparent)]
    Controller(#[from] ControllerError),
}

/// Admits hosts that cannot open a connection to the cluster.
pub(crate) struct Invitations {
    context: Context,
    handle: Handle,
    raft: Raft,
    tls: Tls,
    trust: Arc<TrustServices>,
    reachability: PeerReachability,
}

impl Invitations {
    pub(crate) fn new(
        parts: &Dependencies,
        context: &Context,
        trust: &Arc<TrustServices>,
        reachability: &PeerReachability,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: context.clone(),
            handle: parts.handle.clone(),
            raft: parts.raft.clone(),
            tls: parts.tls.clone(),
            trust: trust.clone(),
            reachability: reachability.clone(),
        })
    }

    /// `handler` answers the requests of the host.
    pub(crate) async fn add_member(
        self: &Arc<Self>,
        addresses: &[SocketAddr],
        handler: Arc<dyn Handler>,
    ) -> Result<AddedMember, AddMemberError> {
        if let Some(obstacle) = self.trust.joins.obstacle_to_tunnels().await? {
            return Err(AddMemberError::Unsupported(obstacle));
        }
        if self.raft.leader().is_none() {
            return Err(InviteError::Refused(JoinRefusal::NoLeader).into());
        }
        let mut last = AddMemberError::NoAddress;
        for &address in addresses {
            let this = self.clone();
            let handler = handler.clone();
            let added = async move { this.add_member_at(address, handler).await };
            match self.context.run_in_task(Box::pin(added)).await? {
                Err(error @ AddMemberError::Invitation(InviteError::Unreachable { .. })) => {
                    last = error;
                }
                outcome => return outcome,
            }
        }
        Err(last)
    }

    /// Must run to its end: an admitted host may be unable to reach this node until its address is added here.
    async fn add_member_at(
        &self,
        address: SocketAddr,
        handler: Arc<dyn Handler>,
    ) -> Result<AddedMember, AddMemberError> {
        let (node, name) = invite(address, self.tls.clone(), handler).await?;
        let added = AddedMember {
            node,
            name,
            address,
        };
        match timeout(MEMBER_WITHIN, self.until_member(&added)).await {
            Ok(answered) => Ok(answered.map(|()| added)?),
            Err(_elapsed) => Err(AddMemberError::Silent(added.name)),
        }
    }

    async fn until_member(&self, added: &AddedMember) -> Result<(), ControllerError> {
        let handle = &self.handle;
        handle.add_member_address(added.node, added.address).await?;
        while !crate::detect_firewall(&self.reachability, handle, added.node, added.address).await?
        {
            sleep(CHECK_EVERY).await;
        }
        loop {
            let path = handle.paths().await?.peers.remove(&added.node);
            let is_connected =
                path.is_none_or(|path| path.kind != PathKind::Missing && !path.is_pending);
            if is_connected && handle.record(NODES, added.node).await?.is_some() {
                return Ok(());
            }
            sleep(CHECK_EVERY).await;
        }
    }
}
