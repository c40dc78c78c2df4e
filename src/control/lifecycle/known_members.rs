//! Other members at the start of this node: the member list in the data file.

use std::{convert::Infallible, net::IpAddr};

use tokio::{net::TcpListener, task::spawn_blocking};
use weft_agent::{
    AgentError,
    search::{KnownMembers, set_address},
    tables::Reply,
};
use weft_cluster::{Code, Failure};
use weft_state::{front_end::FrontEnd, membership::MemberUpdate, model::NodeId, wire::codec};
use weft_store::{Store, StoreError};
use weft_transport::Handle;

use crate::DaemonError;

/// Reads the stored member list.
pub(super) fn remembered(store: &Store) -> Result<Vec<MemberUpdate>, StoreError> {
    let Some(bytes) = store.members()? else {
        return Ok(Vec::new());
    };
    Ok(codec::decode(&bytes).unwrap_or_else(|malformed| {
        tracing::warn!(%malformed, "cannot read the stored member list; it is ignored");
        Vec::new()
    }))
}

/// Passes the stored member list to the node. With a shared secret, most members of the last run may be gone for good, so it returns
/// them for the search.
pub(super) async fn restore(
    handle: &Handle,
    store: &Store,
    own: NodeId,
    mut remembered: Vec<MemberUpdate>,
) -> Result<Option<Vec<MemberUpdate>>, DaemonError> {
    if !store.has_shared_secret()? {
        handle
            .apply_members(remembered)
            .await
            .map_err(anyhow::Error::from)?;
        return Ok(None);
    }
    if store.founding().id().is_some() {
        // These are registered, and may have containers although their daemon is away.
        let with_disk = remembered
            .iter()
            .filter(|member| !member.identity.node.is_ephemeral());
        let applied = handle.apply_members(with_disk.copied().collect()).await;
        applied.map_err(anyhow::Error::from)?;
    }
    remembered.retain(|other| other.identity.node != own);
    Ok(Some(remembered))
}

/// Returns the error of a node that was removed from the cluster.
pub(super) fn removed(front: &FrontEnd) -> DaemonError {
    let message = format!(
        "this node was removed from the cluster; to join again, choose another {}, or empty this one",
        front.data_dir
    );
    Failure::new(Code::Removed, message).into()
}

/// Closes each new connection. Members that start at the same time ask this node, and would otherwise wait until their time limit.
pub(super) async fn close_connections(listener: &TcpListener) -> Infallible {
    while listener.accept().await.is_ok() {}
    std::future::pending().await
}

/// Stores the address that this node advertises from its next start on.
pub(super) fn store_address(store: &Store, node: NodeId, ip: IpAddr) -> Result<(), DaemonError> {
    let mut members = remembered(store)?;
    set_address(&mut members, node, ip);
    Ok(store.set_members(&codec::encode(&members))?)
}

/// The data file as the memory of the search.
pub(super) struct StoredMembers(pub(super) Store);

impl StoredMembers {
    fn access<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Store) -> Result<T, StoreError> + Send + 'static,
    ) -> Reply<'_, T> {
        let store = self.0.clone();
        Box::pin(async move {
            let result = spawn_blocking(move || work(&store)).await;
            let result = result.map_err(|_cancelled| AgentError::Stopped)?;
            result.map_err(|error| AgentError::Extension(error.into()))
        })
    }
}

impl KnownMembers for StoredMembers {
    fn members(&self) -> Reply<'_, Vec<MemberUpdate>> {
        self.access(remembered)
    }

    fn set_members(&self, members: Vec<MemberUpdate>) -> Reply<'_, ()> {
        self.access(move |store| store.set_members(&codec::encode(&members)))
    }

    fn forget_id(&self) -> Result<(), AgentError> {
        let cleared = self.0.clear_membership();
        cleared.map_err(|error| AgentError::Extension(error.into()))
    }
}
